//! Reasons attached to events.

use std::fmt;

/// Why a node took over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Suspicion {
    /// The primary was unresponsive on all paths for longer than the detection timeout.
    AllPathsSilent,
    /// The primary's process exited: a message from a new incarnation was received.
    Restarted,
    /// The primary reported that it no longer serves.
    SteppedDown,
    /// The primary reported that it can neither serve nor change its role.
    Blocked,
}

/// Why a primary removed its backup from the in-sync set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    AllPathsSilent,
    Restarted,
    /// The backup left the set itself, because it was drained, its state diverged or it holds none.
    Left,
    /// A switchover to another backup is in progress. The removed backup rejoins afterwards.
    Switchover,
    /// No link works in both directions, although the backup is reachable on the LAN.
    LinkSilent,
    /// The log has been unconfirmed for `for_us` microseconds.
    LogUnconfirmed {
        for_us: u64,
    },
}

impl Removal {
    /// Returns whether the removed node has left, restarted or stopped responding, as opposed to still running as a
    /// backup.
    #[must_use]
    pub fn is_final(self) -> bool {
        matches!(self, Removal::AllPathsSilent | Removal::Restarted | Removal::Left)
    }
}

/// Why a node is spare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpareReason {
    /// The peer was already serving when this node started.
    PeerServing,
    /// The node's configuration, files or format versions differ from the peer's.
    Refused,
    /// The primary removed the node from the in-sync set.
    Removed,
    /// The node was primary and learned of a newer primary.
    Superseded,
    /// The node was one of two primaries in the same epoch and had the lower rank.
    LostTie,
    /// The node was a primary that could not confirm its role, and another node announced the VIPs.
    Rival,
    /// The node was a backup whose state diverged from the primary's.
    Diverged,
    /// The node was a backup and could not apply part of the log.
    LogRejected,
    /// The node was joining, and the primary aborted the state transfer.
    NotAdmitted,
    /// The node switched over to a peer whose log it cannot follow.
    HandedOver,
    /// The node was drained by an operator.
    Drained,
    /// The node may lack input that released packets depend on. All nodes that held that input are
    /// lost.
    Incomplete,
    /// An operator promoted the node, whose state may be outdated.
    Promoted,
}

impl SpareReason {
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            SpareReason::PeerServing => "the peer is already serving",
            SpareReason::Refused => {
                "this node does not match its peer; see the reported differences"
            }
            SpareReason::Removed => "removed from the in-sync set by the primary",
            SpareReason::Superseded => "superseded by a newer primary",
            SpareReason::LostTie => "stepped down in favor of a higher-ranked primary",
            SpareReason::Rival => {
                "paused while another node announces the VIPs, although its heartbeats do not arrive; check the \
                 firewalls between the nodes"
            }
            SpareReason::Diverged => "the local state diverged from the primary's",
            SpareReason::LogRejected => "part of the log could not be applied",
            SpareReason::Promoted => {
                "promoted by an operator, so it keeps only forwarded connections"
            }
            SpareReason::HandedOver => "switched over to a peer",
            SpareReason::Incomplete => {
                "this node may lack input that clients depend on, and no remaining node has it: the relayed \
                 connections are lost"
            }
            SpareReason::Drained => "drained; run `holdfast undrain` to rejoin",
            SpareReason::NotAdmitted => "the primary aborted the state transfer",
        }
    }
}

/// Why a primary aborted a state transfer to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AbortReason {
    Restarted,
    /// A path to the peer is down.
    PathDown,
    /// The peer aborted the transfer.
    Left,
    /// The log overflowed with input received during the transfer.
    LogFull,
    /// The peer stopped confirming the log while packets were waiting for it.
    LogUnconfirmed,
    /// A backup is about to be removed, which takes precedence.
    RemovalPending,
}

impl AbortReason {
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            AbortReason::Restarted => "the peer restarted",
            AbortReason::PathDown => "a path to the peer is down",
            AbortReason::RemovalPending => "a backup must be removed first",
            AbortReason::Left => "the peer did not accept the state",
            AbortReason::LogUnconfirmed => "the peer did not confirm the log in time",
            AbortReason::LogFull => {
                "the log overflowed with new client traffic; check that the link is fast enough"
            }
        }
    }
}

/// How a node detected the loss of its service LAN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LanLoss {
    /// The NIC reports no carrier.
    NoCarrier,
    /// No neighbor responds to probes.
    Unanswered { neighbors: u8 },
}

/// A mismatch between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Difference {
    Config,
    Content,
    LogVersion {
        ours: u16,
        theirs: u16,
    },
    LinkVersion {
        ours: u16,
        theirs: u16,
    },
    /// This node requires forward secrecy, and the peer does not support the key exchange.
    ForwardSecrecy,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Difference::Config => f.write_str("cluster configuration"),
            Difference::Content => f.write_str("served files"),
            Difference::ForwardSecrecy => f.write_str("support for forward secrecy"),
            Difference::LogVersion { ours, theirs } => {
                write!(f, "log version (local {ours}, peer {theirs})")
            }
            Difference::LinkVersion { ours, theirs } => {
                write!(f, "link version (local {ours}, peer {theirs})")
            }
        }
    }
}
