//! Takeover under the early commit rule (`swfr`), where the peer may acknowledge bytes that this node has not yet
//! produced.
//!
//! Under this rule, payload is sent before its log is confirmed, so the previous primary may have sent more than this
//! node's log covers. The client input that caused this output was never acknowledged, so the client retransmits it,
//! and the same input produces the same bytes. These bytes are treated as sent and acknowledged as soon as they are
//! produced. Only services whose output depends solely on their input may use this rule. If the previous primary
//! resumes, it sends the same bytes as the new one, which is harmless.

use crate::seq::SeqNumber;
use crate::service::ServiceState;
use crate::settings::{CommitRule, Settings};
use crate::tcp::stream::{Event, dispatch};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::NEVER;
use crate::tcp::{Context, Shared, State};
use crate::time::Instant;

/// How long after a takeover a peer may be ahead. This exceeds the time it keeps retransmitting (924 s on Linux).
const MAX_AHEAD_US: u64 = 1_000_000_000;
/// The maximum number of bytes by which a peer may be ahead, so that sequence numbers remain comparable.
const MAX_AHEAD_BYTES: i32 = 1 << 30;

/// Returns whether a previous primary may have sent data that this node has not yet produced. If so, any segment we
/// send may be a retransmission.
pub(crate) fn is_inherited(tcb: &Tcb, shared: &Shared, config: &Settings, now: Instant) -> bool {
    let since_takeover = |at| tcb.opened_at <= at && now.since_us(at) < MAX_AHEAD_US;
    shared.took_over_at.is_some_and(since_takeover)
        && config.services[usize::from(tcb.service)].commit == CommitRule::Early
}

/// Returns whether an ACK beyond SND.NXT could cover data sent by a previous primary.
pub(crate) fn is_plausible_ack(
    tcb: &Tcb,
    shared: &Shared,
    config: &Settings,
    now: Instant,
    ack: SeqNumber,
) -> bool {
    // `is_inherited` compares times, so it also matches a connection that this node opened just
    // after the takeover, before the shard's clock advanced. A connection that has not sent its SYN
    // yet is such a new one, so the previous primary cannot have sent anything on it.
    let syn_sent = !tcb.has(TcbFlags::SYN_UNACKED) || tcb.snd_nxt != tcb.snd_una;
    is_inherited(tcb, shared, config, now)
        && syn_sent
        && !tcb.has(TcbFlags::FIN_SENT | TcbFlags::HANDSHAKING | TcbFlags::TLS)
        && ack.distance(tcb.snd_nxt) <= MAX_AHEAD_BYTES
}

/// Records an ACK beyond SND.NXT, which implicitly acknowledges everything sent so far.
pub(crate) fn record_ack(tcb: &mut Tcb, ack: SeqNumber) {
    let is_new = !tcb.has(TcbFlags::AHEAD) || ack.gt(tcb.recovery.point);
    if is_new && tcb.state != State::Closed {
        tcb.recovery.point = ack;
        tcb.set(TcbFlags::AHEAD);
    }
}

/// Returns the sequence number that the peer expects next, for use in segments without data.
pub(crate) fn next_seq(tcb: &Tcb) -> SeqNumber {
    if tcb.has(TcbFlags::AHEAD) { tcb.recovery.point } else { tcb.snd_nxt }
}

/// Discards queued data that the peer has already received, and lets the service write more.
pub(crate) fn catch_up(tcb: &mut Tcb, service: &mut ServiceState, cx: &mut Context<'_>) {
    while tcb.has(TcbFlags::AHEAD) {
        let ahead = tcb.recovery.point.distance(tcb.snd_nxt).unsigned_abs();
        let bytes = u64::from(ahead).min(tcb.unsent());
        if bytes == 0 {
            break;
        }
        skip(tcb, cx, bytes);
        dispatch(Event::Writable, tcb, service, cx, &[]);
    }
    if tcb.has(TcbFlags::AHEAD) && tcb.fin_due() {
        // Our stream is shorter than what the peer has received, so there is no valid sequence number for a FIN.
        tcb.reset();
    }
}

fn skip(tcb: &mut Tcb, cx: &mut Context<'_>, bytes: u64) {
    tcb.send.advance(&mut cx.shared.buffers, bytes);
    let next = tcb.snd_nxt + u32::try_from(bytes).unwrap_or(0);
    (tcb.snd_una, tcb.snd_nxt) = (next, next);
    tcb.rack.advance(next);
    tcb.progress_at = cx.now;
    tcb.bytes_out += bytes;
    if next == tcb.recovery.point {
        tcb.clear(TcbFlags::AHEAD);
        // Stop the persist timer, because no data is waiting for the window anymore.
        tcb.deadlines.retransmit = NEVER;
    }
}
