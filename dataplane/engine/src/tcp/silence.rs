//! Peers that have stopped acknowledging.
//!
//! Their data stays queued until the connection times out, which takes many minutes. A relay therefore
//! [takes no more](super::sizing) for them. If they still fill their service's share of the buffers, each is reset as
//! its silence exceeds a limit, until some memory is free again. Each connection's own timer decides that, as in
//! Linux's `tcp_out_of_resources`, so no search for the longest silence is needed.

use crate::tcp::Context;
use crate::tcp::tcb::Tcb;
use crate::tcp::timers::NEVER;
use crate::time::Instant;

/// A network outage of up to this length costs no connection, even if the buffers are exhausted.
const TOLERATED_OUTAGE_US: u64 = 20_000_000;
/// The time for a reply to the last retransmission.
const REPLY_US: u64 = 2_000_000;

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

/// Called after a timeout. Schedules the check of [`must_yield`] for when the reply is overdue.
pub(crate) fn await_reply(tcb: &mut Tcb, cx: &Context<'_>) {
    if let Some(due) = yields_at(tcb, cx) {
        tcb.deadlines.liveness = tcb.deadlines.liveness.min(due);
    }
}

/// Returns whether a connection must be reset to free its buffers.
pub(crate) fn must_yield(tcb: &Tcb, cx: &Context<'_>) -> bool {
    yields_at(tcb, cx).is_some_and(|due| due <= cx.now)
}

/// Returns when the reply to the last retransmission is overdue, if the connection is then to be reset.
fn yields_at(tcb: &Tcb, cx: &Context<'_>) -> Option<Instant> {
    if !is_silent(tcb) || !tcb.state.is_synchronized() || tcb.deadlines.retransmit == NEVER {
        return None;
    }
    let (free, limit) = cx.shared.buffers.blocks.free_and_limit(tcb.service.into());
    if free > limit / 32 {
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
