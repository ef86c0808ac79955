//! The rollout's stages, and the table of their transitions.

use super::goal::Goal;
use crate::fields::RestartStage;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Stage {
    #[default]
    Idle,
    /// Receiving the text of a peer's configuration.
    Fetching,
    /// The caller checks that the connections fit the goal's configuration.
    Checking,
    /// Passing groups to the goal's peer, and converting their state if necessary.
    HandingOver,
    /// An operator has drained the node. A restart would end that drain, so it must wait.
    Postponed,
    /// Waiting until no other node is restarting.
    Queued,
    /// The caller loads the goal's configuration and its files.
    Loading,
    /// Leaving all groups.
    Draining,
    /// The node holds no state and takes no role, and the caller replaces the process.
    Restarting,
    /// Waiting before another attempt.
    Failed,
}

/// The conditions on which the transitions depend.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Facts {
    /// Whether the work of the current stage has succeeded, or `None` while it continues.
    pub succeeded: Option<bool>,
    /// The node is the primary of a group.
    pub serves: bool,
    /// The node is a spare in all groups.
    pub is_spare: bool,
    /// A successor may not know of its role yet. In a pair, it can learn that only from this incarnation's heartbeats.
    pub awaits_successor: bool,
    pub is_drained_by_operator: bool,
    pub has_turn: bool,
    pub is_retry_due: bool,
}

impl Stage {
    /// Returns the stage that follows on the way to `goal`. A new goal starts in [`Stage::Idle`].
    pub fn next(self, goal: Goal, facts: Facts) -> Stage {
        use Goal::{CatchUp, Follow, Lead, RunOffer};
        use Stage::*;
        let is_done = facts.succeeded == Some(true);
        match (self, goal) {
            (Idle, Lead { .. }) => Checking,
            (Idle, RunOffer { .. }) => HandingOver,
            (Idle, Follow { .. } | CatchUp { .. }) => Fetching,

            (Fetching | Checking | HandingOver | Loading, _) if facts.succeeded == Some(false) => {
                Failed
            }
            (Failed, _) if facts.is_retry_due => Idle,

            (Fetching, CatchUp { .. }) if is_done => Loading,
            (Loading, CatchUp { .. }) => Loading,

            (Fetching, _) if is_done && facts.serves => Checking,
            (Fetching, _) if is_done => Queued,
            (Checking, _) if is_done => HandingOver,
            (HandingOver, RunOffer { .. } | Follow { .. }) if !facts.serves => Queued,

            // A takeover has given the node a group again.
            (Postponed | Queued | Loading | Draining, _) if facts.serves => Idle,
            (Queued | Loading | Draining, _) if facts.is_drained_by_operator => Postponed,
            (Postponed, _) if !facts.is_drained_by_operator => Queued,
            (Queued, _) if facts.has_turn => Loading,
            (Loading, _) if is_done => Draining,
            (Draining, _) if facts.is_spare && !facts.awaits_successor => Restarting,
            (stage, _) => stage,
        }
    }

    /// Returns what the peers must know about this stage.
    pub fn announced(self, goal: Option<Goal>) -> RestartStage {
        match (self, goal) {
            (_, None | Some(Goal::Lead { .. } | Goal::CatchUp { .. })) => RestartStage::None,
            (Stage::Checking | Stage::HandingOver, _) => RestartStage::Yielding,
            (Stage::Queued, _) => RestartStage::Queued,
            (Stage::Loading | Stage::Draining | Stage::Restarting, _) => RestartStage::Restarting,
            _ => RestartStage::None,
        }
    }
}
