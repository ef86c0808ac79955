//! Decides when a mirror drops one of its backends.
//!
//! The end of a backend's connection is part of its output. A killed process and a healthy one both send a FIN or RST,
//! so a backend counts as lost only if the other one does not end at the same point.
//!
//! | situation | dropped | when |
//! |---|---|---|
//! | the outputs differ | the standby, or both if they keep state | immediately |
//! | one backend has ended, and the other has produced more | the one that ended | immediately |
//! | one backend has ended, and the other stays open | the one that ended | after the wait |
//! | one backend has ended, and the other ignores probes | the other one | after the wait |
//! | only one backend has accepted the connection | the other one | after the wait |
//! | the active backend is behind the standby | the active backend | after the wait without any output |
//! | the standby has exceeded its maximum lag | the standby | after the wait, unless it has halved the lag |
//! | the standby is behind, and the client needs its output or FIN | the standby | after the wait without any output |

use super::comparison::Progress;
use super::missed::Twin;
use super::table::Mirror;
use super::{Protection, ReplayCause, Role};
use crate::connections::NONE;
use crate::relay::RelayContext;
use crate::relay::replay::failover::end_client;
use crate::relay::replay::mode::Transition;
use crate::relay::replay::standby::stale::{is_stale, is_stateful, mark_all, mark_behind};
use crate::relay::replay::standby::transfer::with_sink;
use crate::relay::replay::standby::{mirror_options, set_protection, wake};
use crate::relay::replay::transfer::is_closed;
use crate::relay::replay::transition;
use crate::service::relay::EndReason;
use crate::settings::StandbySettings;
use crate::tcp::tcb::TcbFlags;

/// The maximum lag while three quarters of the buffers are in use, in bytes.
const LOW_MEMORY_LAG_BYTES: usize = 64 << 10;

/// The number of intervals into which a wait is divided for probing.
const PROBE_INTERVALS: u64 = 5;

/// The reason why a mirror cannot continue as it is.
#[derive(Clone, Copy, Debug)]
enum Verdict {
    Drop(Role, ReplayCause),
    /// The comparison has failed. That does not show which backend is wrong.
    Differ(ReplayCause),
    /// The relay continues or ends like an ordinary relay to this backend.
    Keep(Role),
    /// The standby cannot continue after the loss of the active backend.
    Reset(EndReason),
}

impl Role {
    pub(super) fn lost(self) -> ReplayCause {
        [ReplayCause::ActiveLost, ReplayCause::StandbyLost][self as usize]
    }

    fn stalled(self) -> ReplayCause {
        [ReplayCause::ActiveStalled, ReplayCause::StandbySlow][self as usize]
    }
}

impl Mirror {
    /// Processes a mirror that the caller has taken from the table, and puts it back if it continues. `lingers`
    /// is set for a closed client whose data is waiting for the backends.
    pub(super) fn run(mut self, cx: &mut RelayContext<'_>, owner: u32, lingers: bool) {
        let Some(tcb) = cx.slots.tcb(owner) else { return };
        cx.shared.buffers.blocks.charge_to(tcb.service);
        // A mark wakes every mirror, so even an idle one must count.
        cx.replays.work.parsed(0);
        if tcb.has(TcbFlags::ACTIVE) {
            return self.await_standby(cx, owner);
        }
        if is_closed(tcb) && !lingers {
            return self.end(cx, owner);
        }
        while let Err(verdict) = self.advance(cx, owner) {
            match verdict {
                Verdict::Differ(cause) => return self.resolve_difference(cx, owner, cause),
                Verdict::Drop(role, cause) => {
                    self.drop_role(cx, owner, role, cause);
                    if role == Role::Standby {
                        return self.keep_only(cx, owner, Role::Active);
                    }
                }
                Verdict::Keep(role) => return self.keep_only(cx, owner, role),
                Verdict::Reset(reason) => return self.reset(cx, owner, reason),
            }
        }
        self.fold_into(&mut cx.shared.digest);
        cx.replays.standbys.put_mirror(owner, self);
    }

    /// Stops a stateful pool, whose data only an operator can judge. Otherwise, the active backend continues if it can.
    fn resolve_difference(mut self, cx: &mut RelayContext<'_>, client: u32, cause: ReplayCause) {
        let pool = cx.slots.pool_of(client).unwrap_or(usize::MAX);
        if is_stateful(cx, pool) {
            set_protection(cx, client, Protection::Unprotected(cause));
            mark_all(cx, pool, cause);
        } else if !self.promoted {
            self.drop_role(cx, client, Role::Standby, cause);
            return self.keep_only(cx, client, Role::Active);
        }
        self.reset(cx, client, EndReason::Diverged);
    }

    fn reset(mut self, cx: &mut RelayContext<'_>, client: u32, reason: EndReason) {
        for role in Role::BOTH {
            self.abort_role(cx, client, role);
        }
        transition(cx, client, Transition::EndStandby(self));
        wake(cx, client);
        end_client(cx, client, false, reason);
    }

    fn advance(&mut self, cx: &mut RelayContext<'_>, client: u32) -> Result<(), Verdict> {
        let accepted =
            self.legs.map(|leg| leg.id.is_some_and(|id| cx.slots.has(id, TcbFlags::ACCEPTED)));
        self.started |= accepted == [true; 2];
        let produced = Role::BOTH.map(|role| self.collect_output(cx, client, role));
        let pool = cx.slots.pool_of(client).unwrap_or(usize::MAX);
        let is_stale = |role: &Role| is_stale(cx, pool, self.leg(*role).backend);
        if self.promoted {
            return match is_stale(&Role::Standby) {
                true => Err(Verdict::Reset(EndReason::BackendDisabled)),
                false => self.catch_up(cx, client),
            };
        }
        if Role::BOTH.iter().all(is_stale) {
            return Err(Verdict::Reset(EndReason::BackendDisabled));
        }
        if let Some(role) = Role::BOTH.into_iter().find(is_stale) {
            return Err(Verdict::Drop(role, ReplayCause::Stale));
        }
        let options =
            mirror_options(cx, client).ok_or(Verdict::Drop(Role::Standby, ReplayCause::Reload))?;
        if !self.started {
            if let Some(role) = Role::BOTH.into_iter().find(|role| self.leg(*role).id.is_none()) {
                return Err(Verdict::Drop(role, role.lost()));
            }
            let connecting = Role::BOTH.into_iter().find(|role| accepted[role.other() as usize]);
            return self.wait_for(cx, connecting, false, &options);
        }
        let (progress, produced) = self.exchange(cx, client, &options, produced)?;
        if let Progress::Behind(role) = progress
            && self.leg(role).has_ended()
        {
            return Err(Verdict::Drop(role, role.lost()));
        }
        if progress == Progress::Even {
            self.close_together(cx, client)?;
        }
        let awaited = self.laggard(cx, progress, &options);
        // A throttled standby must halve its lag, so mere progress does not restart its wait.
        let restarts = |role| produced[role as usize] && !(role == Role::Standby && self.throttled);
        self.wait_for(cx, awaited, awaited.is_some_and(restarts), &options)
    }

    /// Moves and compares as much data as possible. Returns the result, and which backends have produced output.
    fn exchange(
        &mut self,
        cx: &mut RelayContext<'_>,
        client: u32,
        options: &StandbySettings,
        mut produced: [bool; 2],
    ) -> Result<(Progress, [bool; 2]), Verdict> {
        let blocks = &cx.shared.buffers.blocks;
        let is_memory_low = blocks.free() < blocks.allowance() / 4;
        let mut max_lag = options.max_lag_bytes as usize;
        if is_memory_low {
            max_lag = max_lag.min(LOW_MEMORY_LAG_BYTES);
        }

        let validators = options.is_stateless;
        let differs = |cause| match cause {
            ReplayCause::Memory => Verdict::Drop(Role::Standby, cause),
            _ => Verdict::Differ(cause),
        };
        loop {
            let progress = with_sink(cx, client, &mut self.comparison, |comparison, sink| {
                comparison.compare(sink, validators)
            });
            let progress = progress.map_err(differs)?;
            self.update_throttle(cx, max_lag);

            let delivers_ahead = progress == Progress::Behind(Role::Standby)
                && !options.waits_for_both
                && !self.throttled;
            if delivers_ahead {
                with_sink(cx, client, &mut self.comparison, |comparison, sink| {
                    comparison.deliver_ahead(sink, max_lag)
                })
                .map_err(differs)?;
                self.update_throttle(cx, max_lag);
            }

            // The comparison may have made room for output that was left in a receive queue.
            let more = Role::BOTH.map(|role| self.collect_output(cx, client, role));
            if more == [false; 2] {
                self.forward_to_both(cx, client, false)
                    .map_err(|(role, cause)| Verdict::Drop(role, cause))?;
                return Ok((progress, produced));
            }
            produced = [produced[0] || more[0], produced[1] || more[1]];
        }
    }

    /// Pauses the client when the standby's lag exceeds `max_lag` in either direction, until the lag has halved.
    fn update_throttle(&mut self, cx: &RelayContext<'_>, max_lag: usize) {
        let queued = self.legs.map(|leg| Some(cx.slots.tcb(leg.id?)?.send.len() as usize));
        let unread =
            queued[1].zip(queued[0]).map_or(0, |(standby, active)| standby.saturating_sub(active));
        let lag = unread.max(self.comparison.unverified_len());
        self.throttled = lag > if self.throttled { max_lag / 2 } else { max_lag };
    }

    /// Forwards the end of the output once both backends have ended at the same point.
    fn close_together(&mut self, cx: &mut RelayContext<'_>, client: u32) -> Result<(), Verdict> {
        let ids = || self.legs.iter().filter_map(|leg| leg.id);
        // The idle timeout closes each leg separately, but the backends must see the same input.
        if ids().any(|id| cx.slots.has(id, TcbFlags::CLOSING)) {
            ids().for_each(|id| send_fin(cx, id));
        }
        let [active, standby] = self.legs;
        if !active.has_ended() || !standby.has_ended() {
            return Ok(());
        }
        if ids().next().is_none() {
            let failed =
                Role::BOTH.into_iter().find(|role| self.leg(role.other()).failure.is_none());
            return Err(
                match failed.filter(|_| active.failure.is_some() != standby.failure.is_some()) {
                    Some(role) => Verdict::Drop(role, role.lost()),
                    None => Verdict::Keep(Role::Active),
                },
            );
        }
        // The legs stay attached, because the client may send more data.
        self.flush_output(cx, client, if active.fin { Role::Active } else { Role::Standby });
        cx.slots.set_end_reason(client, EndReason::BackendClosed);
        send_fin(cx, client);
        Ok(())
    }

    /// Returns the backend that must be dropped unless the situation changes in time.
    fn laggard(
        &self,
        cx: &mut RelayContext<'_>,
        progress: Progress,
        options: &StandbySettings,
    ) -> Option<Role> {
        let [active, standby] = self.legs;
        let is_down =
            standby.id.and_then(|id| cx.counts_of(id, id)).is_some_and(|counts| counts.down);
        let ending = self.legs.map(|leg| (leg.failure.is_some(), leg.has_ended()));
        let queue = |id: Option<u32>| cx.slots.tcb(id?).map(|tcb| tcb.send.len());
        match progress {
            Progress::Behind(role) if self.leg(role.other()).failure.is_some() => {
                Some(role.other())
            }
            Progress::Behind(Role::Active) => Some(Role::Active),
            Progress::Behind(Role::Standby) => {
                let is_needed = self.throttled || options.waits_for_both || active.fin || is_down;
                is_needed.then_some(Role::Standby)
            }
            // Backends may stop reading while the client does not read their output.
            Progress::Blocked => None,
            Progress::Even if ending[0] != ending[1] => {
                Some(Role::BOTH[usize::from(ending[0] < ending[1])])
            }
            Progress::Even if self.throttled => Some(Role::Standby),
            Progress::Even => {
                let is_stuck = |id| {
                    cx.slots.tcb(id).is_some_and(|tcb| tcb.unsent() > 0 || tcb.rtt.backoff() > 0)
                };
                (active.id.is_some_and(is_stuck) && queue(standby.id) == Some(0))
                    .then_some(Role::Active)
            }
        }
    }

    /// Starts, continues or ends the wait for a backend. Fails if the wait has lasted too long.
    fn wait_for(
        &mut self,
        cx: &mut RelayContext<'_>,
        role: Option<Role>,
        restarts: bool,
        options: &StandbySettings,
    ) -> Result<(), Verdict> {
        let ongoing = self.awaited.filter(|(awaited, _)| Some(*awaited) == role && !restarts);
        self.awaited = ongoing.or(role.map(|role| (role, cx.now)));
        let Some((role, since)) = self.awaited else { return Ok(()) };
        let mut until = since.plus_us(options.wait_us);
        // An idle backend on a failed host looks like a healthy one, so it must respond before it replaces the other.
        let has_ended = self.leg(role).has_ended();
        let other = self.leg(role.other()).id.and_then(|id| Some((id, cx.slots.leg(id)?)));
        let silent = other.filter(|(_, (tcb, _))| has_ended && tcb.active_at < since);
        if until <= cx.now {
            let role = if silent.is_some() { role.other() } else { role };
            let cause = if has_ended { role.lost() } else { role.stalled() };
            return Err(Verdict::Drop(role, cause));
        }
        if let Some((id, (tcb, relay))) = silent {
            until = until.min(cx.now.plus_us(options.wait_us / PROBE_INTERVALS));
            if std::mem::take(&mut relay.timer_fired) {
                tcb.set(TcbFlags::PROBE);
                wake(cx, id);
            }
        }
        // The timer of a leg that is still connecting is its connect timeout.
        let id = self.leg(role.other()).id.or(self.leg(role).id);
        if let Some((id, tcb)) = id.and_then(|id| Some((id, cx.slots.tcb_mut(id)?)))
            && until < tcb.deadlines.service
        {
            tcb.deadlines.service = until;
            wake(cx, id);
        }
        Ok(())
    }

    /// After the loss of the active backend, verifies the standby's output until it is in step with the client.
    fn catch_up(&mut self, cx: &mut RelayContext<'_>, client: u32) -> Result<(), Verdict> {
        let validators = mirror_options(cx, client).is_some_and(|options| options.is_stateless);
        let is_aligned = loop {
            let is_aligned = with_sink(cx, client, &mut self.comparison, |comparison, sink| {
                comparison.compare(sink, validators)?;
                comparison.realign(sink)
            });
            let reset = |cause| match cause {
                ReplayCause::Memory => Verdict::Reset(EndReason::Limit),
                _ => Verdict::Differ(cause),
            };
            if is_aligned.map_err(reset)? || !self.collect_output(cx, client, Role::Standby) {
                break is_aligned == Ok(true);
            }
        };
        if is_aligned {
            return Err(Verdict::Keep(Role::Standby));
        }
        let (standby, is_full) = (
            *self.leg(Role::Standby),
            with_sink(cx, client, &mut self.comparison, |_, sink| sink.is_full()),
        );
        if standby.has_ended() && !is_full {
            if self.comparison.unverified_len() > 0
                && self.owes_response(Role::Standby, Role::Standby.lost())
            {
                let pool = cx.slots.pool_of(client).unwrap_or(usize::MAX);
                mark_behind(cx, pool, standby.backend, Role::Standby.lost());
            }
            return Err(Verdict::Reset(standby.failure.unwrap_or(EndReason::Diverged)));
        }
        self.throttled = false;
        self.forward_to_both(cx, client, false).map_err(|_| Verdict::Reset(EndReason::Limit))
    }

    /// Ends the protection of a client, and resets the connection to one of its backends.
    fn drop_role(
        &mut self,
        cx: &mut RelayContext<'_>,
        client: u32,
        role: Role,
        cause: ReplayCause,
    ) {
        set_protection(cx, client, Protection::Unprotected(cause));
        self.guard_dropped(cx, client, role, cause);
        self.abort_role(cx, client, role);
        self.promoted = role == Role::Active;
        if let Some((_, relay)) = cx.slots.leg(client) {
            relay.backend = Some(self.leg(role.other()).backend);
        }
        if let Some(leg) = self.leg(role.other()).id {
            cx.note_flow(leg);
        }
    }

    /// Resets a backend's connection, so that the backend cannot mistake partial data for the complete stream.
    fn abort_role(&mut self, cx: &mut RelayContext<'_>, owner: u32, role: Role) {
        self.comparison.output(role).clear(&mut cx.shared.buffers.blocks);
        self.detach_role(cx, owner, role).into_iter().for_each(|id| cx.abort(id));
    }

    /// Turns the relay into an ordinary relay to the remaining backend, or ends it if that backend has closed.
    fn keep_only(mut self, cx: &mut RelayContext<'_>, client: u32, role: Role) {
        let leg = *self.leg(role);
        // If neither backend has accepted the connection or sent anything, the relay tries again.
        let retries = !self.started && self.comparison.output(role).is_empty();
        if leg.id.is_some() || !retries {
            self.flush_output(cx, client, role);
        }
        transition(cx, client, Transition::EndStandby(self));
        wake(cx, client);
        match leg.id {
            Some(id) => wake(cx, id),
            None if retries => {}
            None if leg.fin => end_client(cx, client, true, EndReason::BackendClosed),
            None => end_client(cx, client, false, leg.failure.unwrap_or_default()),
        }
    }

    /// Ends both legs after the client has ended. Each one delivers the client's remaining data first.
    fn end(mut self, cx: &mut RelayContext<'_>, client: u32) {
        for role in Role::BOTH {
            self.collect_output(cx, client, role);
        }
        if !self.started {
            for role in Role::BOTH {
                self.abort_role(cx, client, role);
            }
        }
        while let Err((role, cause)) = self.forward_to_both(cx, client, true) {
            self.drop_role(cx, client, role, cause);
        }
        self.settle_last_input(cx, client);

        // A stateful standby stays open until it has produced all that the client has received.
        self.drain_role(cx, client, Role::Active);
        let is_stateful = cx.slots.pool_of(client).is_some_and(|pool| is_stateful(cx, pool));
        let owes_output = is_stateful && self.comparison.unverified_len() > 0;
        let awaited_leg = if owes_output { self.leg(Role::Standby).id } else { None };
        if awaited_leg.is_none() {
            self.drain_role(cx, client, Role::Standby);
        }
        if let Some((_, relay)) = cx.slots.leg(client) {
            relay.detach();
        }

        if let Some(id) = awaited_leg
            && let Some((_, relay)) = cx.slots.leg(id)
        {
            relay.other = NONE;
            self.awaited = None;
            self.comparison.output(Role::Active).clear(&mut cx.shared.buffers.blocks);
            transition(cx, client, Transition::PassMirror(id));
            self.await_standby(cx, id);
        } else {
            transition(cx, client, Transition::EndStandby(self));
        }
    }

    /// After the client has ended, drops a backend if it is the only one that has failed. If
    /// neither is ahead and both lack the client's last data, links their legs as twins instead.
    #[inline(always)]
    fn settle_last_input(&mut self, cx: &mut RelayContext<'_>, client: u32) {
        let is_undecided =
            self.comparison.is_level() && Role::BOTH.iter().all(|role| self.lacks_input(cx, *role));
        if is_undecided {
            // It is not known yet whether either backend takes the last data.
            for role in Role::BOTH {
                let Some(id) = self.leg(role).id else { continue };
                let twin = self.leg(role.other()).id.map_or(Twin::Failed, Twin::Draining);
                cx.replays.standbys.entry(id).twin = Some(twin);
            }
            return;
        }

        let is_only_failure = |role: &Role| {
            self.leg(*role).failure.is_some() && self.leg(role.other()).failure.is_none()
        };
        if !self.promoted
            && let Some(role) = Role::BOTH.into_iter().find(is_only_failure)
        {
            self.drop_role(cx, client, role, role.lost());
        }
    }

    /// Keeps the standby's leg open after its client has ended, until the standby has produced everything that the
    /// client received. Otherwise, it could miss a write whose success the active backend has reported.
    fn await_standby(mut self, cx: &mut RelayContext<'_>, id: u32) {
        let pool = cx.slots.pool_of(id).unwrap_or(usize::MAX);
        let role = Role::Standby;

        let mut failure = None;
        let mut produced = false;
        // An earlier turn may have left output that has not been compared.
        let mut has_leftover = !self.comparison.output(role).is_empty();
        while failure.is_none() && self.comparison.unverified_len() > 0 {
            let is_new = self.collect_output(cx, id, role);
            if !has_leftover && !is_new {
                break;
            }
            has_leftover = false;
            let progress = with_sink(cx, id, &mut self.comparison, |comparison, sink| {
                comparison.compare(sink, false)
            });
            failure = progress.err();
            produced |= is_new;
        }

        // A comparison that has reached the work limit continues in the leg's next turn.
        if failure.is_none() && cx.replays.work.ends_turn() && self.leg(role).id.is_some() {
            return cx.replays.standbys.put_mirror(id, self);
        }

        let is_behind = failure.is_none() && self.comparison.unverified_len() > 0;
        if is_behind && let Some(options) = mirror_options(cx, id) {
            let has_timed_out = self.wait_for(cx, Some(role), produced, &options).is_err();
            if self.leg(role).has_ended() {
                failure = Some(role.lost());
            } else if has_timed_out {
                failure = Some(role.stalled());
            } else {
                return cx.replays.standbys.put_mirror(id, self);
            }
        }

        if let Some(cause) = failure {
            if cause != role.lost() && cause != role.stalled() {
                mark_all(cx, pool, cause);
            } else if self.owes_response(role, cause) {
                mark_behind(cx, pool, self.leg(role).backend, cause);
            }
            self.abort_role(cx, id, role);
        }
        self.drain_role(cx, id, role);
        transition(cx, id, Transition::EndStandby(self));
    }

    /// Detaches a backend's leg, which ends like the client did once it has sent its queued data.
    fn drain_role(&mut self, cx: &mut RelayContext<'_>, owner: u32, role: Role) {
        let leg = self.detach_role(cx, owner, role).and_then(|id| cx.slots.leg(id));
        let Some((tcb, relay)) = leg else { return };
        relay.backend = self.has_input.then_some(self.leg(role).backend);
        if !tcb.has(TcbFlags::CLOSING) {
            relay.detach_for_reset();
        }
    }
}

fn send_fin(cx: &mut RelayContext<'_>, id: u32) {
    if let Some(tcb) = cx.slots.tcb_mut(id).filter(|tcb| !tcb.has(TcbFlags::CLOSING)) {
        tcb.set(TcbFlags::CLOSING);
        wake(cx, id);
    }
}
