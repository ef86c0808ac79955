//! Validates `[[cluster.service]]` and builds the engine's service configuration.

pub(crate) mod clients;
pub mod content_loader;
pub(crate) mod tls;

use std::{
    collections::HashSet,
    net::IpAddr,
    path::{Path, PathBuf},
};

use engine::{
    addr::Addr,
    settings::{
        CommitRule, CongestionControl, Keepalive, PortMap, PortRange, ServiceKind, ServiceSettings,
        StreamLength, bounds,
    },
};

use super::checker::Checker;
use super::pools::PoolIndex;
use super::schema::{LogConnections, Ports, ServiceSection};
use super::{Cidr, ContentRoot, Rule};
use crate::cluster::limits;

/// Interval between keepalive probes, in microseconds. RFC 9293 3.8.4 does not specify one.
const KEEPALIVE_INTERVAL_US: u64 = 15_000_000;
/// Default idle timeout of `http` services in microseconds, as in other web servers. Without it, dead clients would
/// fill the connection table.
const HTTP_IDLE_US: u64 = 75_000_000;
/// Default idle time before a relay probes the client and the backend, in microseconds.
const RELAY_KEEPALIVE_US: u64 = 300_000_000;
/// Maximum number of ports per VIP that services may listen on if there are relays: half of all ports.
const MAX_PORTS: u64 = 1 << 15;
/// Number of connections per relayed client.
const LEGS: u32 = 2;
/// Number of unacknowledged keepalive probes after which a connection is aborted.
const KEEPALIVE_PROBES: u8 = 5;

/// Validates all services, and returns them with the content roots of the `http` services. `vips` is `None` if
/// `cluster.vip` is invalid, and `rule` is the cluster's commit rule.
pub fn services(
    sections: &[ServiceSection],
    (vips, pools): (Option<&[Cidr]>, &PoolIndex<'_>),
    rule: Rule,
    base: &Path,
    check: &mut Checker,
) -> (Vec<ServiceSettings>, Vec<ContentRoot>) {
    let mut roots = Vec::new();
    let mut services: Vec<ServiceSettings> = Vec::new();
    // Invalid services are included, so that conflicts with their names and ports are also reported.
    let mut listeners: Vec<ServiceSettings> = Vec::new();
    let (mut names, mut ports) = (HashSet::new(), PortMap::default());
    for (index, section) in sections.iter().enumerate() {
        let key = format!("cluster.service[{index}]");
        let listener = listener(section, &key, vips, check);
        if let Some((earlier, port)) = ports.add(index, &listener) {
            let both = format!("\"{}\" and \"{}\"", listeners[earlier].name, listener.name);
            let hint = "give each service its own port or its own vip";
            check.fail(&format!("{key}.port"), format!("{both} both use port {port}"), hint);
        }
        let message = format!("\"{}\" is already the name of another service", section.name);
        let hint = "give each service a unique name";
        check.require(names.insert(&section.name), &format!("{key}.name"), message, hint);
        listeners.push(listener.clone());
        services.extend(service(section, listener, &key, (pools, rule), base, check, &mut roots));
    }
    let has_relay =
        services.iter().any(|service| matches!(service.kind, ServiceKind::Relay { .. }));
    vips.iter().filter(|_| has_relay).for_each(|vips| check_free_ports(&listeners, vips, check));
    if services.is_empty() && check.problems.is_empty() {
        let hint = "add one, e.g. [[cluster.service]] name=\"echo\" kind=\"echo\" port=7";
        check.fail("cluster.service", "no service is configured", hint);
    }
    (services, roots)
}

/// Checks that relays have enough source ports. They can use only ports on which no service listens.
fn check_free_ports(services: &[ServiceSettings], vips: &[Cidr], check: &mut Checker) {
    for vip in vips {
        let listeners = services.iter().filter(|service| service.has_vip(vip.address.into()));
        let size = |range: PortRange| u64::from(range.last() - range.first()) + 1;
        let count: u64 = listeners.flat_map(ServiceSettings::port_ranges).map(size).sum();
        let message = format!("services listen on {count} ports of {}", vip.address);
        let hint = "expected at most 32768 if there is a relay, which needs source ports to reach its backends";
        check.require(count <= MAX_PORTS, "cluster.service", message, hint);
    }
}

/// Returns a service configuration with only the name, ports and addresses set.
fn listener(
    section: &ServiceSection,
    key: &str,
    vips: Option<&[Cidr]>,
    check: &mut Checker,
) -> ServiceSettings {
    let name = check.name(&format!("{key}.name"), &section.name);
    let hint = "expected 1 to 65535, e.g. port = 5432, port = \"50000-50100\" or port = [80, 443]";
    let port_key = format!("{key}.port");
    check.require(!section.port.is_empty(), &port_key, "is empty", hint);
    let mut ports: Vec<PortRange> = Vec::new();
    for Ports(text) in &section.port {
        let range = text.parse::<PortRange>().ok();
        check.require(range.is_some(), &port_key, format!("invalid port \"{text}\""), hint);
        ports.extend(range);
    }
    let first = ports.first().map_or(0, |range| range.first());
    let mut config = ServiceSettings::new(&name, first, ServiceKind::Discard);
    if ports.len() > 1 || ports.iter().any(|range| range.last() > first) {
        config.ports = ports;
    }
    for text in &section.vip.0 {
        let address = text.parse::<IpAddr>().ok();
        let is_known = |vips: &[Cidr]| vips.iter().any(|vip| Some(vip.address) == address);
        let message = format!("\"{text}\" is not a VIP");
        let hint = "expected an address in cluster.vip, without prefix length";
        check.require(vips.is_none_or(is_known), &format!("{key}.vip"), message, hint);
        config.vips.extend(address.filter(|_| vips.is_some_and(is_known)).map(Addr::from));
    }
    if config.vips.len() < section.vip.0.len() {
        // The intended addresses are unknown, so use port 0 to skip the conflict check.
        return ServiceSettings::new(&name, 0, ServiceKind::Discard);
    }
    config
}

fn service(
    section: &ServiceSection,
    mut config: ServiceSettings,
    key: &str,
    (pools, rule): (&PoolIndex<'_>, Rule),
    base: &Path,
    check: &mut Checker,
    roots: &mut Vec<ContentRoot>,
) -> Option<ServiceSettings> {
    reject_unused_keys(section, key, check);
    config.kind = match section.kind.as_str() {
        "echo" => ServiceKind::Echo,
        "discard" => ServiceKind::Discard,
        "stream" => stream(section, key, check)?,
        "http" => {
            roots.extend(content_root(section, key, base, check));
            let directory_index = section.directory_index.unwrap_or(false);
            ServiceKind::Http { root: config.name.clone(), directory_index }
        }
        "relay" => clients::relay(section, key, pools, check),
        other => {
            let hint = "expected \"echo\", \"discard\", \"stream\", \"http\" or \"relay\"";
            check.fail(&format!("{key}.kind"), format!("unknown value \"{other}\""), hint);
            return None;
        }
    };
    if rule == Rule::Quorum {
        config.commit = CommitRule::Majority;
    }
    settings(&mut config, section, key, check);
    config.clients = clients::clients(section, key, pools, check);
    Some(config)
}

/// Formats a service's ports, followed by its VIPs unless it listens on all of them.
pub fn format_listeners(service: &ServiceSettings) -> String {
    let ports: Vec<String> = service.port_ranges().map(|range| range.to_string()).collect();
    let vips: Vec<String> = service.vips.iter().map(ToString::to_string).collect();
    let at = if vips.is_empty() { "" } else { " at " };
    format!("{}{at}{}", ports.join(", "), vips.join(", "))
}

/// Returns whether a service normally forwards its clients instead of relaying them.
pub fn forwards(section: &ServiceSection, pools: &PoolIndex<'_>) -> bool {
    let pool = section.pool.as_ref().and_then(|name| pools.get(name));
    let inspects_payload = !(section.routes.is_empty() && section.proxy_from.is_empty());
    pool.is_some_and(|pool| pool.forwards()) && !inspects_payload
}

/// Checks the relay rules that span several sections. `connections` is the cluster's connection limit.
pub fn relays(
    sections: &[ServiceSection],
    pools: &PoolIndex<'_>,
    connections: u32,
    check: &mut Checker,
) {
    let relays = || sections.iter().enumerate().filter(|(_, section)| section.kind == "relay");
    let message = format!("{connections} is too few for a relay");
    let hint =
        "expected at least 2: a relay needs one connection to the client and one to the backend";
    let is_enough = connections >= LEGS || relays().count() == 0;
    check.require(is_enough, "cluster.max_connections", message, hint);
    for (index, section) in relays() {
        let (legs, reason) = match forwards(section, pools) {
            true => (1, ""),
            false => (LEGS, ", since each client needs two connections"),
        };
        let max_clients = connections / legs;
        let clients = section.max_connections.unwrap_or(0);
        let message = format!(
            "a limit of {clients} clients exceeds what cluster.max_connections = {connections} allows"
        );
        let hint = format!(
            "expected at most {max_clients}, or cluster.max_connections = {}{reason}",
            u64::from(clients) * u64::from(legs)
        );
        let key = format!("cluster.service[{index}].max_connections");
        check.require(clients <= max_clients || max_clients == 0, &key, message, &hint);
    }
}

fn stream(section: &ServiceSection, key: &str, check: &mut Checker) -> Option<ServiceKind> {
    let lengths = [("endless", StreamLength::Endless), ("requested", StreamLength::Requested)];
    let word = section.length.as_deref().unwrap_or("endless");
    let length = check.choice(&format!("{key}.length"), word, &lengths)?;
    if let Some(rate_bps) = section.rate_bps {
        check.range(&format!("{key}.rate_bps"), rate_bps, 1000, 1_000_000_000_000);
    }
    let seed = section.seed.unwrap_or(0);
    Some(ServiceKind::Stream { length, rate_bps: section.rate_bps, seed })
}

/// Reports keys that do not apply to the service's kind.
fn reject_unused_keys(section: &ServiceSection, key: &str, check: &mut Checker) {
    let keys = [
        ("root", "http", section.root.is_some()),
        ("directory_index", "http", section.directory_index.is_some()),
        ("dotfiles", "http", section.dotfiles.is_some()),
        ("length", "stream", section.length.is_some()),
        ("rate_bps", "stream", section.rate_bps.is_some()),
        ("seed", "stream", section.seed.is_some()),
        ("pool", "relay", section.pool.is_some()),
        ("proxy_from", "relay", !section.proxy_from.is_empty()),
        ("route", "relay", !section.routes.is_empty()),
        ("log_connections", "relay", section.log_connections == LogConnections::StartAndEnd),
    ];
    // An unknown kind is reported separately.
    let is_kind = ["echo", "discard", "stream", "http", "relay"].contains(&&*section.kind);
    for (name, kind, present) in keys {
        if present && is_kind && section.kind != kind {
            let message = format!("does not apply to kind \"{}\"", section.kind);
            let hint = format!("remove it, or set kind = \"{kind}\"");
            check.fail(&format!("{key}.{name}"), message, hint);
        }
    }
}

fn content_root(
    section: &ServiceSection,
    key: &str,
    base: &Path,
    check: &mut Checker,
) -> Option<ContentRoot> {
    let key = format!("{key}.root");
    let Some(root) = &section.root else {
        check.fail(&key, "missing", "an http service needs a directory to serve");
        return None;
    };
    let directory: PathBuf = base.join(root);
    let message = format!("{} is not a directory", directory.display());
    check.require(directory.is_dir(), &key, message, "create it, or use an existing directory");
    let directory_index = section.directory_index.unwrap_or(false);
    let dotfiles = section.dotfiles.unwrap_or(false);
    Some(ContentRoot { name: section.name.clone(), folder: directory, directory_index, dotfiles })
}

fn keepalive(idle_us: u64) -> Keepalive {
    Keepalive { idle_us, interval_us: KEEPALIVE_INTERVAL_US, probes: KEEPALIVE_PROBES }
}

/// Reads the keys that all kinds of service share. `config` must already have its kind.
fn settings(
    config: &mut ServiceSettings,
    section: &ServiceSection,
    key: &str,
    check: &mut Checker,
) {
    const DAY_S: u32 = 86_400;
    let is_relay = matches!(config.kind, ServiceKind::Relay { .. });
    let is_http = matches!(config.kind, ServiceKind::Http { .. });

    if let Some(word) = &section.commit {
        let choices = [
            ("all", CommitRule::All),
            ("majority", CommitRule::Majority),
            ("early", CommitRule::Early),
            ("swmu", CommitRule::All),
            ("quorum", CommitRule::Majority),
            ("swfr", CommitRule::Early),
        ];
        config.commit = check.choice(&format!("{key}.commit"), word, &choices).unwrap_or_default();
        let relays_early = is_relay && config.commit == CommitRule::Early;
        let message = format!(
            "{word:?} cannot be used for a relay, because a backup could not reproduce a backend's response"
        );
        let hint = "expected \"all\" or \"majority\"";
        check.require(!relays_early, &format!("{key}.commit"), message, hint);
    }

    config.nagle = section.nagle.unwrap_or(config.nagle);
    if let Some(dscp) = section.dscp {
        config.dscp = check.range(&format!("{key}.dscp"), dscp, 0, bounds::DSCP.max);
    }
    if let Some(word) = &section.congestion {
        let choices =
            [("cubic", CongestionControl::Cubic), ("newreno", CongestionControl::NewReno)];
        let congestion = check.choice(&format!("{key}.congestion"), word, &choices);
        config.congestion = congestion.unwrap_or_default();
    }

    if let Some(idle_s) = section.keepalive_s {
        let idle_s = check.range(&format!("{key}.keepalive_s"), idle_s, 1, DAY_S);
        config.keepalive = Some(keepalive(u64::from(idle_s) * 1_000_000));
    } else if is_relay {
        // Without keepalive, one endpoint would wait forever if the other disappeared.
        config.keepalive = Some(keepalive(RELAY_KEEPALIVE_US));
    }
    if let Some(idle_s) = section.idle_timeout_s {
        let idle_s = check.range(&format!("{key}.idle_timeout_s"), idle_s, 0, 30 * DAY_S);
        config.idle_timeout_us = (idle_s > 0).then(|| u64::from(idle_s) * 1_000_000);
    } else if is_http {
        config.idle_timeout_us = Some(HTTP_IDLE_US);
    }

    let mut buffer = |name: &str, kib: u32, bytes: bounds::Bounds<u32>| {
        check.range(&format!("{key}.{name}"), kib, bytes.min >> 10, bytes.max >> 10) << 10
    };
    if let Some(kib) = section.send_buffer_kib {
        let bytes = buffer("send_buffer_kib", kib, bounds::BUFFER_BYTES);
        config.fixes_send_buffer = is_relay && bytes == config.send_buffer_bytes;
        config.send_buffer_bytes = bytes;
    }
    if let Some(kib) = section.recv_buffer_kib {
        let allowed = if is_http { bounds::HTTP_BUFFER_BYTES } else { bounds::BUFFER_BYTES };
        let bytes = buffer("recv_buffer_kib", kib, allowed);
        config.fixes_recv_buffer = is_relay && bytes == config.recv_buffer_bytes;
        config.recv_buffer_bytes = bytes;
    }

    limits::service(config, section, key, check);
}
