//! The directive, which the control plane gives the workers, and the report, which they return.

use std::fmt;

use crate::ids::{BatchNumber, Epoch, Incarnation, Link, MAX_PEERS, PeerIndex};

/// What a primary's packets wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum GateMode {
    /// A backup is in sync: a packet waits until its log position is confirmed.
    Confirmed,
    /// Solo: nobody else holds the state, so nothing waits.
    Open,
}

/// What this node is for the service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// Holds no state that counts; sends nothing for the service and applies no log.
    Spare,
    /// Takes in the primary's state, shard by shard, and the log behind each; sends nothing for
    /// the service.
    Joining,
    /// Holds the state by applying the primary's log; sends nothing for the service.
    Backup,
    /// Serves: owns VIP and VMAC.
    Primary(GateMode),
}

/// A log between this node and another one: ours for it, or its for us.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerLog {
    /// The epoch in which the log began. With the two runs it identifies the log and keys its sessions.
    pub epoch: Epoch,
    /// The other node's run.
    pub incarnation: Incarnation,
    /// How many workers the other node has.
    pub workers: u16,
    /// The link on which this node sends batches or confirmations. The other node chooses its own.
    pub link: Link,
    /// At a primary: packets wait for the other node, since it is in sync, may be, or soon will be.
    pub required: bool,
    /// At a primary: this log begins with a state transfer. Stays set when the other node is in sync.
    pub carries_state: bool,
    /// At a primary: in which sets the other node's confirmation helps to make a majority.
    pub votes: Votes,
}

/// The sets in which a node votes. Under the rule *majority*, a packet waits for a majority of each set. The primary is
/// in both.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Votes {
    /// The in-sync set, as the register has it.
    pub now: bool,
    /// The set that the register is about to be asked for, or may have decided by now; the same
    /// as `now` when there is no change.
    pub next: bool,
}

impl Votes {
    /// In no set.
    pub const NONE: Votes = Votes { now: false, next: false };

    /// No change of the set: in both, or in none.
    #[must_use]
    pub fn steady(votes: bool) -> Votes {
        Votes { now: votes, next: votes }
    }
}

/// What only matters where packets wait for a majority.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Majority {
    /// At a primary: the number of the current plan to remove backups, from 1; 0 for none. The primary asks the
    /// register when a majority of the rest holds the input of all released packets.
    pub removal: u32,
    /// A backup: confirm nothing more. What it holds of the primary's log is final.
    pub frozen: bool,
    /// At a sealed backup: the logs in which sealed backups exchange their tails. `workers` are the primary's.
    pub tails: [Option<PeerLog>; MAX_PEERS],
}

impl Majority {
    /// Nothing is about to change.
    pub const NONE: Majority = Majority { removal: 0, frozen: false, tails: [None; MAX_PEERS] };
}

impl PeerLog {
    /// Whether both are the same log, whatever it is used for.
    #[must_use]
    pub fn is_same(&self, other: &PeerLog) -> bool {
        let key = |log: &PeerLog| (log.epoch, log.incarnation, log.workers);
        key(self) == key(other)
    }
}

/// What the control plane tells a worker in each loop. The worker compares it with the previous
/// one and acts on the difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Directive {
    /// The newest epoch that this node knows.
    pub epoch: Epoch,
    pub role: Role,
    /// Transmit nothing on the service LAN, not even ARP: this node suspects itself, since its own
    /// poll loop stood still longer than the detection timeout.
    pub silent: bool,
    /// The log with each of the other nodes, by their places: those that a primary writes, or the
    /// one that a backup follows and a joining node is given.
    pub logs: [Option<PeerLog>; MAX_PEERS],
    /// At a primary: stop stepping, for a switchover. Each order has a new number, from 1; 0 for none.
    pub quiesce: u32,
    /// After a switchover: forward late segments to this peer.
    pub forward_to: Option<PeerIndex>,
    /// The service LAN is in doubt: ask neighbours there, and report whether any answers.
    pub probe_lan: bool,
    pub majority: Majority,
    /// The number of the settings in effect; 0 until the first reload.
    pub settings: u64,
    /// With several groups: the peer that serves this one.
    pub primary: Option<PeerIndex>,
    /// With several groups: this node holds nothing, and hears a peer that it differs from.
    pub differs: bool,
}

impl Directive {
    /// The directive at start.
    pub const SPARE: Directive = Directive {
        epoch: Epoch(0),
        role: Role::Spare,
        silent: false,
        logs: [None; MAX_PEERS],
        quiesce: 0,
        forward_to: None,
        probe_lan: false,
        majority: Majority::NONE,
        settings: 0,
        primary: None,
        differs: false,
    };
}

/// The backup's state is not the primary's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Mismatch {
    pub shard: u16,
    /// The batch whose digest record showed it.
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
            "state of shard {} differs at batch {}: the primary has digest {:016x}, this node \
             {:016x}; this node leaves the in-sync set until the primary admits it again",
            self.shard, self.position, self.primary, self.ours
        )
    }
}

/// The progress of a state transfer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Transfer {
    /// It is under way, or none was asked for.
    #[default]
    Incomplete,
    /// The primary: the peer has all snapshots and the log up to the last of them. The joining
    /// node: every shard is restored and has caught up with the log behind it.
    Complete,
    /// The primary, with its gate closed: the peer has the log of all that left before that.
    Settled,
    /// It cannot be completed: the log had no room, or was refused.
    Failed,
}

/// The result of probing neighbours on the service LAN. An answer proves both directions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LanResponses {
    /// How many neighbours were asked at once; 0: there is none to ask.
    pub neighbors: u8,
    /// A neighbour has answered since probing began.
    pub responded: bool,
    /// Since when probes go unanswered; `None` if the last one was answered, or there is no neighbour.
    pub unanswered_since_us: Option<u64>,
}

/// What a worker tells the control plane in each loop. Times are the worker's own monotonic clock
/// in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Report {
    /// How long this poll loop stood still: the time since the previous report.
    pub stalled_for_us: u64,
    /// Since when the oldest unconfirmed batch waits for each of the other nodes; `None` when
    /// nothing waits.
    pub unconfirmed_since_us: [Option<u64>; MAX_PEERS],
    /// The sessions of all logs of the directive are open.
    pub session_open: bool,
    /// The first difference between the primary's state and ours, if there is one.
    pub digest_mismatch: Option<Mismatch>,
    /// This backup could not take part of the log (a torn or malformed batch): it is out of sync.
    pub log_rejected: bool,
    /// Nothing that was received is left to apply.
    pub log_applied: bool,
    /// The progress of the state transfer at this node.
    pub transfer: Transfer,
    /// The worker has quiesced: it makes no step, the whole log is confirmed, and all packets have left.
    pub quiesced: bool,
    /// A primary: the plan to leave backups out (see [`Majority::removal`]) for which a majority of
    /// the rest holds all that has left; 0 for none.
    pub removal_ready: u32,
    /// At a sealed backup: for each peer whose tail it has applied, the epoch of that exchange.
    pub exchanged: [Option<Epoch>; MAX_PEERS],
    /// When this node claimed the VIP; `None` while it does not serve.
    pub serving_since_us: Option<u64>,
    /// When the first packet of the service left after the VIP was claimed.
    pub first_packet_us: Option<u64>,
    /// When the last connection had its kick after that; `None` while some wait for it.
    pub last_kick_us: Option<u64>,
    /// What neighbours on the service LAN answered; `None` while none is asked.
    pub lan: Option<LanResponses>,
    /// When another host last used the VIP with the cluster's MAC address, which shows that it serves.
    pub served_elsewhere_us: Option<u64>,
    /// [`Directive::differs`] of the first group. That peer may serve everything, and know no other group.
    pub first_group_differs: bool,
}
