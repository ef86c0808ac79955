//! ARP and neighbor discovery for clients that run our engine: resolves the VIP and responds to requests.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use engine::wire::ethernet::{self, Mac};
use engine::wire::ndp::{Advertisement, Message, Solicitation};
use engine::wire::{Checksums, arp, ipv6};

use super::Address;

/// The result of processing an ARP or neighbor discovery packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NeighborEvent {
    /// The VIP resolves to this MAC address.
    Resolved(Mac),
    /// A neighbor requested this host's address. Contains the reply frame.
    Reply(Vec<u8>),
}

/// Processes a packet for the host at `local`, which needs to resolve `vip`.
pub(super) fn receive(
    local: Address,
    vip: IpAddr,
    header: &ethernet::Header,
    packet: &[u8],
) -> Option<NeighborEvent> {
    match (local.ip, vip) {
        (IpAddr::V4(ip), IpAddr::V4(vip)) if header.ethertype == ethernet::ETHERTYPE_ARP => {
            receive_arp(local, ip, vip, &arp::Packet::parse(packet).ok()?)
        }
        (IpAddr::V6(ip), IpAddr::V6(vip)) if header.ethertype == ethernet::ETHERTYPE_IPV6 => {
            let packet = ipv6::Packet::parse(packet).ok()?;
            let message = Message::parse(&packet, Checksums::Verify).ok()?;
            receive_ndp(local, ip, vip, header.source, &message)
        }
        _ => None,
    }
}

fn receive_arp(
    local: Address,
    ip: Ipv4Addr,
    vip: Ipv4Addr,
    packet: &arp::Packet,
) -> Option<NeighborEvent> {
    if packet.operation == arp::Operation::Request && packet.target_ip == ip {
        let reply = packet.reply(local.mac).to_bytes();
        let frame = ethernet_frame(packet.sender_mac, local, ethernet::ETHERTYPE_ARP, &reply);
        return Some(NeighborEvent::Reply(frame));
    }
    (packet.sender_ip == vip).then_some(NeighborEvent::Resolved(packet.sender_mac))
}

fn receive_ndp(
    local: Address,
    ip: Ipv6Addr,
    vip: Ipv6Addr,
    from: Mac,
    message: &Message,
) -> Option<NeighborEvent> {
    match message {
        Message::Advertisement(advert) if advert.target == vip => {
            advert.target_mac.map(NeighborEvent::Resolved)
        }
        Message::Solicitation(request)
            if request.target == ip && !request.source.is_unspecified() =>
        {
            let target_mac = Some(local.mac);
            let (solicited, replaces) = (true, true);
            let response = Advertisement { target: ip, target_mac, solicited, replaces };
            Some(NeighborEvent::Reply(frame(from, local, &response.to_bytes(request.source))))
        }
        _ => None,
    }
}

/// Returns the address that a frame tries to resolve, if it is an ARP request or a neighbor solicitation.
pub(super) fn requested(frame: &[u8]) -> Option<IpAddr> {
    let (header, packet) = ethernet::Header::parse(frame).ok()?;
    match header.ethertype {
        ethernet::ETHERTYPE_ARP => {
            let packet = arp::Packet::parse(packet).ok()?;
            (packet.operation == arp::Operation::Request).then_some(packet.target_ip.into())
        }
        ethernet::ETHERTYPE_IPV6 => {
            match Message::parse(&ipv6::Packet::parse(packet).ok()?, Checksums::Verify).ok()? {
                Message::Solicitation(request) => Some(request.target.into()),
                Message::Advertisement(_) => None,
            }
        }
        _ => None,
    }
}

/// Builds the ARP request or neighbor solicitation with which the host at `local` resolves `vip`.
pub(super) fn request(local: Address, vip: IpAddr) -> Vec<u8> {
    match (local.ip, vip) {
        (IpAddr::V6(source), IpAddr::V6(target)) => {
            let group = ipv6::solicited_node(target.into());
            let query = Solicitation { source, target, source_mac: Some(local.mac) };
            frame(Mac::of_group(group), local, &query.to_bytes(group))
        }
        (IpAddr::V4(ip), IpAddr::V4(vip)) => {
            let query = arp::Packet::request(local.mac, ip, vip).to_bytes();
            ethernet_frame(Mac::BROADCAST, local, ethernet::ETHERTYPE_ARP, &query)
        }
        (ip, vip) => unreachable!("host {ip} cannot resolve {vip}: the IP versions differ"),
    }
}

/// Wraps an IPv4 or IPv6 packet in an Ethernet frame addressed to `hop`.
pub(super) fn frame(hop: Mac, local: Address, packet: &[u8]) -> Vec<u8> {
    let is_ipv6 = packet.first().is_some_and(|first| first >> 4 == 6);
    let ethertype = if is_ipv6 { ethernet::ETHERTYPE_IPV6 } else { ethernet::ETHERTYPE_IPV4 };
    ethernet_frame(hop, local, ethertype, packet)
}

fn ethernet_frame(destination: Mac, local: Address, ethertype: u16, packet: &[u8]) -> Vec<u8> {
    let header = ethernet::Header { destination, source: local.mac, ethertype };
    [&header.to_bytes(), packet].concat()
}
