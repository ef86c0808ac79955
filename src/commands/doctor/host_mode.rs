//! Checks the host's network for a node in host mode.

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
    for vip in config.cluster.vips.iter().map(|vip| vip.address) {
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
                format!(
                    "the VIP {vip} is in no local subnet, so BGP or node.claim must route it here"
                ),
            );
        }
    }
    let interfaces = config
        .cluster
        .vips
        .iter()
        .filter_map(|vip| topology.facing(vip.address))
        .chain(topology.owner_of(host.address));
    let smallest = interfaces
        .filter_map(|it| Some((netdev::link(system, None, &it.name).ok()?.mtu, &it.name)))
        .min();
    if let Some((mtu, name)) = smallest.filter(|(mtu, _)| *mtu < config.cluster.mtu.into()) {
        report.warn(
            AREA,
            format!("cluster.mtu exceeds the MTU of {name}"),
            format!("set mtu = {mtu} in [cluster] on all nodes"),
        );
    }
    let vips = Vec::from_iter(config.cluster.vips.iter().map(|vip| vip.address));
    if !config.register.prevents_split_brain() && topology.gateways(&vips, host.address).is_empty()
    {
        let message = "without a gateway on the VIP's network, a node detects its isolation only if it loses its carrier";
        report.warn(AREA, message, "add a witness");
    }
    match system.run("nft", &["list", "tables"]) {
        Ok(_) => firewall::needed_rules(
            config,
            host,
            |address| Some(topology.owner_of(address)?.name.clone()),
            system,
            report,
        ),
        Err(error) => {
            report.error(AREA, error, "install the package nftables, and run this command as root")
        }
    }
}
