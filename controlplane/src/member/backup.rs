//! The backup role and the rules for taking over.
//!
//! When the primary dies, its backups may have received different amounts of the log. If the gate waits for all
//! backups, each of them has the input for every released packet, so any of them may take over. The first one whose
//! proposal the register accepts wins. It excludes the other backups from the in-sync set, because they may have
//! applied more or less of the log. They become spares and rejoin. See `majority.rs` for the majority commit rule.

use contract::{PeerIndex, Report};

use crate::events::{Event, EventQueue, SpareReason, Suspicion};
use crate::fitness::Impairment;
use crate::node_state::NodeState;
use crate::timeline::Timeline;

use super::decision::{Decision, Intent};
use super::timing::{BLOCKED_US, DEFERRAL_TIMEOUTS, QUIET_TAKEOVER_US};
use super::{Activity, Context, Facts, Partner, Phase, Serving};

#[derive(Debug, Default)]
pub(super) struct Takeover {
    timeline: Option<Timeline>,
    reported: bool,
    /// Whether the wait for the other backups' log tails has been logged.
    tails_reported: bool,
    /// When this backup last lacked the register.
    lacked_register_us: u64,
}

impl Takeover {
    pub fn timeline(&self) -> Option<Timeline> {
        self.timeline
    }

    pub fn poll(
        &mut self,
        facts: &Facts<'_>,
        primary: Partner,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        if !facts.quorum.has_majority {
            self.lacked_register_us = facts.now_us;
        }
        if facts.may_have_missed_a_view() {
            return None;
        }

        let suspicion = self.suspicion(facts, primary)?;
        if facts.tails_needed() > 0 && !facts.role.is_frozen() {
            self.tails_reported = false;
            self.note_suspicion(facts, primary);
            events.push(facts.now_us, Event::Frozen { primary: primary.id.name, suspicion });
            return Some(Decision::Freeze);
        }
        if facts.missing_tails(primary) > 0 {
            return self.await_tails(facts, primary, events);
        }

        // This comes last, because a backup that defers to another backup must still send it its log tail.
        if suspicion == Suspicion::AllPathsSilent && facts.defers_takeover(primary) {
            return None;
        }
        self.note_suspicion(facts, primary);
        Some(Decision::alone(Intent::TakeOver(suspicion)))
    }

    /// Returns the reason to suspect the primary, if any. Losing a single path is never a reason: the primary is still
    /// reachable on the other path, and removes this node from the in-sync set if necessary.
    fn suspicion(&self, facts: &Facts<'_>, primary: Partner) -> Option<Suspicion> {
        let peer = &facts.peers[primary.index];
        if peer.has_ended(primary.id) {
            return Some(Suspicion::Restarted);
        }
        if peer.is_silent(facts.now_us) {
            return Some(Suspicion::AllPathsSilent);
        }

        // If the register was down for all nodes, the primary gets the time to complete its change.
        let is_due = facts.now_us > self.lacked_register_us + BLOCKED_US;
        // A backup that cannot serve can still pass the connections on.
        let is_useful = || facts.health.impairment() < Impairment::Total || facts.has_fit_spare();
        if peer.is_blocked() && facts.is_binding() && is_due && is_useful() {
            return Some(Suspicion::Blocked);
        }

        // A successor has not stepped down if it merely has not learned yet of the switchover, or that this node has
        // quiesced.
        let stepped_down = peer.heartbeat().is_some_and(|beat| {
            let has_role =
                matches!(beat.state, NodeState::Primary | NodeState::Forming | NodeState::Backup);
            !has_role && beat.view.epoch >= facts.view.epoch
        });
        stepped_down.then_some(Suspicion::SteppedDown)
    }

    /// Waits for the log tails of other backups, unless they will never arrive.
    fn await_tails(
        &mut self,
        facts: &Facts<'_>,
        primary: Partner,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        if facts.tenure.holders.has_given_up() || facts.is_unrecoverable(primary) {
            return Some(Decision::BecomeSpare(SpareReason::Incomplete));
        }

        let for_us = facts.now_us.saturating_sub(facts.role.frozen_since_us?);
        if for_us > facts.config.detection_ceiling_us && !self.tails_reported {
            self.tails_reported = true;
            events
                .push(facts.now_us, Event::AwaitingTails { needed: facts.missing_tails(primary) });
        }
        None
    }

    /// Starts the timeline of a takeover.
    fn note_suspicion(&mut self, context: &Context<'_>, primary: Partner) {
        let next = context.view.epoch.next().0;
        let last_seen_us = context.peers[primary.index].last_seen_us();
        let timeline = self.timeline.get_or_insert_default();
        if timeline.epoch != next {
            *timeline = Timeline {
                epoch: next,
                last_heartbeat_us: last_seen_us.unwrap_or(context.now_us),
                suspected_us: context.now_us,
                ..Timeline::default()
            };
        }
    }

    /// Starts serving after the register has named this node as primary. If the node has withdrawn in the meantime, it
    /// reports that instead, and its peers may start fresh. Other backups rejoin, because their logs may differ in
    /// length.
    pub fn begin(
        &mut self,
        context: &Context<'_>,
        suspicion: Suspicion,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        if !matches!(context.phase, Phase::Backup(_)) {
            return None;
        }

        let (now_us, epoch) = (context.now_us, context.view.epoch);
        let timeline = self.timeline.get_or_insert_default();
        timeline.epoch_won_us = now_us;
        let silent_us = now_us.saturating_sub(timeline.last_heartbeat_us);
        self.reported = false;
        events.push(now_us, Event::TookOver { epoch, suspicion, silent_us });
        Some(Decision::Settle(Phase::alone()))
    }

    /// Starts serving after a switchover from `from`.
    pub fn succeed(
        &mut self,
        context: &Context<'_>,
        from: Partner,
        events: &mut EventQueue,
    ) -> Decision {
        let Context { now_us, peers, view, .. } = *context;
        let timeline = Timeline {
            epoch: view.epoch.0,
            planned: true,
            last_heartbeat_us: peers[from.index].last_seen_us().unwrap_or(now_us),
            suspected_us: now_us,
            epoch_won_us: now_us,
            ..Timeline::default()
        };
        *self = Takeover { timeline: Some(timeline), ..Takeover::default() };
        events.push(now_us, Event::SwitchedOver { epoch: view.epoch, from: from.id.name });

        // Include incarnations that have ended, because one may have taken over in a view that this node missed. Only a
        // register change may remove them.
        let others = view.in_sync.iter().filter(|id| **id != context.me);
        let backups = others.filter_map(|id| {
            let index = peers.index_of(id.name)?;
            let workers = peers[index].heartbeat().map_or(0, |beat| beat.workers);
            let (log, state_transferred, since_us) = (view.epoch, false, now_us);
            Some(Partner { id: *id, index, workers, log, state_transferred, since_us })
        });
        let backups = backups.collect();
        Decision::Enter(Phase::Primary(Serving { backups, activity: Activity::Idle }))
    }

    /// Follows the workers' progress, and withdraws if they cannot apply the log.
    pub fn note_report(
        &mut self,
        context: &Context<'_>,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        let Context { now_us, report, .. } = *context;
        let diverged = report.digest_mismatch.is_some() || report.log_rejected;
        let claimed = report.serving_since_us.is_some();

        match context.phase {
            Phase::Backup(_) if diverged => return Some(withdraw(context, events)),
            // The previous primary still holds the state.
            Phase::Primary(serving) if diverged && !claimed && !serving.backups.is_empty() => {
                return Some(withdraw(context, events));
            }
            Phase::Primary(_) if !self.reported => self.update_timeline(now_us, report, events),
            _ => {}
        }
        None
    }

    fn update_timeline(&mut self, now_us: u64, report: &Report, events: &mut EventQueue) {
        let Some(timeline) = &mut self.timeline else { return };
        let won_us = timeline.epoch_won_us;
        if report.log_applied && timeline.log_applied_us.is_none() {
            timeline.log_applied_us = Some(now_us);
        }
        timeline.vip_claimed_us = report.serving_since_us.filter(|at_us| *at_us >= won_us);
        if let Some(claimed_us) = timeline.vip_claimed_us {
            // The report lags by one iteration, and the log is always applied before the VIP is claimed.
            let applied_us = timeline.log_applied_us.unwrap_or(claimed_us);
            timeline.log_applied_us = Some(applied_us.min(claimed_us));
        }
        timeline.first_packet_us = report.first_packet_us.filter(|at_us| *at_us >= won_us);
        timeline.last_kick_us = report.last_kick_us.filter(|at_us| *at_us >= won_us);
        let silent = timeline.vip_claimed_us.is_some() && timeline.first_packet_us.is_none();
        let quiet = silent && now_us.saturating_sub(won_us) > QUIET_TAKEOVER_US;
        if timeline.is_complete() || quiet {
            self.reported = true;
            let timeline = *timeline;
            events.push(now_us, Event::TakeoverDone { timeline });
        }
    }
}

impl Facts<'_> {
    /// Returns whether this backup should let a less impaired one take over first. Applies only with a binding register.
    fn defers_takeover(&self, primary: Partner) -> bool {
        let silent_us =
            self.now_us.saturating_sub(self.peers[primary.index].last_seen_us().unwrap_or(0));
        let is_better = |index: PeerIndex| {
            let peer = &self.peers[index];
            index != primary.index
                && peer.heartbeat().is_some_and(|beat| beat.state == NodeState::Backup)
                && peer.id().is_some_and(|id| self.view.has(id))
                && peer.is_link_up(self.now_us)
                && peer.faults().impairment() < self.health.impairment()
        };
        self.is_binding()
            && silent_us <= DEFERRAL_TIMEOUTS * self.config.detection_ceiling_us
            && self.peers.indices().any(is_better)
    }
}

/// Leaves the in-sync set because the local state differs from the primary's and must never be used for a takeover.
fn withdraw(context: &Context<'_>, events: &mut EventQueue) -> Decision {
    let (event, reason) = match context.report.digest_mismatch {
        Some(mismatch) => (Event::Diverged { mismatch }, SpareReason::Diverged),
        None => (Event::LogRefused, SpareReason::LogRejected),
    };
    events.push(context.now_us, event);
    Decision::BecomeSpare(reason)
}
