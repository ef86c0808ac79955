//! The states of the membership state machine.

use std::mem::discriminant;

use contract::{Report, Transfer};

use crate::events::SpareReason;
use crate::node_state::NodeState;
use crate::status::SwitchoverBy;

use super::partners::{Partner, Partners};
use super::promotion::Promotion;
use super::switchover::ActiveSwitchover;

/// The current phase, and what ends with it.
#[derive(Debug)]
pub(super) struct RoleState {
    pub phase: Phase,
    pub phase_since_us: u64,
    /// When the role last changed. A primary also enters a new phase whenever its backups change.
    pub since_us: u64,
    pub promotion: Option<Promotion>,
    /// When this backup stopped confirming the log. See `majority.rs`.
    pub frozen_since_us: Option<u64>,
    /// Whether this node has restored all shards or, as a backup, has applied the entire received log.
    pub is_restored: bool,
}

impl RoleState {
    pub fn new(now_us: u64) -> RoleState {
        RoleState {
            phase: Phase::Starting,
            phase_since_us: now_us,
            since_us: now_us,
            promotion: None,
            frozen_since_us: None,
            is_restored: false,
        }
    }

    pub fn enter(&mut self, now_us: u64, phase: Phase) {
        if discriminant(&phase) != discriminant(&self.phase) {
            self.since_us = now_us;
        }
        self.phase = phase;
        self.phase_since_us = now_us;
        self.promotion =
            matches!(phase, Phase::Spare(SpareReason::Promoted)).then_some(Promotion::Requested);
        self.frozen_since_us = None;
    }

    /// Records whether this node has caught up. Returns true if a primary waits for that news.
    pub fn note_restored(&mut self, report: &Report) -> bool {
        let is_restored = match self.phase {
            Phase::Joining(_) => report.transfer == Transfer::Complete,
            Phase::Backup(_) => report.log_applied,
            _ => false,
        };
        let was_restored = std::mem::replace(&mut self.is_restored, is_restored);
        is_restored != was_restored && matches!(self.phase, Phase::Joining(_))
    }

    pub fn is_promoted(&self) -> bool {
        self.promotion.is_some()
    }

    pub fn is_frozen(&self) -> bool {
        self.frozen_since_us.is_some()
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Phase {
    Starting,
    Forming(Partners),
    Primary(Serving),
    /// Applying the log of the given primary.
    Backup(Partner),
    /// Receiving a state transfer from the given primary.
    Joining(Partner),
    Spare(SpareReason),
}

impl Phase {
    /// Returns the phase of an idle primary without backups.
    pub fn alone() -> Phase {
        Phase::Primary(Serving::default())
    }

    pub fn state(&self) -> NodeState {
        match self {
            Phase::Starting => NodeState::Starting,
            Phase::Forming(_) => NodeState::Forming,
            Phase::Primary(_) => NodeState::Primary,
            Phase::Backup(_) => NodeState::Backup,
            Phase::Joining(_) => NodeState::Joining,
            Phase::Spare(SpareReason::Diverged | SpareReason::LogRejected) => NodeState::Withdrawn,
            Phase::Spare(_) => NodeState::Spare,
        }
    }

    pub fn serving(&self) -> Option<Serving> {
        match self {
            Phase::Primary(serving) => Some(*serving),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Serving {
    /// The backups in the register's in-sync set.
    pub backups: Partners,
    pub activity: Activity,
}

/// The operation that a primary performs in addition to serving.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum Activity {
    #[default]
    Idle,
    /// Waiting for a removed backup to acknowledge its removal. The backup could still take over, so the gate keeps
    /// waiting for it. Not used with a binding register.
    Removing {
        partner: Partner,
        since_us: u64,
    },
    /// Transferring the state to `partner`. `gated` is set once the partner has the state. The gate then also waits for
    /// the partner, while it confirms the log for all previously released packets.
    Admitting {
        partner: Partner,
        gated: bool,
    },
    SwitchingOver(ActiveSwitchover),
}

impl Serving {
    /// Returns each partner that this primary writes a log for, and whether the gate waits for it.
    pub fn logs(&self) -> impl Iterator<Item = (Partner, bool)> {
        let extra = match self.activity {
            Activity::Idle => None,
            Activity::Removing { partner, .. } => Some((partner, true)),
            Activity::Admitting { partner, gated } => Some((partner, gated)),
            Activity::SwitchingOver(ActiveSwitchover { partner, by, .. }) => {
                (by == SwitchoverBy::Snapshot).then_some((partner, false))
            }
        };
        self.backups.iter().map(|partner| (partner, true)).chain(extra)
    }

    pub fn waits_for_a_partner(&self) -> bool {
        self.logs().any(|(_, is_required)| is_required)
    }

    /// Returns the phase in which the same backups are in sync during another activity.
    pub fn with(self, activity: Activity) -> Phase {
        Phase::Primary(Serving { activity, ..self })
    }
}
