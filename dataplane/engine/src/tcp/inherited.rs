//! Commit rule `swfr` after a takeover: the peer may acknowledge bytes that this node has not
//! produced yet.
//!
//! With this rule payload leaves before its log is confirmed. So the former primary may have sent
//! more than this node's log covers. The clients' input that led to it was not acknowledged, so
//! clients send it again, and the same input gives the same bytes. As soon as they are produced,
//! they count as sent and acknowledged. Only services whose output follows from their input alone
//! may have this rule. A former primary that resumes sends the same bytes as the new one, and does
//! no harm.

use crate::config::{CommitRule, Config};
use crate::seq::SeqNumber;
use crate::service::ServiceState;
use crate::tcp::stream::{Event, dispatch};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::NEVER;
use crate::tcp::{Context, Shared, State};
use crate::time::Instant;

/// How long a peer may be ahead after a takeover: longer than it retransmits (Linux: 924 s).
const MAX_AHEAD_US: u64 = 1_000_000_000;
/// How far it may be ahead while sequence numbers stay comparable.
const MAX_AHEAD_BYTES: i32 = 1 << 30;

/// Whether a former primary may have sent data that this node has not produced yet. If so, any
/// segment may be a retransmission.
pub(crate) fn is_inherited(tcb: &Tcb, shared: &Shared, config: &Config, now: Instant) -> bool {
    let since_takeover = |at| tcb.opened_at <= at && now.since_us(at) < MAX_AHEAD_US;
    shared.took_over_at.is_some_and(since_takeover)
        && config.services[usize::from(tcb.service)].commit == CommitRule::Early
}

/// Whether an ACK beyond SND.NXT may cover data from a former primary.
pub(crate) fn is_plausible_ack(
    tcb: &Tcb,
    shared: &Shared,
    config: &Config,
    now: Instant,
    ack: SeqNumber,
) -> bool {
    // A connection that has sent no SYN was opened after the takeover, at the same shard time.
    let syn_sent = !tcb.has(TcbFlags::SYN_UNACKED) || tcb.snd_nxt != tcb.snd_una;
    is_inherited(tcb, shared, config, now)
        && syn_sent
        && !tcb.has(TcbFlags::FIN_SENT)
        && ack.distance(tcb.snd_nxt) <= MAX_AHEAD_BYTES
}

/// The peer acknowledges `ack`, which lies beyond SND.NXT, and with it all that was sent.
pub(crate) fn record_ack(tcb: &mut Tcb, ack: SeqNumber) {
    let is_new = !tcb.has(TcbFlags::AHEAD) || ack.gt(tcb.recovery.point);
    if is_new && tcb.state != State::Closed {
        tcb.recovery.point = ack;
        tcb.set(TcbFlags::AHEAD);
    }
}

/// The sequence number that the peer expects, for segments without data.
pub(crate) fn next_seq(tcb: &Tcb) -> SeqNumber {
    if tcb.has(TcbFlags::AHEAD) { tcb.recovery.point } else { tcb.snd_nxt }
}

/// Drops queued data that the peer already has, and lets the service write more.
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
        // Our stream is shorter than what the peer received, so no FIN can be correct.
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
        // Stop the persist timer: nothing waits for a window any more.
        tcb.deadlines.retransmit = NEVER;
    }
}
