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
use crate::events::{AbortReason, Event, SpareReason};
use crate::fitness::{Faults, Test};
use crate::identity::{NodeId, NodeName, number_of};
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::register::Register;
use crate::role_command::{Accepted, RoleCommandError};
use crate::status::{SwitchoverBy, SwitchoverStatus};
use crate::timeline::Timeline;

use super::change::Intent;
use super::placement::Failback;
use super::{Activity, Member, Partner, Phase, Serving, Takeover};

/// Maximum time for the successor to apply its log backlog, and again to confirm the rest. The log may wait behind the
/// clients' data or need many retransmissions, but then the clients wait as long without a switchover.
const STAGE_TIMEOUT_US: u64 = 1_000_000;
/// Maximum time without progress in a switchover by snapshot. The total time is unlimited, because a node that gives up
/// is usually stopped next, which is worse for its clients than any pause.
const STALL_TIMEOUT_US: u64 = 10_000_000;
/// How long the old primary forwards segments that the network still delivers to it.
const FORWARDING_US: u64 = 1_000_000;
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

/// How unfit a successor may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tolerance {
    /// It must be as fit as this node.
    Strict,
    /// This node is about to stop, so any successor that passes traffic is better than none.
    Leaving,
    Forced,
}

impl Tolerance {
    /// Returns a failed test that rules out the successor.
    fn objection(self, own: Faults, successor: Faults) -> Option<Test> {
        successor.iter().filter(|test| !own.has(*test)).find(|test| match self {
            Tolerance::Strict => *test == Test::Forwarding || test.impairment() > own.impairment(),
            Tolerance::Leaving => *test == Test::Forwarding,
            Tolerance::Forced => false,
        })
    }
}

/// A member's switchover history.
#[derive(Debug, Default)]
pub(super) struct Switchovers {
    /// Number of switchovers started so far. Also identifies the quiesce request in the directive.
    pub attempts: u32,
    pub last: Option<SwitchoverStatus>,
    pub failback: Failback,
    /// Delays the next switchover that the mandate requires, because each attempt can pause clients.
    pub backoff: Backoff,
    /// See [`Member::take_failed_conversion`].
    pub failed_conversion: Option<(u64, &'static str)>,
    /// The time and epoch of the last completed switchover away from this node.
    last_completed: Option<(u64, Epoch)>,
    /// When the successor of the last switchover last confirmed more of the snapshots.
    progress_us: Option<u64>,
}

impl Switchovers {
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
        self.progress_us.is_some_and(|at_us| now_us.saturating_sub(at_us) <= STALL_TIMEOUT_US)
    }
}

impl<R: Register> Member<R> {
    /// Starts the switchover that an operator has requested, or fails without changing anything.
    pub fn switch_over(
        &mut self,
        now_us: u64,
        to: Option<NodeName>,
        tolerance: Tolerance,
    ) -> Result<Accepted, RoleCommandError> {
        if let Some(node) =
            to.filter(|to| *to != self.me.name && self.peers.index_of(*to).is_none())
        {
            return Err(RoleCommandError::UnknownNode { node });
        }
        let primary = self.register.view().primary_name();
        let serving = match self.phase {
            _ if to.is_some() && to == primary => return Ok(Accepted::NothingToDo),
            Phase::Primary(serving) => serving,
            Phase::Starting { .. } | Phase::Forming(_) => return Err(RoleCommandError::Busy),
            Phase::Backup(_) | Phase::Joining(_) | Phase::Spare(_) => {
                return Err(RoleCommandError::NotPrimary { primary });
            }
        };
        let (partner, by) = self.successor(now_us, serving, to, tolerance)?;
        self.dirty = true;
        Ok(Accepted::Began { attempt: self.start_switchover(now_us, serving, partner, by) })
    }

    /// Checks whether this member could leave its group now. A backup keeps its state until the primary has removed it,
    /// since a switchover to it may be in progress.
    pub fn can_leave(&self, now_us: u64) -> Result<(), RoleCommandError> {
        if let Some(routing) = &self.routing {
            routing.can_withdraw(now_us, &self.peers)?;
        }
        match self.phase {
            Phase::Primary(Serving { activity: Activity::SwitchingOver(_), .. })
                if self.mandate.drained =>
            {
                Ok(())
            }
            Phase::Primary(serving) => {
                self.successor(now_us, serving, None, Tolerance::Leaving).map(drop)
            }
            Phase::Forming(_) => Err(RoleCommandError::Busy),
            Phase::Starting { .. } if self.pending_change.is_some() => Err(RoleCommandError::Busy),
            _ => Ok(()),
        }
    }

    /// Starts a switchover to `partner` and returns the attempt number.
    pub(super) fn start_switchover(
        &mut self,
        now_us: u64,
        serving: Serving,
        partner: Partner,
        by: SwitchoverBy,
    ) -> u32 {
        self.switchovers.attempts += 1;
        self.switchovers.progress_us = None;
        let (attempt, to) = (self.switchovers.attempts, partner.id.name);
        self.switchovers.last = Some(SwitchoverStatus::new(attempt, to, by, now_us));
        self.events.push(now_us, Event::SwitchoverBegan { to, by });
        match by {
            SwitchoverBy::Log => self.enter_switchover(now_us, partner, by),
            // The peer receives the state in a new epoch, like any joining node.
            SwitchoverBy::Snapshot => {
                self.propose(
                    now_us,
                    &serving.backups.ids(),
                    Intent::StartSnapshotSwitchover(partner),
                );
            }
        }
        attempt
    }

    /// Selects the next primary: the requested node, or else the first node that can serve.
    pub(super) fn successor(
        &self,
        now_us: u64,
        serving: Serving,
        to: Option<NodeName>,
        tolerance: Tolerance,
    ) -> Result<(Partner, SwitchoverBy), RoleCommandError> {
        let wanted = |index: &PeerIndex| to.is_none_or(|to| to == self.peers[*index].name);
        let in_sync = |index: &PeerIndex| serving.backups.get(*index).is_some();
        let (mut backups, others): (Vec<_>, Vec<_>) =
            self.placement.preferred().filter(wanted).partition(in_sync);
        backups.sort_by_key(|index| self.peers[*index].faults().impairment());
        let is_idle = self.pending_change.is_none()
            && self.promotion.is_none()
            && matches!(serving.activity, Activity::Idle);
        let mut refused = None;
        for index in backups.into_iter().chain(others) {
            match self.can_serve(now_us, serving, index, tolerance) {
                Ok(successor) if is_idle => return Ok(successor),
                Ok(_) => return Err(RoleCommandError::Busy),
                Err(error) if error.code().0.is_transient() => refused = Some(error),
                Err(error) => drop(refused.get_or_insert(error)),
            }
        }
        Err(refused.unwrap_or(RoleCommandError::Busy))
    }

    /// Checks whether the peer can become primary, and returns how it would get the state.
    pub(super) fn can_serve(
        &self,
        now_us: u64,
        serving: Serving,
        index: PeerIndex,
        tolerance: Tolerance,
    ) -> Result<(Partner, SwitchoverBy), RoleCommandError> {
        let candidate = &self.peers[index];
        let peer = candidate.name;
        let backup = serving.backups.get(index);

        // If the LAN path between the two nodes is down, the peer's own LAN connection must be
        // known to work.
        let (link_up, lan_up) = self.peers.two_way_paths(index, now_us);
        let may_lack_path = backup.is_some() || self.lan.is_proven_lost(&self.last_poll.report);
        let lan_works = lan_up || (may_lack_path && self.lan.works_on_peer(&self.peers, index));
        let is_reachable = link_up && lan_works;

        // A planned restart is checked first, so that the peer is not reported as unreachable.
        let is_leaving = link_up && candidate.restart_stage(now_us).is_leaving();
        let is_returning = backup.is_none()
            && self.awaits_restart_of(now_us, index)
            && !(is_reachable && self.conversion_target(index).is_some());
        let is_withdrawing = candidate.is_drained() && candidate.routing().attracts;
        if is_leaving || is_returning || is_withdrawing {
            return Err(RoleCommandError::PeerNotInSync { peer });
        }
        if self.quarantine.is_some() || !is_reachable {
            return Err(RoleCommandError::PeerUnreachable { peer });
        }

        // The peer would not learn that it has become the primary.
        if self.register.is_binding()
            && candidate.lacks_register()
            && !self.fitness.own.lacks_register()
        {
            return Err(RoleCommandError::PeerLacksRegister { peer });
        }

        if let Some(test) = tolerance.objection(self.fitness.own.faults, candidate.faults()) {
            return Err(RoleCommandError::PeerUnfit { peer, test });
        }

        match (backup, serving.activity) {
            (Some(partner), _) => Ok((partner, SwitchoverBy::Log)),
            (None, Activity::Idle) => {
                Ok((self.snapshot_successor(now_us, index)?, SwitchoverBy::Snapshot))
            }
            (None, _) => Err(RoleCommandError::Busy),
        }
    }

    pub(super) fn enter_switchover(&mut self, now_us: u64, partner: Partner, by: SwitchoverBy) {
        let (partner, stage) = match by {
            SwitchoverBy::Log => (partner, Stage::CatchingUp),
            SwitchoverBy::Snapshot => (Partner { since_us: now_us, ..partner }, Stage::Quiescing),
        };
        let converts_to = self.conversion_target(partner.index).map(number_of);
        let (since_us, decided) = (now_us, None);
        let switchover = ActiveSwitchover { partner, by, stage, since_us, decided, converts_to };
        // The offer may have changed while the register was deciding.
        let beat = self.peers[partner.index].heartbeat();
        if by == SwitchoverBy::Snapshot
            && converts_to.is_none()
            && beat.is_some_and(|beat| !self.peers.can_restore_snapshots(beat, false))
        {
            return self.note_failure(now_us, partner.id, "the configuration has changed");
        }
        self.set_activity(now_us, Activity::SwitchingOver(switchover));
    }

    /// Returns the peer as a partner if it cannot follow the log but can restore this node's snapshots.
    fn snapshot_successor(
        &self,
        now_us: u64,
        index: PeerIndex,
    ) -> Result<Partner, RoleCommandError> {
        let name = self.peers[index].name;
        let partner = self.partner_at(index, self.register.view().epoch.next(), now_us);
        let Some(beat) = self.peers[index].heartbeat() else {
            return Err(RoleCommandError::PeerUnreachable { peer: name });
        };
        let idle = matches!(beat.state, NodeState::Spare | NodeState::Withdrawn);
        let differences = self.peers.differences(beat);
        if beat.drained {
            return Err(RoleCommandError::PeerDrained { peer: name });
        }
        if !idle || differences.is_empty() {
            return Err(RoleCommandError::PeerNotInSync { peer: name });
        }
        if !self.peers.can_restore_snapshots(beat, self.conversion_target(index).is_some()) {
            let differences = differences.iter().map(ToString::to_string).collect();
            return Err(RoleCommandError::PeerIncompatible { peer: name, differences });
        }
        let partner = partner.ok_or(RoleCommandError::PeerUnreachable { peer: name })?;
        Ok(Partner { state_transferred: true, ..partner })
    }

    /// Advances a switchover in progress. Called on the primary.
    pub(super) fn poll_switchover(
        &mut self,
        now_us: u64,
        serving: Serving,
        switchover: ActiveSwitchover,
        report: &Report,
    ) {
        let ActiveSwitchover { partner, by, stage, decided, .. } = switchover;
        if stage == Stage::Reverting {
            self.propose(now_us, &serving.backups.ids(), Intent::RevertSwitchover);
            return;
        }
        if let Some(last) = self.switchovers.last.as_mut().filter(|_| report.quiesced) {
            last.quiet_us.get_or_insert(now_us);
        }
        if self.abort_if_failed(now_us, serving, switchover, report) {
            return;
        }
        let restored = self.peers[partner.index].heartbeat().is_some_and(|beat| beat.restored);
        let stage_done = match (stage, by) {
            (Stage::CatchingUp, _) => restored,
            (_, SwitchoverBy::Log) => report.quiesced,
            (_, SwitchoverBy::Snapshot) => {
                let complete = report.transfer == Transfer::Complete;
                report.quiesced && self.has_restored(partner) && complete
            }
        };
        if !stage_done {
            return;
        }
        match stage {
            Stage::CatchingUp if !self.register.is_binding() => self.quiesce(now_us, switchover),
            Stage::Quiescing if decided.is_some() => self.finish_switchover(now_us, switchover),
            _ => self.propose(now_us, &[partner.id], Intent::Switchover(partner)),
        }
    }

    /// Handles the register naming the partner as primary. This node becomes its backup after quiescing.
    pub(super) fn on_switchover_decided(&mut self, now_us: u64) {
        let Phase::Primary(Serving { activity: Activity::SwitchingOver(switchover), .. }) =
            self.phase
        else {
            return;
        };
        match switchover.stage {
            Stage::Quiescing => self.finish_switchover(now_us, switchover),
            Stage::CatchingUp | Stage::Reverting => {
                let decided = Some(self.register.view().epoch);
                self.quiesce(now_us, ActiveSwitchover { decided, ..switchover });
            }
        }
    }

    fn quiesce(&mut self, now_us: u64, switchover: ActiveSwitchover) {
        let switchover =
            ActiveSwitchover { stage: Stage::Quiescing, since_us: now_us, ..switchover };
        self.set_activity(now_us, Activity::SwitchingOver(switchover));
        if let Some(last) = &mut self.switchovers.last {
            last.began_us = now_us;
        }
    }

    /// Returns whether this node can follow the successor's log. This requires the same log version, and each of the
    /// successor's logs must map to a single local worker.
    fn can_follow(&self, switchover: ActiveSwitchover) -> bool {
        switchover.by == SwitchoverBy::Log
            && self.peers.identity().workers <= switchover.partner.workers
    }

    /// Aborts the switchover if it has failed, and returns whether it did. This node then keeps serving.
    pub(super) fn abort_if_failed(
        &mut self,
        now_us: u64,
        serving: Serving,
        switchover: ActiveSwitchover,
        report: &Report,
    ) -> bool {
        match switchover.by {
            SwitchoverBy::Log => self.abort_if_log_failed(now_us, serving, switchover, report),
            SwitchoverBy::Snapshot => self.abort_if_snapshot_failed(now_us, switchover, report),
        }
    }

    /// Aborts a switchover by log if the successor is lost, or if the current stage has timed out.
    fn abort_if_log_failed(
        &mut self,
        now_us: u64,
        serving: Serving,
        switchover: ActiveSwitchover,
        report: &Report,
    ) -> bool {
        let ActiveSwitchover { partner, stage, since_us, .. } = switchover;
        if let Some(removal) = self.removal_reason(now_us, partner, report) {
            self.note_failure(now_us, partner.id, "the backup was removed from the in-sync set");
            self.abort_switchover(now_us, switchover);
            // With the majority rule, `remove_lost_backups` must prepare the removal first.
            if !self.config.by_majority {
                self.remove(now_us, serving, partner, removal);
            }
            return true;
        }

        if now_us.saturating_sub(since_us) <= STAGE_TIMEOUT_US {
            return false;
        }

        let reason = match stage {
            Stage::Quiescing => "the backup did not confirm the log in time",
            _ => "the backup is too far behind in applying the log",
        };
        self.note_failure(now_us, partner.id, reason);
        self.abort_switchover(now_us, switchover);
        true
    }

    /// Aborts a switchover by snapshot if the state transfer has failed or stalled.
    fn abort_if_snapshot_failed(
        &mut self,
        now_us: u64,
        switchover: ActiveSwitchover,
        report: &Report,
    ) -> bool {
        let ActiveSwitchover { partner, since_us, converts_to, .. } = switchover;
        self.switchovers.note_progress(now_us, report);
        let is_stalled = now_us.saturating_sub(since_us) > STALL_TIMEOUT_US
            && !self.switchovers.has_progressed(now_us);

        let converts = converts_to.is_some();
        let beat = self.peers[partner.index].heartbeat();
        let is_refused = beat.is_some_and(|beat| beat.state == NodeState::Withdrawn);

        let (reason, is_final) = match self.abort_reason(now_us, partner, report) {
            None if converts && is_refused => (MISFIT, true),
            Some(AbortReason::LogFull) if converts => (MISFIT, true),
            Some(reason) => (reason.description(), false),
            None if is_stalled => ("the state transfer stalled", true),
            None => return false,
        };
        self.note_failure(now_us, partner.id, reason);

        // Only a final failure is reported to the rollout, which then ends its attempt.
        self.switchovers.failed_conversion = match converts_to {
            Some(configuration) if is_final => Some((configuration, reason)),
            _ => None,
        };
        self.abort_switchover(now_us, switchover);
        true
    }

    /// Aborts the switchover and resumes serving.
    fn abort_switchover(&mut self, now_us: u64, switchover: ActiveSwitchover) {
        let activity = match switchover.decided {
            None => Activity::Idle,
            Some(_) => {
                Activity::SwitchingOver(ActiveSwitchover { stage: Stage::Reverting, ..switchover })
            }
        };
        self.set_activity(now_us, activity);
    }

    pub(super) fn note_failure(&mut self, now_us: u64, to: NodeId, reason: &'static str) {
        if let Some(last) = &mut self.switchovers.last {
            last.failed = Some(reason.to_owned());
        }
        self.switchovers.backoff.record_failure(now_us);
        self.events.push(now_us, Event::SwitchoverFailed { to: to.name, reason });
    }

    /// Steps down after this node has quiesced and the register names the successor. Becomes a backup if possible, or a
    /// spare.
    pub(super) fn finish_switchover(&mut self, now_us: u64, switchover: ActiveSwitchover) {
        let (view, to) = (self.register.view(), switchover.partner);
        let (epoch, follows) = (view.epoch, view.has(self.me) && self.can_follow(switchover));
        self.quarantine = None;
        self.switchovers.last_completed = Some((now_us, epoch));
        if let Some(last) = &mut self.switchovers.last {
            last.epoch = Some(epoch.0);
            last.handed_over_us = Some(now_us);
        }
        self.events.push(now_us, Event::HandedOver { epoch, to: to.id.name });
        if follows {
            let primary = Partner { log: epoch, state_transferred: false, since_us: now_us, ..to };
            self.enter(now_us, Phase::Backup(primary));
        } else {
            self.become_spare(now_us, SpareReason::HandedOver);
        }
    }

    /// Returns whether the old primary reports that it has quiesced, in the view that names this node as primary.
    pub(super) fn has_quiesced(&self, from: Partner) -> bool {
        let peer = &self.peers[from.index];
        let quiesced = |beat: &Heartbeat| {
            let stepped_down = matches!(beat.state, NodeState::Backup | NodeState::Spare);
            stepped_down && beat.view == *self.register.view()
        };
        peer.id() == Some(from.id) && peer.heartbeat().is_some_and(quiesced)
    }

    /// Handles a view that names this joining node as the successor of `from`. In a switchover by snapshot, `from`
    /// quiesced before it proposed the view. Otherwise this node missed its addition to the set, and acts as a backup.
    pub(super) fn promote_joining_node(&mut self, now_us: u64, from: Partner) {
        let switching_over =
            self.peers[from.index].heartbeat().is_some_and(|beat| beat.switching_over);
        if switching_over || self.has_quiesced(from) || self.register.is_inherited() {
            self.become_successor(now_us, from);
        } else {
            self.finish_join(now_us, from);
        }
    }

    /// Becomes primary after the register has named this node, which holds the state, as the successor of `from`.
    pub(super) fn become_successor(&mut self, now_us: u64, from: Partner) {
        let view = self.register.view();
        let beat = self.peers[from.index].heartbeat();
        if view.has(from.id) && beat.is_none_or(|beat| beat.state != NodeState::Backup) {
            if self.pending_change.is_none() {
                self.propose(now_us, &[], Intent::FinishSwitchover(from));
            }
            return;
        }
        let epoch = view.epoch;
        // Include incarnations that have ended, because one may have taken over in a view that this node missed. Only a
        // register change may remove them.
        let others = view.in_sync.iter().filter(|id| **id != self.me);
        let backups = others.filter_map(|id| {
            let index = self.peers.index_of(id.name)?;
            let workers = self.peers[index].heartbeat().map_or(0, |beat| beat.workers);
            let (state_transferred, since_us) = (false, now_us);
            Some(Partner { id: *id, index, workers, log: epoch, state_transferred, since_us })
        });
        let backups = backups.collect();
        let last_seen_us = self.peers[from.index].last_seen_us();
        self.takeover = Takeover::new(Timeline {
            epoch: epoch.0,
            planned: true,
            last_heartbeat_us: last_seen_us.unwrap_or(now_us),
            suspected_us: now_us,
            epoch_won_us: now_us,
            ..Timeline::default()
        });

        self.damping.start_hold_down(now_us);
        self.enter(now_us, Phase::Primary(Serving { backups, activity: Activity::Idle }));
        self.events.push(now_us, Event::SwitchedOver { epoch, from: from.id.name });
    }

    /// Returns the new primary while this node should forward late segments to it. After a stall, the receive queue
    /// may hold copies of whole connections that have ended since.
    pub(super) fn forward_to(&self, now_us: u64) -> Option<PeerIndex> {
        let (completed_us, _) = self.switchovers.last_completed?;
        self.recent_successor(now_us).filter(|_| self.peers.stall_end_us() <= completed_us)
    }

    /// Returns the peer that serves, if this node has just switched over to it.
    fn recent_successor(&self, now_us: u64) -> Option<PeerIndex> {
        let (completed_us, epoch) = self.switchovers.last_completed?;
        let is_recent = now_us.saturating_sub(completed_us) <= FORWARDING_US;
        let follows = matches!(self.phase, Phase::Backup(_) | Phase::Joining(_) | Phase::Spare(_));
        let serves = |index: &PeerIndex| {
            self.peers[*index]
                .heartbeat()
                .is_some_and(|beat| beat.state == NodeState::Primary && beat.view.epoch >= epoch)
        };
        self.peers.indices().find(serves).filter(|_| is_recent && follows)
    }

    /// Records when the successor first reports that it is serving.
    pub(super) fn note_peer_serves(&mut self, now_us: u64) {
        let serves = self.recent_successor(now_us).is_some();
        if let Some(last) = self.switchovers.last.as_mut().filter(|_| serves) {
            last.peer_serves_us.get_or_insert(now_us);
        }
    }
}
