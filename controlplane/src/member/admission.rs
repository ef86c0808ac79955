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

use crate::events::{Abandonment, Event, SpareReason};
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::register::Register;

use super::change::Intent;
use super::{Act, Member, Partner, Partners, Phase, Serving};

/// First pause after an attempt that failed; each further one doubles it, up to the second value.
const PAUSE_US: u64 = 1_000_000;
const LONGEST_PAUSE_US: u64 = 60_000_000;
/// A peer that was in sync for less than that has failed again.
const STEADY_US: u64 = 10_000_000;
/// How long the peer may take to hear that it is admitted.
const PATIENCE_US: u64 = 2_000_000;

/// What a node remembers of joins, its own and those of its peers.
#[derive(Debug, Default)]
pub(super) struct Joins {
    retries: [Retry; MAX_PEERS],
    /// The last epoch in which this node began to join.
    tried: Epoch,
    restored: bool,
}

impl Joins {
    /// Whether this node has restored all shards, or as a backup has applied all that it received.
    pub fn is_restored(&self) -> bool {
        self.restored
    }

    /// A backup was removed. One that leaves again and again must not cost a state transfer each time.
    pub fn note_removal(&mut self, now_us: u64, backup: Partner) {
        let retry = &mut self.retries[backup.at.place()];
        if now_us.saturating_sub(backup.since_us) < STEADY_US {
            retry.failed(now_us);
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
    fn failed(&mut self, now_us: u64) {
        let pause_us = PAUSE_US << self.failures.min(16);
        self.not_before_us = now_us + pause_us.min(LONGEST_PAUSE_US);
        self.failures += 1;
    }
}

impl<R: Register> Member<R> {
    /// The primary, with nothing else to do: admits a peer that can follow.
    pub(super) fn consider_admission(&mut self, now_us: u64, serving: Serving) {
        let candidate = self.preferred().find_map(|at| self.candidate(now_us, at, serving.backups));
        if let Some(partner) = candidate {
            self.ask(now_us, &serving.backups.ids(), Intent::Admit(partner));
        }
    }

    fn candidate(&self, now_us: u64, at: PeerIndex, backups: Partners) -> Option<Partner> {
        let beat = self.peers[at].heartbeat().filter(|_| self.peers.is_well_heard(at, now_us))?;
        let idle = matches!(beat.state, NodeState::Spare | NodeState::Withdrawn);
        let fit = idle
            && !beat.drained
            && backups.at(at).is_none()
            && self.has_room_for(at, backups)
            && now_us >= self.joins.retries[at.place()].not_before_us
            && self.peers.differences(beat).is_empty();
        let partner = self.partner_at(at, self.register.view().epoch.next(), now_us)?;
        fit.then_some(Partner { was_given: true, ..partner })
    }

    /// The present run of that peer, for the log that begins in epoch `log`.
    pub(super) fn partner_at(&self, at: PeerIndex, log: Epoch, since_us: u64) -> Option<Partner> {
        let (id, workers) = (self.peers[at].id()?, self.peers[at].heartbeat()?.workers);
        Some(Partner { id, at, workers, log, was_given: false, since_us })
    }

    /// The primary, while it gives its state to `partner`.
    pub(super) fn admit_partner(
        &mut self,
        now_us: u64,
        serving: Serving,
        partner: Partner,
        closed: bool,
        report: &Report,
    ) {
        if let Some(why) = self.abandonment(now_us, partner, report) {
            self.abandon_admission(now_us, partner, why);
            return;
        }
        let restored = self.has_restored(partner);
        match report.transfer {
            Transfer::Complete if restored && !closed => {
                self.set_act(now_us, Act::Admitting { partner, closed: true });
            }
            Transfer::Settled if restored && closed => {
                let others = serving.backups.with(partner).ids();
                self.ask(now_us, &others, Intent::CountIn(partner));
            }
            _ => {}
        }
    }

    pub(super) fn abandon_admission(&mut self, now_us: u64, partner: Partner, why: Abandonment) {
        self.joins.retries[partner.at.place()].failed(now_us);
        self.set_act(now_us, Act::Nothing);
        self.events.push(now_us, Event::AdmissionAbandoned { peer: partner.id.name, why });
    }

    /// The joining partner reports that it has restored all shards.
    pub(super) fn has_restored(&self, partner: Partner) -> bool {
        self.peers[partner.at]
            .heartbeat()
            .is_some_and(|beat| beat.state == NodeState::Joining && beat.restored)
    }

    pub(super) fn has_counted_in(&mut self, now_us: u64, partner: Partner) {
        let Phase::Primary(serving) = self.phase else { return };
        let backups = serving.backups.with(Partner { since_us: now_us, ..partner });
        self.enter(now_us, Phase::Primary(Serving { backups, act: Act::Nothing }));
        let epoch = self.register.view().epoch;
        self.events.push(now_us, Event::PairFormed { epoch, backup: partner.id.name });
    }

    pub(super) fn abandonment(
        &self,
        now_us: u64,
        partner: Partner,
        report: &Report,
    ) -> Option<Abandonment> {
        let peer = &self.peers[partner.at];
        if peer.has_ended(partner.id) {
            return Some(Abandonment::RunEnded);
        }
        if peer.is_silent(now_us) || !self.peers.is_well_heard(partner.at, now_us) {
            return Some(Abandonment::Silent);
        }
        if report.transfer == Transfer::Failed {
            return Some(Abandonment::NoRoom);
        }
        let beat = peer.heartbeat()?;
        let waits_us = now_us.saturating_sub(partner.since_us);
        match beat.state {
            _ if beat.drained => Some(Abandonment::Left),
            NodeState::Joining => None,
            NodeState::Spare | NodeState::Withdrawn if waits_us <= PATIENCE_US => None,
            _ => Some(Abandonment::Left),
        }
    }

    /// A spare: begins to join when the primary admits this run of it.
    pub(super) fn consider_joining(&mut self, now_us: u64) {
        if self.drained {
            return;
        }
        let primary = self.peers.places().find_map(|at| {
            let beat = self.peers[at].heartbeat().filter(|beat| admits_me(beat))?;
            let by_log = self.peers.differences(beat).is_empty();
            let able = by_log || beat.yields && self.peers.can_take_snapshots(beat);
            // One attempt, one log: an epoch that this node has already tried is over, although the
            // last heartbeat of a dead primary still offers it.
            let log = beat.log.filter(|&log| able && self.joins.tried < log)?;
            // Views are ignored while a fence command runs. An older view may still list this node as in sync.
            self.partner_at(at, log, now_us).filter(|_| self.register.view().epoch >= log)
        });
        let Some(primary) = primary else { return };
        self.joins.tried = primary.log;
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
                self.peers.hasten(now_us);
            }
        }
    }

    /// A joining node: in sync when the register says so, spare again when the attempt is over.
    pub(super) fn join_primary(&mut self, now_us: u64, primary: Partner, report: &Report) {
        let view = self.register.view();
        if view.has(self.me) && view.primary == Some(primary.id) {
            self.has_been_counted_in(now_us, primary);
            return;
        }
        let peer = &self.peers[primary.at];
        let admitted =
            peer.heartbeat().is_some_and(|beat| admits_me(beat) && beat.log == Some(primary.log));
        let unheard = peer.has_ended(primary.id) || peer.is_silent(now_us);
        let over = if unheard { !self.may_be_named(now_us, primary) } else { !admitted };
        if report.transfer == Transfer::Failed {
            self.become_spare(now_us, SpareReason::RefusedLog);
        } else if over {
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
        let yields = self.peers[primary.at].heartbeat().is_some_and(|beat| beat.yields);
        yields && !self.is_left_alone(now_us)
    }

    /// The register has this node, which joins `primary`, in the in-sync set.
    pub(super) fn has_been_counted_in(&mut self, now_us: u64, primary: Partner) {
        self.enter(now_us, Phase::Backup(Partner { since_us: now_us, ..primary }));
        let (epoch, primary) = (self.register.view().epoch, primary.id.name);
        self.events.push(now_us, Event::BecameBackup { epoch, primary });
    }
}

/// Each heartbeat addresses one run, so `admits` means this one.
fn admits_me(beat: &Heartbeat) -> bool {
    beat.state == NodeState::Primary && beat.admits
}
