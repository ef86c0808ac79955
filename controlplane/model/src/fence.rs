//! The fence of a pair: `register/fenced.rs`, and `Member::pursue` in `member/change.rs`.
//!
//! A command may take any time, fail, or race with the peer's command. A command that outlives its
//! node is the same as a crash of the peer. A lone start begins again at epoch 1, so it assumes that
//! the peer's last heartbeats arrive before the command exits.
//!
//! The model relies on these rules of the code:
//!
//! - every decision that rests on the peer's silence waits for a successful command
//!   (`Intent::leaves_out_unheard`), and the node decides nothing else meanwhile;
//! - a node ignores the peer's views while its command runs (`FencedRegister::observe`).

use crate::cluster::{Cluster, Kind};
use crate::log;
use crate::member::Decision;
use crate::plant::Plant;
use crate::state::{Fence, Phase, Why, World};

impl Cluster {
    /// Takes a decision that rests only on the peer's silence. With a fence, it starts the command.
    pub(crate) fn leave_out_silent(
        &self,
        world: &mut World,
        at: usize,
        decision: Decision,
    ) -> Option<()> {
        let skipped = self.planted(Plant::FenceSkipped) && decision == Decision::OpenGate;
        if self.kind != Kind::Fenced || skipped {
            return self.continue_alone(world, at, decision);
        }
        (world.left.fences > 0).then_some(())?;
        self.edit(world, at, |node| node.fence = Some(Fence { decision, peer_is_off: false }))
    }

    /// The command switches off the peer's machine, whichever run is on it.
    pub(crate) fn power_off(&self, world: &mut World, at: usize) -> Option<()> {
        world.left.fences = world.left.fences.checked_sub(1)?;
        let fence = world.nodes[at].as_mut()?.fence.as_mut()?;
        fence.peer_is_off = true;
        // A node without the state cannot tell a dead primary from an unreachable one.
        world.loss_is_excused |= fence.decision == Decision::StartAlone;
        world.crash(1 - at);
        Some(())
    }

    /// The node reads the outcome: success if the command has switched the peer off, else failure.
    pub(crate) fn end_fence(&self, world: &mut World, at: usize) -> Option<()> {
        let in_flight = world.heartbeats[1 - at].late.is_some();
        let node = world.nodes[at].as_mut()?;
        let Fence { decision, peer_is_off } = node.fence.take()?;
        if decision == Decision::StartAlone && in_flight {
            return None;
        }
        let is_current = Decision::in_phase(node.phase).contains(&decision);
        if peer_is_off && is_current && node.phase != Phase::Spare {
            return self.continue_alone(world, at, decision);
        }
        Some(())
    }

    /// `Member::carry_out`.
    fn continue_alone(&self, world: &mut World, at: usize, decision: Decision) -> Option<()> {
        let why = match decision {
            Decision::StartAlone => Why::Afresh,
            Decision::TakeOver => Why::TakeOver,
            _ => Why::Remove,
        };
        world.nodes[at].as_mut()?.doubt = None;
        self.propose(world, at, None, why)?;
        log::release(world, at);
        Some(())
    }
}
