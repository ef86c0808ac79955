//! The transitions of each role. Models `controlplane/src/member/majority.rs` and the gate.

use super::state::{Members, Node, PrimaryState, Role, World};
use super::{Majority, MajorityMutant as Mutant};
use crate::state::Inputs;

impl PrimaryState {
    /// Returns how many nodes in `set` hold the first `count` inputs, including the primary at `index`.
    fn holders(&self, index: usize, set: Members, count: u8) -> usize {
        set.iter().filter(|node| *node == index || self.confirmed[*node] >= count).count()
    }

    fn has_majority(&self, index: usize, set: Members, count: u8) -> bool {
        self.holders(index, set, count) >= set.majority()
    }
}

impl Majority {
    /// Delivers the next input of the primary's log to a backup, which confirms it.
    pub(super) fn deliver(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_mut()?;
        let Role::Backup { primary, log, frozen, .. } = node.role else { return None };
        let (sent_log, sent) = world.sent[primary];
        let receives = !frozen || self.has_mutant(Mutant::ConfirmsWhileFrozen);
        (sent_log == log && receives && node.state.len() < sent.len()).then_some(())?;
        node.state = sent.first(node.state.len() + 1);
        world.confirmations[index] = Some((log, node.state.len()));
        Some(())
    }

    /// Models `replication::gate` and `Votes`. A response needs a majority of every in-sync set that the register might
    /// currently hold.
    pub(super) fn release(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index]?;
        let Role::Primary(primary_state) = node.role else { return None };
        let set = world.view_of(&node).in_sync;
        let remaining = set.minus(primary_state.leaving);
        let grown =
            node.proposal.and(primary_state.joining).map_or(set, |joining| set.with(joining));
        let (shrinks, grows) = (remaining != set, grown != set);
        let has_majority = |set: Members, count: u8| primary_state.has_majority(index, set, count);
        let skips_old_set = shrinks && self.has_mutant(Mutant::RemovesWithNewMajority)
            || grows && self.has_mutant(Mutant::AdmitsWithNewMajority);
        let skips_new_set = (
            !shrinks || self.has_mutant(Mutant::RemovesWithOldMajority),
            !grows || self.has_mutant(Mutant::AdmitsWithOldMajority),
        );
        let is_releasable = |count: &u8| {
            (skips_old_set || has_majority(set, *count))
                && (skips_new_set.0 || has_majority(remaining, *count))
                && (skips_new_set.1 || has_majority(grown, *count))
        };
        let count = (primary_state.released + 1..=node.state.len()).rev().find(is_releasable)?;
        world.respond(&node.state.first(count));
        let before = world.history[usize::from(node.epoch - 1)];
        world.served_after_removal |= before.primary == index && before.in_sync.len() > set.len();
        if let Some(Node { role: Role::Primary(primary_state), .. }) = &mut world.nodes[index] {
            primary_state.released = count;
        }
        Some(())
    }

    /// Models `Member::tails_needed`.
    fn needed(&self, in_sync: Members) -> usize {
        if self.has_mutant(Mutant::TakesOverWithoutLogs) {
            0
        } else {
            in_sync.len() - in_sync.majority()
        }
    }

    /// Models `Member::freeze`. Only a node that is in the view suspects its primary.
    pub(super) fn freeze(&self, world: &mut World, index: usize) -> Option<()> {
        let in_sync = world.view_of(&world.nodes[index]?).in_sync;
        let Role::Backup { frozen, .. } = &mut world.nodes[index].as_mut()?.role else {
            return None;
        };
        (in_sync.contains(index) && self.needed(in_sync) > 0 && !*frozen).then_some(())?;
        *frozen = true;
        Some(())
    }

    /// Shares a log between two frozen backups that have the same view.
    pub(super) fn share_log(&self, world: &mut World, from: usize, to: usize) -> Option<()> {
        let sender = world.nodes[from]?;
        let receiver = world.nodes[to].as_mut()?;
        let released = world.released.len();
        let Role::Backup { log: theirs, frozen: true, .. } = sender.role else { return None };
        let Role::Backup { log, frozen: true, gathered, gained, .. } = &mut receiver.role else {
            return None;
        };
        (sender.epoch == receiver.epoch && theirs == *log && !gathered.contains(from))
            .then_some(())?;
        *gathered = gathered.with(from);
        if sender.state.len() > receiver.state.len() {
            *gained |= receiver.state.len() < released;
            receiver.state = sender.state;
        }
        Some(())
    }

    /// Models `Member::may_take_over`. The other backups must rejoin afterward.
    pub(super) fn propose_takeover(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index]?;
        let Role::Backup { primary, frozen, gathered, .. } = node.role else { return None };
        let in_sync = world.view_of(&node).in_sync;
        let needed = self.needed(in_sync);
        let received = gathered.intersection(in_sync.without(primary).without(index)).len();
        let allowed = in_sync.contains(index) && received >= needed && (frozen || needed == 0);
        allowed.then_some(())?;
        world.propose(index, index, Members::single(index), self.epochs)
    }

    /// Models `Member::prepare_removal`. Planning a removal cancels any admission that has not been proposed yet. The
    /// primary may cancel the removal until it has proposed it.
    pub(super) fn plan_removal(
        &self,
        world: &mut World,
        index: usize,
        lost: Members,
    ) -> Option<()> {
        let node = world.nodes[index].as_mut().filter(|node| node.proposal.is_none())?;
        let Role::Primary(primary_state) = &mut node.role else { return None };
        primary_state.leaving = lost;
        primary_state.released_at_plan = if lost.is_empty() { 0 } else { primary_state.released };
        primary_state.joining = None;
        Some(())
    }

    pub(super) fn propose_removal(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index]?;
        let Role::Primary(primary_state) = node.role else { return None };
        let remaining = world.view_of(&node).in_sync.minus(primary_state.leaving);
        let ready = primary_state.has_majority(index, remaining, primary_state.released_at_plan);
        let allowed = !primary_state.leaving.is_empty()
            && (ready || self.has_mutant(Mutant::RemovesTooEarly));
        allowed.then_some(())?;
        world.propose(index, index, remaining, self.epochs)
    }

    /// Transfers the primary's current state to a joining node, which then follows the log.
    pub(super) fn admit(&self, world: &mut World, index: usize, joining: usize) -> Option<()> {
        let primary = world.nodes[index].filter(|node| node.proposal.is_none())?;
        let Role::Primary(primary_state) = primary.role else { return None };
        let idle = primary_state.leaving.is_empty() && primary_state.joining.is_none();
        let is_new = !world.view_of(&primary).in_sync.contains(joining);
        (idle && is_new).then_some(())?;
        let node = world.nodes[joining].as_mut().filter(|node| node.role == Role::Spare)?;
        node.role = Role::Backup {
            primary: index,
            log: primary_state.log,
            frozen: false,
            gathered: Members::default(),
            gained: false,
        };
        let empty = self.has_mutant(Mutant::AdmitsTooEarly);
        node.state = if empty { Inputs::default() } else { primary.state };
        world.confirmations[joining] = Some((primary_state.log, node.state.len()));
        if let Some(Node { role: Role::Primary(primary_state), .. }) = &mut world.nodes[index] {
            primary_state.joining = Some(joining);
            primary_state.confirmed[joining] = 0;
        }
        Some(())
    }

    /// Proposes adding the joining node to the in-sync set once it holds all released inputs.
    pub(super) fn propose_addition(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index]?;
        let Role::Primary(PrimaryState { joining: Some(joining), confirmed, released, .. }) =
            node.role
        else {
            return None;
        };
        let has_all = confirmed[joining] >= released || self.has_mutant(Mutant::AdmitsTooEarly);
        has_all.then_some(())?;
        let in_sync = world.view_of(&node).in_sync;
        world.propose(index, index, in_sync.with(joining), self.epochs)
    }
}
