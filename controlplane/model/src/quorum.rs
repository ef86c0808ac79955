//! The register of a quorum: one history of views. Proposals take effect in any order, or never.
//! The proposer learns the result later, like every other node.
//!
//! The model relies on these rules of the code:
//!
//! - a proposal is won only if that very view is in the history (`Register::compare_and_set`),
//!   and every view contains its proposer (`Member::ask`);
//! - a suspicion may be wrong at any time. The detectors decide when a node asks, never whether the
//!   change is safe;
//! - the gate opens when the removal is decided, not when it is asked for;
//! - in a switchover the view names the successor first. The former primary serves until it
//!   quiesces (`Member::hand_over`). The successor begins when that node reports this in the same
//!   view (`Member::has_rested`).

use crate::cluster::Cluster;
use crate::log;
use crate::plant::Plant;
use crate::state::{Heartbeat, Node, Phase, Proposal, Run, Status, View, Why, World};

impl Cluster {
    /// `Register::compare_and_set`: asks, or, in a pair, changes the copy at once.
    pub(crate) fn propose(
        &self,
        world: &mut World,
        at: usize,
        backup: Option<Run>,
        why: Why,
    ) -> Option<()> {
        let node = world.nodes[at].as_mut()?;
        if node.view.epoch >= self.faults.epochs {
            return None;
        }
        let omits = self.planted(Plant::ViewOmitsProposer) && !self.can_follow(at);
        let view = match backup.filter(|_| matches!(why, Why::HandOver | Why::Give)) {
            Some(successor) => node.view.next(successor, (!omits).then_some(node.run)),
            None => node.view.next(node.run, backup),
        };
        let proposal = Proposal { view, why };
        if !self.is_quorum() {
            return self.change_copy(world, at, proposal);
        }
        node.proposal = Some(proposal);
        // An outdated proposal changes nothing.
        if world.epoch + 1 == proposal.view.epoch || self.planted(Plant::WritesBlindly) {
            *world.requests.iter_mut().find(|free| free.is_none())? = Some(proposal);
            world.requests.sort_unstable();
        }
        Some(())
    }

    /// A proposal reaches the register.
    pub(crate) fn commit(&self, world: &mut World, view: View) -> Option<()> {
        let request = world.requests.into_iter().flatten().find(|request| request.view == view)?;
        let held = world.committed();
        let blind = self.planted(Plant::WritesBlindly);
        judge(world, held, request);
        world.epoch += 1;
        let place = world.history.get_mut(usize::from(world.epoch))?;
        *place = View { epoch: world.epoch, ..view };
        let stays = |other: &Proposal| blind && *other != request;
        world.requests = world.requests.map(|other| other.filter(stays));
        world.requests.sort_unstable();
        Some(())
    }

    /// `Register::view` has a newer view, from a watch, an answer or a peer's heartbeat.
    pub(crate) fn learn(&self, world: &mut World, at: usize, view: View) -> Option<()> {
        let node = world.nodes[at].as_mut()?;
        node.view = view;
        let heartbeats = &mut world.heartbeats[1 - at];
        for heartbeat in [&mut node.peer, &mut heartbeats.now, &mut heartbeats.late] {
            *heartbeat = heartbeat.map(|heartbeat| Heartbeat { stale: true, ..heartbeat });
        }
        let won = node.proposal.filter(|proposal| proposal.view == view);
        if node.proposal.is_some_and(|proposal| proposal.view.epoch <= view.epoch) {
            node.proposal = None;
        }
        if view.primary == Some(node.run) {
            self.lead(world, at, view, won);
        } else {
            self.follow(world, at, view, won);
        }
        self.apply_heartbeat(world, at);
        Some(())
    }

    /// The register names this run as primary.
    pub(crate) fn lead(
        &self,
        world: &mut World,
        at: usize,
        view: View,
        won: Option<Proposal>,
    ) -> Option<()> {
        let node = world.nodes[at].as_mut()?;
        let afresh = won.is_some_and(|proposal| proposal.why == Why::Afresh);
        let stateless = self.planted(Plant::ServesWithoutState);
        node.phase = match (node.phase, view.backup) {
            (Phase::Starting | Phase::Spare, Some(backup)) if afresh => {
                Phase::Forming { partner: backup, log: view.epoch }
            }
            // `Member::succeed`: the node missed that it was counted in, or has restored snapshots.
            // A takeover stands for `Intent::Succeed`, which proposes the same view.
            (Phase::Joining { primary, log, restored: true }, Some(former))
                if former == primary =>
            {
                if self.planted(Plant::ServesWhenCountedInUnheard) {
                    node.receive_service(view);
                    node.phase
                } else {
                    Phase::Backup { primary, log }
                }
            }
            (Phase::Starting | Phase::Spare, None) if afresh || stateless => Phase::Alone,
            // A successor waits until the former primary has quiesced.
            (Phase::Backup { .. }, None) if won.is_none() => node.phase,
            (
                Phase::Backup { .. }
                | Phase::With { .. }
                | Phase::Yielding { .. }
                | Phase::Forming { .. },
                None,
            ) => Phase::Alone,
            (Phase::Backup { .. }, Some(former)) => {
                let ended = node.knows_another_than(former);
                if ended && self.planted(Plant::ServesBesideTheEnded) {
                    node.phase = Phase::Alone;
                }
                node.phase
            }
            (Phase::Alone, None) => match won.map(|proposal| proposal.why) {
                Some(Why::Admit(partner)) => {
                    node.confirmed = 0;
                    self.admission(partner, view.epoch)
                }
                _ => Phase::Alone,
            },
            (Phase::Admitting { .. }, None) => Phase::Alone,
            (Phase::Admitting { partner, log, .. }, Some(backup)) if partner == backup => {
                Phase::With { backup, log }
            }
            (phase, _) => phase,
        };
        log::release(world, at);
        log::ship(world, at);
        Some(())
    }

    /// The register names another run as primary.
    fn follow(
        &self,
        world: &mut World,
        at: usize,
        view: View,
        won: Option<Proposal>,
    ) -> Option<()> {
        let node = world.nodes[at].as_mut()?;
        let in_sync = view.has(node.run);
        match (node.phase, view.primary) {
            (Phase::Joining { primary: ours, log, .. }, Some(primary))
                if in_sync && ours == primary =>
            {
                node.phase = Phase::Backup { primary, log };
            }
            (Phase::Backup { .. }, _) if in_sync => {}
            (Phase::With { backup, log }, _) if won.is_some_and(|won| won.why == Why::HandOver) => {
                node.phase = Phase::Yielding { backup, log };
            }
            (Phase::Starting | Phase::Joining { .. } | Phase::Spare, _) => {}
            _ => node.become_spare(),
        }
        Some(())
    }

    /// Acts on the last heartbeat, given the view that this node knows.
    pub(crate) fn apply_heartbeat(&self, world: &mut World, at: usize) {
        self.accept_invitation(world, at);
        self.serve_after_the_former(world, at);
    }

    /// `Member::has_rested`: the register names this node as successor, and the former primary
    /// reports that it has quiesced.
    fn serve_after_the_former(&self, world: &mut World, at: usize) -> Option<()> {
        let node = world.nodes[at].as_mut()?;
        let Phase::Backup { primary, .. } = node.phase else { return None };
        let (view, named) = (node.view, node.view.primary == Some(node.run));
        let hasty = self.planted(Plant::ServesBesideTheFormer);
        let rests = |peer: Heartbeat| {
            peer.from == primary && (hasty || peer.status == Status::Backup && peer.view == view)
        };
        (named && node.proposal.is_none() && node.peer.is_some_and(rests)).then_some(())?;
        node.receive_service(view);
        world.handed_over = true;
        log::release(world, at);
        log::ship(world, at);
        Some(())
    }

    /// `Member::invitation`: the peer forms a pair, now, with this run in it.
    fn accept_invitation(&self, world: &mut World, at: usize) -> Option<()> {
        let hasty = self.planted(Plant::JoinsWhileAsking);
        let free = |node: &&mut Node| node.proposal.is_none() || hasty;
        let starting = world.nodes[at].as_mut().filter(|node| node.phase == Phase::Starting);
        let node = starting.filter(free)?;
        let (view, me) = (node.view, node.run);
        let primary = view.primary.filter(|primary| *primary != me)?;
        let forming = |peer: Heartbeat| peer.status == Status::Forming && peer.view == view;
        (view.has(me) && node.peer.is_some_and(forming)).then_some(())?;
        node.phase = Phase::Backup { primary, log: view.epoch };
        Some(())
    }

    /// `Member::possible_holder`: every run that may hold the state by this node's view has
    /// provably ended. If that view is outdated, the node's proposal loses.
    pub(crate) fn nobody_is_left(&self, node: &Node) -> bool {
        let ended = |run: Run| {
            let own = run.node() == node.run.node();
            // Only a heartbeat sent after this node learned the view is proof: the view may name a
            // newer run than the sender.
            let fresh = node.peer.is_some_and(|peer| !peer.stale);
            let proves = fresh || self.planted(Plant::AnotherRunMeansEnded);
            let blind = self.planted(Plant::AsksUnsaid);
            let dropped = node.peer_status().is_some_and(|status| match status {
                Status::Spare => true,
                // The register may already have made it primary.
                Status::Starting { pending } => !pending || blind,
                _ => false,
            });
            own || proves && (node.knows_another_than(run) || dropped)
        };
        node.view.members().all(ended)
    }
}

/// Records the properties that a change of the register violates.
pub fn judge(world: &mut World, held: View, change: Proposal) {
    let member = |node: &&Node| held.has(node.run) && node.phase.holds_state();
    let lives = world.answered.len() > 0 && world.nodes.iter().flatten().any(|node| member(&node));
    match change.why {
        Why::Afresh => {
            world.lost |= lives;
            world.answered = Default::default();
            world.began = change.view.epoch;
        }
        Why::TakeOver | Why::HandOver => {
            world.usurped |= change.view.primary.is_some_and(|primary| !held.has(primary));
        }
        Why::Remove | Why::Admit(_) | Why::CountIn | Why::Give | Why::TakeBack => {}
    }
}
