//! Peers that have stopped acknowledging.
//!
//! Their data stays queued until the connection times out, which takes many minutes. A relay therefore
//! [takes no more](super::sizing) for them. If they still fill their service's share of the buffers, each is reset as
//! its silence exceeds a limit, until an eighth of it is free again. Each connection's own timer decides that, as in
//! Linux's `tcp_out_of_resources`, so no search for the longest silence is needed.

use crate::tcp::Context;
use crate::tcp::tcb::Tcb;
use crate::tcp::timers::NEVER;
use crate::time::Instant;

/// A network outage of up to this length costs no connection, even if the buffers are exhausted.
const TOLERATED_OUTAGE_US: u64 = 20_000_000;
/// The time for a reply to the last retransmission.
const REPLY_US: u64 = 2_000_000;
/// The interval at which an overdue peer checks whether its buffers are needed.
const RECHECK_US: u64 = 2_000_000;

/// Returns whether a retransmission timeout has passed, or a window probe was lost, without an ACK since.
#[inline(always)]
pub(crate) fn is_silent(tcb: &Tcb) -> bool {
    let has_timed_out = || if tcb.snd_wnd == 0 { tcb.unanswered > 1 } else { tcb.sent.count > 0 };
    tcb.rtt.backoff() > 0 && has_timed_out()
}

/// Returns whether the peer may have vanished since it advertised its open window.
pub(crate) fn is_unconfirmed(tcb: &Tcb, cx: &Context<'_>) -> bool {
    let is_quiet =
        tcb.snd_wnd > 0 && cx.now.since_us(tcb.active_at) > tcb.rtt.rto_us(&cx.config.tcp);
    is_silent(tcb) || is_quiet
}

/// Returns when to call [`must_yield`] next, or [`NEVER`].
pub(crate) fn next_check(tcb: &Tcb, cx: &Context<'_>) -> Instant {
    match overdue_at(tcb, cx) {
        Some(due) if due > cx.now => due,
        // Other silent peers may take the buffers that have been freed.
        Some(_) => cx.now.plus_us(RECHECK_US),
        None => NEVER,
    }
}

/// Returns whether a connection must be reset to free its buffers.
pub(crate) fn must_yield(tcb: &Tcb, cx: &Context<'_>) -> bool {
    overdue_at(tcb, cx).is_some_and(|due| due <= cx.now) && {
        let (free, limit) = cx.shared.buffers.blocks.free_and_limit(tcb.service.into());
        free <= limit / 8
    }
}

/// Returns when the reply to the last retransmission is overdue, if the silence has then exceeded its limit.
fn overdue_at(tcb: &Tcb, cx: &Context<'_>) -> Option<Instant> {
    if !is_silent(tcb) || !tcb.state.is_synchronized() || tcb.deadlines.retransmit == NEVER {
        return None;
    }

    // Only a retransmission tests the path, so the time since the last one does not count.
    let rto_us = tcb.rtt.rto_us(&cx.config.tcp);
    let retried_at =
        Instant::from_micros(tcb.deadlines.retransmit.as_micros().saturating_sub(rto_us));
    let waited_us = tcb.rtt.timeouts_us(&cx.config.tcp) - rto_us;
    let silence_us = waited_us.min(retried_at.since_us(tcb.active_at));

    (silence_us >= TOLERATED_OUTAGE_US).then(|| retried_at.plus_us(REPLY_US.min(rto_us / 2)))
}
