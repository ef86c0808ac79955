//! Describes the path to a client in terms that another host can compare with its own.

use std::net::IpAddr;

/// The discriminants are part of the wire format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathKind {
    #[default]
    Unknown = 0,
    /// The firewall drops the client's packets, or there is no working route.
    Blocked = 1,
    /// The client is in one of the host's own subnets.
    Attached = 2,
    /// The same, but it does not respond there. The subnet may overlap the client's real network.
    Absent = 3,
    /// The route has the next hops of the default route.
    Default = 4,
    /// Each host gets its own next hops for this route, as from a routing daemon.
    Learned = 5,
    Static = 6,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientPath {
    pub kind: PathKind,
    /// Identifies the subnet in which the host serves the VIP. Hosts in different subnets need different routes.
    pub home: u16,
    /// The replies leave through another network than that.
    pub is_diverted: bool,
    /// A next hop has replied recently. Otherwise, it may have failed for all nodes.
    pub is_confirmed: bool,
    /// The set of next hops, as the union of their [`gateway_bits`].
    pub gateways: u64,
}

impl ClientPath {
    /// Returns whether a client that works with a peer's path might not work with this one.
    pub(super) fn is_worse_than(self, peer: ClientPath, peer_serves: bool) -> bool {
        use PathKind::{Absent, Attached, Blocked, Static, Unknown};
        match (self.kind, peer.kind) {
            (Unknown | Attached, _) | (_, Unknown | Blocked | Absent) => return false,
            (Blocked, _) => return peer.is_confirmed,
            (Absent, _) => return peer.gateways != 0 || !peer.is_diverted,
            _ => {}
        }

        // Other hosts cannot share a host's route into its own VPN or to its own guests.
        let is_private = peer.is_diverted && peer.gateways == 0;
        if is_private || self.home != peer.home {
            return false;
        }
        if self.is_diverted && !peer.is_diverted {
            return true;
        }

        // No probe shows where a gateway leads, so the route that carries the traffic is the reference.
        let shared = self.gateways & peer.gateways;
        let shares_next_hops = shared != 0 && [self.gateways, peer.gateways].contains(&shared);
        let is_equivalent =
            self.kind == peer.kind && (self.kind != Static || self.gateways == peer.gateways);
        peer_serves && !shares_next_hops && !is_equivalent
    }
}

/// Returns a gateway's bits in a Bloom filter.
#[must_use]
pub fn gateway_bits(gateway: IpAddr) -> u64 {
    let hash = hash_address(gateway, 0);
    (0..4).fold(0, |bits, index| bits | 1 << (hash >> (6 * index) & 63))
}

/// Returns a hash that is the same in all releases. It uses the finalizer of SplitMix64.
#[must_use]
pub fn hash_address(address: IpAddr, salt: u64) -> u64 {
    let mix = |value: u64| {
        let value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        value ^ value >> 31
    };
    let bits = u128::from_be_bytes(octets(address));
    mix(mix((bits >> 64) as u64 ^ salt) ^ bits as u64)
}

/// Returns the first address of the network with this prefix length.
#[must_use]
pub fn network_of(address: IpAddr, prefix: u32) -> IpAddr {
    match address {
        IpAddr::V4(address) => {
            IpAddr::V4((address.to_bits() & !u32::MAX.unbounded_shr(prefix)).into())
        }
        IpAddr::V6(address) => {
            IpAddr::V6((address.to_bits() & !u128::MAX.unbounded_shr(prefix)).into())
        }
    }
}

pub(super) fn octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}
