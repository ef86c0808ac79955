//! The traffic that a host's firewall must accept.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use config::{Cluster, Host, NodeConfig, Register};
use engine::settings::ServiceKind;
use host::Detour;
use host::firewall::Packet;

use super::Traffic;
use crate::run::detours::needs::{self, Names};

#[derive(Clone, PartialEq, Eq)]
pub enum Need {
    FromDevice(String),
    ToDevice(String),
    ToAddress(IpAddr),
    FromAddress(IpAddr),
    /// A backend's packets to a VIP.
    Replies(SocketAddr, IpAddr),
    /// A transparent backend's packets to its clients.
    TransparentReplies(IpAddr, RangeInclusive<u16>),
    From(IpAddr, &'static str, u16),
    To(IpAddr, &'static str, u16),
}

/// A need, with packets that show whether a hook meets it.
pub struct Case<'a> {
    pub hook: &'static str,
    pub need: Need,
    pub packets: Vec<Packet<'a>>,
}

/// Returns the cases of the traffic that the host forwards. `has_bridge` states that an uplink is a bridge.
pub fn forwarded<'a>(cluster: &Cluster, traffic: &Traffic<'a>, has_bridge: bool) -> Vec<Case<'a>> {
    let device = traffic.device;
    let vips = || cluster.vips.iter().map(|vip| vip.address);

    let mut cases = Vec::new();
    let mut add = |need: Need, packet: Packet<'a>, ends: &dyn Fn(&'a str) -> (&'a str, &'a str)| {
        let both_ways = traffic.uplinks.iter().flat_map(|uplink| {
            let (input, output) = ends(uplink);
            [false, true].map(|is_reply| Packet {
                input,
                output,
                is_reply,
                is_tracked: false,
                ..packet
            })
        });
        cases.push(Case { hook: "forward", need, packets: both_ways.collect() });
    };

    for is_ipv4 in BTreeSet::from_iter(vips().map(|vip| vip.is_ipv4())) {
        add(Need::FromDevice(device.into()), Packet::any(is_ipv4), &|uplink| (device, uplink));
        add(Need::ToDevice(device.into()), Packet::any(is_ipv4), &|uplink| (uplink, device));
    }

    for vip in vips() {
        // A previous primary's host passes late packets on. Rejecting them could reset their connections.
        add(Need::ToAddress(vip), Packet::to(vip), &|uplink| (uplink, uplink));
        // With firewalld, the same rule admits the clients.
        add(Need::ToAddress(vip), Packet::to(vip), &|uplink| (uplink, device));

        // With br_netfilter, the hook also sees the packets from a peer's node to this host's guests.
        if has_bridge {
            let packet = Packet { source: Some(vip), ..Packet::any(vip.is_ipv4()) };
            add(Need::FromAddress(vip), packet, &|uplink| (uplink, uplink));
        }
    }

    for detour in needs::of_cluster(cluster, &Names::new()) {
        let Detour::Transparent { address, first_port, last_port } = detour else { continue };
        let packet = Packet {
            source: Some(address),
            source_port: Some(first_port),
            ..Packet::any(address.is_ipv4())
        };
        add(Need::TransparentReplies(address, first_port..=last_port), packet, &|uplink| {
            (uplink, device)
        });
    }
    cases
}

/// Returns the cases of the traffic that ends or starts at the host. `interface_to` names the way to an address.
pub fn local<'a>(
    config: &NodeConfig,
    host: &Host,
    traffic: &Traffic<'a>,
    interface_to: impl Fn(IpAddr) -> &'a str,
) -> Vec<Case<'a>> {
    let cluster = &config.cluster;

    // Heartbeats use the control port, and the link's tunnel uses the next one.
    let mut flows = Vec::new();
    for peer in &host.peers {
        for port in [cluster.control_port, cluster.control_port + 1] {
            flows.push((SocketAddr::new(host.address, port), SocketAddr::new(*peer, port)));
        }
    }
    if let Register::Raft(raft) = &config.register {
        flows.extend(raft.others.iter().map(|(_, voter)| (raft.address, *voter)));
    }

    let mut cases = Vec::new();
    for (own, other) in flows {
        let way = interface_to(other.ip());
        cases.push(Case {
            hook: "input",
            need: Need::From(other.ip(), "udp", own.port()),
            packets: vec![Packet { input: way, is_local: true, ..datagram(other, own) }],
        });
        cases.push(Case {
            hook: "output",
            need: Need::To(other.ip(), "udp", other.port()),
            packets: vec![Packet { output: way, ..datagram(own, other) }],
        });
    }

    // Connections and health checks reach a backend on this host through the input hook.
    let own = cluster
        .vips
        .iter()
        .chain(&config.node.lan.addresses)
        .map(|cidr| (cidr.address, traffic.device));
    let sources =
        Vec::from_iter(own.chain(host.peers.iter().map(|peer| (*peer, interface_to(*peer)))));
    for (backend, _) in traffic.backends.iter().filter(|(_, interface)| interface.is_none()) {
        for &(source, input) in sources.iter().filter(|(it, _)| it.is_ipv4() == backend.is_ipv4()) {
            let packet = Packet {
                source: Some(source),
                port: Some(backend.port()),
                input,
                is_local: true,
                ..Packet::to(backend.ip())
            };
            let need = Need::From(source, "tcp", backend.port());
            cases.push(Case { hook: "input", need, packets: vec![packet] });
        }
    }
    cases
}

fn datagram<'a>(from: SocketAddr, to: SocketAddr) -> Packet<'a> {
    Packet {
        is_udp: true,
        source: Some(from.ip()),
        source_port: Some(from.port()),
        port: Some(to.port()),
        ..Packet::to(to.ip())
    }
}

/// Returns the addresses and ports to which relays and health checks connect.
pub fn backend_ports(cluster: &Cluster) -> Vec<(IpAddr, u16)> {
    let mut all = Vec::new();
    for (index, pool) in (0..).zip(&cluster.pools) {
        let check = cluster.checks.iter().find(|check| check.pool == index);
        for backend in &pool.backends {
            let (endpoint, checked) =
                (backend.endpoint, check.and_then(|check| check.port_of(backend)));
            let services = cluster
                .services
                .iter()
                .filter(|it| endpoint.port == 0 && it.kind == ServiceKind::Relay { pool: index });
            let ports = services.map(|service| service.port).chain([endpoint.port]).chain(checked);
            all.extend(ports.filter(|port| *port != 0).map(|port| (endpoint.addr.to_ip(), port)));
        }
    }
    all
}
