//! Models the replication log and the gate: `replication::{Session, Gate}` and their use in `worker`.
//!
//! The model relies on these invariants of the implementation. A response is released only when the backup has
//! confirmed its position in the same log, or when the gate is open. A log is identified by its epoch and the
//! incarnations of both nodes. A node that takes over stops confirming the old log.

use crate::cluster::Cluster;
use crate::mutant::Mutant;
use crate::state::{Incarnation, LogId, Node, Phase, World};

impl Cluster {
    /// Models one iteration of the primary's poll loop, which logs, applies and responds to a segment. The gate either
    /// releases or holds the response.
    pub(crate) fn input(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_mut().filter(|node| node.serves())?;
        node.state.push(world.budget.inputs * 2 + index as u8);
        world.budget.inputs -= 1;
        let state = node.state;
        if node.phase.gate_is_open() || self.has_mutant(Mutant::ReleasesBeforeConfirmation) {
            world.respond(index, &state);
        }
        ship(world, index);
        Some(())
    }

    pub(crate) fn deliver(&self, world: &mut World, from: usize) -> Option<()> {
        let (log, inputs) = world.batches[from]?;
        if world.cut[from].link {
            return None;
        }
        let node = world.nodes[1 - from].as_mut().filter(|node| node.is_running())?;
        let me = node.incarnation;
        if log.backup != me {
            return None;
        }
        if self.has_mutant(Mutant::ConfirmsAfterTakeover) && node.phase == Phase::Alone {
            world.confirmations[1 - from] = Some((log, inputs.len()));
            return Some(());
        }
        if node.phase.log(me) != Some(log) {
            return None;
        }
        if let Phase::Joining { restored, .. } = &mut node.phase {
            *restored = true;
        }
        if inputs.len() > node.state.len() {
            node.state = inputs;
        }
        let count = node.state.len();
        world.confirmations[1 - from] = Some((log, count));
        Some(())
    }

    pub(crate) fn receive_confirmation(&self, world: &mut World, from: usize) -> Option<()> {
        let (log, count) = world.confirmations[from]?;
        if world.cut[from].link {
            return None;
        }
        let node = world.nodes[1 - from].as_mut().filter(|node| node.is_running())?;
        let ours =
            node.phase.log(node.incarnation).filter(|ours| ours.primary == node.incarnation)?;
        let of_any_log = self.has_mutant(Mutant::ConfirmsAnyLog) && ours.backup == log.backup;
        if ours != log && !of_any_log || count <= node.confirmed {
            return None;
        }
        node.confirmed = count;
        release(world, 1 - from);
        Some(())
    }
}

/// Sends the responses that the gate releases.
pub fn release(world: &mut World, index: usize) {
    let Some(node) = world.nodes[index].as_ref().filter(|node| node.serves()) else { return };
    let releasable = if node.phase.gate_is_open() { node.state.len() } else { node.confirmed };
    let released = node.state.first(releasable);
    world.respond(index, &released);
}

/// Sends the primary's log, or a snapshot and the log after it. The message includes everything sent earlier.
pub fn ship(world: &mut World, index: usize) {
    let Some(node) = &world.nodes[index] else { return };
    let ours = |log: &LogId| log.primary == node.incarnation;
    if let Some(log) = node.phase.log(node.incarnation).filter(ours) {
        world.batches[index] = Some((log, node.state));
    }
}

impl World {
    /// Drops messages that can no longer have an effect, so that equivalent states compare equal.
    pub fn prune_dead_messages(&mut self) {
        let World { nodes, batches, confirmations, heartbeats, .. } = self;
        let is_alive = |incarnation: Incarnation| {
            let is_same = |node: &Node| node.incarnation == incarnation;
            nodes[incarnation.node()].as_ref().is_some_and(is_same)
        };
        batches.iter_mut().for_each(|batch| *batch = batch.filter(|(log, _)| is_alive(log.backup)));
        let deliverable = |(log, _): &(LogId, u8)| is_alive(log.primary);
        confirmations
            .iter_mut()
            .for_each(|confirmation| *confirmation = confirmation.filter(deliverable));
        for heartbeats in heartbeats {
            heartbeats.now = heartbeats.now.filter(|heartbeat| is_alive(heartbeat.to));
            heartbeats.late = heartbeats.late.filter(|heartbeat| is_alive(heartbeat.to));
        }
    }
}
