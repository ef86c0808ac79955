//! Joining: the primary gives its state to a spare, and then counts it in. One node at a time.
//!
//! Each attempt has an epoch of its own, which distinguishes its log from every other one. The log
//! continues when the joining node is in sync, as that backup's log. Backups that are in sync
//! already notice nothing.
//!
//! | at the primary | at the joining node |
//! |---|---|
//! | finds a spare with equal manifests on both paths, begins an epoch and admits it | sees that: `Joining` |
//! | gives it the shards; nothing waits for that | restores them, and follows their log |
//! | all shards are given and restored: packets wait for this log, too | |
//! | the peer holds the log of everything that left before: asks the register | in the view: `Backup` |
//!
//! Packets wait for the new log before its node is in sync, and as long as the register may still
//! decide that. So the node holds the input of everything that ever left. If the attempt fails, its
//! log ends, and with the last required log the gate opens. A node that has restored the state keeps
//! it for as long as the register may still name it.

use contract::{Epoch, MAX_PEERS, PeerIndex, Report, Transfer};

use crate::events::{AbortReason, Event, SpareReason};
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::register::Register;

use super::change::Intent;
use super::{Activity, Member, Partner, Partners, Phase, Serving};

/// First pause after an attempt that failed; each further one doubles it, up to the second value.
const INITIAL_BACKOFF_US: u64 = 1_000_000;
const MAX_BACKOFF_US: u64 = 60_000_000;
/// A peer that was in sync for less than that has failed again.
const MIN_STABLE_US: u64 = 10_000_000;
/// How long the peer may take to hear that it is admitted.
const ADMISSION_TIMEOUT_US: u64 = 2_000_000;

/// What a node remembers of joins, its own and those of its peers.
#[derive(Debug, Default)]
pub(super) struct Joins {
    retries: [Retry; MAX_PEERS],
    /// The last epoch in which this node began to join.
    last_attempt: Epoch,
    restored: bool,
}

impl Joins {
    /// Whether this node has restored all shards, or as a backup has applied all that it received.
    pub fn is_restored(&self) -> bool {
        self.restored
    }

    /// A backup was removed. One that leaves again and again must not cost a state transfer each time.
    pub fn note_removal(&mut self, now_us: u64, backup: Partner) {
        let retry = &mut self.retries[backup.index.as_usize()];
        if now_us.saturating_sub(backup.since_us) < MIN_STABLE_US {
            retry.record_failure(now_us);
        } else {
            *retry = Retry::default();
        }
    }
}

/// When the next attempt may begin.
#[derive(Debug, Clone, Copy, Default)]
struct Retry {
    not_before_us: u64,
    failures: u32,
}

impl Retry {
    fn record_failure(&mut self, now_us: u64) {
        let backoff_us = INITIAL_BACKOFF_US << self.failures.min(16);
        self.not_before_us = now_us + backoff_us.min(MAX_BACKOFF_US);
        self.failures += 1;
    }
}

impl<R: Register> Member<R> {
    /// The primary, with nothing else to do: admits a peer that can follow.
    pub(super) fn consider_admission(&mut self, now_us: u64, serving: Serving) {
        let candidate =
            self.preferred().find_map(|index| self.candidate(now_us, index, serving.backups));
        if let Some(partner) = candidate {
            self.propose(now_us, &serving.backups.ids(), Intent::Admit(partner));
        }
    }

    fn candidate(&self, now_us: u64, index: PeerIndex, backups: Partners) -> Option<Partner> {
        let beat = self.peers[index]
            .heartbeat()
            .filter(|_| self.peers.is_fully_reachable(index, now_us))?;
        let idle = matches!(beat.state, NodeState::Spare | NodeState::Withdrawn);
        let eligible = idle
            && !beat.drained
            && backups.get(index).is_none()
            && self.has_capacity_for(index, backups)
            && now_us >= self.joins.retries[index.as_usize()].not_before_us
            && self.peers.differences(beat).is_empty();
        let partner = self.partner_at(index, self.register.view().epoch.next(), now_us)?;
        eligible.then_some(Partner { state_transferred: true, ..partner })
    }

    /// The present run of that peer, for the log that begins in epoch `log`.
    pub(super) fn partner_at(
        &self,
        index: PeerIndex,
        log: Epoch,
        since_us: u64,
    ) -> Option<Partner> {
        let (id, workers) = (self.peers[index].id()?, self.peers[index].heartbeat()?.workers);
        Some(Partner { id, index, workers, log, state_transferred: false, since_us })
    }

    /// The primary, while it gives its state to `partner`.
    pub(super) fn poll_admission(
        &mut self,
        now_us: u64,
        serving: Serving,
        partner: Partner,
        gated: bool,
        report: &Report,
    ) {
        if let Some(reason) = self.abort_reason(now_us, partner, report) {
            self.abort_admission(now_us, partner, reason);
            return;
        }
        let restored = self.has_restored(partner);
        match report.transfer {
            Transfer::Complete if restored && !gated => {
                self.set_activity(now_us, Activity::Admitting { partner, gated: true });
            }
            Transfer::Settled if restored && gated => {
                let others = serving.backups.with(partner).ids();
                self.propose(now_us, &others, Intent::AddBackup(partner));
            }
            _ => {}
        }
    }

    pub(super) fn abort_admission(&mut self, now_us: u64, partner: Partner, reason: AbortReason) {
        self.joins.retries[partner.index.as_usize()].record_failure(now_us);
        self.set_activity(now_us, Activity::Idle);
        self.events.push(now_us, Event::AdmissionAbandoned { peer: partner.id.name, reason });
    }

    /// The joining partner reports that it has restored all shards.
    pub(super) fn has_restored(&self, partner: Partner) -> bool {
        self.peers[partner.index]
            .heartbeat()
            .is_some_and(|beat| beat.state == NodeState::Joining && beat.restored)
    }

    pub(super) fn finish_admission(&mut self, now_us: u64, partner: Partner) {
        let Phase::Primary(serving) = self.phase else { return };
        let backups = serving.backups.with(Partner { since_us: now_us, ..partner });
        self.enter(now_us, Phase::Primary(Serving { backups, activity: Activity::Idle }));
        let epoch = self.register.view().epoch;
        self.events.push(now_us, Event::PairFormed { epoch, backup: partner.id.name });
    }

    pub(super) fn abort_reason(
        &self,
        now_us: u64,
        partner: Partner,
        report: &Report,
    ) -> Option<AbortReason> {
        let peer = &self.peers[partner.index];
        if peer.has_ended(partner.id) {
            return Some(AbortReason::Restarted);
        }
        if peer.is_silent(now_us) || !self.peers.is_fully_reachable(partner.index, now_us) {
            return Some(AbortReason::PathDown);
        }
        if report.transfer == Transfer::Failed {
            return Some(AbortReason::LogFull);
        }
        let beat = peer.heartbeat()?;
        let elapsed_us = now_us.saturating_sub(partner.since_us);
        match beat.state {
            _ if beat.drained => Some(AbortReason::Left),
            NodeState::Joining => None,
            NodeState::Spare | NodeState::Withdrawn if elapsed_us <= ADMISSION_TIMEOUT_US => None,
            _ => Some(AbortReason::Left),
        }
    }

    /// A spare: begins to join when the primary admits this run of it.
    pub(super) fn consider_joining(&mut self, now_us: u64) {
        if self.drained {
            return;
        }
        let primary = self.peers.indices().find_map(|index| {
            let beat = self.peers[index].heartbeat().filter(|beat| admits_me(beat))?;
            let by_log = self.peers.differences(beat).is_empty();
            let compatible =
                by_log || beat.switching_over && self.peers.can_restore_snapshots(beat);
            // One attempt, one log: an epoch that this node has already tried is over, although the
            // last heartbeat of a dead primary still offers it.
            let log = beat.log.filter(|&log| compatible && self.joins.last_attempt < log)?;
            // Views are ignored while a fence command runs. An older view may still list this node as in sync.
            self.partner_at(index, log, now_us).filter(|_| self.register.view().epoch >= log)
        });
        let Some(primary) = primary else { return };
        self.joins.last_attempt = primary.log;
        self.enter(now_us, Phase::Joining(primary));
        let (epoch, primary) = (primary.log, primary.id.name);
        self.events.push(now_us, Event::Joining { epoch, primary });
    }

    /// Records whether this node has caught up. The primary waits for that report during a join.
    pub(super) fn note_restored(&mut self, now_us: u64, report: &Report) {
        let joining = matches!(self.phase, Phase::Joining(_));
        let restored = match self.phase {
            Phase::Joining(_) => report.transfer == Transfer::Complete,
            Phase::Backup(_) => report.log_applied,
            _ => false,
        };
        if restored != self.joins.restored {
            self.joins.restored = restored;
            if joining {
                self.peers.expedite_heartbeat(now_us);
            }
        }
    }

    /// A joining node: in sync when the register says so, spare again when the attempt is over.
    pub(super) fn poll_join(&mut self, now_us: u64, primary: Partner, report: &Report) {
        let view = self.register.view();
        if view.has(self.me) && view.primary == Some(primary.id) {
            self.finish_join(now_us, primary);
            return;
        }
        let peer = &self.peers[primary.index];
        let admitted =
            peer.heartbeat().is_some_and(|beat| admits_me(beat) && beat.log == Some(primary.log));
        let primary_lost = peer.has_ended(primary.id) || peer.is_silent(now_us);
        let ended = if primary_lost { !self.may_be_named(now_us, primary) } else { !admitted };
        if report.transfer == Transfer::Failed {
            self.become_spare(now_us, SpareReason::LogRejected);
        } else if ended {
            let reason = if self.drained { SpareReason::Drained } else { SpareReason::NotAdmitted };
            self.become_spare(now_us, reason);
        }
    }

    /// Whether a view that this joining node has not seen yet may rely on its state. If so, it keeps the state although
    /// the primary is silent or has restarted.
    fn may_be_named(&self, now_us: u64, primary: Partner) -> bool {
        if !self.joins.restored {
            return false;
        }
        // The primary's proposal can be decided until the register names another primary.
        if self.register.is_binding() {
            return self.register.view().primary == Some(primary.id);
        }
        // In a pair only the primary's heartbeats carry that view, and only in a switchover does it drop its own state.
        let switching_over =
            self.peers[primary.index].heartbeat().is_some_and(|beat| beat.switching_over);
        switching_over && !self.lone_start_elapsed(now_us)
    }

    /// The register has this node, which joins `primary`, in the in-sync set.
    pub(super) fn finish_join(&mut self, now_us: u64, primary: Partner) {
        self.enter(now_us, Phase::Backup(Partner { since_us: now_us, ..primary }));
        let (epoch, primary) = (self.register.view().epoch, primary.id.name);
        self.events.push(now_us, Event::BecameBackup { epoch, primary });
    }
}

/// Each heartbeat addresses one run, so `admitting` means this one.
fn admits_me(beat: &Heartbeat) -> bool {
    beat.state == NodeState::Primary && beat.admitting
}
