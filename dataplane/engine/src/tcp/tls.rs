//! Connects TCP to the TLS record layer. These functions apply only to connections with [`TcbFlags::TLS`].

use crate::buffer::{BLOCK_BYTES, Buffers, Chain};
use crate::digest::Digest;
use crate::retired::Files;
use crate::service::ServiceState;
use crate::tcp::stream::{Event, dispatch};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{Context, State};
use crate::tls::TlsFailure;
use crate::tls::outbound::{Outbound, Plaintext};
use crate::tls::table::{Open, Phase, Sessions};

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
    let received = match inbound.receive(
        cx.now,
        bytes,
        &mut tcb.recv,
        (&mut shared.buffers.blocks, scratch),
    ) {
        Ok(received) => received,
        Err(failure) => return fail(tcb, cx, failure),
    };
    outbound.is_update_due |= received.update_requested;
    shared.tls.counts.key_updates += received.key_updates;
    if tcb.recv.len() > queued {
        dispatch(Event::Data, tcb, service, cx, &[]);
    }
    if received.close_notify && tcb.state != State::Closed {
        tcb.set(TcbFlags::CLOSE_NOTIFIED);
        dispatch(Event::Closed, tcb, service, cx, &[]);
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
    let mut block = [0; BLOCK_BYTES];
    while !chain.is_empty() {
        let pool = &mut cx.shared.buffers.blocks;
        let len = chain.front(pool).len();
        chain.peek(pool, 0, &mut block[..len]);
        chain.consume(pool, len);
        receive(tcb, service, cx, &block[..len]);
    }
}

/// Checks that the peer's data has ended at a record boundary. Otherwise resets the connection and returns false.
pub(crate) fn accept_fin(tcb: &mut Tcb, cx: &mut Context<'_>) -> bool {
    if cx.shared.tls.inbound(tcb.slot).is_some_and(|inbound| !inbound.partial.is_empty()) {
        fail(tcb, cx, TlsFailure::Truncated);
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
    (sessions, buffers, digest): (&'s mut Sessions, &Buffers, &mut Digest),
    files: Option<&Files>,
    (offset, len): (u64, usize),
) -> &'s [u8] {
    let Some(Open { outbound, records, scratch, .. }) = sessions.open(tcb.slot) else { return &[] };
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
