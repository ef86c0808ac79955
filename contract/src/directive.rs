//! The directive that the control plane sends to the workers, and the report that they return.

use std::fmt;

use crate::ids::{BatchNumber, Epoch, Incarnation, Link, MAX_PEERS, PeerIndex};

/// The log format version. Nodes with different versions cannot follow each other's logs, and upgrade by snapshot. A
/// release must raise it if it changes a record or its effect on a shard.
pub const LOG_VERSION: u16 = 8;

/// Whether a primary holds its packets in the gate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum GateMode {
    /// A backup is in sync, so each packet is held until its log position is confirmed.
    Confirmed,
    /// No other node holds the state, so packets are sent immediately.
    Open,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// Holds no valid state, applies no log and sends no service traffic.
    Spare,
    /// Receives each shard's snapshot from the primary, followed by its log. Sends no service traffic.
    Joining,
    /// Maintains the state by applying the primary's log. Sends no service traffic.
    Backup,
    /// Serves clients, and owns the VIP and VMAC.
    Primary(GateMode),
}

/// A log that this node writes for a peer or receives from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerLog {
    /// The epoch in which the log started. Together with both incarnations, it identifies the log and keys its
    /// sessions.
    pub epoch: Epoch,
    pub incarnation: Incarnation,
    /// Number of workers on the peer.
    pub workers: u16,
    /// The link on which this node sends batches or confirmations. The peer selects its link independently.
    pub link: Link,
    /// On a primary, whether the gate waits for the peer, because it is, may be, or soon will be in sync.
    pub required: bool,
    /// On a primary, whether this log starts with a state transfer. Remains set once the peer is in sync.
    pub carries_state: bool,
    /// On a primary, the sets in which the peer's confirmations count toward a majority.
    pub votes: Votes,
    /// Whether the log's keys must include the [`LinkSecret`](crate::LinkSecret) agreed with the peer.
    pub forward_secret: bool,
}

/// The sets in which a node votes. Under the majority commit rule, a packet waits for a majority of each set. The
/// primary is in both sets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Votes {
    /// Whether the node is in the in-sync set currently stored in the register.
    pub now: bool,
    /// Whether the node is in the set that is about to be proposed, or may already have been decided. Equal to `now` if
    /// no change is pending.
    pub next: bool,
}

impl Votes {
    pub const NONE: Votes = Votes { now: false, next: false };

    /// Returns the votes when no change is pending: membership in both sets or in neither.
    #[must_use]
    pub fn steady(votes: bool) -> Votes {
        Votes { now: votes, next: votes }
    }
}

/// The part of the directive that applies only to the majority commit rule.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Majority {
    /// On a primary, the number of the current plan to remove backups, starting at 1, or 0 if there is none. The
    /// removal is proposed once a majority of the remaining nodes holds the input for all released packets.
    pub removal: u32,
    /// On a backup, whether to stop confirming. The backup then accepts no more of the primary's log.
    pub frozen: bool,
    /// On a frozen backup, the logs for exchanging tails with other frozen backups. `workers` is the primary's count.
    pub tails: [Option<PeerLog>; MAX_PEERS],
}

impl Majority {
    /// No removal is planned, and the node is not frozen.
    pub const NONE: Majority = Majority { removal: 0, frozen: false, tails: [None; MAX_PEERS] };
}

/// The part of the directive that applies only in routed mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Routed {
    /// The host delivers the VIPs' packets to this node.
    pub accepts: bool,
    /// The host has the routes that its routing daemon exports.
    pub announces: bool,
    /// The primary, if it is a reachable peer. It gets the packets that this node cannot forward.
    pub passes_to: Option<PeerIndex>,
    /// A node that no longer follows the log may still be forwarding, so no SYN may be sent to a backend.
    pub holds_syns: bool,
}

impl PeerLog {
    /// Returns whether both values identify the same log, regardless of how it is used.
    #[must_use]
    pub fn is_same(&self, other: &PeerLog) -> bool {
        let key = |log: &PeerLog| (log.epoch, log.incarnation, log.workers);
        key(self) == key(other)
    }
}

/// The control plane's instructions to a worker, issued in each iteration of the poll loop. The worker compares the
/// directive with the previous one and acts on the changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Directive {
    /// The newest epoch known to this node.
    pub epoch: Epoch,
    pub role: Role,
    /// Transmit nothing on the service LAN, not even ARP. This node may have been replaced, because its poll loop
    /// stalled for longer than the detection timeout.
    pub silent: bool,
    /// An exception to `silent`: established forwarded connections continue, because a successor would translate them
    /// identically. This does not apply to single-writer pools.
    pub keeps_forwarding: bool,
    /// Pass no client's data to a pool with a single writer or a stateful standby, because a node that this one cannot
    /// see may be about to choose another writer.
    pub stops_writers: bool,
    /// The log shared with each peer, by peer index. A primary writes these logs, whereas a backup or joining node
    /// receives exactly one.
    pub logs: [Option<PeerLog>; MAX_PEERS],
    /// On a primary, requests that stepping stop for a switchover. Requests are numbered from 1; 0 means none.
    pub quiesce: u32,
    /// The peer to which late segments are forwarded after a switchover.
    pub forward_to: Option<PeerIndex>,
    /// The service LAN may have failed, so probe its neighbors and report whether any respond.
    pub probe_lan: bool,
    /// The service LAN works, but may be losing packets. Probe its neighbors to measure that.
    pub measure_loss: bool,
    /// This node will start serving unless another host responds for the VIPs, so probe them at least this often.
    pub vip_probe_interval_us: Option<u64>,
    pub majority: Majority,
    /// The number that identifies the configuration in effect, or 0 until the first reload.
    pub settings: u64,
    /// On a primary, the number of the configuration that the joining node runs, if it differs, or else 0.
    pub converts_to: u64,
    /// The peer that serves this group. Set only if there are several groups.
    pub primary: Option<PeerIndex>,
    pub routed: Option<Routed>,
}

impl Directive {
    /// The initial directive.
    pub const SPARE: Directive = Directive {
        epoch: Epoch(0),
        role: Role::Spare,
        silent: false,
        keeps_forwarding: false,
        stops_writers: false,
        logs: [None; MAX_PEERS],
        quiesce: 0,
        forward_to: None,
        probe_lan: false,
        measure_loss: false,
        vip_probe_interval_us: None,
        majority: Majority::NONE,
        settings: 0,
        converts_to: 0,
        primary: None,
        routed: None,
    };
}

/// A divergence between the backup's state and the primary's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Mismatch {
    pub shard: u16,
    /// The batch whose digest record revealed the divergence.
    pub position: BatchNumber,
    /// The digest that the primary logged.
    pub primary: u64,
    /// The digest of this node's shard at the same record.
    pub ours: u64,
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "state of shard {} diverged at batch {}: digest {:016x} on the primary, {:016x} on this node; left the \
             in-sync set until the primary readmits this node",
            self.shard, self.position, self.primary, self.ours
        )
    }
}

/// The progress of a state transfer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Transfer {
    /// The transfer is in progress, or none was requested.
    #[default]
    Incomplete,
    /// On the primary, the peer has all snapshots and the log up to the last snapshot. On the joining node, every shard
    /// has been restored and has caught up with its log.
    Complete,
    /// On the primary, the gate is closed, and the peer has the log for all packets released before it closed.
    Settled,
    /// The transfer cannot complete, because the log overflowed or was rejected.
    Failed,
}

/// The result of probing neighbors on the service LAN. A response proves that both directions work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LanResponses {
    /// Number of neighbors probed in parallel, or 0 if there are none.
    pub neighbors: u8,
    /// Whether any neighbor has responded since probing started.
    pub responded: bool,
    /// When probes started to go unanswered, or `None` if the last probe got a response or there is no neighbor.
    pub unanswered_since_us: Option<u64>,
    pub counts: ProbeCounts,
}

/// The outcomes of a node's probes of its neighbors, since probing started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProbeCounts {
    pub answered: u64,
    pub lost: u64,
}

/// A worker's report to the control plane, made in each iteration of the poll loop. Times are in microseconds on the
/// worker's monotonic clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Report {
    /// How long the poll loop stalled, measured as the time since the previous report.
    pub stalled_for_us: u64,
    /// For each peer, when the oldest unconfirmed batch started waiting, or `None` if all batches are confirmed.
    pub unconfirmed_since_us: [Option<u64>; MAX_PEERS],
    /// Whether the sessions of all logs in the directive are open.
    pub session_open: bool,
    /// The first divergence between the primary's state and the local state, if any.
    pub digest_mismatch: Option<Mismatch>,
    /// Whether this backup rejected part of the log (a torn or malformed batch) and is therefore out of sync.
    pub log_rejected: bool,
    /// Whether the entire received log has been applied.
    pub log_applied: bool,
    pub transfer: Transfer,
    /// On a primary, the bytes of the current state transfer that the peer has confirmed.
    pub transferred_bytes: u64,
    /// Whether the worker has stopped stepping, the whole log is confirmed, and all packets have been sent.
    pub quiesced: bool,
    /// On a primary, the removal plan (see [`Majority::removal`]) for which a majority of the remaining nodes holds the
    /// input for all released packets, or 0 if there is none.
    pub removal_ready: u32,
    /// On a frozen backup, the epoch of the exchange with each peer whose log tail has been applied.
    pub exchanged: [Option<Epoch>; MAX_PEERS],
    /// When this node claimed the VIP, or `None` if it is not serving.
    pub serving_since_us: Option<u64>,
    /// When the first service packet was sent after the VIP was claimed.
    pub first_packet_us: Option<u64>,
    /// When the last connection was kicked after the claim, or `None` while kicks are outstanding.
    pub last_kick_us: Option<u64>,
    /// The result of probing neighbors on the service LAN, or `None` if probing is inactive.
    pub lan: Option<LanResponses>,
    /// When another host last used the VIP with the cluster's MAC address, which shows that it is serving.
    pub served_elsewhere_us: Option<u64>,
    /// When another host last claimed a VIP with any other MAC address.
    pub conflict_us: Option<u64>,
    /// The results of probing the further networks. A network's item is the index of its first VIP.
    pub networks: Outcomes,
    /// Whether each VIP's gateway responds. The item is the VIP's index.
    pub gateways: Outcomes,
    /// The results of this node's own health checks.
    pub checks: Outcomes,
    /// A cold start should wait, because a backend has no result yet, or the host has not probed the VIPs.
    pub awaits_checks: bool,
    /// In routed mode, whether the kernel's fast path has a lease.
    pub forwards: bool,
    /// Some worker has yet to become a spare. If this node became the primary now, that worker would resume its shards.
    pub holds_shards: bool,
    /// This spare remembers forwarded connections or operator commands, which it keeps if it starts alone.
    pub remembers: bool,
    /// The configuration in effect has a pool with a single writer or a standby.
    pub has_writers: bool,
}

/// The items that have failed and passed a test, in a form that fits a heartbeat. Item `n` has bit `n % 32`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Outcomes {
    pub failed: u32,
    pub passed: u32,
}

impl Outcomes {
    pub fn add(&mut self, item: usize, has_passed: bool) {
        *(if has_passed { &mut self.passed } else { &mut self.failed }) |= 1 << (item % 32);
    }
}
