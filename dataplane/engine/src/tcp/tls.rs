//! Connects TCP to the TLS record layer. These functions apply only to connections with [`TcbFlags::TLS`].
//!
//! Records can wait for the work budget or for a handshake step. A FIN or RST that follows them is held until they have
//! been processed, as if the network had delayed it. Services and relays therefore always see the data first.

use crate::buffer::{Buffers, Chain};
use crate::digest::Digest;
use crate::retired::Files;
use crate::service::ServiceState;
use crate::tcp::receive::process_due_fin;
use crate::tcp::stream::{Event, dispatch};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::{self, NEVER};
use crate::tcp::{Context, State};
use crate::time::Instant;
use crate::tls::outbound::{Outbound, Plaintext};
use crate::tls::table::{Open, Phase, Sessions};
use crate::tls::{TlsFailure, Version};
use crate::work::Work;

/// How long a TLS 1.2 session may be idle after the client's `close_notify`. RFC 5246 7.2.1 requires an immediate reply,
/// but that would discard the response to the client's last request.
const REPLY_DELAY_US: u64 = 1_000_000;

/// Decrypts in-order payload into the receive queue, and notifies the service.
#[inline(never)]
pub(crate) fn receive(
    tcb: &mut Tcb,
    service: &mut ServiceState,
    cx: &mut Context<'_>,
    bytes: &[u8],
) {
    if tcb.has(TcbFlags::CLOSE_NOTIFIED) || tcb.state == State::Closed {
        return;
    }
    let shared = &mut *cx.shared;
    let Some(Open { inbound, outbound, scratch, .. }) = shared.tls.open(tcb.slot) else { return };
    let queued = tcb.recv.len();
    let pool = &mut shared.buffers.blocks;
    let result = if tcb.has(TcbFlags::DEFERRED) {
        inbound.defer(bytes, pool)
    } else {
        inbound.receive(cx.now, bytes, &mut tcb.recv, (pool, scratch, &mut shared.work))
    };
    let received = match result {
        Ok(received) => received,
        Err(failure) => return fail(tcb, cx, failure),
    };
    outbound.is_update_due |= received.update_requested;
    shared.tls.counts.key_updates += received.key_updates;
    if tcb.recv.len() > queued {
        dispatch(Event::Data, tcb, service, cx, &[]);
    }
    if received.is_deferred {
        tcb.set(TcbFlags::DEFERRED);
    }
    if received.close_notify && tcb.state != State::Closed {
        tcb.set(TcbFlags::CLOSE_NOTIFIED);
        dispatch(Event::Closed, tcb, service, cx, &[]);
        if awaits_reply(tcb, cx) {
            timers::arm_liveness_timer(tcb, cx);
        }
    }
}

/// Like [`receive`], but takes buffered payload and frees it.
#[inline(never)]
pub(crate) fn receive_chain(
    tcb: &mut Tcb,
    service: &mut ServiceState,
    cx: &mut Context<'_>,
    mut chain: Chain,
) {
    let pool = &mut cx.shared.buffers.blocks;
    match cx.shared.tls.open(tcb.slot).filter(|_| !tcb.has(TcbFlags::CLOSE_NOTIFIED)) {
        Some(open) => open.inbound.partial.append(pool, chain),
        None => chain.clear(pool),
    }
    receive(tcb, service, cx, &[]);
}

/// Decrypts deferred records. If none remain, processes a FIN or RST that was held.
pub(crate) fn resume(tcb: &mut Tcb, service: &mut ServiceState, cx: &mut Context<'_>) {
    receive(tcb, service, cx, &[]);
    if !has_backlog(tcb) {
        process_due_fin(tcb, service, cx);
        if tcb.has(TcbFlags::RESET_HELD) && tcb.state != State::TimeWait {
            tcb.drop_silently();
        }
        tcb.clear(TcbFlags::RESET_HELD);
    }
}

/// Returns whether complete records may be waiting for decryption. Applies to any connection.
#[inline]
pub(crate) fn has_backlog(tcb: &Tcb) -> bool {
    tcb.flags.contains(TcbFlags::TLS | TcbFlags::DEFERRED)
}

/// Returns whether unprocessed records may contain data. Applies to any connection. A client cannot send data before
/// the first handshake step has responded to it.
pub(crate) fn may_hold_data(tcb: &Tcb, cx: &Context<'_>) -> bool {
    has_backlog(tcb)
        || tcb.has(TcbFlags::HANDSHAKING)
            && cx.shared.tls.handshake(tcb.slot).is_some_and(|handshake| handshake.steps > 0)
}

/// Turns a FIN that was received during the handshake into a held one, because records may precede it.
pub(crate) fn hold_fin(tcb: &mut Tcb) {
    if tcb.state == State::CloseWait {
        tcb.clear(TcbFlags::FIN_RECEIVED);
        tcb.set(TcbFlags::FIN_AHEAD);
        (tcb.state, tcb.fin_at) = (State::Established, tcb.rcv_nxt - 1);
        (tcb.rcv_nxt, tcb.last_ack) = (tcb.fin_at, tcb.last_ack.min(tcb.fin_at));
    }
}

/// Returns whether a TLS 1.2 client may be waiting for our `close_notify`. One that has also sent a FIN has asked for a
/// half-close.
#[inline]
fn awaits_reply(tcb: &Tcb, cx: &Context<'_>) -> bool {
    tcb.has(TcbFlags::CLOSE_NOTIFIED)
        && !tcb.has(TcbFlags::CLOSING | TcbFlags::FIN_RECEIVED)
        && cx.shared.tls.inbound(tcb.slot).is_some_and(|it| it.version() == Version::Tls12)
}

/// Returns the time of the next call to [`reply_if_due`]. Applies to any connection.
#[inline]
pub(crate) fn next_reply_check(tcb: &Tcb, cx: &Context<'_>) -> Instant {
    if !awaits_reply(tcb, cx) {
        return NEVER;
    }
    let due = tcb.progress_at.plus_us(REPLY_DELAY_US);
    if due > cx.now { due } else { cx.now.plus_us(REPLY_DELAY_US) }
}

/// Closes an idle TLS 1.2 session whose client awaits the reply to its `close_notify`. Applies to any connection.
pub(crate) fn reply_if_due(tcb: &mut Tcb, cx: &Context<'_>) {
    let is_idle = cx.now.since_us(tcb.progress_at) >= REPLY_DELAY_US;
    if awaits_reply(tcb, cx) && is_idle && tcb.recv.is_empty() && tcb.send.is_empty() {
        tcb.set(TcbFlags::CLOSING);
    }
}

/// Checks that the peer's data has ended at a record boundary. Otherwise resets the connection and returns false.
pub(crate) fn accept_fin(tcb: &mut Tcb, cx: &mut Context<'_>) -> bool {
    if cx.shared.tls.inbound(tcb.slot).is_some_and(|inbound| !inbound.partial.is_empty()) {
        fail(tcb, cx, TlsFailure::Truncated);
    } else if !tcb.has(TcbFlags::CLOSE_NOTIFIED | TcbFlags::CLOSING) {
        // The data may be incomplete (RFC 8446 6.1), but many clients omit the alert and still expect a response.
        cx.shared.counters.missing_close_notifies += 1;
    }
    tcb.state != State::Closed
}

/// Resets the connection, so that neither the client nor a backend can mistake the failure for a clean end.
pub(crate) fn fail(tcb: &mut Tcb, cx: &mut Context<'_>, failure: TlsFailure) {
    if !matches!(tcb.state, State::Closed | State::TimeWait) {
        cx.shared.tls.record_failure(tcb.slot, failure);
        tcb.reset();
    }
}

/// Accounts for everything that has been queued since the last output. Must precede each output.
#[inline(never)]
pub(crate) fn prepare(tcb: &mut Tcb, cx: &mut Context<'_>) {
    if !cx.shared.tls.has_free_records(cx.config) {
        return fail(tcb, cx, TlsFailure::Memory);
    }
    let Some(Open { outbound, .. }) = cx.shared.tls.open(tcb.slot) else { return };
    outbound.schedule_update();
    measure(tcb, outbound);
    if outbound.is_exhausted() {
        fail(tcb, cx, TlsFailure::KeyExhausted);
    }
}

pub(crate) fn measure(tcb: &mut Tcb, outbound: &Outbound) {
    let wire_len = outbound.wire_len(tcb.send.len(), tcb.has(TcbFlags::CLOSING));
    tcb.framing = wire_len.wrapping_sub(tcb.send.len());
}

/// Frames `len` bytes of the wire stream at `offset`. Returns the encrypted bytes, or nothing if `files` is `None`,
/// as on a backup.
#[inline(never)]
pub(crate) fn payload<'s>(
    tcb: &mut Tcb,
    (sessions, buffers, digest, work): (&'s mut Sessions, &Buffers, &mut Digest, &mut Work),
    files: Option<&Files>,
    (offset, len): (u64, usize),
) -> &'s [u8] {
    let Some(Open { outbound, records, scratch, .. }) = sessions.open(tcb.slot) else { return &[] };
    work.charge(outbound.cost((offset, len)));
    let bookmark = outbound.bookmark(records);
    outbound.frame(offset + len as u64, tcb.send.len(), records, digest);
    measure(tcb, outbound);
    let (Some(files), service) = (files, tcb.service) else { return &[] };
    let file = |file, offset, len| files.exact_bytes(service, file, offset, len);
    let plaintext = Plaintext { queue: &mut tcb.send, buffers, file };
    outbound.seal((offset, len), (records, bookmark), plaintext, scratch)
}

/// Frees the plaintext of the records that end within the next `len` bytes of the wire stream.
#[inline(never)]
pub(crate) fn acknowledge(tcb: &mut Tcb, cx: &mut Context<'_>, len: u64) {
    let Some(Open { outbound, records, .. }) = cx.shared.tls.open(tcb.slot) else { return };
    tcb.send.advance(&mut cx.shared.buffers, outbound.acknowledge(len, records));
    measure(tcb, outbound);
}

/// Ends a session or handshake, and wipes its secrets.
#[cold]
pub(crate) fn release(tcb: &mut Tcb, cx: &mut Context<'_>) {
    let shared = &mut *cx.shared;
    shared.tls.enter(tcb.slot, tcb.service, Phase::Ended, &mut shared.buffers.blocks);
    tcb.clear(TcbFlags::TLS);
    tcb.framing = 0;
}
