//! Checks that the switch floods the service's frames, as `ingress = "flood"` requires. This can only be verified if
//! the switch is a bridge on this machine.

use serde::Deserialize;

use super::finding::Report;
use crate::machine::veth::{VethPeer, veth_peer};
use crate::machine::{netdev, system::System};
use config::{IngressSettings, MacAddress, NodeConfig};

const AREA: &str = "flooding";

/// Checks the switch port that the LAN port is connected to.
pub fn lan(config: &NodeConfig, system: &System, report: &mut Report) {
    let IngressSettings::Flood { .. } = config.cluster.ingress else { return };
    let vmac = config.cluster.vmac;
    if vmac.is_multicast() {
        let message = format!(
            "{vmac} is a multicast address: hosts and routers that follow RFC 1812 3.3.2 reject it in ARP \
                 replies, so they need a static neighbor entry or a different cluster.vmac"
        );
        report.note(AREA, message);
    }
    let device = &config.node.lan.device;
    let is_interface = config.profiles.lan.device.is_interface();
    match veth_peer(device, system).filter(|_| is_interface) {
        Some(end) => {
            for vmac in config.cluster.vmacs() {
                if let Err(error) = bridge_port(&end, vmac, system, report) {
                    report.note(AREA, format!("cannot check {}: {error}", end.name));
                }
            }
        }
        None => report.note(
            AREA,
            "cannot check the switch from this machine; a backup logs `not_flooded` if it does not receive the client \
             frames sent to its primary",
        ),
    }
}

/// An entry in the output of `bridge -j fdb show`.
#[derive(Deserialize)]
struct FdbEntry {
    mac: String,
    ifname: String,
}

fn bridge_port(
    end: &VethPeer,
    vmac: MacAddress,
    system: &System,
    report: &mut Report,
) -> Result<(), String> {
    let (name, namespace) = (&end.name, end.namespace.as_deref());
    let netns_option = namespace.map_or(String::new(), |space| format!(" -n {space}"));
    let port = netdev::link(system, namespace, name)?.info.port;
    let (kind, floods) =
        if vmac.is_multicast() { ("mcast_flood", port.mcast_flood) } else { ("flood", port.flood) };
    match floods {
        Some(true) => report.ok(AREA, format!("the bridge floods to {name}")),
        Some(false) => {
            let message = format!(
                "the bridge does not flood to {name}: a backup on this port receives no client traffic"
            );
            let command = format!("bridge{netns_option} link set dev {name} {kind} on");
            let fix = format!("{command}    # repeat whenever the bridge is recreated");
            report.error(AREA, message, fix);
        }
        None => report.note(AREA, format!("{name} is not a bridge port")),
    }
    let table: Vec<FdbEntry> = netdev::query(system, namespace, &["bridge", "-j", "fdb", "show"])?;
    let mac = vmac.to_string();
    if let Some(FdbEntry { ifname: port, .. }) = table.iter().find(|entry| entry.mac == mac) {
        let message =
            format!("the bridge has learned {vmac} on {port} and no longer floods frames for it");
        let fix = format!("bridge{netns_option} fdb del {vmac} dev {port} master");
        report.error(AREA, message, fix);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tools(program: &str, args: &[&str]) -> Result<String, String> {
        let text = match (program, args) {
            ("ip", [.., "lan-a"]) => {
                r#"[{"flags":[],"mtu":1500,"linkinfo":{"info_slave_data":{"flood":false,"mcast_flood":true}}}]"#
            }
            ("ip", _) => r#"[{"flags":[],"mtu":1500}]"#,
            _ => r#"[{"mac":"02:48:46:4d:00:64","ifname":"lan-b","master":"lan"}]"#,
        };
        Ok(text.to_owned())
    }

    #[test]
    fn flood_flags_and_learned_addresses_are_reported() {
        let system = System::with_tools("/nowhere".as_ref(), tools);
        let last_message = |name: &str, vmac: &str| {
            let (end, mut report) =
                (VethPeer { name: name.into(), namespace: None }, Report::default());
            bridge_port(&end, vmac.parse().unwrap(), &system, &mut report).unwrap();
            report.findings.pop().unwrap().message
        };
        assert!(last_message("lan-a", "02:48:46:4d:00:65").contains("does not flood to lan-a"));
        assert_eq!(last_message("lan-a", "03:48:46:4d:00:64"), "the bridge floods to lan-a");
        assert_eq!(last_message("eth0", "02:48:46:4d:00:65"), "eth0 is not a bridge port");
        assert!(last_message("lan-a", "02:48:46:4d:00:64").contains("00:64 on lan-b"));
    }
}
