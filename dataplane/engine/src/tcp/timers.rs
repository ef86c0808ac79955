//! Connection timers. A connection has several deadlines, but only one timer wheel entry, for the earliest of them. The
//! entry is moved only when an earlier deadline is set. If it fires when nothing is due, it is rearmed.

use crate::buffer::Chain;
use crate::service::ServiceState;
use crate::settings::{ServiceKind, Settings, TcpConfig};
use crate::shard::{LOSS_RECOVERY_US, MAX_EXCUSED_US};
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::tcp::stream::{Event, dispatch};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{Context, State, ack, backend_cookie, path, recovery, silence, tls};
use crate::time::Instant;
use crate::tls::TlsFailure;

/// How long the peer has to respond to our FIN after an idle timeout.
const IDLE_CLOSE_TIMEOUT_US: u64 = 10_000_000;
/// How long a backend may leave acknowledged data unread, if that exceeds the idle timeout.
const DELIVERY_TIMEOUT_US: u64 = 600_000_000;
/// The deadline of a timer that is not running.
pub(crate) const NEVER: Instant = Instant::from_micros(u64::MAX);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Deadlines {
    /// The retransmission timer, or the persist timer if nothing is in flight.
    pub retransmit: Instant,
    /// The RACK reordering timer if `TcbFlags::RACK_TIMER` is set, or else the tail loss probe timer.
    pub loss: Instant,
    /// The delayed ACK timer.
    pub ack: Instant,
    /// The timer set by the service.
    pub service: Instant,
    /// The keepalive, idle, FIN-WAIT-2 or TIME-WAIT timer.
    pub liveness: Instant,
    /// The time at which the connection's timer wheel entry fires.
    pub armed: Instant,
}

impl Default for Deadlines {
    fn default() -> Self {
        Deadlines {
            retransmit: NEVER,
            loss: NEVER,
            ack: NEVER,
            service: NEVER,
            liveness: NEVER,
            armed: NEVER,
        }
    }
}

impl Deadlines {
    #[inline]
    pub(crate) fn earliest(&self) -> Instant {
        self.retransmit.min(self.loss).min(self.ack).min(self.service).min(self.liveness)
    }
}

impl Snapshot for Deadlines {
    fn save(&self, out: &mut Writer<'_>) {
        for at in [self.retransmit, self.loss, self.ack, self.service, self.liveness, self.armed] {
            out.u64(at.as_micros());
        }
    }

    fn restore(input: &mut Reader<'_>) -> Result<Deadlines, SnapshotError> {
        let mut at = || input.u64("deadline").map(Instant::from_micros);
        let (retransmit, loss, ack) = (at()?, at()?, at()?);
        let (service, liveness, armed) = (at()?, at()?, at()?);
        Ok(Deadlines { retransmit, loss, ack, service, liveness, armed })
    }
}

/// Handles all timers that have expired by the time of this step.
pub(crate) fn fire(tcb: &mut Tcb, service: &mut ServiceState, cx: &mut Context<'_>) {
    let now = cx.now;
    if tcb.deadlines.ack <= now {
        tcb.deadlines.ack = NEVER;
        tcb.ack_now();
    }
    if tcb.deadlines.loss <= now {
        fire_loss_timer(tcb, cx);
    }
    if tcb.deadlines.retransmit <= now {
        fire_retransmit_timer(tcb, cx);
    }
    if tcb.deadlines.service <= now {
        fire_service_timer(tcb, service, cx);
    }
    if tcb.deadlines.liveness <= now {
        tcb.deadlines.liveness = NEVER;
        liveness_timeout(tcb, service, cx);
    }
}

/// Handles the deadline that RACK's reordering timer shares with the tail loss probe.
#[inline(always)]
fn fire_loss_timer(tcb: &mut Tcb, cx: &mut Context<'_>) {
    tcb.deadlines.loss = NEVER;

    if tcb.has(TcbFlags::RACK_TIMER) {
        ack::reordering_timeout(tcb, cx);
    } else {
        tcb.set(TcbFlags::TAIL_PROBE);
        // RFC 8985 7.2: the probe is due no later than the RTO, and replaces it if both expire
        // together.
        if tcb.deadlines.retransmit <= cx.now {
            tcb.deadlines.retransmit = cx.now.plus_us(tcb.rtt.rto_us(&cx.config.tcp));
        }
    }
}

/// Handles the deadline that the retransmission timer shares with the persist timer.
#[inline(always)]
fn fire_retransmit_timer(tcb: &mut Tcb, cx: &mut Context<'_>) {
    // A timer that expired during the outage does not indicate loss.
    let expired_in_outage = cx.shared.took_over_at.is_some_and(|at| tcb.deadlines.retransmit <= at);
    tcb.deadlines.retransmit = NEVER;

    if expired_in_outage {
        tcb.set(TcbFlags::KICK);
    } else if tcb.has(TcbFlags::SLOW_READER) {
        // The wait is not the peer's fault, so the timer only starts again.
        tcb.deadlines.retransmit = cx.now.plus_us(cx.config.tcp.max_rto_us);
    } else {
        if tcb.sent.count > 0 {
            retransmission_timeout(tcb, cx);
        } else {
            persist_timeout(tcb, cx);
        }
        tcb.deadlines.liveness = tcb.deadlines.liveness.min(silence::next_check(tcb, cx));
    }
}

/// Handles the deadline that the service's timer shares with the TLS handshake's timeout.
#[inline(always)]
fn fire_service_timer(tcb: &mut Tcb, service: &mut ServiceState, cx: &mut Context<'_>) {
    let expired_in_outage = cx.shared.took_over_at.is_some_and(|at| tcb.deadlines.service <= at);
    tcb.deadlines.service = NEVER;

    if expired_in_outage && tcb.state == State::SynSent {
        // The kick has just retransmitted the SYN to the backend, so allow time for a reply.
        tcb.deadlines.service = cx.now.plus_us(cx.config.tcp.initial_rto_us);
    } else if tcb.state == State::SynSent && is_excused_by_frame_loss(tcb, service, cx) {
        // The retransmission timer has backed off, and could miss the end of the overload.
        tcb.set(TcbFlags::KICK);
        tcb.deadlines.service = cx.now.plus_us(cx.config.tcp.initial_rto_us);
    } else if tcb.has(TcbFlags::HANDSHAKING) {
        time_out_handshake(tcb, cx);
    } else if tcb.state != State::Closed || matches!(service, ServiceState::Relay(_)) {
        // The closed client of a relay may still be waiting for a backend.
        dispatch(Event::Timer, tcb, service, cx, &[]);
    }
}

/// Fails a TLS handshake, unless the client is waiting for this node.
#[cold]
fn time_out_handshake(tcb: &mut Tcb, cx: &mut Context<'_>) {
    match cx.shared.tls.handshake(tcb.slot) {
        Some(handshake) if handshake.is_ready => {
            tcb.deadlines.service = cx.now.plus_us(handshake.options.handshake_us);
        }
        _ => tls::fail(tcb, cx, TlsFailure::Timeout),
    }
}

/// Returns whether a relay's connect timeout is extended because the node may have dropped the reply.
#[cold]
fn is_excused_by_frame_loss(tcb: &Tcb, service: &ServiceState, cx: &Context<'_>) -> bool {
    let ServiceState::Relay(relay) = service else { return false };
    let pool = relay.pool().and_then(|pool| cx.config.pools.get(pool));
    let max_us = pool.map_or(0, |pool| pool.connect_timeout_us) + MAX_EXCUSED_US;

    cx.shared.frame_loss_at.is_some_and(|at| cx.now.since_us(at) < LOSS_RECOVERY_US)
        && cx.now.since_us(tcb.opened_at) < max_us
}

/// Handles a retransmission timeout (RFC 6298 5.4 to 5.6, RFC 5681 3.1).
fn retransmission_timeout(tcb: &mut Tcb, cx: &mut Context<'_>) {
    let config = &cx.config.tcp;
    if retries(tcb) >= max_retries(tcb, config) {
        return give_up(tcb, cx);
    }
    cx.shared.counters.timeouts += 1;
    if tcb.state == State::SynSent {
        // RFC 3168 6.1.1.1: the path may drop SYNs that request ECN, so retry without it.
        tcb.clear(TcbFlags::ECN);
    }
    if !is_window_closed(tcb) {
        path::on_timeout(tcb, cx);
    }
    recovery::on_timeout(tcb);
    let slab = &mut cx.shared.sent;
    // RFC 2018 8: if the head segment was SACKed but never acknowledged, the peer may have discarded it.
    if tcb.sent.first(slab).is_some_and(|sent| sent.is_sacked()) {
        tcb.sent.clear_sacks(slab);
    }
    tcb.sent.mark_lost(slab, |_| Some(true));
    cx.shared.work.charge(tcb.sent.pass_cost());
    tcb.rack.clear_probe();
    tcb.clear(TcbFlags::TAIL_PROBE);
    tcb.deadlines.loss = NEVER;
    tcb.rtt.back_off();
    tcb.unanswered = tcb.unanswered.saturating_add(u8::from(is_window_closed(tcb)));
    tcb.deadlines.retransmit = cx.now.plus_us(tcb.rtt.rto_us(config));
    if let Some(end) = user_timeout_at(tcb, cx.config) {
        tcb.deadlines.liveness = tcb.deadlines.liveness.min(end);
    }
}

/// Returns the time at which the user timeout aborts a connection with unacknowledged retransmissions (RFC 9293 3.9.1).
/// Returns `None` before the first retransmission.
pub(crate) fn user_timeout_at(tcb: &Tcb, config: &Settings) -> Option<Instant> {
    let timeout_us = config.services[usize::from(tcb.service)].user_timeout_us?;
    if tcb.rtt.backoff() == 0 || tcb.sent.count == 0 || tcb.deadlines.retransmit == NEVER {
        return None;
    }
    let end_us = tcb.deadlines.retransmit.as_micros() + timeout_us;
    Some(Instant::from_micros(end_us.saturating_sub(tcb.rtt.timeouts_us(&config.tcp))))
}

/// Returns the number of timeouts that count toward the retry limit. Timeouts do not count while the peer keeps
/// responding with a zero window (RFC 9293 3.8.6, SHLD-17).
fn retries(tcb: &Tcb) -> u8 {
    if is_window_closed(tcb) { tcb.unanswered } else { tcb.rtt.backoff() }
}

/// Returns whether the peer has closed its window. Used while data is in flight.
fn is_window_closed(tcb: &Tcb) -> bool {
    tcb.snd_wnd == 0 && tcb.state.is_synchronized()
}

/// Returns the number of consecutive timeouts after which the connection is aborted (R2 in RFC 9293 3.8.3).
fn max_retries(tcb: &Tcb, config: &TcpConfig) -> u8 {
    match tcb.state {
        State::SynSent => config.max_syn_retries,
        State::SynReceived if tcb.has(TcbFlags::ACTIVE) => config.max_syn_retries,
        State::SynReceived => config.max_syn_ack_retries,
        _ => config.max_data_retries,
    }
}

/// Handles the persist timer, which runs when the peer's window is too small (RFC 9293 3.8.6.1) or buffers ran out.
fn persist_timeout(tcb: &mut Tcb, cx: &mut Context<'_>) {
    if tcb.unsent() == 0 && !tcb.fin_due() {
        return;
    }
    if tcb.unanswered >= cx.config.tcp.max_data_retries {
        return give_up(tcb, cx);
    }
    if tcb.snd_wnd == 0 {
        tcb.set(TcbFlags::PROBE);
        cx.shared.counters.window_probes += 1;
        tcb.unanswered = tcb.unanswered.saturating_add(1);
        tcb.rtt.back_off();
    } else {
        tcb.set(TcbFlags::SWS_OVERRIDE);
    }
    tcb.deadlines.retransmit = cx.now.plus_us(tcb.rtt.rto_us(&cx.config.tcp));
}

/// Aborts the connection because the peer is unresponsive (R2 in RFC 9293 3.8.3).
fn give_up(tcb: &mut Tcb, cx: &mut Context<'_>) {
    cx.shared.counters.gave_up += 1;
    if tcb.state.is_synchronized() { tcb.reset() } else { tcb.drop_silently() }
}

fn liveness_timeout(tcb: &mut Tcb, service: &ServiceState, cx: &mut Context<'_>) {
    match tcb.state {
        // The TIME-WAIT period has ended (RFC 9293 3.10.8).
        State::TimeWait => tcb.drop_silently(),
        _ if silence::must_yield(tcb, cx) => {
            cx.shared.counters.silent_evictions += 1;
            give_up(tcb, cx);
        }
        // The other leg of the relay is still reading, so the FIN-WAIT-2 timeout does not apply.
        State::FinWait2 if service.is_relayed() => keep_alive(tcb, cx),
        State::FinWait2 => {
            // Data from the peer extends the timeout, but keepalives do not.
            let end = tcb.progress_at.plus_us(cx.config.tcp.fin_wait_2_us);
            if end <= cx.now {
                cx.shared.counters.idle_timeouts += 1;
                return tcb.drop_silently();
            }
            tcb.deadlines.liveness = end;
        }
        State::Closed => {}
        _ if user_timeout_at(tcb, cx.config).is_some_and(|end| end <= cx.now) => give_up(tcb, cx),
        State::SynSent | State::SynReceived => {}
        _ => {
            keep_alive(tcb, cx);
            tcb.deadlines.liveness = tcb.deadlines.liveness.min(silence::next_check(tcb, cx));
        }
    }
}

/// Starts the keepalive and idle timers.
pub(crate) fn arm_liveness_timer(tcb: &mut Tcb, cx: &Context<'_>) {
    let service = cx.service(tcb);
    let keepalive = service.keepalive.map_or(NEVER, |keepalive| {
        let probes = u64::from(tcb.unanswered) * keepalive.interval_us;
        tcb.active_at.plus_us(keepalive.idle_us).plus_us(probes)
    });
    let idle = service.idle_timeout_us.map_or(NEVER, |idle_us| tcb.progress_at.plus_us(idle_us));
    let user = user_timeout_at(tcb, cx.config).unwrap_or(NEVER);
    let output = tls::next_reply_check(tcb, cx).min(backend_cookie::next_repeat(tcb, cx));
    tcb.deadlines.liveness = keepalive.min(idle).min(user).min(output);
}

/// Handles the keepalive (RFC 9293 3.8.4) and idle timeouts.
fn keep_alive(tcb: &mut Tcb, cx: &mut Context<'_>) {
    let service = cx.service(tcb);
    let idle_us = cx.now.since_us(tcb.progress_at);
    if let Some(timeout_us) = service.idle_timeout_us
        && idle_us >= timeout_us
    {
        return close_idle(tcb, cx, idle_us, timeout_us);
    }

    tls::reply_if_due(tcb, cx);
    if backend_cookie::needs_repeated_ack(tcb, cx) {
        tcb.pure_ack_now();
    }

    // The connection may have been active since the timer was armed, which postpones the deadline.
    arm_liveness_timer(tcb, cx);
    if tcb.deadlines.liveness > cx.now {
        return;
    }

    let Some(keepalive) = service.keepalive else { return };
    // While data is in flight, the retransmission timer detects a dead peer.
    if tcb.sent.count > 0 {
        tcb.deadlines.liveness = cx.now.plus_us(keepalive.interval_us);
        return;
    }
    if tcb.unanswered >= keepalive.probes {
        cx.shared.counters.keepalive_timeouts += 1;
        return tcb.reset();
    }

    // The timer is late after a stall or a wait in a queue. Catching up would leave the peer no
    // time to reply.
    let late_us = cx.now.since_us(tcb.deadlines.liveness);
    if late_us > keepalive.interval_us / 2 {
        tcb.active_at = tcb.active_at.plus_us(late_us).min(cx.now);
    }

    tcb.unanswered += 1;
    cx.shared.counters.keepalive_probes += 1;
    tcb.set(TcbFlags::PROBE);
    arm_liveness_timer(tcb, cx);
}

/// Ends a connection that has reached its idle timeout, unless it is still delivering to a backend.
/// An idle peer is sent a FIN, so that it does not try to reuse the connection.
fn close_idle(tcb: &mut Tcb, cx: &mut Context<'_>, idle_us: u64, timeout_us: u64) {
    // A slow reader reopens its window in large steps, and the client may already be gone.
    let is_delivering = matches!(cx.service(tcb).kind, ServiceKind::Relay { .. })
        && tcb.has(TcbFlags::ACTIVE)
        && !tcb.send.is_empty();
    if is_delivering && idle_us < DELIVERY_TIMEOUT_US {
        tcb.deadlines.liveness = cx.now.plus_us(timeout_us);
        return;
    }

    tcb.set(TcbFlags::IDLE);
    // A FIN is of no use if one is already pending, or if it would wait behind stalled data.
    if tcb.has(TcbFlags::CLOSING) || tcb.flight() > 0 || tcb.unsent() > 0 {
        cx.shared.counters.idle_timeouts += u64::from(!tcb.has(TcbFlags::CLOSING));
        return tcb.reset();
    }

    cx.shared.counters.idle_timeouts += 1;
    tcb.set(TcbFlags::CLOSING);
    tcb.deadlines.liveness = cx.now.plus_us(IDLE_CLOSE_TIMEOUT_US);
}

/// Enters or restarts TIME-WAIT (RFC 9293 3.6.1). The receive queue is kept if an external application or the other leg
/// of a relay may still read it.
pub(crate) fn time_wait(tcb: &mut Tcb, cx: &mut Context<'_>) {
    let unread = match cx.service(tcb).kind {
        ServiceKind::External | ServiceKind::Relay { .. } => std::mem::take(&mut tcb.recv),
        _ => Chain::default(),
    };
    release_buffers(tcb, cx);
    tcb.recv = unread;
    let armed = tcb.deadlines.armed;
    tcb.deadlines = Deadlines { armed, ..Deadlines::default() };
    tcb.deadlines.liveness = cx.now.plus_us(2 * cx.config.tcp.msl_us);
}

/// Releases all buffers and scoreboard entries held by the connection.
pub(crate) fn release_buffers(tcb: &mut Tcb, cx: &mut Context<'_>) {
    if tcb.has(TcbFlags::HANDSHAKING | TcbFlags::TLS) {
        tls::release(tcb, cx);
    }
    let shared = &mut *cx.shared;
    tcb.sent.clear(&mut shared.sent);
    tcb.send.clear(&mut shared.buffers);
    tcb.recv.clear(&mut shared.buffers.blocks);
    tcb.assembler.clear(&mut shared.buffers);
}
