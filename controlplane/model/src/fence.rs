//! Models the fence of a pair: `register/fenced.rs`, and `Member::poll_change` in `member/change.rs`.
//!
//! A fence command may take arbitrarily long, fail, or race with the peer's command. A command that outlives its node
//! is equivalent to a crash of the peer. A node that starts alone begins again at epoch 1, so it assumes that the
//! peer's last heartbeats arrive before the command exits.
//!
//! The model relies on these invariants of the implementation:
//!
//! - every decision that is based on the peer being unresponsive waits for a successful command
//!   (`Intent::excludes_unresponsive_peer`), and the node makes no other decision in the meantime;
//! - a node ignores the peer's views while its command runs (`FencedRegister::observe`).

use crate::cluster::{Cluster, Kind};
use crate::log;
use crate::member::Decision;
use crate::mutant::Mutant;
use crate::state::{Fence, Phase, Reason, World};

impl Cluster {
    /// Makes a decision that is based only on the peer being unresponsive. With a fence, starts the command first.
    pub(crate) fn exclude_unresponsive(
        &self,
        world: &mut World,
        index: usize,
        decision: Decision,
    ) -> Option<()> {
        let skipped = self.has_mutant(Mutant::FenceSkipped) && decision == Decision::OpenGate;
        if self.kind != Kind::Fenced || skipped {
            return self.continue_alone(world, index, decision);
        }
        (world.budget.fences > 0).then_some(())?;
        self.edit(world, index, |node| node.fence = Some(Fence { decision, peer_is_off: false }))
    }

    /// Powers off the peer's machine, regardless of which incarnation is running on it.
    pub(crate) fn power_off(&self, world: &mut World, index: usize) -> Option<()> {
        world.budget.fences = world.budget.fences.checked_sub(1)?;
        let fence = world.nodes[index].as_mut()?.fence.as_mut()?;
        fence.peer_is_off = true;
        // A node without the state cannot distinguish a dead primary from an unreachable one.
        world.loss_allowed |= fence.decision == Decision::StartAlone;
        world.crash(1 - index);
        Some(())
    }

    /// Handles the result of the fence command, which succeeded only if it powered off the peer.
    pub(crate) fn end_fence(&self, world: &mut World, index: usize) -> Option<()> {
        let in_flight = world.heartbeats[1 - index].late.is_some();
        let node = world.nodes[index].as_mut()?;
        let Fence { decision, peer_is_off } = node.fence.take()?;
        if decision == Decision::StartAlone && in_flight {
            return None;
        }
        let is_current = Decision::in_phase(node.phase).contains(&decision);
        if peer_is_off && is_current && node.phase != Phase::Spare {
            return self.continue_alone(world, index, decision);
        }
        Some(())
    }

    /// Models `Member::apply_change`.
    fn continue_alone(&self, world: &mut World, index: usize, decision: Decision) -> Option<()> {
        let reason = match decision {
            Decision::StartAlone => Reason::FreshStart,
            Decision::TakeOver => Reason::TakeOver,
            _ => Reason::Remove,
        };
        world.nodes[index].as_mut()?.quarantine = None;
        self.propose(world, index, None, reason)?;
        log::release(world, index);
        Some(())
    }
}
