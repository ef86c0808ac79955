//! Checks that the switch floods the service's frames, as `ingress = "flood"` requires. This can only be verified if
//! the switch is a bridge on this machine.

use super::{
    finding::Report,
    offloads::{VethPeer, veth_peer},
};
use crate::machine::system::{System, output_of};
use config::{IngressSettings, MacAddress, NodeConfig};

const AREA: &str = "flooding";

/// Checks the switch port that the LAN port is connected to.
pub fn lan(config: &NodeConfig, system: &System, report: &mut Report) {
    let IngressSettings::Flood { .. } = config.cluster.ingress else { return };
    let vmac = config.cluster.vmac;
    if vmac.is_multicast() {
        report.note(
            AREA,
            format!(
                "{vmac} is a multicast address: hosts and routers that follow RFC 1812 3.3.2 reject it in ARP \
                 replies, so they need a static neighbor entry or a different cluster.vmac"
            ),
        );
    }
    let device = &config.node.lan.device;
    let is_interface = config.profiles.lan.device.is_interface();
    match veth_peer(device, system).filter(|_| is_interface) {
        Some(end) => config.cluster.vmacs().for_each(|vmac| bridge_port(&end, vmac, report)),
        None => report.note(
            AREA,
            "cannot check the switch from this machine; a backup logs `not_flooded` if it does not receive the client \
             frames sent to its primary",
        ),
    }
}

fn bridge_port(end: &VethPeer, vmac: MacAddress, report: &mut Report) {
    let name = &end.name;
    let netns_option = end.namespace.as_ref().map_or(String::new(), |space| format!(" -n {space}"));
    let run = |command: &str| {
        let words: Vec<&str> = command.split_whitespace().collect();
        output_of(words[0], &words[1..])
    };
    let Some(details) = run(&format!("ip{netns_option} -d link show dev {name}")) else {
        report.note(AREA, format!("cannot check {name}"));
        return;
    };
    let kind = if vmac.is_multicast() { "mcast_flood" } else { "flood" };
    match port_floods(&details, kind) {
        Some(true) => report.ok(AREA, format!("the bridge floods to {name}")),
        Some(false) => {
            let message = format!(
                "the bridge does not flood to {name}: a backup on this port receives no client traffic"
            );
            let command = format!("bridge{netns_option} link set dev {name} {kind} on");
            report.error(
                AREA,
                message,
                format!("{command}    # repeat whenever the bridge is recreated"),
            );
        }
        None => report.note(AREA, format!("{name} is not a bridge port")),
    }
    let table = run(&format!("bridge{netns_option} fdb show")).unwrap_or_default();
    if let Some(port) = learned(&table, vmac) {
        let message =
            format!("the bridge has learned {vmac} on {port} and no longer floods frames for it");
        report.error(
            AREA,
            message,
            format!("bridge{netns_option} fdb del {vmac} dev {port} master"),
        );
    }
}

/// Returns whether this kind of flooding is enabled in the output of `ip -d link show`, or `None` if the interface is
/// not a bridge port.
fn port_floods(details: &str, kind: &str) -> Option<bool> {
    let (_, port) = details.split_once("bridge_slave ")?;
    let words: Vec<&str> = port.split_whitespace().collect();
    words.windows(2).find(|pair| pair[0] == kind).map(|pair| pair[1] == "on")
}

/// Returns the port on which the bridge has learned `vmac`, given the output of `bridge fdb show`.
fn learned(table: &str, vmac: MacAddress) -> Option<String> {
    let vmac = vmac.to_string();
    table.lines().find_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [mac, "dev", port, ..] = words[..] else { return None };
        (mac == vmac).then(|| port.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_bridge_port_flood_flags() {
        let port = "5: lan-a@if2: <UP> mtu 1500 master lan\n    veth\n    bridge_slave state forwarding \
                    learning on flood off mcast_flood on bcast_flood on vlan_tunnel off";
        assert_eq!(port_floods(port, "flood"), Some(false));
        assert_eq!(port_floods(port, "mcast_flood"), Some(true));
        assert_eq!(port_floods("5: eth0: <UP> mtu 1500 flood off", "flood"), None);
    }

    #[test]
    fn finds_a_learned_address() {
        let vmac: MacAddress = "02:48:46:4d:00:64".parse().unwrap();
        let table =
            "33:33:00:00:00:01 dev lan self permanent\n02:48:46:4d:00:64 dev lan-a master lan\n";
        assert_eq!(learned(table, vmac).as_deref(), Some("lan-a"));
        assert_eq!(learned("02:48:46:4d:00:65 dev lan-a master lan\n", vmac), None);
    }
}
