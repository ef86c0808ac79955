//! `[[cluster.service]]`: from the file's words to the engine's service configuration.

use std::{
    collections::HashSet,
    net::IpAddr,
    path::{Path, PathBuf},
};

use engine::{
    addr::Addr,
    config::{
        CommitRule, CongestionControl, Keepalive, PortMap, PortRange, ServiceConfig, ServiceKind,
        StreamLength, bounds,
    },
};

use super::{
    Cidr, ContentRoot, Rule,
    checker::Checker,
    clients, limits,
    pools::PoolIndex,
    schema::{Ports, ServiceSection},
};

/// Time between keepalive probes once they started (RFC 9293 3.8.4 leaves it open).
const KEEPALIVE_INTERVAL_US: u64 = 15_000_000;
/// How long a connection of an `http` service may be idle: as with other web servers. Clients that
/// vanish would fill the table else.
const HTTP_IDLE_US: u64 = 75_000_000;
/// Silence after which a relay probes client and server.
const RELAY_KEEPALIVE_US: u64 = 300_000_000;
/// Ports of an address that services may take where there are relays: half of all.
const MAX_PORTS: u64 = 1 << 15;
/// Connections for each client of a relay.
const LEGS: u32 = 2;
/// Probes without an answer before a connection is given up.
const KEEPALIVE_PROBES: u8 = 5;

/// The services of a file, and the folders that its `http` services serve. `vips` are the cluster's
/// addresses, if these are right, and `rule` is its rule.
pub fn services(
    sections: &[ServiceSection],
    (vips, pools): (Option<&[Cidr]>, &PoolIndex<'_>),
    rule: Rule,
    base: &Path,
    check: &mut Checker,
) -> (Vec<ServiceConfig>, Vec<ContentRoot>) {
    let mut roots = Vec::new();
    let mut services: Vec<ServiceConfig> = Vec::new();
    // One that is wrong in itself takes its name and ports, too.
    let mut listeners: Vec<ServiceConfig> = Vec::new();
    let (mut names, mut ports) = (HashSet::new(), PortMap::default());
    for (index, section) in sections.iter().enumerate() {
        let key = format!("cluster.service[{index}]");
        let listener = listener(section, &key, vips, check);
        if let Some((earlier, port)) = ports.insert(index, &listener) {
            let both = format!("\"{}\" and \"{}\"", listeners[earlier].name, listener.name);
            let hint = "give each its own port, or its own vip";
            check.fail(&format!("{key}.port"), format!("{both} both use port {port}"), hint);
        }
        let message = format!("\"{}\" is already the name of another service", section.name);
        let hint = "give each its own name";
        check.require(names.insert(&section.name), &format!("{key}.name"), message, hint);
        listeners.push(listener.clone());
        services.extend(service(section, listener, &key, (pools, rule), base, check, &mut roots));
    }
    let has_relay =
        services.iter().any(|service| matches!(service.kind, ServiceKind::Relay { .. }));
    vips.iter().filter(|_| has_relay).for_each(|vips| check_free_ports(&listeners, vips, check));
    if services.is_empty() && check.problems.is_empty() {
        let hint = "add one, e.g. [[cluster.service]] name=\"echo\" kind=\"echo\" port=7";
        check.fail("cluster.service", "there is no service", hint);
    }
    (services, roots)
}

/// Relays connect to their servers from ports on which no service listens.
fn check_free_ports(services: &[ServiceConfig], vips: &[Cidr], check: &mut Checker) {
    for vip in vips {
        let listeners = services.iter().filter(|service| service.has_vip(vip.address.into()));
        let size = |range: PortRange| u64::from(range.last() - range.first()) + 1;
        let count: u64 = listeners.flat_map(ServiceConfig::port_ranges).map(size).sum();
        let message = format!("services listen on {count} ports of {}", vip.address);
        let hint =
            "expected at most 32768 if there is a relay, which needs ports to reach its servers";
        check.require(count <= MAX_PORTS, "cluster.service", message, hint);
    }
}

/// A service that has nothing yet but its name, its ports and its addresses.
fn listener(
    section: &ServiceSection,
    key: &str,
    vips: Option<&[Cidr]>,
    check: &mut Checker,
) -> ServiceConfig {
    let name = check.name(&format!("{key}.name"), &section.name);
    let hint = "expected 1 to 65535, e.g. port = 5432, port = \"50000-50100\" or port = [80, 443]";
    let port_key = format!("{key}.port");
    check.require(!section.port.0.is_empty(), &port_key, "is empty", hint);
    let mut ports: Vec<PortRange> = Vec::new();
    for Ports(text) in &section.port.0 {
        let range = text.parse::<PortRange>().ok();
        check.require(range.is_some(), &port_key, format!("\"{text}\" is no port"), hint);
        ports.extend(range);
    }
    let first = ports.first().map_or(0, |range| range.first());
    let mut config = ServiceConfig::new(&name, first, ServiceKind::Discard);
    if ports.len() > 1 || ports.iter().any(|range| range.last() > first) {
        config.ports = ports;
    }
    for text in &section.vip.0 {
        let address = text.parse::<IpAddr>().ok();
        let is_known = |vips: &[Cidr]| vips.iter().any(|vip| Some(vip.address) == address);
        let message = format!("\"{text}\" is no address of the cluster");
        let hint = "name one of cluster.vip, without prefix length";
        check.require(vips.is_none_or(is_known), &format!("{key}.vip"), message, hint);
        config.vips.extend(address.filter(|_| vips.is_some_and(is_known)).map(Addr::from));
    }
    if config.vips.len() < section.vip.0.len() {
        // Nobody knows what it would be in the way of.
        return ServiceConfig::new(&name, 0, ServiceKind::Discard);
    }
    config
}

fn service(
    section: &ServiceSection,
    mut config: ServiceConfig,
    key: &str,
    (pools, rule): (&PoolIndex<'_>, Rule),
    base: &Path,
    check: &mut Checker,
    roots: &mut Vec<ContentRoot>,
) -> Option<ServiceConfig> {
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
            check.fail(&format!("{key}.kind"), format!("\"{other}\" is unknown"), hint);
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

/// A service's ports, and its addresses if it does not have all.
pub fn format_listeners(service: &ServiceConfig) -> String {
    let ports: Vec<String> = service.port_ranges().map(|range| range.to_string()).collect();
    let vips: Vec<String> = service.vips.iter().map(ToString::to_string).collect();
    let at = if vips.is_empty() { "" } else { " at " };
    format!("{}{at}{}", ports.join(", "), vips.join(", "))
}

/// Rules about relays that take more than one section to see. `connections` is the cluster's limit.
pub fn relays(sections: &[ServiceSection], connections: u32, check: &mut Checker) {
    let relays = || sections.iter().enumerate().filter(|(_, section)| section.kind == "relay");
    let max_clients = connections / LEGS;
    let message = format!("{connections} is too few for a relay");
    let hint = "expected at least 2: a relay has a connection to the client and one to the server";
    check.require(
        max_clients > 0 || relays().count() == 0,
        "cluster.max_connections",
        message,
        hint,
    );
    for (index, section) in relays() {
        let clients = section.max_connections.unwrap_or(0);
        let message = format!("{clients} clients are more than {connections} connections serve");
        let hint = format!(
            "expected at most {max_clients}, or cluster.max_connections = {}: each client takes two",
            u64::from(clients) * u64::from(LEGS)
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

/// A key that the service's kind would ignore is a mistake: report it.
fn reject_unused_keys(section: &ServiceSection, key: &str, check: &mut Checker) {
    let keys = [
        ("root", "http", section.root.is_some()),
        ("directory_index", "http", section.directory_index.is_some()),
        ("dotfiles", "http", section.dotfiles.is_some()),
        ("length", "stream", section.length.is_some()),
        ("rate_bps", "stream", section.rate_bps.is_some()),
        ("seed", "stream", section.seed.is_some()),
        ("pool", "relay", section.pool.is_some()),
        ("proxy_from", "relay", !section.proxy_from.0.is_empty()),
        ("route", "relay", !section.routes.is_empty()),
    ];
    // An unknown kind has its own error.
    let is_kind = ["echo", "discard", "stream", "http", "relay"].contains(&&*section.kind);
    for (name, kind, present) in keys {
        if present && is_kind && section.kind != kind {
            let message = format!("kind \"{}\" has no such key", section.kind);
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
        check.fail(&key, "missing", "an http service needs the folder that it serves");
        return None;
    };
    let directory: PathBuf = base.join(root);
    let message = format!("{} is not a folder", directory.display());
    check.require(directory.is_dir(), &key, message, "create it, or name an existing folder");
    let directory_index = section.directory_index.unwrap_or(false);
    let dotfiles = section.dotfiles.unwrap_or(false);
    Some(ContentRoot { name: section.name.clone(), folder: directory, directory_index, dotfiles })
}

fn settings(config: &mut ServiceConfig, section: &ServiceSection, key: &str, check: &mut Checker) {
    const DAY_S: u32 = 86_400;
    if let Some(word) = &section.commit {
        let choices = [
            ("swmu", CommitRule::All),
            ("swfr", CommitRule::Early),
            ("quorum", CommitRule::Majority),
        ];
        config.commit = check.choice(&format!("{key}.commit"), word, &choices).unwrap_or_default();
        let relays_early =
            config.commit == CommitRule::Early && matches!(config.kind, ServiceKind::Relay { .. });
        let message = "a relay's answers do not follow from the client's bytes alone";
        let hint = "expected \"swmu\" or \"quorum\"";
        check.require(!relays_early, &format!("{key}.commit"), message, hint);
    }
    if matches!(config.kind, ServiceKind::Relay { .. }) {
        // Either end may vanish while the other one waits for it, for ever.
        config.keepalive = Some(Keepalive {
            idle_us: RELAY_KEEPALIVE_US,
            interval_us: KEEPALIVE_INTERVAL_US,
            probes: KEEPALIVE_PROBES,
        });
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
        config.keepalive = Some(Keepalive {
            idle_us: u64::from(idle_s) * 1_000_000,
            interval_us: KEEPALIVE_INTERVAL_US,
            probes: KEEPALIVE_PROBES,
        });
    }
    if matches!(config.kind, ServiceKind::Http { .. }) {
        config.idle_timeout_us = Some(HTTP_IDLE_US);
    }
    if let Some(idle_s) = section.idle_timeout_s {
        let idle_s = check.range(&format!("{key}.idle_timeout_s"), idle_s, 0, 30 * DAY_S);
        config.idle_timeout_us = (idle_s > 0).then(|| u64::from(idle_s) * 1_000_000);
    }
    let mut buffer = |name: &str, kib: u32, bytes: bounds::Bounds<u32>| {
        check.range(&format!("{key}.{name}"), kib, bytes.min >> 10, bytes.max >> 10) << 10
    };
    if let Some(kib) = section.send_buffer_kib {
        config.send_buffer_bytes = buffer("send_buffer_kib", kib, bounds::BUFFER_BYTES);
    }
    if let Some(kib) = section.recv_buffer_kib {
        let is_http = matches!(config.kind, ServiceKind::Http { .. });
        let bytes = if is_http { bounds::HTTP_BUFFER_BYTES } else { bounds::BUFFER_BYTES };
        config.recv_buffer_bytes = buffer("recv_buffer_kib", kib, bytes);
    }
    limits::service(config, section, key, check);
}
