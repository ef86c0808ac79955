//! Inspects the other end of a veth, which the node does not own and therefore never changes.

use serde::Deserialize;

use super::{Refusal, netdev, system::System};

/// Offloads that must be disabled on the sending side.
const SENDER_OFFLOADS: [(&str, &str); 4] = [
    ("tx", "tx-checksumming"),
    ("tso", "tcp-segmentation-offload"),
    ("gso", "generic-segmentation-offload"),
    ("gro", "generic-receive-offload"),
];

/// Returns a warning if `device` is a veth whose peer may send frames that `net_af_packet` drops.
pub fn offload_warning(device: &str, system: &System) -> Option<String> {
    if netdev::link(system, None, device).ok()?.info.kind? != "veth" {
        return None;
    }

    match veth_peer(device, system).and_then(|peer| peer.offload_problem(system).ok()) {
        Some(problem) => problem.map(|Refusal { message, fix }| format!("{message}; run: {fix}")),
        None => Some(format!(
            "cannot check the offloads of the veth peer of {device}; unless they are off, run in \
             its namespace: ethtool -K NAME tx off tso off gso off gro off"
        )),
    }
}

pub struct VethPeer {
    pub name: String,
    /// The peer's network namespace, or `None` if it is the current one.
    pub namespace: Option<String>,
}

impl VethPeer {
    pub fn description(&self) -> String {
        let location = if self.namespace.is_some() { " (in its namespace)" } else { "" };
        format!("{}{location}", self.name)
    }

    /// Describes the offloads that must be disabled, if there are any.
    pub fn offload_problem(&self, system: &System) -> Result<Option<Refusal>, String> {
        let namespace = self.namespace.as_deref();
        let features = netdev::features(system, namespace, &self.name)?;
        let is_on = |name: &str| features.get(name).is_some_and(|feature| feature.active);
        let on: Vec<&str> = SENDER_OFFLOADS
            .iter()
            .filter(|(_, name)| is_on(name))
            .map(|(switch, _)| *switch)
            .collect();
        if on.is_empty() {
            return Ok(None);
        }

        let message = format!(
            "{} has {} enabled: frames that are oversized or lack checksums will be dropped",
            self.description(),
            on.join(", ")
        );
        let prefix = namespace.map_or(String::new(), |name| format!("ip netns exec {name} "));
        let fix = format!("{prefix}ethtool -K {} {} off", self.name, on.join(" off "));
        Ok(Some(Refusal { message, fix }))
    }
}

/// Finds the peer of a veth interface in the current namespace or in a named one.
pub fn veth_peer(device: &str, system: &System) -> Option<VethPeer> {
    let own = system.number(&format!("/sys/class/net/{device}/ifindex"))?;
    let other = system.number(&format!("/sys/class/net/{device}/iflink"))?;
    for name in system.names("/sys/class/net") {
        let index = system.number(&format!("/sys/class/net/{name}/ifindex"));
        let link = system.number(&format!("/sys/class/net/{name}/iflink"));
        if index == Some(other) && link == Some(own) && other != own {
            return Some(VethPeer { name, namespace: None });
        }
    }
    system.names("/run/netns").into_iter().find_map(|namespace| {
        let links: Vec<LinkIndices> =
            netdev::query(system, Some(&namespace), &["ip", "-j", "link", "show"]).ok()?;
        let peer =
            links.into_iter().find(|link| link.ifindex == other && link.link_index == Some(own))?;
        Some(VethPeer { name: peer.ifname, namespace: Some(namespace) })
    })
}

/// An entry in the output of `ip -j link show`.
#[derive(Deserialize)]
struct LinkIndices {
    ifname: String,
    ifindex: u64,
    /// The index of the peer, if it is in another namespace.
    link_index: Option<u64>,
}
