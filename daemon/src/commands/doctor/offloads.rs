//! Checks the offload settings of devices that send to an AF_PACKET port.
//!
//! The kernel passes frames over a veth unchanged: with partial checksums, and with many segments coalesced into a
//! frame that is too large for the ring. Our packet socket accepts both. DPDK's driver needs these offloads disabled on
//! the *sending* side. On a physical interface, it is the local receive offload that coalesces frames.

use super::{finding::Report, process::report_fixed_at_startup};
use crate::machine::system::System;
use crate::machine::veth::{VethPeer, veth_peer};
use crate::machine::{self, Port, Refusal, interface, netdev};
use config::NodeConfig;

const AREA: &str = "offloads";

/// Checks the ports for clients and backends that are kernel interfaces.
pub fn lan(config: &NodeConfig, system: &System, report: &mut Report) {
    for port in machine::ports(config).filter(|port| !port.is_link) {
        if port.profile.device.is_interface()
            && system.exists(&format!("/sys/class/net/{}", port.device))
        {
            check_port(&port, config, system, report);
        }
    }
}

fn check_port(port: &Port<'_>, config: &NodeConfig, system: &System, report: &mut Report) {
    let device = port.device;
    if system.run("ethtool", &["--version"]).is_err() {
        let message = "cannot check offloads: ethtool is not installed";
        report.warn(AREA, message, "apt-get install ethtool");
        return;
    }
    check_local(port, config, system, report);
    if port.profile.takes_kernel_offloads()
        || system.exists(&format!("/sys/class/net/{device}/device"))
    {
        return;
    }
    match veth_peer(device, system) {
        Some(peer) => check_peer(&peer, system, report),
        None => {
            let index = system.number(&format!("/sys/class/net/{device}/iflink")).unwrap_or(0);
            let message = format!(
                "cannot find the veth peer of {device} (interface index {index}); in its namespace, run: ethtool \
                     -K NAME tx off tso off gso off gro off"
            );
            report.note(AREA, message);
        }
    }
}

/// Checks receive coalescing on the local interface, which the node disables itself at startup.
fn check_local(port: &Port<'_>, config: &NodeConfig, system: &System, report: &mut Report) {
    let device = port.device;
    let features = match netdev::features(system, None, device) {
        Ok(features) => features,
        Err(error) => return report.note(AREA, format!("cannot check offloads: {error}")),
    };
    match &interface::offloads_to_disable(&features, port.profile.takes_kernel_offloads())[..] {
        [] => report
            .ok(AREA, format!("the offload settings of {device} are compatible with its port")),
        on => {
            let on = on.join(", ");
            let found = format!("{device} has {on} enabled: oversized frames will stall uploads");
            report_fixed_at_startup(config, AREA, found, "fix this", report);
        }
    }
}

fn check_peer(peer: &VethPeer, system: &System, report: &mut Report) {
    match peer.offload_problem(system) {
        Ok(None) => report.ok(AREA, format!("{} has offloads disabled", peer.description())),
        Ok(Some(Refusal { message, fix })) => {
            report.error(
                AREA,
                message,
                format!("{fix}    # repeat whenever the veth is recreated"),
            );
        }
        Err(error) => report.note(AREA, format!("cannot check offloads: {error}")),
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::machine::testing::Machine;

    #[test]
    fn offloads_of_a_peer_in_another_namespace_are_reported() {
        let machine = Machine::with_tools(|_, args| {
            let text = match args {
                ["netns", "exec", "lan", "ip", "-j", "link", "show"] => {
                    r#"[{"ifindex":1,"ifname":"lo"},{"ifindex":5,"link_index":4,"ifname":"lan-a"}]"#
                }
                ["netns", "exec", "lan", "ethtool", "--json", "-k", "lan-a"] => {
                    r#"[{"ifname":"lan-a","tcp-segmentation-offload":{"active":true,"fixed":null},
                    "generic-segmentation-offload":{"active":false,"fixed":false,"requested":true},
                    "generic-receive-offload":{"active":true,"fixed":true}}]"#
                }
                _ => "",
            };
            Ok(text.to_owned())
        });
        machine.mkdir("/run/netns/lan");
        machine.write("/sys/class/net/lan0/iflink", "5");
        machine.write("/sys/class/net/lan0/ifindex", "3");
        assert!(veth_peer("lan0", &machine.system).is_none(), "both indices must match");
        machine.write("/sys/class/net/lan0/ifindex", "4");
        let mut report = Report::default();
        check_peer(&veth_peer("lan0", &machine.system).unwrap(), &machine.system, &mut report);
        let fix = report.findings.remove(0).fix.unwrap();
        assert!(fix.starts_with("ip netns exec lan ethtool -K lan-a tso off gro off  "), "{fix}");
    }
}
