//! Checks the host's network for a node in host mode.

use std::net::IpAddr;

use config::{Host, NodeConfig};
use host::Topology;

use super::{finding::Report, firewall};
use crate::machine::{netdev, system::System};

const AREA: &str = "host";

pub fn network(config: &NodeConfig, host: &Host, system: &System, report: &mut Report) {
    let topology = Topology::read().unwrap_or_default();
    if topology.owner_of(host.address).is_none() {
        report.error(
            AREA,
            format!("this machine does not have node.address {}", host.address),
            "choose one from: ip address show",
        );
    }

    let vips = Vec::from_iter(config.cluster.vips.iter().map(|vip| vip.address));
    for vip in &vips {
        check_vip(*vip, &topology, report);
    }
    check_mtu(config, host, &topology, system, report);
    if let Some(backend) = crate::run::detours::needs::unusable(config) {
        report.error(AREA, backend.message, backend.remedy);
    }

    let needs_gateway = !config.register.prevents_split_brain();
    if needs_gateway && topology.gateways(&vips, host.address).is_empty() {
        let message = "without a gateway on the VIP's network, a node detects its isolation only \
                       if it loses its carrier";
        report.warn(AREA, message, "add a witness");
    }

    if let Err(error) = system.run("nft", &["list", "tables"]) {
        report.error(AREA, error, "install the package nftables, and run this command as root");
        return;
    }
    check_own_rules(config, host, report);
    firewall::check(config, host, &topology, system, report);
}

/// Reports the parts of the node's nftables table that the host refuses.
fn check_own_rules(config: &NodeConfig, host: &Host, report: &mut Report) {
    let mut plan = crate::run::host_mode::plan(config, host);
    plan.probe_tag = host.path_probe.then_some(1);

    let remedy = "load the kernel's nftables modules, or use a privileged container";
    match host::check_ruleset(plan) {
        Ok(warnings) => {
            for warning in warnings {
                report.warn(
                    AREA,
                    warning,
                    format!("the node runs without these rules; to get them, {remedy}"),
                );
            }
        }
        Err(error) => report.error(AREA, format!("{error:#}"), remedy),
    }
}

/// Reports how the traffic of a VIP reaches the node.
fn check_vip(vip: IpAddr, topology: &Topology, report: &mut Report) {
    if let Some(owner) = topology.owner_of(vip) {
        let message = format!(
            "the VIP {vip} is assigned to {}, so its traffic would not reach the node",
            owner.name
        );
        report.error(
            AREA,
            message,
            "remove it from the host's network configuration, or stop keepalived",
        );
    } else if let Some(interface) = topology.facing(vip) {
        report.ok(AREA, format!("the VIP {vip} is announced on {}", interface.name));
    } else {
        report.note(
            AREA,
            format!("the VIP {vip} is in no local subnet, so BGP or node.claim must route it here"),
        );
    }
}

/// Checks that `cluster.mtu` fits the interfaces of the VIPs and of the node's own address.
fn check_mtu(
    config: &NodeConfig,
    host: &Host,
    topology: &Topology,
    system: &System,
    report: &mut Report,
) {
    let interfaces = config
        .cluster
        .vips
        .iter()
        .filter_map(|vip| topology.facing(vip.address))
        .chain(topology.owner_of(host.address));
    let smallest = interfaces
        .filter_map(|interface| {
            let link = netdev::link(system, None, &interface.name).ok()?;
            Some((link.mtu, &interface.name))
        })
        .min();

    if let Some((mtu, name)) = smallest
        && mtu < config.cluster.mtu.into()
    {
        report.warn(
            AREA,
            format!("cluster.mtu exceeds the MTU of {name}"),
            format!("set mtu = {mtu} in [cluster] on all nodes"),
        );
    }
}
