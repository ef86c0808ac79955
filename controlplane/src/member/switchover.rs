//! Switchover, in which the primary passes the service to a peer without loss.
//!
//! | primary | successor |
//! |---|---|
//! | removes any other backups, which later join the new primary | |
//! | | applies the received log, because any backlog would prolong the pause |
//! | changes the register: the successor is primary, and both are in sync | continues as backup |
//! | stops stepping, waits until all packets are confirmed and sent, then reports that it is a backup | |
//! | | receives that report, starts serving, and logs to the old primary |
//! | forwards late client segments for one second | |
//!
//! An external register is slow, so the change is proposed while clients are still being served. After the decision,
//! the successor starts serving only when this node reports that it has quiesced. If this node stops responding
//! instead, the successor proposes a takeover like any backup. If the switchover fails, this node keeps serving and
//! proposes itself as primary again. Either node may therefore die at any point, and the other takes over as usual.
//!
//! A pair's register decides immediately, and is changed only after this node has quiesced. A node that stalls before
//! that point therefore has an older view than the peer that takes over from it.
//!
//! A peer with a different log version cannot follow the log. It receives the state as snapshots while the service is
//! paused, so connections survive an upgrade between releases with compatible snapshots. The same applies to a peer that
//! runs a [new configuration](crate::rollout).
//!
//! The new view normally contains the old primary, as its proposer. If that node cannot follow the successor's log, it
//! becomes spare, and the successor removes it with a second change before it starts serving.

use contract::{Epoch, PeerIndex, Report, Transfer};

use crate::backoff::Backoff;
use crate::events::{AbortReason, Event, EventQueue, SpareReason};
use crate::identity::number_of;
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::status::{SwitchoverBy, SwitchoverStatus};

use super::decision::{Decision, Intent};
use super::timing::{LATE_SEGMENTS_US, STAGE_TIMEOUT_US, TRANSFER_STALL_US};
use super::{Activity, Context, Facts, Partner, Partners, Phase, Serving};

const MISFIT: &str = "the connections do not fit the new configuration";

#[derive(Debug, Clone, Copy)]
pub(super) struct ActiveSwitchover {
    pub partner: Partner,
    pub by: SwitchoverBy,
    pub stage: Stage,
    pub since_us: u64,
    /// The epoch that names the partner as primary, if the register decided before this node quiesced.
    pub decided: Option<Epoch>,
    /// The number of the partner's configuration, if it differs.
    pub converts_to: Option<u64>,
}

impl ActiveSwitchover {
    /// Returns whether the workers have been directed to stop stepping.
    pub fn is_quiescing(&self) -> bool {
        self.stage == Stage::Quiescing
    }

    pub fn is_reverting(&self) -> bool {
        self.stage == Stage::Reverting
    }

    /// Returns what this node does if the switchover is aborted.
    fn aborted(self) -> Activity {
        match self.decided {
            None => Activity::Idle,
            Some(_) => {
                Activity::SwitchingOver(ActiveSwitchover { stage: Stage::Reverting, ..self })
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Still serving, until the partner has applied the received log.
    CatchingUp,
    /// No longer stepping, and waiting until the log is confirmed and all packets are sent.
    Quiescing,
    /// The attempt failed. This node keeps serving and waits for the register to name it as primary again.
    Reverting,
}

/// A member's switchover history.
#[derive(Debug, Default)]
pub(super) struct Switchovers {
    /// Number of switchovers started so far. Also identifies the quiesce request in the directive.
    pub attempts: u32,
    pub last: Option<SwitchoverStatus>,
    /// Delays the next switchover that the mandate requires, because each attempt can pause clients.
    pub backoff: Backoff,
    /// See [`Member::take_failed_conversion`](super::Member::take_failed_conversion).
    pub failed_conversion: Option<(u64, &'static str)>,
    /// The time and epoch of the last completed switchover away from this node.
    last_completed: Option<(u64, Epoch)>,
    /// When the successor of the last switchover last confirmed more of the snapshots.
    progress_us: Option<u64>,
}

impl Switchovers {
    /// Starts a switchover to `partner`.
    pub fn start(
        &mut self,
        context: &Context<'_>,
        serving: Serving,
        partner: Partner,
        by: SwitchoverBy,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        let to = partner.id.name;
        self.attempts += 1;
        self.progress_us = None;
        self.last = Some(SwitchoverStatus::new(self.attempts, to, by, context.now_us));
        events.push(context.now_us, Event::SwitchoverBegan { to, by });

        match by {
            SwitchoverBy::Log => self.begin(context, partner, by, events),
            // The peer receives the state in a new epoch, like any joining node.
            SwitchoverBy::Snapshot => {
                Some(Decision::Propose(serving.backups, Intent::StartSnapshotSwitchover(partner)))
            }
        }
    }

    /// Enters the first stage.
    pub fn begin(
        &mut self,
        context: &Context<'_>,
        partner: Partner,
        by: SwitchoverBy,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        let since_us = context.now_us;
        let (partner, stage) = match by {
            SwitchoverBy::Log => (partner, Stage::CatchingUp),
            SwitchoverBy::Snapshot => (Partner { since_us, ..partner }, Stage::Quiescing),
        };
        let converts_to = context.conversion_target(partner.index).map(number_of);

        // The offer may have changed while the register was deciding.
        let beat = context.peers[partner.index].heartbeat();
        if by == SwitchoverBy::Snapshot
            && converts_to.is_none()
            && beat.is_some_and(|beat| !context.peers.can_restore_snapshots(beat, false))
        {
            self.note_failure(context.now_us, partner, "the configuration has changed", events);
            return None;
        }

        let switchover =
            ActiveSwitchover { partner, by, stage, since_us, decided: None, converts_to };
        Some(Decision::Enter(context.phase.serving()?.with(Activity::SwitchingOver(switchover))))
    }

    /// Advances a switchover in progress. Called on the primary.
    pub fn poll(
        &mut self,
        facts: &Facts<'_>,
        serving: Serving,
        switchover: ActiveSwitchover,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        let ActiveSwitchover { partner, by, stage, decided, .. } = switchover;
        let report = facts.report;
        if stage == Stage::Reverting {
            return Some(Decision::Propose(serving.backups, Intent::RevertSwitchover));
        }
        if let Some(last) = self.last.as_mut().filter(|_| report.quiesced) {
            last.quiet_us.get_or_insert(facts.now_us);
        }
        if let Some(abort) = self.abort_if_failed(facts, serving, switchover, events) {
            return Some(abort);
        }

        let restored = facts.peers[partner.index].heartbeat().is_some_and(|beat| beat.restored);
        let stage_done = match (stage, by) {
            (Stage::CatchingUp, _) => restored,
            (_, SwitchoverBy::Log) => report.quiesced,
            (_, SwitchoverBy::Snapshot) => {
                let complete = report.transfer == Transfer::Complete;
                report.quiesced && facts.has_restored(partner) && complete
            }
        };
        stage_done.then(|| match stage {
            Stage::CatchingUp if !facts.is_binding() => {
                self.quiesce(facts.now_us, serving, switchover)
            }
            Stage::Quiescing if decided.is_some() => self.finish(facts, switchover, events),
            _ => Decision::Propose(Partners::default().with(partner), Intent::Switchover(partner)),
        })
    }

    /// Handles the register naming the partner as primary. This node becomes its backup after quiescing.
    pub fn on_decided(
        &mut self,
        context: &Context<'_>,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        let serving = context.phase.serving()?;
        let Activity::SwitchingOver(switchover) = serving.activity else { return None };
        if switchover.is_quiescing() {
            return Some(self.finish(context, switchover, events));
        }
        let decided = Some(context.view.epoch);
        Some(self.quiesce(context.now_us, serving, ActiveSwitchover { decided, ..switchover }))
    }

    fn quiesce(&mut self, now_us: u64, serving: Serving, switchover: ActiveSwitchover) -> Decision {
        if let Some(last) = &mut self.last {
            last.began_us = now_us;
        }
        let switchover =
            ActiveSwitchover { stage: Stage::Quiescing, since_us: now_us, ..switchover };
        Decision::Enter(serving.with(Activity::SwitchingOver(switchover)))
    }

    /// Aborts the switchover if it has failed. This node then keeps serving.
    pub fn abort_if_failed(
        &mut self,
        facts: &Facts<'_>,
        serving: Serving,
        switchover: ActiveSwitchover,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        let ActiveSwitchover { partner, by, stage, since_us, .. } = switchover;
        let removal = facts.removal_reason(partner).filter(|_| by == SwitchoverBy::Log);
        let reason = match by {
            SwitchoverBy::Snapshot => self.snapshot_failure(facts, switchover)?,
            _ if removal.is_some() => "the backup was removed from the in-sync set",
            _ if facts.now_us.saturating_sub(since_us) <= STAGE_TIMEOUT_US => return None,
            _ if stage == Stage::Quiescing => "the backup did not confirm the log in time",
            _ => "the backup is too far behind in applying the log",
        };
        self.note_failure(facts.now_us, partner, reason, events);

        let serving = Serving { activity: switchover.aborted(), ..serving };
        Some(match removal {
            // With the majority rule, the removal must be prepared first.
            Some(removal) if !facts.config.by_majority => {
                Decision::RemoveSuccessor(serving, partner, removal)
            }
            _ => Decision::Enter(Phase::Primary(serving)),
        })
    }

    /// Returns why the state transfer of a switchover by snapshot has failed, if it has.
    fn snapshot_failure(
        &mut self,
        facts: &Facts<'_>,
        switchover: ActiveSwitchover,
    ) -> Option<&'static str> {
        let ActiveSwitchover { partner, since_us, converts_to, .. } = switchover;
        self.note_progress(facts.now_us, facts.report);
        let is_stalled = facts.now_us.saturating_sub(since_us) > TRANSFER_STALL_US
            && !self.has_progressed(facts.now_us);

        let converts = converts_to.is_some();
        let beat = facts.peers[partner.index].heartbeat();
        let is_refused = beat.is_some_and(|beat| beat.state == NodeState::Withdrawn);

        let (reason, is_final) = match facts.abort_reason(partner) {
            None if converts && is_refused => (MISFIT, true),
            Some(AbortReason::LogFull) if converts => (MISFIT, true),
            Some(reason) => (reason.description(), false),
            None if is_stalled => ("the state transfer stalled", true),
            None => return None,
        };

        // Only a final failure is reported to the rollout, which then ends its attempt.
        self.failed_conversion = match converts_to {
            Some(configuration) if is_final => Some((configuration, reason)),
            _ => None,
        };
        Some(reason)
    }

    pub fn note_failure(
        &mut self,
        now_us: u64,
        to: Partner,
        reason: &'static str,
        events: &mut EventQueue,
    ) {
        if let Some(last) = &mut self.last {
            last.failed = Some(reason.to_owned());
        }
        self.backoff.record_failure(now_us);
        events.push(now_us, Event::SwitchoverFailed { to: to.id.name, reason });
    }

    /// Steps down after this node has quiesced and the register names the successor. Becomes a backup if possible, or a
    /// spare.
    pub fn finish(
        &mut self,
        context: &Context<'_>,
        switchover: ActiveSwitchover,
        events: &mut EventQueue,
    ) -> Decision {
        let (now_us, epoch, to) = (context.now_us, context.view.epoch, switchover.partner);
        self.last_completed = Some((now_us, epoch));
        if let Some(last) = &mut self.last {
            last.epoch = Some(epoch.0);
            last.handed_over_us = Some(now_us);
        }
        events.push(now_us, Event::HandedOver { epoch, to: to.id.name });

        if !context.view.has(context.me) || !context.can_follow(switchover) {
            return Decision::BecomeSpare(SpareReason::HandedOver);
        }
        let primary = Partner { log: epoch, state_transferred: false, since_us: now_us, ..to };
        Decision::Settle(Phase::Backup(primary))
    }

    /// Returns the new primary while this node should forward late segments to it. After a stall, the receive queue
    /// may hold copies of whole connections that have ended since.
    pub fn forward_to(&self, context: &Context<'_>) -> Option<PeerIndex> {
        let (completed_us, _) = self.last_completed?;
        self.recent_successor(context).filter(|_| context.peers.stall_end_us() <= completed_us)
    }

    /// Returns the peer that serves, if this node has just switched over to it.
    fn recent_successor(&self, context: &Context<'_>) -> Option<PeerIndex> {
        let (completed_us, epoch) = self.last_completed?;
        let is_recent = context.now_us.saturating_sub(completed_us) <= LATE_SEGMENTS_US;
        let follows =
            matches!(context.phase, Phase::Backup(_) | Phase::Joining(_) | Phase::Spare(_));
        let serves = |index: &PeerIndex| {
            context.peers[*index]
                .heartbeat()
                .is_some_and(|beat| beat.state == NodeState::Primary && beat.view.epoch >= epoch)
        };
        context.peers.indices().find(serves).filter(|_| is_recent && follows)
    }

    /// Records when the successor first reports that it is serving.
    pub fn note_peer_serves(&mut self, context: &Context<'_>) {
        let serves = self.recent_successor(context).is_some();
        if let Some(last) = self.last.as_mut().filter(|_| serves) {
            last.peer_serves_us.get_or_insert(context.now_us);
        }
    }

    /// Returns the status of the last switchover.
    pub fn status(&self, now_us: u64) -> Option<SwitchoverStatus> {
        let last = self.last.clone()?;
        let has_ended = last.failed.is_some() || last.peer_serves_us.is_some();
        Some(SwitchoverStatus { progressing: !has_ended && self.has_progressed(now_us), ..last })
    }

    fn note_progress(&mut self, now_us: u64, report: &Report) {
        if let Some(last) = &mut self.last
            && last.transferred_bytes != report.transferred_bytes
        {
            last.transferred_bytes = report.transferred_bytes;
            self.progress_us = Some(now_us);
        }
    }

    fn has_progressed(&self, now_us: u64) -> bool {
        self.progress_us.is_some_and(|at_us| now_us.saturating_sub(at_us) <= TRANSFER_STALL_US)
    }
}

impl Context<'_> {
    /// Returns whether this node can follow the successor's log. This requires the same log version, and each of the
    /// successor's logs must map to a single local worker.
    fn can_follow(&self, switchover: ActiveSwitchover) -> bool {
        switchover.by == SwitchoverBy::Log
            && self.peers.identity().workers <= switchover.partner.workers
    }

    /// Returns whether the old primary reports that it has quiesced, in the view that names this node as primary.
    pub fn has_quiesced(&self, from: Partner) -> bool {
        let peer = &self.peers[from.index];
        let quiesced = |beat: &Heartbeat| {
            let stepped_down = matches!(beat.state, NodeState::Backup | NodeState::Spare);
            stepped_down && beat.view == *self.view
        };
        peer.id() == Some(from.id) && peer.heartbeat().is_some_and(quiesced)
    }

    /// Returns whether this joining node, which the view names as the successor of `from`, may serve. In a switchover by
    /// snapshot, `from` quiesced before it proposed the view. Otherwise this node missed its addition to the set, and
    /// acts as a backup.
    pub fn may_succeed_while_joining(&self, from: Partner) -> bool {
        let switching_over =
            self.peers[from.index].heartbeat().is_some_and(|beat| beat.switching_over);
        switching_over || self.has_quiesced(from) || self.is_inherited
    }

    /// Returns whether the old primary is still in the view, although it does not follow this node's log.
    pub fn must_remove_predecessor(&self, from: Partner) -> bool {
        let beat = self.peers[from.index].heartbeat();
        self.view.has(from.id) && beat.is_none_or(|beat| beat.state != NodeState::Backup)
    }
}
