//! Access rules of a service, and routes of a relay.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::addr::Addr;
use crate::network::Network;

/// How a service treats its clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Clients {
    /// Networks that may connect; all if empty.
    pub allow: Vec<Network>,
    /// Networks that may not connect. This overrides `allow`.
    pub deny: Vec<Network>,
    /// For a relay: the proxies that send a PROXY header.
    pub proxy_from: Vec<Network>,
    /// For a relay: pools chosen by TLS server name. The first exact match wins, then the longest
    /// `*.` match.
    pub routes: Vec<Route>,
    /// Reset clients that match no route, instead of using the relay's default pool.
    pub routes_only: bool,
    /// Report each connection's end: [`Shard::take_ended`](crate::shard::Shard::take_ended).
    pub log: bool,
    /// Do not report connections that the client ended without any payload.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub log_skips_empty: bool,
}

/// Server names, and the pool that their clients go to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Route {
    /// Names in lower case. `*.example.org` fits all names below `example.org`.
    pub server_names: Vec<String>,
    /// Index of the pool in [`Config::pools`](super::Config::pools).
    pub pool: u16,
}

impl Clients {
    pub(super) fn is_default(&self) -> bool {
        *self == Clients::default()
    }

    /// Whether a client with this address may connect.
    #[must_use]
    pub fn may_come(&self, addr: Addr) -> bool {
        let has = |networks: &[Network]| networks.iter().any(|network| network.contains(addr));
        !has(&self.deny) && (self.allow.is_empty() || has(&self.allow))
    }

    /// Whether this address is a proxy that sends a PROXY header.
    #[must_use]
    pub fn is_proxy(&self, addr: Addr) -> bool {
        self.proxy_from.iter().any(|network| network.contains(addr))
    }

    /// The pool for a client that asks for this server.
    #[must_use]
    pub fn route(&self, server_name: &str) -> Option<u16> {
        let matching = self.routes.iter().flat_map(|route| {
            let is_match = |name: &&String| match name.strip_prefix('*') {
                Some(suffix) => {
                    let at = server_name.len().checked_sub(suffix.len()).filter(|&at| at > 0);
                    at.and_then(|at| server_name.as_bytes().get(at..))
                        .is_some_and(|last| last.eq_ignore_ascii_case(suffix.as_bytes()))
                }
                None => name.eq_ignore_ascii_case(server_name),
            };
            route.server_names.iter().filter(is_match).map(|name| (name, route.pool))
        });
        // The first route wins a tie.
        let best = matching.min_by_key(|(name, _)| (name.starts_with('*'), Reverse(name.len())));
        best.map(|(_, pool)| pool)
    }

    /// Whether a relay may have to read a client's first bytes before it chooses a server.
    pub(crate) fn reads_first_bytes(&self) -> bool {
        !(self.proxy_from.is_empty() && self.routes.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deny_overrides_allow() {
        let network = |text: &str| text.parse::<Network>().unwrap();
        let addr = |text: &str| text.parse::<Addr>().unwrap();
        let mut clients = Clients { deny: vec![network("10.1.0.0/16")], ..Clients::default() };
        assert!(clients.may_come(addr("192.0.2.1")) && !clients.may_come(addr("10.1.2.3")));
        clients.allow.push(network("10.0.0.0/8"));
        assert!(clients.may_come(addr("10.2.0.1")));
        assert!(!clients.may_come(addr("10.1.2.3")) && !clients.may_come(addr("192.0.2.1")));
    }

    #[test]
    fn most_specific_server_name_wins() {
        let route = |names: &[&str], pool| {
            let server_names = names.iter().map(|&name| name.to_owned()).collect();
            Route { server_names, pool }
        };
        let routes = vec![
            route(&["*.example.org"], 1),
            route(&["*.shop.example.org", "api.example.org"], 2),
            route(&["api.example.org"], 3),
        ];
        let clients = Clients { routes, ..Clients::default() };
        for (name, pool) in [
            ("api.example.org", Some(2)),
            ("API.Example.ORG", Some(2)),
            ("www.example.org", Some(1)),
            ("a.b.example.org", Some(1)),
            ("a.shop.example.org", Some(2)),
            ("shop.example.org", Some(1)),
            ("example.org", None),
            (".example.org", None),
            ("myexample.org", None),
            ("", None),
        ] {
            assert_eq!(clients.route(name), pool, "{name}");
        }
    }
}
