//! Validates a service's access lists and the routes that select a relay's pool.

use std::collections::HashSet;

use engine::{
    network::Network,
    settings::{Clients, Route, ServiceKind},
};

use crate::checker::Checker;
use crate::pools::PoolIndex;
use crate::schema::{LogConnections, RouteSection, ServiceSection};

/// Parses the `allow`, `deny`, `proxy_from` and `route` keys of a service.
pub fn clients(
    section: &ServiceSection,
    key: &str,
    pools: &PoolIndex<'_>,
    check: &mut Checker,
) -> Clients {
    let mut networks = |name: &str, texts: &[String]| -> Vec<Network> {
        let mut parse = |text: &String| {
            let network = text.parse().ok();
            let message = format!("invalid network \"{text}\"");
            let hint = "expected e.g. \"10.0.0.0/8\", \"2001:db8::/32\" or a single address";
            check.require(network.is_some(), &format!("{key}.{name}"), message, hint);
            network
        };
        texts.iter().filter_map(&mut parse).collect()
    };
    Clients {
        allow: networks("allow", &section.allow.0),
        deny: networks("deny", &section.deny),
        proxy_from: networks("proxy_from", &section.proxy_from),
        routes: routes(&section.routes, key, pools, check),
        routes_only: !section.routes.is_empty() && section.pool.is_none(),
        log: section.log_connections != LogConnections::None,
        log_skips_empty: section.log_connections == LogConnections::WithBytes,
        log_starts: section.log_connections == LogConnections::StartAndEnd,
    }
}

fn routes(
    sections: &[RouteSection],
    key: &str,
    pools: &PoolIndex<'_>,
    check: &mut Checker,
) -> Vec<Route> {
    let mut routes: Vec<Route> = Vec::new();
    let mut routed = HashSet::new();
    for (index, section) in sections.iter().enumerate() {
        let key = format!("{key}.route[{index}]");
        let names = &section.server_name.0;
        let mut server_names: Vec<String> = Vec::new();
        for name in names {
            let name = name.to_ascii_lowercase();
            let key = format!("{key}.server_name");
            let message = format!("invalid TLS server name \"{name}\"");
            let hint = match &*name {
                "*" => "remove the route; the service's own pool handles all other clients",
                name if name.contains("://") => {
                    "write only the host name, e.g. \"api.example.org\""
                }
                _ => {
                    "expected letters, digits, hyphens and dots, with an optional leading *. to match all subdomains; \
                     write internationalized names in punycode (xn--…)"
                }
            };
            check.require(is_server_name(&name), &key, message, hint);
            let message = format!("\"{name}\" already has a route");
            check.require(routed.insert(name.clone()), &key, message, "remove one of the two");
            server_names.push(name);
        }
        let pool = pools.resolve(&section.pool, &format!("{key}.pool"), check);
        routes.push(Route { server_names, pool });
    }
    routes
}

fn is_server_name(name: &str) -> bool {
    is_host_name(name.strip_prefix("*.").unwrap_or(name))
}

/// Returns whether `name` is a valid host name (RFC 1123 section 2.1). Also accepts underscores, which occur in
/// practice.
pub fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        (1..=63).contains(&label.len()) && label.bytes().all(is_allowed)
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

/// Returns the relay kind for the service's `pool` or, if that is absent, for the pool of its first route.
pub fn relay(
    section: &ServiceSection,
    key: &str,
    pools: &PoolIndex<'_>,
    check: &mut Checker,
) -> ServiceKind {
    let key = format!("{key}.pool");
    let routed = section.routes.first().map(|route| &route.pool);
    let Some(name) = section.pool.as_ref().or(routed) else {
        check.fail(&key, "missing", "a relay needs the name of a [[cluster.pool]]");
        return ServiceKind::Relay { pool: 0 };
    };
    let inspects_payload = !(section.routes.is_empty() && section.proxy_from.is_empty());
    let names = section.routes.iter().map(|route| &route.pool).chain([name]);
    let forwards = |name: &String| pools.get(name).is_some_and(|pool| !pool.can_relay());
    let message = "route and proxy_from need relayed connections, but a direct pool has no source address for them";
    let hint = "set the pool's source to an address in cluster.vip that the backends do not have";
    check.require(!(inspects_payload && names.into_iter().any(forwards)), &key, message, hint);
    ServiceKind::Relay { pool: pools.resolve(name, &key, check) }
}
