//! The reasons that events carry.

use std::fmt;

/// Why a node took over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Suspicion {
    /// All paths were silent for longer than the detection timeout.
    AllPathsSilent,
    /// The primary's process ended: another run of it was heard.
    Restarted,
    /// The primary reported that it no longer serves.
    SteppedDown,
}

/// Why a primary removed its backup from the in-sync set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    AllPathsSilent,
    Restarted,
    /// It left by itself: its state is not ours, or it holds none.
    Left,
    /// The service goes to another backup, which it joins then.
    Switchover,
    /// No link is heard both ways, while the LAN is heard.
    LinkSilent,
    /// The log waits for a confirmation for this long.
    LogUnconfirmed {
        for_us: u64,
    },
}

impl Removal {
    /// Whether the removed node has left, restarted or fallen silent. Otherwise it is still a running backup.
    #[must_use]
    pub fn is_final(self) -> bool {
        matches!(self, Removal::AllPathsSilent | Removal::Restarted | Removal::Left)
    }
}

/// Why a node is spare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpareReason {
    /// It started while the peer already served.
    PeerServing,
    /// It differs from the peer in what both must have in common.
    Refused,
    /// The primary removed it from the in-sync set.
    Removed,
    /// It was primary and heard of a newer one.
    Superseded,
    /// It was primary beside another one of the same epoch, and ranks lower.
    LostTie,
    /// It was backup with a state that is not the primary's.
    Diverged,
    /// It was backup and could not take a part of the log.
    LogRejected,
    /// It was joining, and the primary gave that up.
    NotAdmitted,
    /// It gave the service to a peer whose log it cannot follow.
    HandedOver,
    /// An operator took it out.
    Drained,
    /// It was backup and may lack input behind sent replies. The nodes that held it are gone.
    Incomplete,
}

impl SpareReason {
    /// No operator needs to act.
    pub(super) fn is_routine(self) -> bool {
        use SpareReason::{Drained, HandedOver, PeerServing, Removed, Superseded};
        matches!(self, PeerServing | Superseded | HandedOver | Drained | Removed)
    }

    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            SpareReason::PeerServing => "the peer already serves",
            SpareReason::Refused => "it differs from its peer, see the refusal",
            SpareReason::Removed => "the primary removed it from the in-sync set",
            SpareReason::Superseded => "a newer primary was heard; stepped back",
            SpareReason::LostTie => "the other primary ranks higher; stepped back",
            SpareReason::Diverged => "its state is not the primary's",
            SpareReason::LogRejected => "it could not take a part of the log",
            SpareReason::HandedOver => "it handed the service over",
            SpareReason::Incomplete => {
                "it may lack what clients were told, and the nodes that held that are gone: \
                 connections are lost"
            }
            SpareReason::Drained => "it is drained; `holdfast undrain` ends that",
            SpareReason::NotAdmitted => "the primary gave up handing over its state",
        }
    }
}

/// Why a primary gave up giving its state to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AbortReason {
    /// Another run of the peer was heard.
    Restarted,
    /// A path to it is silent.
    PathDown,
    /// It gave up itself.
    Left,
    /// The log had no room for what happened meanwhile.
    LogFull,
    /// A backup is about to be removed, which comes first.
    RemovalPending,
}

impl AbortReason {
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            AbortReason::Restarted => "it restarted",
            AbortReason::PathDown => "a path to it is silent",
            AbortReason::RemovalPending => "a backup has to be removed first",
            AbortReason::Left => "it could not take the state",
            AbortReason::LogFull => {
                "the log had no room for what clients sent meanwhile; is the link fast enough?"
            }
        }
    }
}

/// How a node knows that it has lost the service LAN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LanLoss {
    /// The card reports no carrier.
    NoCarrier,
    /// Nobody there answers.
    Unanswered { neighbors: u8 },
}

/// What two nodes differ in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Difference {
    Config,
    Content,
    LogVersion { ours: u16, theirs: u16 },
    LinkVersion { ours: u16, theirs: u16 },
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Difference::Config => f.write_str("cluster configuration"),
            Difference::Content => f.write_str("files served"),
            Difference::LogVersion { ours, theirs } => {
                write!(f, "log version (ours {ours}, the peer's {theirs})")
            }
            Difference::LinkVersion { ours, theirs } => {
                write!(f, "link version (ours {ours}, the peer's {theirs})")
            }
        }
    }
}
