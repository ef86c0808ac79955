//! Detects and handles the loss of a covered relay's backend. When a backend process is killed, its kernel sends a FIN.
//! A FIN therefore counts as a loss, but only at a point where a healthy backend would not close.
//!
//! | how the backend leg ends | action |
//! |---|---|
//! | with an outstanding request | connect to another backend immediately |
//! | between two requests | connect to another backend on the next request, or send a FIN after [`PARKED_US`] |
//! | with a FIN during a response that has no length | end like an ordinary relay |
//! | with a FIN or RST after the client's FIN | end like an ordinary relay, since that FIN often cancels the request |
//! | after the last response | end like an ordinary relay |

use super::table::Covered;
use super::transfer::is_closed;
use super::{Coverage, ReplayCause};
use crate::connections::NONE;
use crate::pool::{Attempt, Choice, RetryRules};
use crate::relay::RelayContext;
use crate::relay::opening::age_ms;
use crate::relay::replay::transfer::forward_responses;
use crate::relay::replay::{backend_leg, drop_journal, end_coverage, replay_limits};
use crate::service::relay::{EndReason, Phase, Relay, Side};
use crate::settings::Replay;
use crate::tcp::tcb::TcbFlags;
use crate::tcp::timers::NEVER;

/// Maximum number of failovers without new data for the client. The request itself may be crashing the backends.
const MAX_LOSSES: u8 = 3;
/// Maximum number of failovers per request, regardless of progress.
const MAX_FAILOVERS: u8 = 7;
/// How long an idle client connection is kept open after its backend connection has ended.
const PARKED_US: u64 = 10_000_000;
/// Idle time after which a backend with an outstanding request is probed. Linux responds to two probes per second.
const PROBE_US: u64 = 1_000_000;
/// Number of unacknowledged probes after which a backend is lost. One suffices if it is failing its health checks.
const MAX_PROBES: u8 = 4;
/// A backend's catch-up rate is evaluated only after `max_pause_us / RATE_CHECK_DIVISOR` has elapsed.
const RATE_CHECK_DIVISOR: u64 = 5;

/// Handles the end of a covered relay's leg. Runs before the leg is detached as in an ordinary relay.
#[inline(never)]
pub(in crate::relay) fn detach_replay(cx: &mut RelayContext<'_>, client: u32, id: u32) {
    let Some(backend) = backend_leg(cx, client, id) else { return };
    if id == client {
        drop_journal(cx, client);
    } else if cx.slots.has(backend, TcbFlags::ACCEPTED) {
        forward_responses(cx, client, backend, true);
        handle_backend_loss(cx, client, backend);
    }
}

/// Decides whether to fail over, end coverage or close the client after a backend's last byte.
pub(super) fn handle_backend_loss(cx: &mut RelayContext<'_>, client: u32, backend: u32) {
    let Some(Covered { status, journal, .. }) = cx.replays.covered(client) else { return };
    let Some((client_tcb, backend_tcb)) = cx.slots.pair_mut(client, backend) else { return };
    let fin = backend_tcb.has(TcbFlags::FIN_RECEIVED);
    let client_done = client_tcb.has(TcbFlags::INPUT_ENDED) && client_tcb.recv.is_empty();
    let idle_timeout = backend_tcb.has(TcbFlags::CLOSING) && !client_done;
    let is_canceled = client_done && (fin || !backend_tcb.has(TcbFlags::RESET));
    let idle = journal.is_idle();
    let behind = journal.is_behind();

    // An expected end needs no failover; see the table at the top of this file.
    if idle && client_done && !fin {
        drop_backend(cx, client, backend);
        return end_client(cx, client, true, EndReason::ClientClosed);
    }
    let ends_normally = !behind && (fin && journal.may_end_here() || is_canceled || idle_timeout);
    if ends_normally {
        return drop_journal(cx, client);
    }

    let differs = std::mem::take(&mut status.differs);
    let is_exhausted = status.losses >= MAX_LOSSES || !idle && journal.failovers() >= MAX_FAILOVERS;
    if is_exhausted {
        // An ordinary relay cannot continue with a backend that is out of step with the client.
        if behind {
            return give_up(cx, client, EndReason::BackendReset, ReplayCause::TooManyBackends);
        }
        return end_coverage(cx, client, Coverage::Uncovered, ReplayCause::TooManyBackends);
    }

    journal.rewind();
    status.losses += 1;
    status.failing_over = true;
    status.parked = idle;
    status.probes = 0;
    status.skipping_since = None;
    status.waited_ms = status.waited_ms.or(cx.slots.relay(client).map(|leg| leg.waited_ms));

    let round = if differs {
        // The current round continues, so that it ends if every backend's response differs.
        cx.slots.relay(client).map(|relay| relay.attempt.begun())
    } else if fin && idle {
        // The backend may merely have closed an idle connection, so it remains eligible.
        None
    } else {
        cx.slots.backend_of(client, backend).map(|(_, lost)| Attempt::after_trying(lost))
    };
    let round = round.filter(|round| has_next_backend(cx, client, backend, *round));
    if differs && round.is_none() {
        return give_up(cx, client, EndReason::Diverged, ReplayCause::Body);
    }

    drop_backend(cx, client, backend);
    prepare_reconnect(cx, client, round.unwrap_or_default(), idle);
}

/// Returns whether the pool has a backend that `round` has not tried yet.
fn has_next_backend(cx: &RelayContext<'_>, client: u32, backend: u32, round: Attempt) -> bool {
    let Some((pool, _)) = cx.slots.backend_of(client, backend) else { return false };
    cx.pools[pool].next_in_round(round, RetryRules::default()) != Choice::Unavailable
}

/// Makes a client's next attempt continue `round`. An `idle` client is parked until then.
fn prepare_reconnect(cx: &mut RelayContext<'_>, client: u32, round: Attempt, idle: bool) {
    let Some((tcb, relay)) = cx.slots.leg(client) else { return };
    relay.attempt = round;
    relay.waited_ms = age_ms(tcb, cx.now);
    if idle {
        relay.phase = Phase::Pausing;
        tcb.deadlines.service = cx.now.plus_us(PARKED_US);
    }
}

/// Detaches and ends the backend leg, but keeps the client connection open.
pub(in crate::relay) fn drop_backend(cx: &mut RelayContext<'_>, client: u32, backend: u32) {
    // Enqueue the client first, so that it takes precedence over the clients in the pool's queue.
    cx.enqueue(client);
    detach_backend(cx, backend);
    if let Some((_, relay)) = cx.slots.leg(client) {
        relay.other = NONE;
    }
    let Some(tcb) = cx.slots.tcb_mut(backend) else { return };
    cx.shared.buffers.blocks.charge_to(tcb.service);
    tcb.recv.clear(&mut cx.shared.buffers.blocks);
    if is_closed(tcb) {
        return;
    }
    // Without HTTP framing, a FIN would make the backend mistake partial client data for the complete stream.
    let framed =
        cx.replays.journal(client).is_some_and(|journal| journal.protocol() == Replay::Http);
    if tcb.has(TcbFlags::INPUT_ENDED) && (framed || tcb.has(TcbFlags::CLOSING)) {
        tcb.set(TcbFlags::CLOSING);
        cx.enqueue(backend);
    } else {
        cx.abort(backend);
    }
}

/// Detaches a backend leg from its client, and releases its share of the backend's connection limit.
pub(super) fn detach_backend(cx: &mut RelayContext<'_>, leg: u32) {
    cx.counts_of(leg, leg).into_iter().for_each(|counts| counts.connections -= 1);
    if let Some((pool, _)) = cx.slots.backend_of(leg, leg) {
        cx.wake_first(pool);
    }
    if let Some((tcb, relay)) = cx.slots.leg(leg) {
        relay.detach();
        tcb.deadlines.service = NEVER;
    }
}

/// Returns whether a client that has lost its backend needs a new one now.
#[cold]
pub(in crate::relay) fn needs_backend(cx: &mut RelayContext<'_>, client: u32) -> bool {
    let Some(Covered { status, journal, .. }) = cx.replays.covered(client) else {
        // The journal is gone because the client connection can no longer send data.
        end_client(cx, client, true, EndReason::Limit);
        return false;
    };
    let Some((tcb, relay)) = cx.slots.leg(client) else { return false };
    if status.parked && journal.is_idle() && tcb.recv.is_empty() {
        if relay.timer_fired || tcb.has(TcbFlags::INPUT_ENDED) {
            end_client(cx, client, true, EndReason::BackendClosed);
        }
        return false;
    }
    if relay.pool().is_none() {
        give_up(cx, client, EndReason::NoBackend, ReplayCause::NoBackend);
        return false;
    }
    // The data of a lost backend is queued even beyond the send buffer limit. Wait for it to drain, or each further
    // backend could add the same amount for a client that is not reading.
    let limit = cx.config.services[usize::from(tcb.service)].send_buffer_bytes;
    if tcb.send.len() > u64::from(limit) {
        (status.parked, relay.phase) = (true, Phase::Pausing);
        return false;
    }
    if std::mem::take(&mut status.parked) {
        (relay.phase, relay.timer_fired, tcb.deadlines.service) = (Phase::Attached, false, NEVER);
        relay.waited_ms = age_ms(tcb, cx.now);
    }
    true
}

/// Resets a client connection that no backend can resume. If a backend's response differed, that difference is
/// recorded instead of `cause`.
pub(in crate::relay) fn give_up(
    cx: &mut RelayContext<'_>,
    client: u32,
    reason: EndReason,
    cause: ReplayCause,
) {
    let difference = cx.replays.covered(client).and_then(|covered| covered.status.cause);
    let (coverage, reason) = if difference.is_some() {
        (Coverage::Diverged, EndReason::Diverged)
    } else {
        (Coverage::Uncovered, reason)
    };
    end_coverage(cx, client, coverage, difference.unwrap_or(cause));
    if let Some(backend) = cx.slots.relay(client).and_then(Relay::other) {
        drop_backend(cx, client, backend);
    }
    end_client(cx, client, false, reason);
}

/// Ends a client that has no backend, by sending a FIN or a RST after its queued data.
pub(super) fn end_client(cx: &mut RelayContext<'_>, client: u32, fin: bool, reason: EndReason) {
    cx.leave_queue(client);
    drop_journal(cx, client);
    cx.slots.set_end_reason(client, reason);
    let Some((tcb, relay)) = cx.slots.leg(client) else { return };
    tcb.deadlines.service = NEVER;
    if fin {
        relay.timer_fired = false;
        tcb.set(TcbFlags::CLOSING);
        relay.detach();
    } else {
        relay.detach_for_reset();
    }
    cx.end_detached(client);
}

/// Starts the probe timer for a backend from which a response or FIN is expected. During a download no data is in
/// flight to the backend, so retransmission timeouts cannot detect that its host has failed.
pub(super) fn arm_probe_timer(cx: &mut RelayContext<'_>, client: u32, backend: u32) {
    let closing = cx.slots.has(backend, TcbFlags::CLOSING);
    let expects_reply =
        cx.replays.journal(client).is_some_and(|journal| closing || !journal.is_idle());
    let Some((tcb, relay)) = cx.slots.leg(backend) else { return };
    let backend_is_open = relay.is_attached(Side::Backend) && !tcb.has(TcbFlags::FIN_RECEIVED);
    if expects_reply && backend_is_open && tcb.deadlines.service == NEVER {
        tcb.deadlines.service = cx.now.plus_us(PROBE_US);
    }
}

/// If the probe timer has fired, probes or resets an unresponsive backend, and aborts a catch-up that is too slow.
pub(super) fn check_backend(cx: &mut RelayContext<'_>, client: u32, backend: u32) {
    if !cx.slots.leg(backend).is_some_and(|(_, relay)| std::mem::take(&mut relay.timer_fired)) {
        return;
    }
    let max_pause_us = replay_limits(cx, client).max_pause_us;
    let down = cx.counts_of(client, backend).is_some_and(|counts| counts.down);
    let Some(Covered { status, journal, .. }) = cx.replays.covered(client) else { return };
    let Some(tcb) = cx.slots.tcb_mut(backend).filter(|tcb| !is_closed(tcb)) else { return };
    // Timers can fire late, so the response to the last probe may be older than the probe interval.
    let silent_us = cx.now.since_us(tcb.active_at);
    if silent_us < PROBE_US * (u64::from(status.probes) + 1) {
        status.probes = 0;
    }
    let skipping_us = status.skipping_since.map_or(0, |since| cx.now.since_us(since));
    let (skipped, len) = journal.catching_up().unwrap_or_default();
    let would_exceed =
        u128::from(skipping_us) * u128::from(len) > u128::from(max_pause_us) * u128::from(skipped);
    if status.probes >= if down { 1 } else { MAX_PROBES } {
        tcb.reset();
    } else if skipping_us >= max_pause_us / RATE_CHECK_DIVISOR && would_exceed {
        give_up(cx, client, EndReason::BackendReset, ReplayCause::Pause);
    } else if silent_us >= PROBE_US {
        status.probes += 1;
        tcb.set(TcbFlags::PROBE);
    }
}
