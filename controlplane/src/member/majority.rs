//! Commit rule `quorum`: packets leave as soon as a majority of the in-sync set holds what they
//! depend on. This file has the rules for a takeover, and for changes of the set.
//!
//! *Takeover.* A backup may lack a part of what clients were told.
//!
//! 1. A backup that suspects the primary is *sealed*. It closes the log's sessions for good,
//!    confirms nothing more, and reports that in its heartbeats.
//! 2. Sealed backups of one view send each other what they keep of the log, and apply what they
//!    lack.
//! 3. Of n nodes m = n/2 + 1 are a majority. When n - m others have given this backup all that they
//!    hold, it asks the register. Any m nodes and any n - m + 1 nodes have one in common, so
//!    nothing that clients were told is missing.
//!
//! The register comes last, so no node wins that lacks something. A wrong suspicion costs the
//! backup a rejoin: the primary removes a sealed backup. A backup that cannot reach enough others
//! waits (event `frozen_reason`). If the primary's run has ended, and so many others that no node
//! can give the missing part, it drops its state, and the service begins anew without connections.
//!
//! *Changes of the set.* A majority of the set in the register holds everything that has left, at
//! any time.
//!
//! - *Removal.* The workers learn of the plan first. From then on packets wait for a majority of
//!   the present set and for one of the rest. When a majority of the rest holds what had left
//!   before, the register is asked. Both rules hold until it has decided. All lost backups leave in
//!   one change: the rest may be this node alone, which holds everything, while a part of the lost
//!   ones may lack something.
//! - *Counting in.* The joining node holds everything that has left, so it adds to any majority. It
//!   is counted in only when the others have confirmed the log up to its first milestone: it does
//!   not keep earlier steps, and could not give them to others.

use arrayvec::ArrayVec;
use contract::{MAX_PEERS, Majority, PeerLog, Report, Votes, majority_of};

use crate::events::{AbortReason, Event, SpareReason, Suspicion};
use crate::identity::NodeId;
use crate::register::Register;

use super::change::Intent;
use super::partners::LostBackups;
use super::{Activity, Member, Partner, Partners, Phase, Serving};

/// A primary's plan to leave backups out, for which the register is not asked yet, or has not
/// answered.
#[derive(Debug, Clone, Copy)]
struct RemovalPlan {
    /// Tells this plan from every other one.
    number: u32,
    lost: LostBackups,
}

/// A backup confirms nothing more.
#[derive(Debug, Clone, Copy)]
struct Frozen {
    since_us: u64,
    /// The wait for the others has been logged.
    reported: bool,
}

#[derive(Debug, Default)]
pub(super) struct MajorityState {
    frozen: Option<Frozen>,
    removal: Option<RemovalPlan>,
    /// Removals that were planned so far.
    plans: u32,
}

impl MajorityState {
    /// Drops what does not hold in the next phase.
    pub fn enter(&mut self, phase: &Phase) {
        self.frozen = None;
        self.removal = self.removal.filter(|_| matches!(phase, Phase::Primary(_)));
    }
}

impl<R: Register> Member<R> {
    /// How many other backups have to give what they hold before one may take over.
    fn tails_needed(&self) -> usize {
        let nodes = self.register.view().in_sync.len();
        if self.config.by_majority { nodes.saturating_sub(majority_of(nodes)) } else { 0 }
    }

    /// The backup suspects its primary. Whether it may ask to take over now.
    pub(super) fn may_take_over(
        &mut self,
        now_us: u64,
        primary: Partner,
        suspicion: Suspicion,
        report: &Report,
    ) -> bool {
        let needed = self.tails_needed();
        if needed == 0 {
            return true;
        }
        let Some(frozen) = self.majority.frozen else {
            self.freeze(now_us, primary, suspicion);
            return false;
        };
        let received = self
            .other_backups(primary)
            .iter()
            .filter(|node| self.has_sent_tail(node, report))
            .count();
        if received >= needed {
            return true;
        }
        if self.is_unrecoverable(primary, needed, report) {
            self.become_spare(now_us, SpareReason::Incomplete);
            return false;
        }
        let for_us = now_us.saturating_sub(frozen.since_us);
        if for_us > self.config.detection_ceiling_us && !frozen.reported {
            self.majority.frozen = Some(Frozen { reported: true, ..frozen });
            self.events.push(now_us, Event::AwaitingTails { needed: needed - received });
        }
        false
    }

    fn freeze(&mut self, now_us: u64, primary: Partner, suspicion: Suspicion) {
        self.majority.frozen = Some(Frozen { since_us: now_us, reported: false });
        self.note_suspicion(now_us, primary);
        self.peers.expedite_heartbeat(now_us);
        self.dirty = true;
        self.events.push(now_us, Event::Frozen { primary: primary.id.name, suspicion });
    }

    /// The other backups of the in-sync set.
    fn other_backups(&self, primary: Partner) -> ArrayVec<NodeId, MAX_PEERS> {
        let view = self.register.view();
        let others = view.in_sync.iter().filter(|node| **node != self.me && **node != primary.id);
        others.copied().take(MAX_PEERS).collect()
    }

    /// That backup has given all that it holds, in the present view.
    fn has_sent_tail(&self, node: &NodeId, report: &Report) -> bool {
        let peer = self.peers.index_of(node.name);
        let id = peer.and_then(|index| self.peers[index].id());
        let epoch = peer.and_then(|index| report.exchanged[index.as_usize()]);
        id == Some(*node) && epoch == Some(self.register.view().epoch)
    }

    /// The primary and too many backups are gone, so no node can supply what this one may lack.
    fn is_unrecoverable(&self, primary: Partner, needed: usize, report: &Report) -> bool {
        let can_supply =
            |node: &NodeId| self.has_sent_tail(node, report) || !self.has_lost_state(node);
        let others = self.other_backups(primary);
        self.has_lost_state(&primary.id)
            && others.iter().filter(|node| can_supply(node)).count() < needed
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.majority.frozen.is_some()
    }

    /// What a sealed backup waits for, in words.
    pub(super) fn frozen_reason(&self) -> Option<String> {
        let needed = self.tails_needed();
        let what = "suspects the primary, and may not take over before it has what others hold";
        self.majority.frozen.map(|_| format!("{what}: {needed} of the other backups in sync"))
    }

    /// The majority part of a backup's directive.
    pub(super) fn majority_directive(&self, primary: Partner) -> Majority {
        let mut tails = [None; MAX_PEERS];
        if !self.is_frozen() {
            return Majority::NONE;
        }
        let view = self.register.view();
        for node in self.other_backups(primary) {
            let Some(index) = self.peers.index_of(node.name) else { continue };
            let peer = &self.peers[index];
            let agrees =
                peer.heartbeat().is_some_and(|beat| beat.frozen && beat.view.epoch == view.epoch);
            if peer.id() == Some(node) && agrees {
                tails[index.as_usize()] = Some(PeerLog {
                    epoch: view.epoch,
                    incarnation: node.incarnation,
                    workers: primary.workers,
                    link: peer.link(),
                    required: false,
                    carries_state: false,
                    votes: Votes::NONE,
                });
            }
        }
        Majority { removal: 0, frozen: true, tails }
    }

    /// The primary has backups to leave out: prepares that, and asks the register once a majority
    /// of the rest holds all that has left.
    pub(super) fn prepare_removal(
        &mut self,
        now_us: u64,
        serving: Serving,
        lost: LostBackups,
        report: &Report,
    ) {
        if let Activity::Admitting { partner, gated: true } = serving.activity {
            // The joining node may lack what only the lost backups confirm.
            self.abort_admission(now_us, partner, AbortReason::RemovalPending);
            return;
        }
        let removal = self.majority.removal.filter(|removal| removal.lost.has_same_nodes(lost));
        match removal {
            None => {
                self.majority.plans += 1;
                self.majority.removal = Some(RemovalPlan { number: self.majority.plans, lost });
                self.dirty = true;
            }
            Some(RemovalPlan { number, .. }) if report.removal_ready == number => {
                let rest = serving.backups.iter().filter(|partner| !lost.has(*partner));
                let rest: Partners = rest.collect();
                self.propose(now_us, &rest.ids(), Intent::Remove { lost });
            }
            Some(_) => {}
        }
    }

    /// Drops the removal plan.
    pub(super) fn clear_removal_plan(&mut self) {
        self.dirty |= self.majority.removal.take().is_some();
    }

    /// The number of the removal plan, 0 for none.
    pub(super) fn removal_number(&self) -> u32 {
        self.majority.removal.map_or(0, |removal| removal.number)
    }

    /// In which sets that node's confirmation helps to make a majority.
    pub(super) fn votes(&self, serving: Serving, partner: Partner, required: bool) -> Votes {
        let in_sync = serving.backups.get(partner.index).is_some();
        let removing = matches!(serving.activity, Activity::Removing { .. });
        match (in_sync, required) {
            (true, _) => {
                let leaves = self.majority.removal.is_some_and(|removal| removal.lost.has(partner));
                Votes { now: true, next: !leaves }
            }
            (false, true) => Votes { now: removing, next: true },
            (false, false) => Votes::NONE,
        }
    }
}
