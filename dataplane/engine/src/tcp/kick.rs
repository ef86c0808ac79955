//! The kick after a takeover: the connection sends at once. What the former primary sent last may
//! be lost, and neither the peer nor this node should have to wait for a timer.

use crate::egress::Egress;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::NEVER;
use crate::tcp::{Context, inherited, output, transmit};
use crate::wire::tcp::Flags;

/// Sends the first unacknowledged segment, or an ACK if there is none. The congestion window
/// stays out of it: losing a node is not congestion. The acknowledgment of this segment tells
/// RACK that all that was sent before it is lost, if it is (RFC 8985 6.2).
pub(crate) fn send<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    quota: &mut u32,
) {
    prepare(tcb, cx);
    if tcb.snd_nxt == tcb.snd_una && tcb.has(TcbFlags::SYN_UNACKED) {
        // The very first SYN has not left yet, and will now.
        return;
    }
    *quota -= 1;
    cx.shared.counters.kicks += 1;
    // Nothing is withheld from this one.
    tcb.last_ack = tcb.rcv_nxt;
    match tcb.sent.head(&cx.shared.sent) {
        Some((index, sent)) => {
            output::retransmit_entry(tcb, cx, egress, index, &sent);
            restart_timers(tcb, cx);
        }
        None if tcb.snd_wnd == 0 && tcb.unsent() > 0 => {
            // The former primary may have received a window update.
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
    // The outage was ours, so it does not count against the peer.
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
