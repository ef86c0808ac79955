//! Checks the offload settings of devices that send to an AF_PACKET port.
//!
//! The kernel passes frames over a veth unchanged: with partial checksums, and with many segments coalesced into a
//! frame that is too large for the ring. Our packet socket accepts both. DPDK's driver needs these offloads disabled on
//! the *sending* side. On a physical interface, it is the local receive offload that coalesces frames.

use super::{finding::Report, process::report_fixed_at_startup};
use crate::machine::interface;
use crate::machine::system::{System, output_of};
use config::NodeConfig;

const AREA: &str = "offloads";

/// Offloads that must be disabled on the sending side.
const SENDER_OFFLOADS: [(&str, &str); 4] = [
    ("tx", "tx-checksumming"),
    ("tso", "tcp-segmentation-offload"),
    ("gso", "generic-segmentation-offload"),
    ("gro", "generic-receive-offload"),
];
/// Checks the LAN port if it is a kernel interface.
pub fn lan(config: &NodeConfig, system: &System, report: &mut Report) {
    let device = &config.node.lan.device;
    if !config.profiles.lan.device.is_interface()
        || !system.exists(&format!("/sys/class/net/{device}"))
    {
        return;
    }
    if output_of("ethtool", &["--version"]).is_none() {
        let message = "cannot check offloads: ethtool is not installed";
        report.warn(AREA, message, "apt-get install ethtool");
        return;
    }
    check_local(config, report);
    if config.profiles.lan.takes_kernel_offloads()
        || system.exists(&format!("/sys/class/net/{device}/device"))
    {
        return;
    }
    match veth_peer(device, system) {
        Some(VethPeer { name, namespace }) => {
            let prefix = namespace.map(|name| format!("ip netns exec {name} "));
            check_peer(&name, &prefix.unwrap_or_default(), report);
        }
        None => {
            let index = system.number(&format!("/sys/class/net/{device}/iflink")).unwrap_or(0);
            report.note(
                AREA,
                format!(
                    "cannot find the veth peer of {device} (interface index {index}); in its namespace, run: ethtool \
                     -K NAME tx off tso off gso off gro off"
                ),
            );
        }
    }
}

/// Checks receive coalescing on the local interface, which the node disables itself at startup.
fn check_local(config: &NodeConfig, report: &mut Report) {
    let device = &config.node.lan.device;
    let Some(features) = output_of("ethtool", &["-k", device]) else {
        report.note(AREA, format!("cannot read the offload settings: ethtool -k {device} failed"));
        return;
    };
    match &interface::offloads_to_disable(&features, config.profiles.lan.takes_kernel_offloads())[..]
    {
        [] => report
            .ok(AREA, format!("the offload settings of {device} are compatible with its port")),
        on => {
            let on = on.join(", ");
            let found = format!("{device} has {on} enabled: oversized frames will stall uploads");
            report_fixed_at_startup(config, AREA, found, "fix this", report);
        }
    }
}

/// Checks the offloads of a veth peer. `prefix` is prepended to commands that must run in another namespace.
fn check_peer(interface: &str, prefix: &str, report: &mut Report) {
    let command = format!("{prefix}ethtool -k {interface}");
    let words: Vec<&str> = command.split_whitespace().collect();
    let Some(features) = output_of(words[0], &words[1..]) else {
        report.note(AREA, format!("cannot read the offload settings: {command} failed"));
        return;
    };
    let on = enabled_features(&features, &SENDER_OFFLOADS);
    let location = if prefix.is_empty() { "" } else { " (in its namespace)" };
    if on.is_empty() {
        report.ok(AREA, format!("{interface}{location} has offloads disabled"));
        return;
    }
    let message = format!(
        "{interface}{location} has {} enabled: frames that are oversized or lack checksums will be dropped",
        on.join(", ")
    );
    let switches: Vec<String> = on.iter().map(|name| format!("{name} off")).collect();
    let command = format!("{prefix}ethtool -K {interface} {}", switches.join(" "));
    report.error(AREA, message, format!("{command}    # repeat whenever the veth is recreated"));
}

fn enabled_features<'a>(features: &str, wanted_off: &[(&'a str, &str)]) -> Vec<&'a str> {
    let is_on = |name: &str| {
        features.lines().any(|line| {
            line.strip_prefix(name)
                .and_then(|rest| rest.strip_prefix(": "))
                .is_some_and(|state| state.starts_with("on"))
        })
    };
    wanted_off.iter().filter(|(_, name)| is_on(name)).map(|(switch, _)| *switch).collect()
}

/// The peer interface of a veth pair.
pub(super) struct VethPeer {
    pub name: String,
    /// The peer's network namespace, or `None` if it is the current one.
    pub namespace: Option<String>,
}

/// Finds the peer of a veth interface in the current namespace or in a named one.
pub(super) fn veth_peer(device: &str, system: &System) -> Option<VethPeer> {
    let own = system.number(&format!("/sys/class/net/{device}/ifindex"))?;
    let other = system.number(&format!("/sys/class/net/{device}/iflink"))?;
    for name in system.names("/sys/class/net") {
        let index = system.number(&format!("/sys/class/net/{name}/ifindex"));
        let link = system.number(&format!("/sys/class/net/{name}/iflink"));
        if index == Some(other) && link == Some(own) && other != own {
            return Some(VethPeer { name, namespace: None });
        }
    }
    let in_namespace = |namespace: &String| {
        let links = output_of("ip", &["-n", namespace, "-o", "link", "show"])?;
        links.lines().find_map(|line| veth_end(line, other, own))
    };
    system.names("/run/netns").into_iter().find_map(|namespace| {
        let name = in_namespace(&namespace)?;
        Some(VethPeer { name, namespace: Some(namespace) })
    })
}

/// Returns the name from a line such as `5: lan-a@if4: <…` if both interface indices match.
fn veth_end(line: &str, index: u64, link: u64) -> Option<String> {
    let (number, rest) = line.split_once(": ")?;
    let (name, rest) = rest.split_once("@if")?;
    let (other, _) = rest.split_once(':')?;
    let is_match = number.parse() == Ok(index) && other.parse() == Ok(link);
    is_match.then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ethtool_features() {
        let features = "Features for lan-a:\nrx-checksumming: on\ntx-checksumming: off\n\
                        \ttx-checksum-ip-generic: on\ntcp-segmentation-offload: on\n\
                        generic-segmentation-offload: off [requested on]\n\
                        generic-receive-offload: on [fixed]\n";
        assert_eq!(enabled_features(features, &SENDER_OFFLOADS), ["tso", "gro"]);
    }

    #[test]
    fn finds_veth_peer_by_ifindex() {
        let line = "5: lan-a@if4: <BROADCAST,UP> mtu 1500 qdisc noqueue state UP";
        assert_eq!(veth_end(line, 5, 4).as_deref(), Some("lan-a"));
        assert_eq!(veth_end(line, 5, 3), None);
        assert_eq!(veth_end("1: lo: <LOOPBACK>", 1, 1), None);
    }
}
