//! The settings of a node's workers.

use std::sync::Arc;

use arrayvec::ArrayVec;
use engine::addr::Addr;
use engine::config::Config as ShardConfig;
use engine::content::Content;
use engine::wire::ethernet::Mac;
use hw_profiles::Idle;
use replication::{Incarnation, MAX_LINKS, MAX_PEERS, Protection};

use crate::checks::Findings;
use crate::layout::{PORTS_PER_GROUP, Split};

/// UDP port of heartbeats and other messages of the control plane, on both ports.
pub const DEFAULT_CONTROL_PORT: u16 = 7400;

/// This node's place on one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkConfig {
    /// One for each IP version that the node speaks there.
    pub addresses: ArrayVec<AddressConfig, 2>,
    /// The other nodes' addresses there, in the order of [`PeerIndex`](replication::PeerIndex),
    /// each of a version that this node speaks, too.
    pub peers: ArrayVec<Addr, MAX_PEERS>,
}

/// An address of this node, and its network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressConfig {
    /// The node's own address.
    pub address: Addr,
    /// Length of the network's prefix, 0 to 32 or 128.
    pub prefix_len: u8,
    /// Where packets for other networks go. Without it they are taken to be on the link, too.
    pub gateway: Option<Addr>,
}

impl NetworkConfig {
    /// A port of one IP version.
    ///
    /// # Panics
    /// When there are more than [`MAX_PEERS`] peers.
    #[must_use]
    pub fn new(
        address: AddressConfig,
        peers: impl IntoIterator<Item = impl Into<Addr>>,
    ) -> NetworkConfig {
        let peers = peers.into_iter().map(Into::into).collect();
        NetworkConfig { addresses: ArrayVec::from_iter([address]), peers }
    }

    /// Whether `address` is another node's.
    #[must_use]
    pub fn is_peer(&self, address: Addr) -> bool {
        self.peers.contains(&address)
    }

    /// This node's address among those of the same version as `address`.
    #[must_use]
    pub fn own_address_for(&self, address: Addr) -> Option<&AddressConfig> {
        self.addresses.iter().find(|own| own.address.is_same_version(&address))
    }

    /// Whether `address` can be reached without a gateway.
    #[must_use]
    pub fn on_link(&self, address: Addr) -> bool {
        self.own_address_for(address).is_some_and(|own| own.on_link(address))
    }

    /// The neighbour to which a packet for `destination` goes.
    #[must_use]
    pub fn next_hop(&self, destination: Addr) -> Addr {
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
    /// Whether `address`, of the same IP version, can be reached without a gateway.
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

/// Bits before an IPv4 address in its IPv4-mapped form.
const MAPPED_PREFIX_LEN: u32 = 96;

/// What all workers of a node are made with.
#[derive(Clone, Debug)]
pub struct WorkerConfig {
    /// This run of the process.
    pub incarnation: Incarnation,
    /// How client frames reach the primary.
    pub ingress: Ingress,
    /// The service LAN.
    pub lan: NetworkConfig,
    /// The replication links, at least one.
    pub links: ArrayVec<NetworkConfig, MAX_LINKS>,
    /// UDP port of the control plane; session channel `c` is at the links' port `control_port + 1 + c`.
    pub control_port: u16,
    /// What lets a packet leave, and how the log is confirmed.
    pub commit: ConfirmLimits,
    /// How the log is protected on the link, until other keys are given.
    pub protection: Protection,
    /// Loop gap from which this node suspects itself.
    pub detection_timeout_us: u64,
    /// What a loop does when there is nothing to do.
    pub idle: Idle,
    /// Bytes of received log that may wait to be applied, for each session channel.
    pub pending_log_bytes: usize,
    /// Bytes a second that each worker may hand over to a node that joins.
    pub transfer_bytes_per_second: u64,
    /// Frames that may wait in the gate, for each worker; raised to what a step needs. Each is a
    /// frame of the LAN port's pool.
    pub gate_frames: usize,
    /// What each group begins with.
    pub groups: Vec<GroupConfig>,
    /// What decides a connection's group.
    pub split: Split,
    /// The first group's MAC address. It moves with the group, unless it is that of this node's card.
    pub vmac: Mac,
}

/// The settings of a group: a part of the connections, with a primary and a log of its own.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// What the shards are made with.
    pub shard: Arc<ShardConfig>,
    /// Further settings of its pools.
    pub pool_options: Arc<[engine::config::PoolOptions]>,
    /// The files that services send.
    pub content: Arc<Content>,
    /// How servers of the shards' pools are checked, and what all workers know of them.
    pub checks: Arc<Findings>,
}

/// When nodes confirm the log: at once when they are idle, and while they are busy at the latest at one of
/// these limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfirmLimits {
    /// Packets wait for confirmation. Turn it off only to measure the cost: a crash then loses data.
    pub waits: bool,
    /// So many bytes of the log are not confirmed.
    pub confirm_every_bytes: usize,
    /// The oldest of them came in so long ago, in microseconds.
    pub confirm_delay_us: u64,
}

impl Default for ConfirmLimits {
    fn default() -> ConfirmLimits {
        ConfirmLimits { waits: true, confirm_every_bytes: 64 << 10, confirm_delay_us: 200 }
    }
}

/// How client frames reach the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ingress {
    /// The switch learns the port of the service's MAC address from the frames that have it as source.
    Switch,
    /// The switch floods, because the service's MAC address is never a source, or is multicast. Both nodes receive
    /// client frames, and the backup buffers them for replay.
    Flood(FloodLimits),
}

/// Limits of the replay buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FloodLimits {
    /// Each frame for so long, in microseconds: longer than a takeover takes.
    pub max_age_us: u64,
    /// So many frames at most, for each worker. They are frames of the LAN port's pool.
    pub frames: usize,
}

impl Ingress {
    /// What a node keeps.
    #[must_use]
    pub fn flood_limits(self) -> Option<FloodLimits> {
        match self {
            Ingress::Switch => None,
            Ingress::Flood(limits) => Some(limits),
        }
    }
}

impl WorkerConfig {
    /// The UDP port of a group's control messages.
    pub(crate) fn control_port_of(&self, group: u8) -> u16 {
        self.control_port.wrapping_add(u16::from(group) * PORTS_PER_GROUP)
    }

    /// Room for received log that keeps a fast primary from waiting for a slow backup.
    pub const DEFAULT_PENDING_LOG_BYTES: usize = 16 << 20;
    /// 800 Mbit/s: takes 4 s for a million idle connections.
    pub const DEFAULT_TRANSFER_BYTES_PER_SECOND: u64 = 100 << 20;
    /// Frames of a few milliseconds at 10 Gbit/s.
    pub const DEFAULT_GATE_FRAMES: usize = 4096;
}

impl GroupConfig {
    /// Whether packets of any service wait for a majority.
    pub(crate) fn waits_for_majority(&self) -> bool {
        let majority = engine::config::CommitRule::Majority;
        self.shard.services.iter().any(|service| service.commit == majority)
    }

    /// Frames that wait in the gate at most.
    pub(crate) fn gate_packets(&self, node: &WorkerConfig) -> usize {
        node.gate_frames.max(2 * self.shard.max_packets_per_step as usize)
    }
}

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
        assert!(on_link(128, "fe80::1"), "link-local addresses always are");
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
