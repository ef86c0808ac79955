//! Validates `[node]` and `[peer]`, which describe this machine and its view of the others.

pub(crate) mod cores;
pub(crate) mod host;
pub(crate) mod keys;
pub(crate) mod networks;
pub(crate) mod ports;
pub(crate) mod profiles;

use std::path::Path;

use contract::Credential;

use super::addresses::{self, ADDRESS, link_key, peer_key};
use super::checker::Checker;
use super::schema::{NodeSection, PeerSection};
use super::{Cluster, Host, Lan, LinkSettings, Node, Peer, Register};
use crate::cluster::groups;

/// The capacity of a worker's burst.
pub const MAX_BURST_SIZE: u16 = 32;

pub fn read(
    section: &NodeSection,
    host: Option<Host>,
    detection_timeout_ms: u32,
    base: &Path,
    check: &mut Checker,
) -> Option<Node> {
    let lan = section.lan.as_ref()?;
    let name = check.name("node.name", &section.name);

    let lone_start_ms = section.lone_start_ms.unwrap_or(10_000.max(detection_timeout_ms * 10));
    let lone_start_ms = check.range("node.lone_start_ms", lone_start_ms, 100, 3_600_000);
    let shortest_s = (controlplane::config::MIN_HOLDER_TIMEOUT_US / 1_000_000) as u32;
    let holder_timeout_s = match section.holder_timeout_s.unwrap_or(shortest_s) {
        // Zero means that the node waits without a limit.
        0 => None,
        seconds => Some(check.range("node.holder_timeout_s", seconds, shortest_s, 86_400)),
    };
    let handover_mbit = check.range("node.handover_mbit", section.handover_mbit, 1, 1_000_000);
    let home_after_s = section.home_after_s.unwrap_or(groups::HOME_AFTER_S);
    let home_after_s = check.range("node.home_after_s", home_after_s, 0, 86_400);
    let burst_size =
        section.burst_size.map(|frames| check.range("node.burst_size", frames, 1, MAX_BURST_SIZE));

    let lan_device = ports::device(&lan.device.0, "node.lan", check);
    let bond = ports::bond(&lan.device.0, lan.bond.as_deref(), "node.lan", check);
    let vlan = ports::vlan(lan.vlan, &lan_device, "node.lan", check);
    let addresses = addresses::own_addresses("node.lan", &lan.address.0, check);
    let gateways = addresses::gateways("node.lan", &lan.gateway, check);
    let links = links(section, &lan_device, check);
    let lan = Lan {
        device: lan_device,
        bond,
        bridge: lan.bridge.clone(),
        vlan,
        addresses: addresses?,
        gateways: gateways?,
    };
    let networks = networks::networks(&section.network, &lan, check);
    let routes = networks::routes(&section.route, check);

    let hint =
        "expected an absolute program path and its arguments, e.g. [\"/usr/local/sbin/claim\"]";
    let claim = (!section.claim.is_empty()).then(|| Credential::new(section.claim.clone()));
    if let Some(program) = claim.as_ref().map(Credential::program) {
        check.require(program.starts_with('/'), "node.claim", format!("{program:?}"), hint);
    }

    Some(Node {
        name,
        priority: section.priority,
        lone_start_ms,
        holder_timeout_s,
        handover_mbit,
        home_after_s,
        backup_timeout_ms: section.backup_timeout_ms,
        forward_secrecy: section.forward_secrecy,
        claim,
        vip_probe: section.vip_probe,
        check_directory: base
            .join(section.check_directory.as_deref().unwrap_or("/usr/local/libexec/holdfast")),
        check_run_as: section.check_run_as.clone().unwrap_or_else(|| "nobody".into()),
        host,
        cores: section.cores.clone(),
        burst_size,
        lan,
        networks: networks?,
        routes: routes?,
        links: links?,
    })
}

pub fn check_backup_timeout(
    cluster: &Cluster,
    node: &Node,
    register: &Register,
    check: &mut Checker,
) {
    let Some(ms) = node.backup_timeout_ms else { return };
    let key = "node.backup_timeout_ms";
    let message = "is not safe in a pair without a third vote";
    let hint = "remove it, or set register.kind to \"raft\" or \"etcd\"";
    check.require(!matches!(register, Register::Pair(_)), key, message, hint);
    let (min, limit) = (2 * cluster.heartbeat_ms, cluster.detection_timeout_ms);
    let hint = format!(
        "expected at least {min} ms (two heartbeats), and less than {limit} ms (the detection timeout)"
    );
    check.require((min..limit).contains(&ms), key, format!("{ms} is out of range"), &hint);
}

/// The hint for running the LAN and the link over a single cable.
const ONE_NIC: &str = "a NIC can be opened only once. Create VLAN interfaces in the kernel instead: \
    ip link add link eth0 name eth0.120 \
     type vlan id 120; then set device = \"eth0.120\" and profile = \"packet_socket\", omit vlan, and do the same for \
     the other port";

/// Validates the replication links. Each link needs its own port.
fn links(
    section: &NodeSection,
    lan_device: &str,
    check: &mut Checker,
) -> Option<Vec<LinkSettings>> {
    let sections = &section.link.0;
    let mut links: Vec<LinkSettings> = Vec::new();
    for (index, section) in sections.iter().enumerate() {
        let key = link_key(index, sections.len());
        let device_key = format!("{key}.device");
        let device = ports::device(std::slice::from_ref(&section.device), &key, check);
        let vlan = ports::vlan(section.vlan, &device, &key, check);
        let message = format!("\"{device}\" is also the LAN's device");
        let hint = match vlan {
            Some(_) => ONE_NIC,
            None => "the link needs its own port, so that the two paths fail independently",
        };
        check.require(lan_device != device, &device_key, message, hint);
        let message = format!("\"{device}\" is also the first link's device");
        let is_unique = links.iter().all(|other| other.device != device);
        check.require(is_unique, &device_key, message, hint);
        let mtu = check.range(&format!("{key}.mtu"), section.mtu, 1280, 9600);
        let address = addresses::link_address(&key, &section.address, check)?;
        links.push(LinkSettings { device, bridge: section.bridge.clone(), vlan, address, mtu });
    }
    Some(links)
}

pub fn peers(sections: &[PeerSection], check: &mut Checker) -> Option<Vec<Peer>> {
    let peer = |(index, section)| peer(section, &peer_key(index, sections.len()), check);
    sections.iter().enumerate().map(peer).collect()
}

fn peer(section: &PeerSection, key: &str, check: &mut Checker) -> Option<Peer> {
    let name = check.name(&format!("{key}.name"), &section.name);
    let lan = check.parse(&format!("{key}.lan"), &section.lan, ADDRESS);
    let key = format!("{key}.link");
    let link = section.link.0.iter().map(|link| check.parse(&key, link, ADDRESS));
    let links: Option<Vec<_>> = link.collect();
    Some(Peer { name, lan: lan?, links: links? })
}
