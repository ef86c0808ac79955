//! Keeps a relay alive while its backend holds the connection only as a SYN cookie (RFC 4987 3.6).
//!
//! While its listen queue is full, such a backend drops the segment that directly follows the SYN,
//! and responds to any later one with a RST. The cookie remains valid, so the relay retransmits
//! only its first segment until the backend has room.

use crate::settings::ServiceKind;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::NEVER;
use crate::tcp::{Context, State};
use crate::time::Instant;
use crate::wire::segment::Segment;

/// Linux accepts a cookie for up to two minutes.
const LIFETIME_US: u64 = 120_000_000;
/// The age at which the handshake's ACK is first repeated. The interval then doubles.
const FIRST_REPEAT_US: u64 = 1_000_000;

/// Returns whether the peer is a backend that has neither sent nor acknowledged any data.
#[inline]
fn may_be_cookie(tcb: &Tcb, cx: &Context<'_>) -> bool {
    tcb.has(TcbFlags::ACTIVE)
        && tcb.bytes_in == 0
        && tcb.bytes_out == 0
        && matches!(tcb.state, State::Established | State::FinWait1)
        && matches!(cx.service(tcb).kind, ServiceKind::Relay { .. })
        && cx.now.since_us(tcb.opened_at) < LIFETIME_US
}

/// Returns whether all segments after the first must wait, because the first has timed out.
#[inline]
pub(super) fn allows_only_first_segment(tcb: &Tcb, cx: &Context<'_>) -> bool {
    tcb.rtt.backoff() > 0 && tcb.sent.count > 0 && may_be_cookie(tcb, cx)
}

/// Returns whether a RST may merely be the response to a segment after the first. A backend that
/// has really lost the connection resets the retransmission of the first segment too.
pub(super) fn explains_reset(tcb: &Tcb, cx: &Context<'_>, reset: &Segment<'_>) -> bool {
    let has_later_segments = tcb.sent.count > 1 || tcb.flight() > u32::from(tcb.mss);

    // A host without a socket does not set the ACK flag (RFC 9293 3.10.7.2).
    !reset.flags.ack() && has_later_segments && tcb.rtt.backoff() == 0 && may_be_cookie(tcb, cx)
}

/// Returns whether the backend may lack the handshake's ACK, and no data will make up for that.
/// Its client would wait forever for a greeting.
#[inline]
pub(super) fn needs_repeated_ack(tcb: &Tcb, cx: &Context<'_>) -> bool {
    may_be_cookie(tcb, cx) && tcb.sent.count == 0
}

/// Returns the time at which the handshake's ACK is repeated next.
#[inline]
pub(super) fn next_repeat(tcb: &Tcb, cx: &Context<'_>) -> Instant {
    if !needs_repeated_ack(tcb, cx) {
        return NEVER;
    }
    cx.now.plus_us(cx.now.since_us(tcb.opened_at).max(FIRST_REPEAT_US))
}
