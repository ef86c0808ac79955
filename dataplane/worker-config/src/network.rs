//! The addresses of a port, and the choice of a next hop.

use std::sync::Arc;

use arrayvec::ArrayVec;
use contract::MAX_PEERS;
use engine::addr::Addr;
use engine::wire::ethernet::Mac;

use crate::topology::{LAN, Topology};

pub const MAX_VIPS: usize = 16;

/// The addresses of this node and its peers on one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The node's own addresses, at most one per IP version.
    pub addresses: ArrayVec<AddressConfig, 2>,
    /// The peers' addresses, ordered by [`PeerIndex`](contract::PeerIndex). For each peer, this node must have an
    /// address of the same IP version.
    pub peers: ArrayVec<Addr, MAX_PEERS>,
    /// The MAC address to which all frames are sent. If it is set, the port resolves no addresses.
    pub router: Option<Mac>,
    /// Present on a service LAN with further networks or static routes.
    pub topology: Option<Arc<Topology>>,
}

/// An address of this node, with its prefix length and gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressConfig {
    pub address: Addr,
    pub prefix_len: u8,
    /// The default gateway. Without a gateway, all destinations are treated as on-link.
    pub gateway: Option<Addr>,
}

impl NetworkConfig {
    /// Creates the configuration of a network with a single IP version.
    ///
    /// # Panics
    /// Panics if there are more than [`MAX_PEERS`] peers.
    #[must_use]
    pub fn new(
        address: AddressConfig,
        peers: impl IntoIterator<Item = impl Into<Addr>>,
    ) -> NetworkConfig {
        let peers = peers.into_iter().map(Into::into).collect();
        NetworkConfig {
            addresses: ArrayVec::from_iter([address]),
            peers,
            router: None,
            topology: None,
        }
    }

    #[must_use]
    pub fn is_peer(&self, address: Addr) -> bool {
        self.peers.contains(&address)
    }

    /// Returns the index of the network through which `address` is reached.
    #[must_use]
    pub fn locate(&self, address: Addr) -> usize {
        self.topology.as_ref().map_or(LAN, |topology| topology.locate(address))
    }

    /// Returns this node's addresses in all networks of the port.
    pub fn own_addresses(&self) -> impl Iterator<Item = Addr> {
        let further = self.topology.iter().flat_map(|topology| &topology.networks()[LAN + 1..]);
        let further = further.flat_map(|network| &network.addresses);
        self.addresses.iter().chain(further).map(|own| own.address)
    }

    /// Returns this node's address with the same network and IP version as `address`.
    #[must_use]
    pub fn own_address_for(&self, address: Addr) -> Option<&AddressConfig> {
        match &self.topology {
            Some(topology) => topology.own_address_for(address),
            None => self.addresses.iter().find(|own| own.address.is_same_version(&address)),
        }
    }

    #[must_use]
    pub fn on_link(&self, address: Addr) -> bool {
        self.own_address_for(address).is_some_and(|own| own.on_link(address))
    }

    #[must_use]
    pub fn next_hop(&self, destination: Addr) -> Addr {
        if let Some(hop) = self.topology.as_ref().and_then(|routes| routes.next_hop(destination)) {
            return hop;
        }

        match self.own_address_for(destination) {
            Some(own @ AddressConfig { gateway: Some(gateway), .. })
                if !own.on_link(destination) =>
            {
                *gateway
            }
            _ => destination,
        }
    }
}

impl AddressConfig {
    /// Returns whether `address`, which must be of the same IP version, is reachable without a gateway.
    #[must_use]
    pub fn on_link(&self, address: Addr) -> bool {
        let bits = |addr: Addr| u128::from_be_bytes(addr.octets());
        let ipv4 = self.address.is_ipv4();
        let prefix_len = u32::from(self.prefix_len) + if ipv4 { MAPPED_PREFIX_LEN } else { 0 };
        let mask = u128::MAX.checked_shl(128_u32.saturating_sub(prefix_len)).unwrap_or(0);
        (bits(self.address) ^ bits(address)) & mask == 0
            || address.as_ipv6().is_some_and(|v6| v6.is_unicast_link_local())
    }
}

const MAPPED_PREFIX_LEN: u32 = 96;

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(text: &str) -> Addr {
        text.parse().unwrap()
    }

    fn own(address: &str, prefix_len: u8, gateway: Option<&str>) -> AddressConfig {
        AddressConfig { address: addr(address), prefix_len, gateway: gateway.map(addr) }
    }

    #[test]
    fn prefix_length_determines_on_link_addresses() {
        let on_link = |prefix_len, other| own("10.77.0.1", prefix_len, None).on_link(addr(other));
        assert!(on_link(24, "10.77.0.200"));
        assert!(!on_link(24, "10.77.1.200"));
        assert!(on_link(0, "192.0.2.1"));
        assert!(!on_link(32, "10.77.0.2"));
        let on_link = |prefix_len, other| own("fd77::1", prefix_len, None).on_link(addr(other));
        assert!(on_link(64, "fd77::9:9"));
        assert!(!on_link(64, "fd77:0:0:1::9"));
        assert!(on_link(0, "2001:db8::1"));
        assert!(!on_link(128, "fd77::2"));
        assert!(on_link(128, "fe80::1"), "link-local addresses are always on-link");
    }

    #[test]
    fn each_ip_version_has_its_own_next_hop() {
        let mut net =
            NetworkConfig::new(own("10.77.0.1", 24, Some("10.77.0.254")), [addr("10.77.0.2")]);
        net.addresses.push(own("fd77::1", 64, Some("fe80::254")));
        for (destination, hop) in [
            ("10.77.0.9", "10.77.0.9"),
            ("192.0.2.9", "10.77.0.254"),
            ("fd77::9", "fd77::9"),
            ("2001:db8::9", "fe80::254"),
            ("fe80::9", "fe80::9"),
        ] {
            assert_eq!(net.next_hop(addr(destination)), addr(hop), "{destination}");
        }
        net.addresses.iter_mut().for_each(|own| own.gateway = None);
        assert_eq!(net.next_hop(addr("192.0.2.9")), addr("192.0.2.9"));
    }
}
