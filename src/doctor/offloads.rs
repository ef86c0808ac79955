//! Offloads of devices that send to an AF_PACKET port.
//!
//! A kernel hands frames over a veth as it finds them: checksums not filled in, many segments
//! glued into one frame larger than the ring takes. Our packet socket takes both. For DPDK's driver they
//! must be switched off at the *sending* end. On a real interface it is this end's receive offload that glues.

use super::{
    finding::Report,
    process::report_fixed_at_startup,
    system::{System, output_of},
};
use crate::{config::NodeConfig, machine::interface};

const AREA: &str = "offloads";

/// What a sender's kernel must not leave to a device.
const SENDER_OFFLOADS: [(&str, &str); 4] = [
    ("tx", "tx-checksumming"),
    ("tso", "tcp-segmentation-offload"),
    ("gso", "generic-segmentation-offload"),
    ("gro", "generic-receive-offload"),
];
/// Looks at the LAN port, when it is a kernel interface.
pub fn lan(config: &NodeConfig, system: &System, report: &mut Report) {
    let device = &config.node.lan.device;
    if !config.profiles.lan.device.is_interface()
        || !system.exists(&format!("/sys/class/net/{device}"))
    {
        return;
    }
    if output_of("ethtool", &["--version"]).is_none() {
        let message = "ethtool is missing: offloads are not checked";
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
                    "the other end of {device} (interface number {index}) is out of sight; \
                     run there: ethtool -K NAME tx off tso off gso off gro off"
                ),
            );
        }
    }
}

/// The node itself fixes coalescing at this end.
fn check_local(config: &NodeConfig, report: &mut Report) {
    let device = &config.node.lan.device;
    let Some(features) = output_of("ethtool", &["-k", device]) else {
        report.note(AREA, format!("could not be read: ethtool -k {device}"));
        return;
    };
    match &interface::offloads_to_disable(&features, config.profiles.lan.takes_kernel_offloads())[..]
    {
        [] => report.ok(AREA, format!("{device} hands over frames that its port takes")),
        on => {
            let on = on.join(", ");
            let found = format!("{device} has {on} on: frames arrive too large, and uploads stall");
            report_fixed_at_startup(config, AREA, found, "switches it off", report);
        }
    }
}

/// `prefix` is put before commands that must run in another namespace.
fn check_peer(interface: &str, prefix: &str, report: &mut Report) {
    let command = format!("{prefix}ethtool -k {interface}");
    let words: Vec<&str> = command.split_whitespace().collect();
    let Some(features) = output_of(words[0], &words[1..]) else {
        report.note(AREA, format!("could not be read: {command}"));
        return;
    };
    let on = enabled_features(&features, &SENDER_OFFLOADS);
    let location = if prefix.is_empty() { "" } else { " (in its namespace)" };
    if on.is_empty() {
        report.ok(AREA, format!("{interface}{location} hands over plain frames"));
        return;
    }
    let message = format!(
        "{interface}{location} has {} on: frames arrive unfinished or too large, and are dropped",
        on.join(", ")
    );
    let switches: Vec<String> = on.iter().map(|name| format!("{name} off")).collect();
    let command = format!("{prefix}ethtool -K {interface} {}", switches.join(" "));
    report.error(AREA, message, format!("{command}    # each time the veth is made"));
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

/// The other end of a veth.
pub(super) struct VethPeer {
    pub name: String,
    /// Nothing: the same namespace as ours.
    pub namespace: Option<String>,
}

/// Finds a veth's other end here or in a named namespace.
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

/// The name in a line `5: lan-a@if4: <…`, when the numbers are the wanted ones.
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
