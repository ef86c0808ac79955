//! ARP (RFC 826) and neighbor discovery (RFC 4861). Resolves the next hop and replies to requests for the local
//! addresses.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use arrayvec::ArrayVec;
use engine::addr::Addr;
use engine::wire::ethernet::{self, Mac};
use engine::wire::{arp, ipv6, ndp};

use crate::cli::load::Network;
use crate::cli::ranges::AddressRange;

/// The local addresses and the next hop to the target.
#[derive(Debug, Clone)]
pub(super) struct Neighbor {
    /// The generator's own address.
    own: Addr,
    /// Source addresses for connections.
    sources: RangeInclusive<Addr>,
    /// The next hop toward the target.
    hop: Addr,
    /// MAC address of the next hop, once resolved. A takeover may change it.
    pub mac: Option<Mac>,
}

/// An outgoing ARP or NDP message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NeighborMessage {
    pub destination: Mac,
    pub ethertype: u16,
    pub packet: ArrayVec<u8, { ndp::PACKET_LEN }>,
}

impl NeighborMessage {
    fn arp(destination: Mac, packet: &arp::Packet) -> NeighborMessage {
        let packet = packet.to_bytes().into_iter().collect();
        NeighborMessage { destination, ethertype: ethernet::ETHERTYPE_ARP, packet }
    }

    fn ndp(destination: Mac, packet: [u8; ndp::PACKET_LEN]) -> NeighborMessage {
        NeighborMessage { destination, ethertype: ethernet::ETHERTYPE_IPV6, packet: packet.into() }
    }
}

impl Neighbor {
    /// Chooses the next hop for `target`.
    ///
    /// # Errors
    /// Fails if there is no route to the target or a local address is unusable. The message suggests a fix.
    pub fn new(
        network: Network,
        sources: AddressRange,
        gateway: Option<IpAddr>,
        target: IpAddr,
    ) -> anyhow::Result<Neighbor> {
        let own = network.address;
        for (name, other) in [("the target", target), ("--sources", sources.first)] {
            anyhow::ensure!(
                other.is_ipv4() == own.is_ipv4(),
                "{name} {other} and --address {own} have different IP versions; use the same version for both"
            );
        }
        let hop = match gateway {
            _ if network.contains(target) => target,
            Some(gateway) if network.contains(gateway) => gateway,
            Some(gateway) => anyhow::bail!(
                "invalid --gateway {gateway}: expected an address in the subnet of --address {own}/{}",
                network.prefix_len
            ),
            None => anyhow::bail!(
                "target {target} is outside the subnet of --address {own}/{}; set --gateway or change --address",
                network.prefix_len
            ),
        };
        let sources = sources.first.into()..=sources.last.into();
        let neighbor = Neighbor { own: own.into(), sources, hop: hop.into(), mac: None };
        for (name, address) in [("the target", target), ("the gateway", hop)] {
            anyhow::ensure!(
                !neighbor.is_ours(address.into()),
                "cannot use {address} as a local address: it belongs to {name}; change --address or --sources"
            );
        }
        Ok(neighbor)
    }

    /// Returns the next hop toward the target.
    pub fn hop(&self) -> IpAddr {
        self.hop.to_ip()
    }

    /// Returns whether `address` is a local address.
    #[inline]
    pub fn is_ours(&self, address: Addr) -> bool {
        address == self.own || self.sources.contains(&address)
    }

    /// Builds an ARP request or neighbor solicitation for the next hop.
    pub fn query(&self, mac: Mac) -> NeighborMessage {
        match (self.own.as_ipv4(), self.hop.as_ipv4()) {
            (Some(own), Some(hop)) => {
                NeighborMessage::arp(Mac::BROADCAST, &arp::Packet::request(mac, own, hop))
            }
            _ => {
                let (source, target) = (self.own.octets().into(), self.hop.octets().into());
                let group = ipv6::solicited_node(self.hop);
                let query = ndp::Solicitation { source, target, source_mac: Some(mac) };
                NeighborMessage::ndp(Mac::of_group(group), query.to_bytes(group))
            }
        }
    }

    /// Learns the next hop's MAC address from an ARP packet and returns the reply, if any. `mac` is the local MAC
    /// address.
    pub fn receive_arp(&mut self, packet: &arp::Packet, mac: Mac) -> Option<NeighborMessage> {
        if Addr::from(packet.sender_ip) == self.hop && packet.sender_mac.is_unicast() {
            self.mac = Some(packet.sender_mac);
        }
        let request = packet.operation == arp::Operation::Request;
        let needs_reply = request && packet.sender_ip != packet.target_ip;
        (needs_reply && self.is_ours(packet.target_ip.into()))
            .then(|| NeighborMessage::arp(packet.sender_mac, &packet.reply(mac)))
    }

    /// Like `receive_arp`, but for NDP messages. `from` is the sender's MAC address.
    pub fn receive_ndp(
        &mut self,
        from: Mac,
        message: &ndp::Message,
        mac: Mac,
    ) -> Option<NeighborMessage> {
        match message {
            ndp::Message::Advertisement(advertisement) => {
                if Addr::from(advertisement.target) == self.hop {
                    self.mac = advertisement.target_mac.filter(|mac| mac.is_unicast()).or(self.mac);
                }
                None
            }
            ndp::Message::Solicitation(solicitation) => {
                if Addr::from(solicitation.source) == self.hop {
                    self.mac = solicitation.source_mac.filter(|mac| mac.is_unicast()).or(self.mac);
                }
                let needs_reply = !solicitation.source.is_unspecified()
                    && self.is_ours(solicitation.target.into());
                needs_reply.then(|| {
                    let response = ndp::Advertisement {
                        target: solicitation.target,
                        target_mac: Some(mac),
                        solicited: true,
                        replaces: true,
                    };
                    NeighborMessage::ndp(
                        solicitation.source_mac.unwrap_or(from),
                        response.to_bytes(solicitation.source),
                    )
                })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use engine::wire::Checksums;

    use super::*;

    const MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);
    const PEER: Mac = Mac([2, 0, 0, 0, 0, 9]);

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn neighbor(gateway: Option<&str>, target: &str) -> anyhow::Result<Neighbor> {
        let (network, sources) = ("10.0.0.2/24".parse(), "10.0.0.16-10.0.0.31".parse());
        Neighbor::new(network.unwrap(), sources.unwrap(), gateway.map(ip), ip(target))
    }

    fn neighbor_ipv6(gateway: Option<&str>, target: &str) -> anyhow::Result<Neighbor> {
        let (network, sources) = ("fd77::2/64".parse(), "fd77::10-fd77::1f".parse());
        Neighbor::new(network.unwrap(), sources.unwrap(), gateway.map(ip), ip(target))
    }

    #[test]
    fn next_hop_is_the_target_or_the_gateway() {
        assert_eq!(neighbor(None, "10.0.0.100").unwrap().hop(), ip("10.0.0.100"));
        assert_eq!(neighbor(Some("10.0.0.1"), "10.0.0.100").unwrap().hop(), ip("10.0.0.100"));
        assert_eq!(neighbor(Some("10.0.0.1"), "10.9.0.100").unwrap().hop(), ip("10.0.0.1"));
        assert_eq!(neighbor_ipv6(None, "fd77::100").unwrap().hop(), ip("fd77::100"));
        assert_eq!(neighbor_ipv6(Some("fe80::1"), "fd79::100").unwrap().hop(), ip("fe80::1"));
    }

    #[test]
    fn invalid_addresses_are_rejected_with_a_hint() {
        let error_for = |gateway, target| neighbor(gateway, target).unwrap_err().to_string();
        assert!(error_for(None, "10.9.0.100").contains("set --gateway"));
        assert!(error_for(Some("10.8.0.1"), "10.9.0.100").contains("--gateway 10.8.0.1"));
        assert!(error_for(None, "10.0.0.20").contains("change --address or --sources"));
        assert!(error_for(None, "fd77::100").contains("different IP versions"));
        assert!(neighbor_ipv6(None, "fd77::1a").unwrap_err().to_string().contains("--sources"));
    }

    #[test]
    fn arp_replies_for_all_sources_and_relearns_next_hop() {
        let v4 = |text: &str| text.parse().unwrap();
        let mut neighbor = neighbor(None, "10.0.0.100").unwrap();
        for (address, ours) in [("10.0.0.2", true), ("10.0.0.31", true), ("10.0.0.32", false)] {
            let query = arp::Packet::request(PEER, v4("10.0.0.50"), v4(address));
            let response = neighbor.receive_arp(&query, MAC);
            let expected = ours.then(|| NeighborMessage::arp(PEER, &query.reply(MAC)));
            assert_eq!(response, expected, "{address}");
        }
        assert_eq!(neighbor.mac, None);
        let query = arp::Packet::parse(&neighbor.query(MAC).packet).unwrap();
        let response = query.reply(PEER);
        assert_eq!((neighbor.receive_arp(&response, MAC), neighbor.mac), (None, Some(PEER)));
        neighbor.receive_arp(&arp::Packet::announcement(MAC, v4("10.0.0.100")), MAC);
        assert_eq!(neighbor.mac, Some(MAC));
    }

    fn parse_ndp(outgoing: &NeighborMessage) -> ndp::Message {
        let ip = ipv6::Packet::parse(&outgoing.packet).unwrap();
        ndp::Message::parse(&ip, Checksums::Verify).unwrap()
    }

    #[test]
    fn ndp_replies_for_all_sources_and_relearns_next_hop() {
        let v6 = |text: &str| text.parse().unwrap();
        let mut neighbor = neighbor_ipv6(None, "fd77::100").unwrap();
        let query = neighbor.query(MAC);
        assert_eq!(query.destination.to_string(), "33:33:ff:00:01:00");
        let ndp::Message::Solicitation(solicitation) = parse_ndp(&query) else { panic!() };
        assert_eq!((solicitation.target, solicitation.source_mac), (v6("fd77::100"), Some(MAC)));
        for (address, ours) in [("fd77::2", true), ("fd77::1f", true), ("fd77::20", false)] {
            let (source, target) = (v6("fd77::50"), v6(address));
            let solicitation = ndp::Solicitation { source, target, source_mac: Some(PEER) };
            let response =
                neighbor.receive_ndp(PEER, &ndp::Message::Solicitation(solicitation), MAC);
            assert_eq!(response.is_some(), ours, "{address}");
            if let Some(outgoing) = response {
                let ndp::Message::Advertisement(advertisement) = parse_ndp(&outgoing) else {
                    panic!()
                };
                assert_eq!((outgoing.destination, advertisement.target), (PEER, target));
                assert_eq!(advertisement.target_mac, Some(MAC));
            }
        }
        assert_eq!(neighbor.mac, None);
        for mac in [PEER, MAC] {
            let advertisement = ndp::Advertisement {
                target: v6("fd77::100"),
                target_mac: Some(mac),
                solicited: false,
                replaces: true,
            };
            let response =
                neighbor.receive_ndp(mac, &ndp::Message::Advertisement(advertisement), MAC);
            assert_eq!((response, neighbor.mac), (None, Some(mac)));
        }
    }
}
