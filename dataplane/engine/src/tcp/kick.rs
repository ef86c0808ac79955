//! The kick, which makes a connection send immediately after a takeover. The previous primary's last packets may have
//! been lost, and neither the peer nor this node should have to wait for a timer.

use crate::egress::Egress;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::NEVER;
use crate::tcp::{Context, inherited, output, transmit};
use crate::wire::tcp::Flags;

/// Sends the first unacknowledged segment, or an ACK if there is none. The congestion window is not involved, because a
/// node failure is not congestion. When this segment is acknowledged, RACK detects any earlier segments that were lost
/// (RFC 8985 6.2).
pub(crate) fn send<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    quota: &mut u32,
) {
    prepare(tcb, cx);
    if tcb.snd_nxt == tcb.snd_una && tcb.has(TcbFlags::SYN_UNACKED) {
        // The initial SYN has not been sent yet, and the normal output path is about to send it.
        return;
    }
    *quota -= 1;
    cx.shared.counters.kicks += 1;
    // Acknowledge all received data in this segment, withholding nothing.
    tcb.last_ack = tcb.rcv_nxt;
    match tcb.sent.head(&cx.shared.sent) {
        Some((index, sent)) => {
            output::retransmit_entry(tcb, cx, egress, index, &sent);
            restart_timers(tcb, cx);
        }
        None if tcb.snd_wnd == 0 && tcb.unsent() > 0 => {
            // Probe the window, because a window update may have reached only the previous primary.
            transmit::segment(tcb, cx, egress, tcb.snd_una - 1, Flags::ACK, 0, 0);
        }
        None => {
            transmit::segment(tcb, cx, egress, inherited::next_seq(tcb), Flags::ACK, 0, 0);
        }
    }
}

/// Prepares a connection to resume after a takeover.
fn prepare(tcb: &mut Tcb, cx: &Context<'_>) {
    tcb.clear(TcbFlags::KICK);
    // Acknowledge the peer's retransmissions without delay.
    tcb.quick_acks = cx.config.tcp.quick_acks;
    // The outage was on our side, so it does not count toward the retry limits.
    tcb.rtt.reset_backoff();
    tcb.unanswered = 0;
    tcb.rack.clear_probe();
    tcb.clear(TcbFlags::TAIL_PROBE);
    tcb.kicked_at = Some(cx.now);
    tcb.recovery.point = inherited::next_seq(tcb);
    if tcb.deadlines.retransmit != NEVER {
        tcb.deadlines.retransmit = cx.now.plus_us(tcb.rtt.rto_us(&cx.config.tcp));
    }
}

fn restart_timers(tcb: &mut Tcb, cx: &Context<'_>) {
    tcb.deadlines.retransmit = cx.now.plus_us(tcb.rtt.rto_us(&cx.config.tcp));
    crate::tcp::ack::schedule_probe(tcb, cx);
}
