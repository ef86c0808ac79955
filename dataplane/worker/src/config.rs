//! The settings of a node's workers.

use std::sync::Arc;

use arrayvec::ArrayVec;
use contract::{Incarnation, MAX_LINKS};
use engine::content::Content;
use engine::settings::Settings as ShardConfig;
use engine::wire::ethernet::Mac;
use hw_profiles::Idle;
use replication::Protection;
use worker_config::{ConfirmLimits, Ingress, NetworkConfig, PORTS_PER_GROUP, Split};

use crate::checks::Findings;
use crate::flow_cache::FlowCache;

/// Default UDP port for heartbeats and other control plane messages, on both the LAN and the links.
pub const DEFAULT_CONTROL_PORT: u16 = 7400;

/// The configuration common to all workers of a node.
#[derive(Clone, Debug)]
pub struct WorkerConfig {
    pub incarnation: Incarnation,
    /// How client frames reach the primary.
    pub ingress: Ingress,
    /// The service LAN.
    pub lan: NetworkConfig,
    /// The replication links, at least one.
    pub links: ArrayVec<NetworkConfig, MAX_LINKS>,
    /// UDP port of the control plane. Session channel `c` uses port `control_port + 1 + c` on the links.
    pub control_port: u16,
    /// Whether packets wait for log confirmation, and how often the log is confirmed.
    pub commit: ConfirmLimits,
    /// The initial protection of the log on the link. The keys can be replaced at runtime.
    pub protection: Protection,
    /// The failure detection timeout. A longer gap between iterations of the poll loop counts as a stall.
    pub detection_timeout_us: u64,
    pub idle: Idle,
    /// The most frames from the LAN that a primary processes in one iteration, unless it is overloaded. Values above
    /// [`BURST`](crate::nic::BURST) act like that.
    pub burst_size: usize,
    /// Maximum number of received log bytes waiting to be applied, per session channel.
    pub pending_log_bytes: usize,
    /// Maximum rate of a state transfer to a joining node, in bytes per second and per worker.
    pub transfer_bytes_per_second: u64,
    /// Capacity of each worker's gate in frames, raised if necessary to what a step requires. The frames come from the
    /// LAN port's pool.
    pub gate_frames: usize,
    /// Capacity of the LAN's transmit queue, on top of the frames that the gate may release at once.
    pub queue_frames: usize,
    /// The initial configuration of each group.
    pub groups: Vec<GroupConfig>,
    /// How connections are assigned to groups.
    pub split: Split,
    /// The virtual MAC address of the first group. It moves with the group, unless it is the NIC's own address.
    pub vmac: Mac,
    /// The certificates and ticket keys of the services with TLS.
    pub acceptor: Arc<handshake::Acceptor>,
    /// The table of the kernel's fast path, if there is one. It requires a single group.
    pub flow_cache: Option<Arc<FlowCache>>,
}

/// The settings of a group, which is a subset of the connections with its own primary and log.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    pub shard: Arc<ShardConfig>,
    pub content: Arc<Content>,
    /// The health checks of the pools and their results, shared by all workers.
    pub checks: Arc<Findings>,
}

impl GroupConfig {
    /// Returns whether any pool has a single writer or a standby.
    pub(crate) fn has_writers(&self) -> bool {
        self.shard.pools.iter().any(|pool| pool.has_single_writer() || pool.standby().is_some())
    }
}

impl WorkerConfig {
    pub(crate) fn control_port_of(&self, group: u8) -> u16 {
        self.control_port.wrapping_add(u16::from(group) * PORTS_PER_GROUP)
    }

    /// Default buffer size for the received log, large enough that a slow backup does not hold up a fast primary.
    pub const DEFAULT_PENDING_LOG_BYTES: usize = 16 << 20;
    /// Default state transfer rate of about 800 Mbit/s, at which a million idle connections take 4 s.
    pub const DEFAULT_TRANSFER_BYTES_PER_SECOND: u64 = 100 << 20;
    /// Default gate capacity, equivalent to a few milliseconds of traffic at 10 Gbit/s.
    pub const DEFAULT_GATE_FRAMES: usize = 4096;
    /// The default for [`queue_frames`](Self::queue_frames), and the capacity of a link's queue.
    pub const DEFAULT_QUEUE_FRAMES: usize = 1024;
}

impl GroupConfig {
    pub(crate) fn waits_for_majority(&self) -> bool {
        let majority = engine::settings::CommitRule::Majority;
        self.shard.services.iter().any(|service| service.commit == majority)
    }

    /// Returns the capacity of the gate in frames.
    pub(crate) fn gate_packets(&self, node: &WorkerConfig) -> usize {
        node.gate_frames.max(2 * self.shard.max_packets_per_step as usize)
    }
}
