//! Asks the [evaluator](host::firewall) whether the host's firewall accepts what the node [`needs`], and prints the
//! [`commands`] for the rest. It also finds existing rules with [`surprises`].

mod commands;
mod needs;
mod surprises;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use config::{Cluster, Host, NodeConfig};
use host::Topology;
use host::firewall::{Firewall, Packet, Scope};

use super::finding::Report;
use crate::machine::system::System;
use needs::Case;

const AREA: &str = "firewall";
const HOOKS: [&str; 3] = ["input", "forward", "output"];
/// A blocklist can have thousands of rules with the same problem.
const MAX_EXAMPLES: usize = 3;

/// The connections that pass the host's firewall.
pub struct Traffic<'a> {
    pub device: &'a str,
    pub uplinks: BTreeSet<&'a str>,
    pub vips: Vec<IpAddr>,
    pub services: Vec<SocketAddr>,
    /// The internal source addresses of the health checks.
    pub check_sources: Vec<IpAddr>,
    /// The backends, each with the interface that leads to it, unless it is on this machine.
    pub backends: Vec<(SocketAddr, Option<&'a str>)>,
}

fn read(system: &System) -> Firewall {
    Firewall::read(&|tool, arguments| system.run(tool, arguments).ok(), Scope::Everything)
}

/// Warns that a node with its own ports receives packets before the host's firewall does.
pub fn bypassed(system: &System, report: &mut Report) {
    if read(system).filters("input") {
        report.warn(
            AREA,
            "the host's firewall does not apply to the VIP",
            "restrict clients with the services' allow and deny keys",
        );
    }
}

/// Checks the firewall for a node in host mode.
pub fn check(
    config: &NodeConfig,
    host: &Host,
    topology: &Topology,
    system: &System,
    report: &mut Report,
) {
    let plan = crate::run::host_mode::plan(config, host);

    let ports = config.cluster.services.iter().map(|service| service.port);
    let services =
        ports.flat_map(|port| plan.vips.iter().map(move |vip| SocketAddr::new(*vip, port)));
    let backends =
        needs::backend_ports(&config.cluster).into_iter().filter_map(|(address, port)| {
            // A backend with a host name has no address yet.
            let interface = topology.route_to(address).filter(|_| !address.is_unspecified())?;
            Some((
                SocketAddr::new(address, port),
                (!interface.is_loopback).then_some(&*interface.name),
            ))
        });
    let uplinks = topology.uplinks(&plan).filter(|uplink| !uplink.is_loopback);
    let traffic = Traffic {
        device: &plan.device,
        uplinks: uplinks.map(|uplink| &*uplink.name).collect(),
        vips: plan.vips.clone(),
        services: services.collect(),
        check_sources: if config.cluster.checks.is_empty() {
            Vec::new()
        } else {
            plan.internal.clone()
        },
        backends: backends.collect(),
    };

    let has_bridge = topology.uplinks(&plan).any(host::Interface::is_bridge);
    let interface_to =
        |address| topology.route_to(address).map_or("", |interface| &*interface.name);
    let mut cases = needs::local(config, host, &traffic, interface_to);
    cases.extend(needs::forwarded(&config.cluster, &traffic, has_bridge));

    let firewall = read(system);
    let zone = topology.owner_of(host.address).and_then(|own| firewalld_zone(&own.name, system));
    let advised = check_needs(&firewall, &cases, zone.as_deref(), report);
    check_input_only(&firewall, report);
    check_path_filters(&firewall, &config.cluster, &plan.device, report);
    surprises::check(&firewall, &traffic, &advised, report);
}

/// Returns the zone to which an interface is assigned, if any.
fn firewalld_zone(interface: &str, system: &System) -> Option<String> {
    Some(system.run("firewall-cmd", &["--get-zone-of-interface", interface]).ok()?.trim().into())
}

/// Reports the rules that the node needs, and returns the commands that add them.
fn check_needs(
    firewall: &Firewall,
    cases: &[Case<'_>],
    zone: Option<&str>,
    report: &mut Report,
) -> String {
    let mut missing = Vec::new();
    let mut unknown_rules = BTreeSet::new();

    for case in HOOKS.iter().flat_map(|hook| cases.iter().filter(move |case| case.hook == *hook)) {
        for packet in &case.packets {
            for chain in firewall.chains(case.hook, packet) {
                let evaluation = chain.evaluate(packet);
                unknown_rules.extend(evaluation.unknown_rule.map(|rule| &rule.label));

                let command =
                    evaluation.dropped_by.and_then(|_| commands::advice(chain, &case.need, zone));
                missing.extend(command.filter(|command| !missing.contains(command)));
            }
        }
    }

    let advised = commands::completed(missing.join("\n"));
    if !advised.is_empty() {
        let persistence = commands::persistence(&advised);
        let message = format!("the firewall may block the node; run these commands{persistence}");
        report.warn(AREA, message, &advised);
    } else if unknown_rules.is_empty() {
        report.ok(AREA, "found no missing rule");
    }

    for rule in unknown_rules.iter().take(MAX_EXAMPLES) {
        let message = format!(
            "cannot determine whether {rule} matches the node's traffic, and assumed that it does not"
        );
        report.note(AREA, message);
    }
    if unknown_rules.len() > MAX_EXAMPLES {
        report.note(
            AREA,
            format!("cannot determine the effect of {} rules in all", unknown_rules.len()),
        );
    }
    advised
}

fn check_input_only(firewall: &Firewall, report: &mut Report) {
    if firewall.filters("input") && !firewall.filters("forward") {
        report.warn(
            AREA,
            "the host's input rules do not apply to the VIP, because its traffic is forwarded",
            "restrict clients in a forward chain, or with the services' allow and deny keys",
        );
    }
}

/// Reports strict reverse path filters, which drop the packets that transparent and direct pools send from their clients'
/// addresses. Unlike `rp_filter`, the node cannot relax them for its device.
fn check_path_filters(firewall: &Firewall, cluster: &Cluster, device: &str, report: &mut Report) {
    let pools =
        cluster.pools_with_vips().filter(|(pool, _)| pool.is_transparent || pool.is_direct());
    let versions = BTreeSet::from_iter(pools.flat_map(|(_, vips)| vips).map(|vip| vip.is_ipv4()));

    let mut rules = BTreeSet::new();
    for is_ipv4 in versions {
        let symmetric = Packet { input: device, is_tracked: false, ..Packet::any(is_ipv4) };
        let actual = Packet { is_asymmetric: true, ..symmetric };
        for chain in
            ["prerouting", "forward"].iter().flat_map(|hook| firewall.chains(hook, &actual))
        {
            if chain.evaluate(&symmetric).dropped_by.is_none() {
                rules.extend(chain.evaluate(&actual).dropped_by.map(|rule| &rule.label));
            }
        }
    }

    for rule in rules {
        report.warn(
            AREA,
            format!("{rule} drops the packets that the node sends from its clients' addresses"),
            format!(
                "exclude the input interface {device} from the reverse path filter; with firewalld, set \
                 IPv6_rpfilter=no in firewalld.conf"
            ),
        );
    }
}
