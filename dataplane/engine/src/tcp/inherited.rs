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
use crate::tcp::stream::{Event, call};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::NEVER;
use crate::tcp::{Context, Shared, State};
use crate::time::Instant;

/// How long after a takeover a peer may still be ahead: longer than it goes on sending again what
/// nobody acknowledges (Linux: 15 retransmissions, some 924 s).
const INHERITANCE_US: u64 = 1_000_000_000;
/// As far as it may be ahead: more could not be told from less.
const MOST: i32 = 1 << 30;

/// Whether a former primary may have sent on this connection what this node has not produced yet.
/// If so, nothing says of a segment that its data is new.
pub(crate) fn inherited(tcb: &Tcb, shared: &Shared, config: &Config, now: Instant) -> bool {
    let since_takeover = |at| tcb.opened_at <= at && now.since_us(at) < INHERITANCE_US;
    shared.took_over_at.is_some_and(since_takeover)
        && config.services[usize::from(tcb.service)].commit == CommitRule::Early
}

/// Whether an acknowledgment beyond SND.NXT can be of what a former primary has sent.
pub(crate) fn may_know(
    tcb: &Tcb,
    shared: &Shared,
    config: &Config,
    now: Instant,
    ack: SeqNumber,
) -> bool {
    // Whoever has not sent its SYN was opened since, in the instant of the takeover.
    let spoke = !tcb.has(TcbFlags::SYN_UNACKED) || tcb.snd_nxt != tcb.snd_una;
    inherited(tcb, shared, config, now)
        && spoke
        && !tcb.has(TcbFlags::FIN_SENT)
        && ack.distance(tcb.snd_nxt) <= MOST
}

/// The peer acknowledges `ack`, which lies beyond SND.NXT, and with it all that was sent.
pub(crate) fn note(tcb: &mut Tcb, ack: SeqNumber) {
    let is_new = !tcb.has(TcbFlags::AHEAD) || ack.gt(tcb.recovery.point);
    if is_new && tcb.state != State::Closed {
        tcb.recovery.point = ack;
        tcb.set(TcbFlags::AHEAD);
    }
}

/// The number that the peer expects next: that of a segment without data, to be accepted.
pub(crate) fn next(tcb: &Tcb) -> SeqNumber {
    if tcb.has(TcbFlags::AHEAD) { tcb.recovery.point } else { tcb.snd_nxt }
}

/// What has been produced and is known to the peer need not be sent. Its service goes on with the
/// room that this makes.
pub(crate) fn catch_up(tcb: &mut Tcb, service: &mut ServiceState, cx: &mut Context<'_>) {
    while tcb.has(TcbFlags::AHEAD) {
        let ahead = tcb.recovery.point.distance(tcb.snd_nxt).unsigned_abs();
        let bytes = u64::from(ahead).min(tcb.unsent());
        if bytes == 0 {
            break;
        }
        skip(tcb, cx, bytes);
        call(Event::Writable, tcb, service, cx, &[]);
    }
    if tcb.has(TcbFlags::AHEAD) && tcb.fin_due() {
        // Ours ends before what the peer has: its stream cannot be ended at the right place.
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
        // Of the persist timer: nothing waits for a window any more.
        tcb.deadlines.retransmit = NEVER;
    }
}
