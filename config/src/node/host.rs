//! Host mode. A file with `node.address` describes no ports, so this module adds internal ones, after which the file is
//! validated like any other.

use std::net::{IpAddr, SocketAddr};

use serde::Serialize;
use strict_toml::OneOrMore;

use crate::Cluster;
use crate::addresses::{ADDRESS, is_host_address, peer_key};
use crate::checker::Checker;
use crate::error::Problem;
use crate::schema::{LanSection, LinkSection, NodeFile};

/// The addresses of the hosts, which carry the heartbeats and the log.
#[derive(Debug, Clone, Serialize)]
pub struct Host {
    pub address: IpAddr,
    /// The peers' addresses, in file order.
    pub peers: Vec<IpAddr>,
    pub fast_path: bool,
    pub path_probe: bool,
}

impl Host {
    /// The default detection timeout. Virtual machines and shared cores often stall for 100 ms or more.
    pub const DETECTION_TIMEOUT_MS: u32 = 500;
    /// The capacity of the gate. It is small, because the device always has GSO and the host's memory is shared.
    pub const GATE_FRAMES: u32 = 1024;

    pub fn peers_at(&self, port: u16) -> Vec<SocketAddr> {
        self.peers.iter().map(|peer| SocketAddr::new(*peer, port)).collect()
    }
}

/// Checks that `file` has the keys of exactly one mode, and adds the internal ports if that is host mode.
pub fn expand(file: &mut NodeFile) -> Result<Option<Host>, Vec<Problem>> {
    let mut check = Checker::default();
    check_keys(file, &mut check);
    let host = addresses(file, &mut check);
    if !check.problems.is_empty() {
        return Err(check.problems);
    }
    Ok(host.inspect(|_| add_ports(file)))
}

fn check_keys(NodeFile { node, peer, .. }: &NodeFile, check: &mut Checker) {
    let is_host = node.address.is_some();
    let mut expect =
        |key: &str, is_set: bool, is_for_host: bool| match (is_set, is_for_host, is_host) {
            (true, false, true) => {
                check.fail(key, "is not used in host mode", "remove it, or remove node.address")
            }
            (true, true, false) => {
                check.fail(key, "is used only in host mode", "remove it, or set node.address")
            }
            (false, true, true) => {
                check.fail(key, "is missing", "expected the peer's node.address")
            }
            (false, false, false) => check.fail(
                key,
                "is missing",
                "add it as in appliance.md, or set node.address for host mode",
            ),
            _ => {}
        };
    if node.fast_path.is_some() {
        expect("node.fast_path", true, true);
    }
    if node.path_probe.is_some() {
        expect("node.path_probe", true, true);
    }
    if !node.route.is_empty() {
        expect("node.route", true, false);
    }
    expect("node.profile", !node.profile.is_empty(), false);
    expect("node.lan", node.lan.is_some(), false);
    if let Some(lan) = node.lan.as_ref().filter(|_| !is_host) {
        expect("node.lan.device", !lan.device.0.is_empty(), false);
        expect("node.lan.address", !lan.address.0.is_empty(), false);
    }
    expect("node.link", !node.link.0.is_empty(), false);
    for (index, section) in peer.0.iter().enumerate() {
        let key = peer_key(index, peer.0.len());
        expect(&format!("{key}.address"), section.address.is_some(), true);
        expect(&format!("{key}.lan"), !section.lan.is_empty(), false);
        expect(&format!("{key}.link"), !section.link.0.is_empty(), false);
    }
}

fn addresses(NodeFile { node, peer, .. }: &NodeFile, check: &mut Checker) -> Option<Host> {
    let peers =
        peer.0.iter().enumerate().map(|(index, it)| (peer_key(index, peer.0.len()), &it.address));
    let mut all: Vec<IpAddr> = Vec::new();
    for (table, text) in [("node".into(), &node.address)].into_iter().chain(peers) {
        let key = format!("{table}.address");
        let address: IpAddr = check.parse(&key, text.as_ref()?, ADDRESS)?;
        let is_valid = is_host_address(address)
            && all.iter().all(|other| *other != address && other.is_ipv4() == address.is_ipv4());
        let hint = "expected a different unicast address for each node, all of the same IP version";
        check.require(is_valid, &key, format!("cannot use {address}"), hint);
        all.push(address);
    }
    let [fast_path, path_probe] =
        [node.fast_path, node.path_probe].map(|value| value.unwrap_or(true));
    Some(Host { address: all.remove(0), peers: all, fast_path, path_probe })
}

/// Uses reserved addresses (RFC 1112 4), which never leave the host. The control port distinguishes the nodes on a host.
fn add_ports(NodeFile { cluster, node, peer, .. }: &mut NodeFile) {
    let timeout_ms = *cluster.detection_timeout_ms.get_or_insert(Host::DETECTION_TIMEOUT_MS);
    cluster.heartbeat_ms.get_or_insert((timeout_ms / 10).clamp(1, 10_000));
    let (port, [high, low]) = (cluster.control_port, cluster.control_port.to_be_bytes());
    let mut own = vec![format!("254.72.{high}.{low}/15")];
    if cluster.vip.iter().any(|vip| vip.contains(':')) {
        own.push(format!("fd48:4c44:4653::{port:x}/64"));
    }
    node.profile = "af_packet".into();
    node.lan = Some(LanSection {
        device: OneOrMore(vec![format!("holdfast{port}")]),
        address: OneOrMore(own),
        ..LanSection::default()
    });
    node.link.0.push(LinkSection {
        profile: None,
        profile_file: None,
        device: "udp".into(),
        bridge: None,
        vlan: None,
        address: "254.74.0.1/24".into(),
        mtu: 1500,
    });
    for (number, section) in (2..).zip(&mut peer.0) {
        (section.lan, section.link.0) =
            (format!("254.73.0.{number}"), vec![format!("254.74.0.{number}")]);
    }
}

/// Leaves it to the host's qdiscs to limit their queues, as for any routed traffic.
///
/// A packet that the fast path redirects counts against the node's socket until the NIC has sent it. With a limit, one
/// slow class of a qdisc would fill the socket and block all other clients.
pub fn lift_send_limit(profile: &mut hw_profiles::Profile) {
    let device = &mut profile.device;
    for frames in [&mut device.standard].into_iter().chain(&mut device.jumbo) {
        frames.options.entry("sndbuf".into()).or_insert_with(|| (512 << 20).to_string());
    }
}

/// Rejects a VIP that is one of the hosts' own addresses.
pub fn cross_check(host: &Host, cluster: &Cluster, check: &mut Checker) {
    for (index, vip) in cluster.vips.iter().enumerate() {
        let is_dedicated = vip.address != host.address && !host.peers.contains(&vip.address);
        let message = format!("{} is also a host's own address", vip.address);
        let hint = "the VIP moves between nodes, so it needs a dedicated address";
        check.require(is_dedicated, &format!("cluster.vip[{index}]"), message, hint);
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{in_host_mode, read};

    #[test]
    fn host_mode_needs_only_the_addresses_of_the_hosts() {
        let config = read(&in_host_mode()).unwrap();
        assert_eq!((config.cluster.detection_timeout_ms, config.cluster.heartbeat_ms), (500, 50));
        assert!(config.member().shared_path && config.probes_vips() && config.nonfatal.is_empty());
    }

    #[test]
    fn unusable_settings_are_rejected_with_the_reason() {
        for (old, new, reason) in [
            ("vip =", "ingress = 'flood'\nvip =", "virtual MAC"),
            ("vip =", "groups = 2\nvip =", "one primary"),
            ("backend =", "forward = 'direct'\nbackend =", "is a node's machine"),
            ("backend =", "source_only = true\nbackend =", "needs source addresses"),
            (
                "backend =",
                "source_only = true\nsource = ['fd77::100']\nbackend =",
                "cannot reach all backends",
            ),
            ("10.77.0.1:80", "127.0.0.1:80", "cannot fail over"),
            ("10.77.0.100/", "10.77.0.2/", "a host's own address"),
            ("'10.77.0.2'", "'fd77::2'", "same IP version"),
            ("address = '10.77.0.2'", "lan = '10.77.0.2'", "peer.address"),
            ("[node]", "[node]\nprofile = 'igb'", "not used in host mode"),
            ("[peer]", "[node.lan]\ngateway = ['10.77.0.9']\n[peer]", "not used in host mode"),
            ("address = '10.77.0.1'", "", "set node.address"),
        ] {
            let message = read(&in_host_mode().replacen(old, new, 1)).unwrap_err().to_string();
            assert!(message.contains(reason), "{new}: {message}");
        }
    }
}
