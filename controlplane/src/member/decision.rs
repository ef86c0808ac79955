//! What a rule can decide. Only `apply.rs` carries a decision out.

use contract::PeerIndex;

use crate::events::{Removal, SpareReason, Suspicion};
use crate::identity::NodeName;

use super::partners::{LostBackups, Partner, Partners};
use super::phase::{Phase, Serving};

#[derive(Debug, Clone, Copy)]
#[must_use]
pub(super) enum Decision {
    /// Propose the next view, with this node and these partners in sync.
    Propose(Partners, Intent),
    Enter(Phase),
    /// Enter a phase in which no peer can have acted during a stall, which ends the quarantine.
    Settle(Phase),
    BecomeSpare(SpareReason),
    /// Resume serving after a switchover whose successor is lost, and propose its removal.
    RemoveSuccessor(Serving, Partner, Removal),
    /// Stop confirming the log. See `majority.rs`.
    Freeze,
    /// Start as if the node had been restarted.
    StartFresh,
    /// Propose to serve alone with what this spare remembers.
    Survive {
        /// Whether a primary that returns from a partition of the pair must win.
        resets_view: bool,
    },
    /// Start again, because the peer of a pair has not acknowledged the view for this reason.
    AbandonForming(Removal),
    /// Adopt the peer's view, which has the same epoch, and stop serving.
    YieldTo(PeerIndex),
    /// Drop the state and any proposal, although the register has not named another primary.
    Overruled(SpareReason),
    RequestPromotion,
    ServePromoted,
    /// Send a heartbeat at once.
    Announce,
    /// Find and log the differences from peers with which this node cannot pair.
    ReportMismatches,
}

impl Decision {
    /// Proposes a view with only this node.
    pub fn alone(intent: Intent) -> Decision {
        Decision::Propose(Partners::default(), intent)
    }

    /// Proposes to remove one of `partners` from the in-sync set.
    pub fn remove(partners: Partners, partner: Partner, removal: Removal) -> Decision {
        let lost = LostBackups::one(partner, removal);
        Decision::Propose(partners.without(partner), Intent::Remove { lost })
    }
}

/// The purpose of a register change, which determines the action taken once it is accepted.
#[derive(Debug, Clone, Copy)]
pub(super) enum Intent {
    StartAlone {
        /// A reachable peer with which no pair can be formed.
        unpaired_peer: Option<NodeName>,
    },
    /// Serve alone with what this spare remembers.
    Survive {
        /// No peer is reachable.
        is_alone: bool,
    },
    ConfirmPromotion,
    /// Form an in-sync set with these partners. Their logs start with this change.
    Form(Partners),
    TakeOver(Suspicion),
    Remove {
        lost: LostBackups,
    },
    /// Continue without a removed backup that stopped responding before it acknowledged its removal.
    OpenGate,
    /// Start a state transfer to this partner. Its log starts with this change.
    Admit(Partner),
    AddBackup(Partner),
    /// Switch over to this partner, which holds the state or will once this node has quiesced.
    Switchover(Partner),
    /// Serve alone after a switchover from this partner, which cannot follow this node's log.
    FinishSwitchover(Partner),
    /// Remain primary after a failed switchover.
    RevertSwitchover,
    StartSnapshotSwitchover(Partner),
    /// Remain primary after winning against another primary in the same epoch.
    WinTie,
    /// Show that this primary is still running. See `lease.rs`.
    Renew,
}

impl Intent {
    /// Returns whether the change excludes a peer only because it is unresponsive, which does not prove that it is
    /// down.
    pub fn excludes_unresponsive_peer(self) -> bool {
        match self {
            Intent::TakeOver(suspicion) => suspicion == Suspicion::AllPathsSilent,
            Intent::Remove { lost } => lost.has_unresponsive(),
            Intent::OpenGate => true,
            Intent::StartAlone { unpaired_peer } => unpaired_peer.is_none(),
            Intent::Survive { is_alone } => is_alone,
            Intent::Form(_)
            | Intent::ConfirmPromotion
            | Intent::Admit(_)
            | Intent::AddBackup(_)
            | Intent::Switchover(_)
            | Intent::FinishSwitchover(_)
            | Intent::RevertSwitchover
            | Intent::StartSnapshotSwitchover(_)
            | Intent::WinTie
            | Intent::Renew => false,
        }
    }

    pub fn description(self) -> &'static str {
        match self {
            Intent::StartAlone { .. } | Intent::Survive { .. } => "to serve alone",
            Intent::ConfirmPromotion => "to confirm its promotion",
            Intent::Form(_) => "to form a pair",
            Intent::TakeOver(_) | Intent::FinishSwitchover(_) => "to take over",
            Intent::Remove { .. } => "to remove a backup from the in-sync set",
            Intent::OpenGate => "to continue without the removed backup",
            Intent::Admit(_) => "to admit a peer",
            Intent::AddBackup(_) => "to add a peer to the in-sync set",
            Intent::Switchover(_) | Intent::StartSnapshotSwitchover(_) => "to switch over",
            Intent::RevertSwitchover | Intent::WinTie | Intent::Renew => "to stay primary",
        }
    }
}
