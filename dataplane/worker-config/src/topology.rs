//! A node's networks and its routing table.

use std::cmp::Reverse;

use arrayvec::ArrayVec;
use engine::addr::Addr;

use crate::network::AddressConfig;

/// The maximum number of networks, including the service LAN.
pub const MAX_NETWORKS: usize = 8;
/// The index of the service LAN.
pub const LAN: usize = 0;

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
    /// The node's own addresses, at most one per IP version, each with the network's gateway.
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

    #[inline]
    fn contains(&self, address: Addr) -> bool {
        u128::from_be_bytes(address.octets()) & self.mask == self.prefix
            && address.is_ipv4() == self.is_ipv4
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    networks: Vec<Network>,
    /// Sorted by descending prefix length.
    routes: Vec<Route>,
    /// The VIPs and the node's own addresses, each with its network.
    local: Vec<(Addr, usize)>,
}

impl Topology {
    /// Builds the routing table. `networks` starts with the service LAN.
    #[must_use]
    pub fn new(networks: Vec<Network>, static_routes: &[StaticRoute], vips: &[Addr]) -> Topology {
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

        let mut topology = Topology { networks, routes, local: Vec::new() };
        for route in static_routes {
            // The connected subnets are still first, so a gateway is never found behind another.
            let network = topology.locate(route.via);
            topology.routes.push(Route::new(route.to, route.prefix_len, Some(route.via), network));
        }
        topology.routes.sort_by_key(|route| Reverse(route.mask));

        let own = topology.networks.iter().flat_map(|network| &network.addresses);
        let local = vips.iter().copied().chain(own.map(|own| own.address));
        topology.local = local.map(|address| (address, topology.locate(address))).collect();
        topology
    }

    #[must_use]
    pub fn networks(&self) -> &[Network] {
        &self.networks
    }

    #[inline]
    fn route(&self, address: Addr) -> Option<&Route> {
        self.routes.iter().find(|route| route.contains(address))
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

    /// Returns the network of a VIP or of one of the node's own addresses.
    #[inline]
    pub fn network_of_local(&self, address: Addr) -> Option<usize> {
        self.local.iter().find(|(local, _)| *local == address).map(|(_, network)| *network)
    }

    /// Returns the next hop to `destination` for a packet that must leave on `network`.
    pub fn next_hop_in(&self, network: usize, destination: Addr) -> Option<Addr> {
        let mut routes = self.routes.iter().filter(|route| route.network == network);
        if let Some(route) = routes.find(|route| route.contains(destination)) {
            return Some(route.via.unwrap_or(destination));
        }

        // Without a gateway, the LAN treats unknown hosts as neighbors.
        let is_neighbor = || network == LAN && self.route(destination).is_none();
        self.gateway_of(network, destination).or_else(|| is_neighbor().then_some(destination))
    }

    #[inline]
    pub fn gateway_of(&self, network: usize, destination: Addr) -> Option<Addr> {
        let addresses = &self.networks[network].addresses;
        addresses.iter().find(|own| own.address.is_same_version(&destination))?.gateway
    }

    /// Returns the address from which the node itself reaches `destination`.
    #[must_use]
    pub fn own_address_for(&self, destination: Addr) -> Option<&AddressConfig> {
        let addresses = &self.networks[self.locate(destination)].addresses;
        addresses.iter().find(|own| own.address.is_same_version(&destination))
    }

    pub fn gateways(&self) -> impl Iterator<Item = Addr> {
        let own = self.networks.iter().flat_map(|network| &network.addresses);
        own.filter_map(|own| own.gateway).chain(self.routes.iter().filter_map(|route| route.via))
    }

    /// Returns the index of a network's first VIP. It identifies the network in heartbeats, because
    /// the nodes may list their networks in any order.
    #[must_use]
    pub fn first_vip(&self, network: usize, vips: &[Addr]) -> Option<usize> {
        vips.iter().position(|vip| self.locate(*vip) == network)
    }
}
