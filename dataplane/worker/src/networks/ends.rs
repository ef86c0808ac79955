//! The two addresses of a frame that determine its network.

use engine::addr::Addr;
use engine::wire::ethernet::{self, ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6};
use engine::wire::icmp_error::IcmpError;
use engine::wire::{self, arp, icmpv6, ipv4, ipv6};
use worker_config::{LAN, Topology};

use crate::io::steer::destination_of;

/// The offsets of the protocol number (RFC 791 3.1, RFC 8200 3).
const IPV4_PROTOCOL: usize = 9;
const IPV6_NEXT_HEADER: usize = 6;
/// The offset of the target address in a neighbor discovery message (RFC 4861 4.3 and 4.4).
const NDP_TARGET: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Heading {
    Inbound,
    Outbound,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// ARP or neighbor discovery.
    Resolution,
    /// A TCP segment, or an ICMP error about one.
    Connection,
    Other,
}

pub(super) struct Ends {
    pub kind: Kind,
    /// The address that the node uses: the destination of an inbound frame, or else the source.
    pub near: Addr,
    pub far: Addr,
}

impl Ends {
    /// Returns the ends of an untagged frame, or `None` unless it is valid IP or ARP.
    #[inline]
    pub fn of(frame: &[u8], heading: Heading) -> Option<Ends> {
        let (header, packet) = ethernet::Header::parse(frame).ok()?;
        let (kind, [source, destination]) = match header.ethertype {
            ETHERTYPE_ARP => (Kind::Resolution, of_arp(packet)?),
            ETHERTYPE_IPV4 => of_packet(packet, *packet.get(IPV4_PROTOCOL)?)?,
            ETHERTYPE_IPV6 => match *packet.get(IPV6_NEXT_HEADER)? {
                protocol @ (ipv6::PROTOCOL_TCP | ipv6::PROTOCOL_UDP) => {
                    of_packet(packet, protocol)?
                }
                _ => of_other_ipv6(packet)?,
            },
            _ => return None,
        };

        Some(match heading {
            Heading::Inbound => Ends { kind, near: destination, far: source },
            Heading::Outbound => Ends { kind, near: source, far: destination },
        })
    }
}

#[inline]
fn of_packet(packet: &[u8], protocol: u8) -> Option<(Kind, [Addr; 2])> {
    let outer = [wire::source(packet)?, destination_of(packet)?];
    Some(match protocol {
        ipv4::PROTOCOL_TCP => (Kind::Connection, outer),
        ipv4::PROTOCOL_UDP => (Kind::Other, outer),
        _ => of_error(packet).map_or((Kind::Other, outer), |quoted| (Kind::Connection, quoted)),
    })
}

/// Skips the extension headers, as the worker will.
#[cold]
fn of_other_ipv6(packet: &[u8]) -> Option<(Kind, [Addr; 2])> {
    let parsed = ipv6::Packet::parse(packet).ok()?;
    let is_resolution = parsed.header.protocol == ipv6::PROTOCOL_ICMPV6
        && matches!(
            parsed.payload.first(),
            Some(&(icmpv6::NEIGHBOR_SOLICITATION | icmpv6::NEIGHBOR_ADVERTISEMENT))
        );
    if is_resolution {
        return Some((Kind::Resolution, of_ndp(&parsed)?));
    }
    of_packet(packet, parsed.header.protocol)
}

/// Any router on a path may send an ICMP error, so only the quoted packet counts.
#[cold]
fn of_error(packet: &[u8]) -> Option<[Addr; 2]> {
    let IcmpError { flow, .. } = IcmpError::parse(packet).ok()?;
    Some([flow.remote.addr, flow.local.addr])
}

fn of_arp(packet: &[u8]) -> Option<[Addr; 2]> {
    let arp = arp::Packet::parse(packet).ok()?;
    // A probe for a conflict has no sender address (RFC 5227 2.1.1), and its reply no target.
    let [sender, target] =
        [arp.sender_ip, arp.target_ip].map(|ip| (!ip.is_unspecified()).then(|| Addr::from(ip)));
    Some([sender.or(target)?, target.or(sender)?])
}

fn of_ndp(packet: &ipv6::Packet<'_>) -> Option<[Addr; 2]> {
    let target = Addr::from_octets(*packet.payload.get(NDP_TARGET..)?.first_chunk()?);
    // These source addresses are valid on every network.
    let source = packet.header.source;
    let is_anywhere = source.is_unspecified() || source.is_unicast_link_local();
    Some([if is_anywhere { target } else { source.into() }, target])
}

/// Returns the network on which an untagged frame may arrive or leave, if there is one.
#[inline]
pub(crate) fn network_of(topology: &Topology, frame: &[u8], heading: Heading) -> Option<usize> {
    let Some(Ends { kind, near, far }) = Ends::of(frame, heading) else { return Some(LAN) };
    let network = match (kind, topology.network_of_local(near)) {
        (Kind::Resolution, _) | (Kind::Other, None) => {
            let network = topology.locate(near);
            return (topology.locate(far) == network).then_some(network);
        }
        // The node uses a client's address toward a backend.
        (Kind::Connection, None) => return Some(topology.locate(far)),
        (_, Some(network)) => network,
    };

    // A request that cannot be answered is refused.
    let has_route =
        topology.gateway_of(network, far).is_some() || topology.next_hop_in(network, far).is_some();
    has_route.then_some(network)
}
