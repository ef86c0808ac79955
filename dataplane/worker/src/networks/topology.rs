//! A node's networks and its routing table.

use std::cmp::Reverse;

use arrayvec::ArrayVec;
use engine::addr::Addr;
use engine::wire::ethernet::{self, ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6};
use engine::wire::icmp_error::IcmpError;
use engine::wire::{self, arp, icmpv6, ipv6};

use crate::config::AddressConfig;
use crate::io::steer::destination_of;

/// The maximum number of networks, including the service LAN.
pub const MAX_NETWORKS: usize = 8;
/// The index of the service LAN.
pub const LAN: usize = 0;
/// The offset of the target address in a neighbor discovery packet (RFC 4861 4.3 and 4.4).
const NDP_TARGET: usize = ipv6::HEADER_LEN + 8;

/// Where a network is connected. Several subnets may share an attachment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attachment {
    /// The index of the NIC. The service LAN has NIC 0.
    pub nic: usize,
    pub vlan: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Network {
    pub attachment: Attachment,
    /// The node's own addresses, at most one per IP version.
    pub addresses: ArrayVec<AddressConfig, 2>,
    /// Whether the NIC is a bond, which drops some frames while it replaces a member.
    pub is_bonded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaticRoute {
    pub to: Addr,
    pub prefix_len: u8,
    pub via: Addr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Route {
    prefix: u128,
    mask: u128,
    is_ipv4: bool,
    /// `None` for a connected subnet.
    via: Option<Addr>,
    network: usize,
}

impl Route {
    fn new(to: Addr, prefix_len: u8, via: Option<Addr>, network: usize) -> Route {
        let is_ipv4 = to.is_ipv4();
        let host_bits = if is_ipv4 { 32 } else { 128 } - u32::from(prefix_len);
        let mask = u128::MAX.checked_shl(host_bits).unwrap_or(0);
        Route { prefix: u128::from_be_bytes(to.octets()) & mask, mask, is_ipv4, via, network }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    networks: Vec<Network>,
    /// Sorted by descending prefix length.
    routes: Vec<Route>,
}

impl Topology {
    /// Builds the routing table. `networks` starts with the service LAN.
    #[must_use]
    pub fn new(networks: Vec<Network>, static_routes: &[StaticRoute]) -> Topology {
        let link_local = std::net::Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0);
        let multicast = std::net::Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0);
        let mut routes = vec![
            Route::new(link_local.into(), 10, None, LAN),
            Route::new(multicast.into(), 8, None, LAN),
        ];
        for (index, network) in networks.iter().enumerate() {
            for own in &network.addresses {
                routes.push(Route::new(own.address, own.prefix_len, None, index));
            }
        }

        let mut topology = Topology { networks, routes };
        for route in static_routes {
            // The connected subnets are still first, so a gateway is never found behind another.
            let network = topology.locate(route.via);
            topology.routes.push(Route::new(route.to, route.prefix_len, Some(route.via), network));
        }
        topology.routes.sort_by_key(|route| Reverse(route.mask));
        topology
    }

    #[must_use]
    pub fn networks(&self) -> &[Network] {
        &self.networks
    }

    #[inline]
    fn route(&self, address: Addr) -> Option<&Route> {
        let bits = u128::from_be_bytes(address.octets());
        self.routes
            .iter()
            .find(|route| bits & route.mask == route.prefix && address.is_ipv4() == route.is_ipv4)
    }

    /// Returns the index of the network through which `address` is reached.
    #[inline]
    #[must_use]
    pub fn locate(&self, address: Addr) -> usize {
        self.route(address).map_or(LAN, |route| route.network)
    }

    /// Returns the next hop, or `None` if only the service LAN's default route applies.
    #[must_use]
    pub fn next_hop(&self, destination: Addr) -> Option<Addr> {
        self.route(destination).map(|route| route.via.unwrap_or(destination))
    }

    /// Returns the address from which the node itself reaches `destination`.
    #[must_use]
    pub fn own_address_for(&self, destination: Addr) -> Option<&AddressConfig> {
        let addresses = &self.networks[self.locate(destination)].addresses;
        addresses.iter().find(|own| own.address.is_same_version(&destination))
    }

    pub(super) fn gateways(&self) -> impl Iterator<Item = Addr> {
        self.routes.iter().filter_map(|route| route.via)
    }

    /// Returns the index of a network's first VIP. It identifies the network in heartbeats, because
    /// the nodes may list their networks in any order.
    #[must_use]
    pub fn first_vip(&self, network: usize, vips: &[Addr]) -> Option<usize> {
        vips.iter().position(|vip| self.locate(*vip) == network)
    }

    /// Returns the network to which an untagged frame belongs, or `None` if its addresses are in
    /// different networks. This is a strict reverse path check (RFC 3704 2.2).
    #[inline]
    #[must_use]
    pub fn network_of(&self, frame: &[u8]) -> Option<usize> {
        let Some([source, destination]) = addresses_of(frame) else { return Some(LAN) };
        let network = self.locate(destination);
        (self.locate(source) == network || self.is_error_about(network, frame)).then_some(network)
    }

    /// Any router on a path may send an ICMP error, so the quoted packet replaces its source address.
    #[cold]
    fn is_error_about(&self, network: usize, frame: &[u8]) -> bool {
        IcmpError::parse(&frame[ethernet::HEADER_LEN..]).is_ok_and(|IcmpError { flow, .. }| {
            self.locate(flow.local.addr) == network && self.locate(flow.remote.addr) == network
        })
    }
}

/// Returns the two addresses that determine a frame's network.
#[inline]
fn addresses_of(frame: &[u8]) -> Option<[Addr; 2]> {
    let (header, packet) = ethernet::Header::parse(frame).ok()?;
    match header.ethertype {
        ETHERTYPE_ARP => {
            let arp = arp::Packet::parse(packet).ok()?;
            // A probe for a conflict has no sender address (RFC 5227 2.1.1), and its reply no target.
            let [sender, target] = [arp.sender_ip, arp.target_ip]
                .map(|ip| (!ip.is_unspecified()).then(|| Addr::from(ip)));
            Some([sender.or(target)?, target.or(sender)?])
        }
        ETHERTYPE_IPV6 if is_neighbor_discovery(packet) => {
            let target = Addr::from_octets(*packet.get(NDP_TARGET..)?.first_chunk()?);
            // These source addresses are valid on every network.
            let source = wire::source(packet)?.as_ipv6()?;
            let is_anywhere = source.is_unspecified() || source.is_unicast_link_local();
            Some([if is_anywhere { target } else { source.into() }, target])
        }
        ETHERTYPE_IPV4 | ETHERTYPE_IPV6 => Some([wire::source(packet)?, destination_of(packet)?]),
        _ => None,
    }
}

fn is_neighbor_discovery(packet: &[u8]) -> bool {
    packet.get(6) == Some(&ipv6::PROTOCOL_ICMPV6)
        && matches!(
            packet.get(ipv6::HEADER_LEN),
            Some(&(icmpv6::NEIGHBOUR_SOLICITATION | icmpv6::NEIGHBOUR_ADVERTISEMENT))
        )
}
