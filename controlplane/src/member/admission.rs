//! Joining: the primary transfers its state to a spare and adds it to the in-sync set, one node at a time.
//!
//! Each attempt has its own epoch, which uniquely identifies its log. Once the joining node is in sync, that log
//! continues as the new backup's log. Existing backups are not affected.
//!
//! | primary | joining node |
//! |---|---|
//! | finds a spare with equal manifests on both paths, starts an epoch and admits it | enters `Joining` |
//! | sends the shards, without holding back packets | restores the shards and applies their log |
//! | once all shards are restored, makes the gate wait for the new log too | |
//! | once the peer has the log for all earlier packets, proposes the new view | enters `Backup` when the view includes it |
//!
//! The gate starts waiting for the new log before the node is in sync, and keeps waiting while the register may still
//! add the node. The node therefore has the input for every packet ever released. If the attempt fails, its log is
//! closed, and the gate opens if no required log remains. A node that has restored the state keeps it for as long as
//! the register may still name the node, up to the holder timeout.

use contract::{Epoch, MAX_PEERS, PeerIndex, Transfer};

use crate::backoff::Backoff;
use crate::events::{AbortReason, Event, EventQueue, SpareReason};
use crate::fitness::Test;
use crate::message::Heartbeat;
use crate::node_state::NodeState;

use super::decision::{Decision, Intent};
use super::timing::{ADMISSION_TIMEOUT_US, MIN_STABLE_US};
use super::{Activity, Context, Facts, Partner, Partners, Phase, Serving};

/// Bookkeeping for this node's join attempts and those of its peers.
#[derive(Debug, Default)]
pub(super) struct Joins {
    retries: [Backoff; MAX_PEERS],
    /// The epoch of this node's most recent join attempt.
    last_attempt: Epoch,
}

impl Joins {
    /// Records the removal of a backup. Backs off if the backup is flapping, to avoid repeated state transfers.
    pub fn note_removal(&mut self, now_us: u64, backup: Partner) {
        let retry = &mut self.retries[backup.index.as_usize()];
        if now_us.saturating_sub(backup.since_us) < MIN_STABLE_US {
            retry.record_failure(now_us);
        } else {
            *retry = Backoff::default();
        }
    }

    /// Admits a peer that can follow the log, if there is one. Called on an idle primary.
    pub fn consider_admission(&mut self, facts: &Facts<'_>, serving: Serving) -> Option<Decision> {
        // A drain precedes every planned stop, so the operator has probably dealt with the cause of the failures.
        for (index, _) in facts.peers.reachable(facts.now_us).filter(|(_, beat)| beat.drained) {
            self.retries[index.as_usize()] = Backoff::default();
        }

        let is_due = |index: &PeerIndex| self.retries[index.as_usize()].is_due(facts.now_us);
        let mut peers = facts.placement.preferred().filter(is_due);
        let partner = peers.find_map(|index| facts.candidate(index, serving.backups))?;
        Some(Decision::Propose(serving.backups, Intent::Admit(partner)))
    }

    /// Explains why this primary does not admit a running peer yet, if earlier failures are the cause.
    pub fn describe_delay(&self, context: &Context<'_>) -> Option<String> {
        let backups = context.phase.serving()?.backups;
        context.peers.reachable(context.now_us).find_map(|(index, _)| {
            let left_s = self.retries[index.as_usize()].left_us(context.now_us).div_ceil(1_000_000);
            let name = context.peers[index].name;
            (left_s > 0 && backups.get(index).is_none()).then(|| {
                format!(
                    "{name} did not stay in sync, so the next attempt to add it is in {left_s} s; \
                     restart {name} to try at once"
                )
            })
        })
    }

    /// Advances the state transfer to `partner`. Called on the primary.
    pub fn poll_admission(
        &mut self,
        facts: &Facts<'_>,
        serving: Serving,
        partner: Partner,
        gated: bool,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        if let Some(reason) = facts.abort_reason(partner) {
            return Some(self.abort(facts, serving, partner, reason, events));
        }
        // Clients now wait for this peer, so it has the same deadline as a backup.
        if gated && facts.log_overdue_us(partner).is_some() {
            return Some(self.abort(facts, serving, partner, AbortReason::LogUnconfirmed, events));
        }

        let restored = facts.has_restored(partner);
        match facts.report.transfer {
            Transfer::Complete if restored && !gated => {
                Some(Decision::Enter(serving.with(Activity::Admitting { partner, gated: true })))
            }
            Transfer::Settled if restored && gated => {
                Some(Decision::Propose(serving.backups.with(partner), Intent::AddBackup(partner)))
            }
            _ => None,
        }
    }

    pub fn abort(
        &mut self,
        context: &Context<'_>,
        serving: Serving,
        partner: Partner,
        reason: AbortReason,
        events: &mut EventQueue,
    ) -> Decision {
        self.retries[partner.index.as_usize()].record_failure(context.now_us);
        events.push(context.now_us, Event::AdmissionAbandoned { peer: partner.id.name, reason });
        Decision::Enter(serving.with(Activity::Idle))
    }

    /// Starts joining if the primary has admitted this incarnation. Called on a spare.
    pub fn consider_joining(
        &mut self,
        context: &Context<'_>,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        if context.mandate.drained {
            return None;
        }

        let peers = context.peers;
        let primary = peers.indices().find_map(|index| {
            let beat = peers[index].heartbeat().filter(|beat| admits_me(beat))?;
            let by_log = peers.differences(beat).is_empty();
            let by_snapshot = peers.can_restore_snapshots(beat, peers.is_selected_by(beat));
            let compatible = by_log || beat.switching_over && by_snapshot;
            // Each attempt uses a new log. Skip an epoch that this node has already tried, even though the last
            // heartbeat of a dead primary still offers it.
            let log = beat.log.filter(|&log| compatible && self.last_attempt < log)?;
            // Views are ignored while a fence command runs. An older view may still list this node as in sync.
            context.partner_at(index, log).filter(|_| context.view.epoch >= log)
        })?;

        self.last_attempt = primary.log;
        events
            .push(context.now_us, Event::Joining { epoch: primary.log, primary: primary.id.name });
        Some(Decision::Enter(Phase::Joining(primary)))
    }
}

impl Facts<'_> {
    fn candidate(&self, index: PeerIndex, backups: Partners) -> Option<Partner> {
        let beat = self.peers[index].heartbeat().filter(|_| self.can_join(index))?;
        let idle = matches!(beat.state, NodeState::Spare | NodeState::Withdrawn);
        let eligible = idle
            && !beat.drained
            && self.mandate.successor_at(index).is_none_or(|successor| !successor.restarts)
            && backups.get(index).is_none()
            && !self.health.loss.bars(self, &self.peers[index])
            && self.has_capacity_for(index, backups)
            && self.peers.differences(beat).is_empty();
        let partner = self.partner_at(index, self.view.epoch.next())?;
        eligible.then_some(Partner { state_transferred: true, ..partner })
    }

    /// A join needs both paths, unless this primary has lost its LAN, and needs a backup to which it can switch over.
    /// A peer that has just started may know no neighbor to probe until it has the state.
    fn can_join(&self, index: PeerIndex) -> bool {
        let (link_up, lan_up) = self.peers.two_way_paths(index, self.now_us);
        let is_successor = self.health.lan.is_proven_lost(self.report)
            && !self.peers[index].faults().has(Test::Lan);
        link_up && (lan_up || is_successor)
    }

    /// Returns whether the joining partner reports that it has restored all shards.
    pub fn has_restored(&self, partner: Partner) -> bool {
        self.peers[partner.index]
            .heartbeat()
            .is_some_and(|beat| beat.state == NodeState::Joining && beat.restored)
    }

    pub fn abort_reason(&self, partner: Partner) -> Option<AbortReason> {
        let peer = &self.peers[partner.index];
        if peer.has_ended(partner.id) {
            return Some(AbortReason::Restarted);
        }
        if peer.is_silent(self.now_us) || !self.can_join(partner.index) {
            return Some(AbortReason::PathDown);
        }
        if self.report.transfer == Transfer::Failed {
            return Some(AbortReason::LogFull);
        }
        let beat = peer.heartbeat()?;
        let elapsed_us = self.now_us.saturating_sub(partner.since_us);
        match beat.state {
            _ if beat.drained => Some(AbortReason::Left),
            NodeState::Joining => None,
            NodeState::Spare | NodeState::Withdrawn if elapsed_us <= ADMISSION_TIMEOUT_US => None,
            _ => Some(AbortReason::Left),
        }
    }

    /// Starts the state transfer to `partner`, for which the register has begun an epoch.
    pub fn begin_admission(&self, partner: Partner, events: &mut EventQueue) -> Option<Decision> {
        let (epoch, peer) = (self.view.epoch, partner.id.name);
        events.push(self.now_us, Event::AdmissionBegan { epoch, peer });
        let partner = Partner { since_us: self.now_us, ..partner };
        let activity = Activity::Admitting { partner, gated: false };
        Some(Decision::Enter(self.phase.serving()?.with(activity)))
    }

    pub fn finish_admission(&self, partner: Partner, events: &mut EventQueue) -> Option<Decision> {
        let backups =
            self.phase.serving()?.backups.with(Partner { since_us: self.now_us, ..partner });
        let (epoch, backup) = (self.view.epoch, partner.id.name);
        events.push(self.now_us, Event::PairFormed { epoch, backup });
        Some(Decision::Enter(Phase::Primary(Serving { backups, activity: Activity::Idle })))
    }

    /// Becomes a backup once the register lists this joining node as in sync, or a spare if the attempt has ended.
    pub fn poll_join(&self, primary: Partner, events: &mut EventQueue) -> Option<Decision> {
        if self.view.has(self.me) && self.view.primary == Some(primary.id) {
            return Some(self.become_backup(primary, events));
        }
        if self.report.transfer == Transfer::Failed {
            return Some(Decision::BecomeSpare(SpareReason::LogRejected));
        }

        let peer = &self.peers[primary.index];
        let admitted =
            peer.heartbeat().is_some_and(|beat| admits_me(beat) && beat.log == Some(primary.log));
        let primary_lost = peer.has_ended(primary.id) || peer.is_silent(self.now_us);
        let ended = if primary_lost { !self.may_be_named(primary) } else { !admitted };
        (ended || self.tenure.holders.has_given_up()).then(|| self.leave(SpareReason::NotAdmitted))
    }

    /// Returns whether a view that this joining node has not seen yet may rely on its state. If so, the node keeps the
    /// state even if the primary is unresponsive or has restarted.
    fn may_be_named(&self, primary: Partner) -> bool {
        if !self.role.is_restored {
            return false;
        }
        // The primary's proposal can still be accepted until the register names a different primary.
        if self.is_binding() && !self.is_inherited {
            return self.view.primary == Some(primary.id);
        }
        // In a pair, only the primary's heartbeats carry that view, and the primary drops its state only in a
        // switchover.
        let switching_over =
            self.peers[primary.index].heartbeat().is_some_and(|beat| beat.switching_over);
        switching_over && !self.tenure.holders.lone_start_elapsed(self)
    }

    /// Follows `primary` after the register has added this node to the in-sync set.
    pub fn become_backup(&self, primary: Partner, events: &mut EventQueue) -> Decision {
        let epoch = self.view.epoch;
        events.push(self.now_us, Event::BecameBackup { epoch, primary: primary.id.name });
        Decision::Enter(Phase::Backup(Partner { since_us: self.now_us, ..primary }))
    }

    /// Becomes a spare because of the primary's decision, which a drain may have requested.
    pub fn leave(&self, reason: SpareReason) -> Decision {
        Decision::BecomeSpare(if self.mandate.drained { SpareReason::Drained } else { reason })
    }
}

/// Returns whether `beat` admits this incarnation. Each heartbeat is addressed to exactly one incarnation.
fn admits_me(beat: &Heartbeat) -> bool {
    beat.state == NodeState::Primary && beat.admitting
}
