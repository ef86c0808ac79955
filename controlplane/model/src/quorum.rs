//! Models a quorum register as a single history of views. Proposals take effect in any order, or never. The proposer
//! learns the result later, like every other node.
//!
//! The model relies on these invariants of the implementation:
//!
//! - a proposal wins only if exactly that view is in the history (`Register::compare_and_set`), and every view contains
//!   its proposer (`Member::propose`);
//! - a suspicion may be wrong at any time. Failure detectors determine only when a node proposes a change, never
//!   whether the change is safe;
//! - the gate opens when the removal is decided, not when it is proposed;
//! - in a switchover, the view names the successor first. The previous primary serves until it quiesces
//!   (`Member::on_switchover_decided`). The successor starts serving once the previous primary reports, in the same
//!   view, that it has quiesced (`Member::has_quiesced`).

use crate::cluster::Cluster;
use crate::log;
use crate::mutant::Mutant;
use crate::state::{
    Heartbeat, Incarnation, Lease, Node, Phase, Proposal, Reason, Status, View, World,
};

impl Cluster {
    /// Models `Register::compare_and_set`. Submits a proposal or, in a pair, updates the local copy immediately.
    pub(crate) fn propose(
        &self,
        world: &mut World,
        index: usize,
        backup: Option<Incarnation>,
        reason: Reason,
    ) -> Option<()> {
        let node = world.nodes[index].as_mut()?;
        if node.view.epoch >= self.faults.epochs {
            return None;
        }
        let omits = self.has_mutant(Mutant::ViewOmitsProposer) && !self.can_follow(index);
        let view = match backup
            .filter(|_| matches!(reason, Reason::Switchover | Reason::SnapshotSwitchover))
        {
            Some(successor) => node.view.next(successor, (!omits).then_some(node.incarnation)),
            None => node.view.next(node.incarnation, backup),
        };
        let proposal = Proposal { view, reason };
        if !self.is_quorum() {
            return self.change_copy(world, index, proposal);
        }
        node.proposal = Some(proposal);
        if node.lease == Lease::Lapsed {
            node.lease = Lease::Renewing;
        }
        // An outdated proposal has no effect.
        if world.epoch + 1 == proposal.view.epoch || self.has_mutant(Mutant::WritesBlindly) {
            *world.requests.iter_mut().find(|slot| slot.is_none())? = Some(proposal);
            world.requests.sort_unstable();
        }
        Some(())
    }

    /// Commits a proposal to the register.
    pub(crate) fn commit(&self, world: &mut World, view: View) -> Option<()> {
        let request = world.requests.into_iter().flatten().find(|request| request.view == view)?;
        let current = world.committed();
        let blind = self.has_mutant(Mutant::WritesBlindly);
        validate(world, current, request);
        world.epoch += 1;
        let slot = world.history.get_mut(usize::from(world.epoch))?;
        *slot = View { epoch: world.epoch, ..view };
        let is_kept = |other: &Proposal| blind && *other != request;
        world.requests = world.requests.map(|other| other.filter(is_kept));
        world.requests.sort_unstable();
        Some(())
    }

    /// Handles a newer view in `Register::view`, learned from a watch, a reply or a peer's heartbeat.
    pub(crate) fn learn(&self, world: &mut World, index: usize, view: View) -> Option<()> {
        let node = world.nodes[index].as_mut()?;
        node.view = view;
        let heartbeats = &mut world.heartbeats[1 - index];
        for heartbeat in [&mut node.peer, &mut heartbeats.now, &mut heartbeats.late] {
            *heartbeat = heartbeat.map(|heartbeat| Heartbeat { stale: true, ..heartbeat });
        }
        let won = node.proposal.filter(|proposal| proposal.view == view);
        if won.is_some()
            && (node.lease == Lease::Renewing || self.has_mutant(Mutant::OldProposalRenews))
        {
            node.lease = Lease::Valid;
        }
        if node.proposal.is_some_and(|proposal| proposal.view.epoch <= view.epoch) {
            node.proposal = None;
        }
        if view.primary == Some(node.incarnation) {
            self.learn_as_primary(world, index, view, won);
        } else {
            self.learn_as_follower(world, index, view, won);
        }
        self.apply_heartbeat(world, index);
        Some(())
    }

    /// Handles a view that names this incarnation as the primary.
    pub(crate) fn learn_as_primary(
        &self,
        world: &mut World,
        index: usize,
        view: View,
        won: Option<Proposal>,
    ) -> Option<()> {
        let node = world.nodes[index].as_mut()?;
        let fresh_start = won.is_some_and(|proposal| proposal.reason == Reason::FreshStart);
        let stateless = self.has_mutant(Mutant::ServesWithoutState);
        node.phase = match (node.phase, view.backup) {
            (Phase::Starting | Phase::Spare, Some(backup)) if fresh_start => {
                Phase::Forming { partner: backup, log: view.epoch }
            }
            // Models `Member::promote_joining_node`: the node missed being added to the in-sync set, or has restored
            // snapshots. A takeover stands in for `Intent::FinishSwitchover`, which proposes the same view.
            (Phase::Joining { primary, log, restored: true }, Some(previous))
                if previous == primary =>
            {
                if self.has_mutant(Mutant::ServesAfterMissedAdmission) {
                    node.become_successor(view);
                    node.phase
                } else {
                    Phase::Backup { primary, log }
                }
            }
            (Phase::Starting | Phase::Spare, None) if fresh_start || stateless => Phase::Alone,
            // A successor waits until the previous primary has quiesced.
            (Phase::Backup { .. }, None) if won.is_none() => node.phase,
            (
                Phase::Backup { .. }
                | Phase::WithBackup { .. }
                | Phase::SwitchingOver { .. }
                | Phase::Forming { .. },
                None,
            ) => Phase::Alone,
            (Phase::Backup { .. }, Some(previous)) => {
                let ended = node.is_superseded(previous);
                if ended && self.has_mutant(Mutant::OpensAfterPrimaryExit) {
                    node.phase = Phase::Alone;
                }
                node.phase
            }
            (Phase::Alone, None) => match won.map(|proposal| proposal.reason) {
                Some(Reason::Admit(partner)) => {
                    node.confirmed = 0;
                    self.admission(partner, view.epoch)
                }
                _ => Phase::Alone,
            },
            (Phase::Admitting { .. }, None) => Phase::Alone,
            (Phase::Admitting { partner, log, .. }, Some(backup)) if partner == backup => {
                Phase::WithBackup { backup, log }
            }
            (phase, _) => phase,
        };
        log::release(world, index);
        log::ship(world, index);
        Some(())
    }

    /// Handles a view that names another incarnation as the primary.
    fn learn_as_follower(
        &self,
        world: &mut World,
        index: usize,
        view: View,
        won: Option<Proposal>,
    ) -> Option<()> {
        let node = world.nodes[index].as_mut()?;
        let in_sync = view.contains(node.incarnation);
        match (node.phase, view.primary) {
            (Phase::Joining { primary: ours, log, .. }, Some(primary))
                if in_sync && ours == primary =>
            {
                node.phase = Phase::Backup { primary, log };
            }
            (Phase::Backup { .. }, _) if in_sync => {}
            (Phase::WithBackup { backup, log }, _)
                if won.is_some_and(|won| won.reason == Reason::Switchover) =>
            {
                node.phase = Phase::SwitchingOver { backup, log };
            }
            (Phase::Starting | Phase::Joining { .. } | Phase::Spare, _) => {}
            _ => node.become_spare(),
        }
        Some(())
    }

    /// Acts on the most recent heartbeat, given the node's current view.
    pub(crate) fn apply_heartbeat(&self, world: &mut World, index: usize) {
        self.accept_invitation(world, index);
        self.serve_as_successor(world, index);
    }

    /// Starts serving if the register names this node as the successor and the previous primary reports that it has
    /// quiesced. Models `Member::has_quiesced`.
    fn serve_as_successor(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_mut()?;
        let Phase::Backup { primary, .. } = node.phase else { return None };
        let (view, named) = (node.view, node.view.primary == Some(node.incarnation));
        let premature = self.has_mutant(Mutant::ServesBeforeQuiesce);
        let has_quiesced = |peer: Heartbeat| {
            peer.from == primary
                && (premature || peer.status == Status::Backup && peer.view == view)
        };
        (named && node.proposal.is_none() && node.peer.is_some_and(has_quiesced)).then_some(())?;
        node.become_successor(view);
        world.switched_over = true;
        log::release(world, index);
        log::ship(world, index);
        Some(())
    }

    /// Becomes a backup if the peer is currently forming a pair with this incarnation. Models `Member::invitation`.
    fn accept_invitation(&self, world: &mut World, index: usize) -> Option<()> {
        let premature = self.has_mutant(Mutant::JoinsWhileProposing);
        let may_accept = |node: &&mut Node| node.proposal.is_none() || premature;
        let starting = world.nodes[index].as_mut().filter(|node| node.phase == Phase::Starting);
        let node = starting.filter(may_accept)?;
        let (view, me) = (node.view, node.incarnation);
        let primary = view.primary.filter(|primary| *primary != me)?;
        let forming = |peer: Heartbeat| peer.status == Status::Forming && peer.view == view;
        (view.contains(me) && node.peer.is_some_and(forming)).then_some(())?;
        node.phase = Phase::Backup { primary, log: view.epoch };
        Some(())
    }

    /// Returns whether every incarnation that may hold the state, according to this node's view, has provably ended. If
    /// the view is outdated, the node's proposal will lose. Models `Member::possible_holder`.
    pub(crate) fn no_holder_remains(&self, node: &Node) -> bool {
        let ended = |incarnation: Incarnation| {
            let own = incarnation.node() == node.incarnation.node();
            // Only a heartbeat sent after this node learned the view counts as proof, because the view may name a newer
            // incarnation than the sender.
            let fresh = node.peer.is_some_and(|peer| !peer.stale);
            let proves = fresh || self.has_mutant(Mutant::AnyIncarnationMeansEnded);
            let blind = self.has_mutant(Mutant::ProposesUnannounced);
            let dropped = node.peer_status().is_some_and(|status| match status {
                Status::Spare => true,
                // If a proposal is pending, the register may already have made the peer the primary.
                Status::Starting { pending } => !pending || blind,
                _ => false,
            });
            own || proves && (node.is_superseded(incarnation) || dropped)
        };
        node.view.members().all(ended)
    }
}

/// Records any properties that a register change violates.
pub fn validate(world: &mut World, current: View, change: Proposal) {
    let member = |node: &&Node| current.contains(node.incarnation) && node.phase.holds_state();
    let holder_alive =
        world.released.len() > 0 && world.nodes.iter().flatten().any(|node| member(&node));
    match change.reason {
        Reason::FreshStart => {
            world.lost |= holder_alive && !world.has_given_up;
            world.released = Default::default();
            world.start_epoch = change.view.epoch;
        }
        Reason::TakeOver | Reason::Switchover => {
            world.usurped |= change.view.primary.is_some_and(|primary| !current.contains(primary));
        }
        Reason::Remove
        | Reason::Admit(_)
        | Reason::AddBackup
        | Reason::SnapshotSwitchover
        | Reason::RevertSwitchover
        | Reason::Renew => {}
    }
}
