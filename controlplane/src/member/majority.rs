//! The majority commit rule (`quorum` in the configuration): packets are released as soon as a majority of the in-sync
//! set holds their input. This module implements takeover and changes to the set under that rule.
//!
//! *Takeover.* A backup may lack part of the input that released packets depend on.
//!
//! 1. A backup that suspects the primary becomes *frozen*. It permanently closes the log sessions, stops confirming,
//!    and reports this in its heartbeats.
//! 2. Frozen backups in the same view exchange their log tails and apply the records that they are missing.
//! 3. A majority of n nodes is m = n/2 + 1. Once a backup has the tails of n - m other backups, it proposes the
//!    takeover. Any m nodes and any n - m + 1 nodes have at least one node in common, so the backup has the input for
//!    every released packet.
//!
//! The register is changed last, so a node with an incomplete log cannot win. A false suspicion costs the backup a
//! rejoin, because the primary removes frozen backups. A backup that cannot reach enough other backups waits (event
//! `awaits_others`). If the primary and so many backups have restarted that no node can supply the missing records, the
//! backup drops its state, and the service restarts without its relayed connections. It also does so after the
//! [holder timeout](super::holders).
//!
//! *Changes to the set.* At all times, a majority of the set stored in the register holds the input for every released
//! packet.
//!
//! - *Removal.* The workers are notified of the plan first. From then on, packets wait for a majority of the current
//!   set and for a majority of the remaining nodes. The change is proposed once a majority of the remaining nodes holds
//!   the input for all earlier packets, and both conditions apply until it is decided. All lost backups are removed in
//!   a single change: this node alone holds the whole log, whereas an intermediate set that includes some lost backups
//!   may not.
//! - *Addition.* The joining node holds the input for every released packet, so it can count toward any majority. It is
//!   added only after the other backups have confirmed the log up to its first watermark, because it does not retain
//!   earlier steps and could not supply them to other backups.

use arrayvec::ArrayVec;
use contract::{MAX_PEERS, Majority, PeerLog, Report, Votes, majority_of};

use crate::events::{AbortReason, Event, SpareReason, Suspicion};
use crate::identity::NodeId;
use crate::register::Register;

use super::change::Intent;
use super::partners::LostBackups;
use super::{Activity, Member, Partner, Partners, Phase, Serving, context};

/// A primary's plan to remove backups, which has not been proposed or not been decided yet.
#[derive(Debug, Clone, Copy)]
struct RemovalPlan {
    /// Uniquely identifies this plan.
    number: u32,
    lost: LostBackups,
}

/// The state of a backup that has stopped confirming the log.
#[derive(Debug, Clone, Copy)]
struct Frozen {
    since_us: u64,
    /// Whether the wait for the other backups has been logged.
    reported: bool,
}

#[derive(Debug, Default)]
pub(super) struct MajorityState {
    frozen: Option<Frozen>,
    removal: Option<RemovalPlan>,
    plans: u32,
}

impl MajorityState {
    pub fn frozen_since_us(&self) -> Option<u64> {
        self.frozen.map(|frozen| frozen.since_us)
    }

    /// Discards the state that does not apply to the new `phase`.
    pub fn enter(&mut self, phase: &Phase) {
        self.frozen = None;
        self.removal = self.removal.filter(|_| matches!(phase, Phase::Primary(_)));
    }
}

impl<R: Register> Member<R> {
    /// Returns how many other backups must send their log tails before a backup may take over.
    fn tails_needed(&self) -> usize {
        let nodes = self.register.view().in_sync.len();
        if self.config.by_majority { nodes.saturating_sub(majority_of(nodes)) } else { 0 }
    }

    /// Returns whether this backup, which suspects its primary, may propose a takeover now.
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
        if self.holders.has_given_up() || self.is_unrecoverable(now_us, primary, needed, report) {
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

    fn other_backups(&self, primary: Partner) -> ArrayVec<NodeId, MAX_PEERS> {
        let view = self.register.view();
        let others = view.in_sync.iter().filter(|node| **node != self.me && **node != primary.id);
        others.copied().take(MAX_PEERS).collect()
    }

    /// Returns whether the backup `node` has sent its entire log tail in the current view.
    fn has_sent_tail(&self, node: &NodeId, report: &Report) -> bool {
        let peer = self.peers.index_of(node.name);
        let id = peer.and_then(|index| self.peers[index].id());
        let epoch = peer.and_then(|index| report.exchanged[index.as_usize()]);
        id == Some(*node) && epoch == Some(self.register.view().epoch)
    }

    /// Returns whether the primary and so many backups are lost that no node can supply the missing records.
    fn is_unrecoverable(
        &self,
        now_us: u64,
        primary: Partner,
        needed: usize,
        report: &Report,
    ) -> bool {
        let can_supply = |node: &NodeId| {
            self.has_sent_tail(node, report)
                || !self.holders.has_lost_state(context!(self, now_us), node)
        };
        let others = self.other_backups(primary);
        self.holders.has_lost_state(context!(self, now_us), &primary.id)
            && others.iter().filter(|node| can_supply(node)).count() < needed
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.majority.frozen.is_some()
    }

    /// Describes what this backup is waiting for, or returns `None` if it is not frozen.
    pub(super) fn frozen_reason(&self) -> Option<String> {
        let needed = self.tails_needed();
        let what =
            "the primary is suspected to have failed; waiting for log tails before taking over";
        self.majority.frozen.map(|_| {
            format!("{what}: needed from {needed} of the other backups in the in-sync set")
        })
    }

    /// Returns the part of a backup's directive that concerns the majority commit rule.
    pub(super) fn majority_directive(&self, primary: Partner) -> Majority {
        let mut tails = [None; MAX_PEERS];
        if !self.is_frozen() {
            return Majority::NONE;
        }
        let view = self.register.view();
        for node in self.other_backups(primary) {
            let Some(index) = self.peers.index_of(node.name) else { continue };
            let peer = &self.peers[index];
            let exchanges = &self.peers.exchanges;
            let agrees = peer.heartbeat().is_some_and(|beat| {
                beat.frozen && beat.view.epoch == view.epoch && exchanges.is_ready(index, beat)
            });
            if peer.id() == Some(node) && agrees {
                tails[index.as_usize()] = Some(PeerLog {
                    epoch: view.epoch,
                    incarnation: node.incarnation,
                    workers: primary.workers,
                    link: peer.link(),
                    required: false,
                    carries_state: false,
                    votes: Votes::NONE,
                    forward_secret: exchanges.applies(index, peer.heartbeat()),
                });
            }
        }
        Majority { removal: 0, frozen: true, tails }
    }

    /// Plans the removal of the `lost` backups, and proposes it once a majority of the remaining nodes holds the input
    /// for all released packets.
    pub(super) fn prepare_removal(
        &mut self,
        now_us: u64,
        serving: Serving,
        lost: LostBackups,
        report: &Report,
    ) {
        if let Activity::Admitting { partner, gated: true } = serving.activity {
            // The joining node may lack records that only the lost backups have confirmed.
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

    pub(super) fn clear_removal_plan(&mut self) {
        self.dirty |= self.majority.removal.take().is_some();
    }

    /// Returns the number of the current removal plan, or 0 if there is none.
    pub(super) fn removal_number(&self) -> u32 {
        self.majority.removal.map_or(0, |removal| removal.number)
    }

    /// Returns the sets in which the confirmations of `partner` count toward a majority.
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
