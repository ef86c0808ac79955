//! Access rules for services and routes for relays.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::addr::Addr;
use crate::network::Network;

/// The access, routing and logging rules for a service's clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Clients {
    /// Networks that may connect. An empty list allows all networks.
    pub allow: Vec<Network>,
    /// Networks that may not connect. This overrides `allow`.
    pub deny: Vec<Network>,
    /// The proxies that send a PROXY header. Applies only to relays.
    pub proxy_from: Vec<Network>,
    /// Routes that select a pool by TLS server name. The first exact match wins, then the longest `*.` match. Applies
    /// only to relays.
    pub routes: Vec<Route>,
    /// Reset clients that match no route, instead of using the relay's default pool.
    pub routes_only: bool,
    /// Report normal ends too through [`crate::shard::Shard::take_connection_log`].
    pub log: bool,
    /// Do not report connections that the client closed without any payload.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub log_skips_empty: bool,
    /// Also report each client when a backend has accepted it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub log_starts: bool,
}

/// Maps TLS server names to a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Route {
    /// Lowercase server names. `*.example.org` matches all subdomains of `example.org`.
    pub server_names: Vec<String>,
    pub pool: u16,
}

impl Clients {
    pub(super) fn is_default(&self) -> bool {
        *self == Clients::default()
    }

    /// Returns whether a client with this address is allowed to connect.
    #[must_use]
    pub fn may_come(&self, addr: Addr) -> bool {
        let has = |networks: &[Network]| networks.iter().any(|network| network.contains(addr));
        !has(&self.deny) && (self.allow.is_empty() || has(&self.allow))
    }

    /// Returns whether this address belongs to a proxy that sends a PROXY header.
    #[must_use]
    pub fn is_proxy(&self, addr: Addr) -> bool {
        self.proxy_from.iter().any(|network| network.contains(addr))
    }

    /// Returns the pool for a client that requests this TLS server name.
    #[must_use]
    pub fn route(&self, server_name: &str) -> Option<u16> {
        // RFC 6066 3 forbids the trailing dot of an absolute name, but some clients send it.
        let server_name = server_name.strip_suffix('.').unwrap_or(server_name);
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

    /// Returns whether a relay may need to read a client's first bytes before it selects a backend.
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
            ("api.example.org.", Some(2)),
            ("www.example.org.", Some(1)),
            ("example.org", None),
            (".example.org", None),
            ("myexample.org", None),
            ("", None),
        ] {
            assert_eq!(clients.route(name), pool, "{name}");
        }
    }
}
