//! TCP output, which runs after a step has processed all of its segments. Retransmissions precede new data (RFC 6675 5,
//! NextSeg), and ACKs are piggybacked on data where possible.

use crate::egress::Egress;
use crate::tcp::rack::timestamp;
use crate::tcp::recovery::Frto;
use crate::tcp::scoreboard::{Controls, Sent};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::NEVER;
use crate::tcp::{
    Context, State, ack, backend_cookie, ecn, gso, inherited, kick, path, receive, transmit,
};
use crate::wire::tcp::Flags;

/// Sends up to `quota` packets and deducts them from `quota`. Returns `true` if the connection has more to send.
#[inline]
pub(crate) fn run<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    quota: &mut u32,
) -> bool {
    if tcb.state == State::Closed {
        return send_pending_reset(tcb, cx, egress, quota);
    }

    if tcb.has(TcbFlags::KICK) {
        if *quota == 0 {
            return true;
        }
        kick::send(tcb, cx, egress, quota);
    }

    // Report gaps in a pure ACK, since a data segment may be delayed, lack space for SACK, or
    // exceed the path MTU.
    let mut more = false;
    let gap_report_due =
        tcb.has(TcbFlags::ACK_NOW) && (tcb.pending_dup_acks > 0 || tcb.has(TcbFlags::DSACK));
    if gap_report_due && !tcb.has(TcbFlags::SYN_UNACKED) {
        more |= send_acks(tcb, cx, egress, quota);
    }

    // Lost segments precede new data, except while F-RTO sends new data to find out whether the
    // timeout was spurious (RFC 5682 2.1).
    let held_back = tcb.sent.lost > 0 && tcb.recovery.frto == Frto::Second;
    let is_waiting = tcb.has(TcbFlags::SLOW_READER);
    if tcb.sent.lost > 0 && !held_back && !is_waiting {
        more |= retransmit(tcb, cx, egress, quota);
    }

    if tcb.has(TcbFlags::SYN_UNACKED) {
        more |= send_syn(tcb, cx, egress, quota);
    } else {
        let may_send_new_data = (tcb.sent.lost == 0 || held_back) && !is_waiting;
        if may_send_new_data && (tcb.unsent() > 0 || tcb.fin_due()) {
            more |= send_new_data(tcb, cx, egress, quota);
        }
        if tcb.has(TcbFlags::TAIL_PROBE) {
            more |= send_tail_probe(tcb, cx, egress, quota);
        }
        if tcb.has(TcbFlags::PROBE) {
            more |= send_probe(tcb, cx, egress, quota);
        }
    }

    // No segment may precede our SYN, which may still be waiting for a scoreboard entry.
    let syn_unsent = tcb.has(TcbFlags::SYN_UNACKED) && tcb.snd_nxt == tcb.snd_una;
    let ack_due = tcb.has(TcbFlags::ACK_NOW) || receive::window_update_due(tcb, cx);
    if ack_due && !syn_unsent {
        more |= send_acks(tcb, cx, egress, quota);
    }

    tcb.clear(TcbFlags::SWS_OVERRIDE);
    arm_persist(tcb, cx);
    more
}

fn send_pending_reset<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    quota: &mut u32,
) -> bool {
    if !tcb.has(TcbFlags::RESET) {
        return false;
    }
    if *quota == 0 {
        return true;
    }
    *quota -= 1;
    tcb.clear(TcbFlags::RESET);
    transmit::reset(tcb, cx, egress);
    false
}

/// Sends our SYN or SYN-ACK for the first time (RFC 9293 3.5).
fn send_syn<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    quota: &mut u32,
) -> bool {
    if tcb.snd_nxt != tcb.snd_una {
        return false;
    }
    if *quota == 0 {
        return true;
    }
    let controls = Controls { syn: true, fin: false };
    if !tcb.sent.push(&mut cx.shared.sent, cx.now, tcb.snd_una, 1, controls) {
        mark_starved(tcb, cx);
        return false;
    }
    *quota -= 1;
    tcb.snd_nxt = tcb.snd_una + 1;
    transmit::segment(tcb, cx, egress, tcb.snd_una, syn_flags(tcb), 0, 0);
    arm_retransmission(tcb, cx);
    false
}

fn syn_flags(tcb: &Tcb) -> Flags {
    let flags = if tcb.state == State::SynSent { Flags::SYN } else { Flags::SYN | Flags::ACK };
    ecn::handshake_flags(tcb, flags)
}

/// Retransmits lost segments as far as the congestion window allows.
fn retransmit<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    quota: &mut u32,
) -> bool {
    // The searches for lost entries and for their TLS records each take at most one pass.
    cx.shared.work.charge(tcb.sent.pass_cost());
    while let Some((index, sent)) = tcb.sent.next_lost(&cx.shared.sent) {
        let pipe = tcb.pipe();
        let len = u32::from(sent.len.min(tcb.mss));
        if pipe > 0 && pipe + len > tcb.congestion.cwnd {
            tcb.set(TcbFlags::CWND_LIMITED);
            break;
        }
        if sent.seq != tcb.snd_una && backend_cookie::allows_only_first_segment(tcb, cx) {
            break;
        }
        // RFC 9293 3.8.6, SHLD-16: if the window has shrunk, send only the head segment beyond its edge, as a probe.
        if sent.seq.ge(tcb.snd_una + tcb.snd_wnd.max(1)) && !tcb.has(TcbFlags::SYN_UNACKED) {
            break;
        }
        if *quota == 0 {
            return true;
        }
        *quota -= 1;
        retransmit_entry(tcb, cx, egress, index, &sent);
    }
    if tcb.deadlines.loss == NEVER {
        ack::schedule_probe(tcb, cx);
    }
    false
}

/// Retransmits scoreboard entry `index`, splitting it if it exceeds the current MSS.
pub(crate) fn retransmit_entry<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    index: u32,
    sent: &Sent,
) {
    let sent = if sent.payload_len() > tcb.mss {
        tcb.sent.split(&mut cx.shared.sent, index, tcb.mss)
    } else {
        *sent
    };
    tcb.sent.mark_retransmitted(&mut cx.shared.sent, index, cx.now);
    tcb.retransmissions = tcb.retransmissions.saturating_add(1);
    cx.shared.counters.retransmissions += 1;
    tcb.recovery.sent(sent.len);
    tcb.recovery.on_retransmit(timestamp(cx.now, tcb.ts_offset));
    let mut flags = if sent.has_syn() { syn_flags(tcb) } else { Flags::ACK };
    if sent.has_fin() {
        flags |= Flags::FIN;
    }
    let offset = u64::from(sent.seq.distance(tcb.queue_start()).max(0).unsigned_abs());
    let len = sent.payload_len();
    if len > 0 && offset + u64::from(len) == tcb.queue_len() {
        flags |= Flags::PSH;
    }
    transmit::segment(tcb, cx, egress, sent.seq, flags, offset, len);
    // Start the timer (RFC 6298 5.1). Restart it for the head segment (5.6), whose ACK we are now waiting for.
    if sent.seq == tcb.snd_una || tcb.deadlines.retransmit == NEVER {
        tcb.deadlines.retransmit = cx.now.plus_us(tcb.rtt.rto_us(&cx.config.tcp));
    }
}

/// Sends as much new data as the congestion window and the peer's window allow.
fn send_new_data<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    quota: &mut u32,
) -> bool {
    if !tcb.state.can_send() || backend_cookie::allows_only_first_segment(tcb, cx) {
        return false;
    }
    restart_after_idle(tcb, cx);
    tcb.clear(TcbFlags::CWND_LIMITED);
    if tcb.mss < tcb.path.limit && *quota > 0 {
        *quota -= u32::from(send_mtu_probe(tcb, cx, egress));
    }
    while tcb.unsent() > 0 || tcb.fin_due() {
        let Some(len) = sendable(tcb, cx) else { break };
        let pipe = tcb.pipe();
        if pipe > 0 && pipe + u32::from(len) > tcb.congestion.cwnd {
            tcb.set(TcbFlags::CWND_LIMITED);
            break;
        }
        if *quota == 0 {
            return true;
        }
        if tcb.unsent() > u64::from(tcb.mss) && gso::send(tcb, cx, egress, quota) {
            continue;
        }
        if !first_transmission(tcb, cx, egress, len) {
            break;
        }
        *quota -= 1;
    }
    false
}

/// Sends an MTU probe if one is due. Returns whether a probe was sent.
fn send_mtu_probe<E: Egress>(tcb: &mut Tcb, cx: &mut Context<'_>, egress: &mut E) -> bool {
    let Some(len) = path::probe_len(tcb, cx.now) else { return false };
    if !first_transmission(tcb, cx, egress, len) {
        return false;
    }
    path::on_probe_sent(tcb, cx);
    true
}

/// Resets the congestion window after an idle period longer than the RTO (RFC 5681 4.1).
fn restart_after_idle(tcb: &mut Tcb, cx: &Context<'_>) {
    if tcb.sent.count == 0 && cx.now.since_us(tcb.sent_at) > tcb.rtt.rto_us(&cx.config.tcp) {
        tcb.congestion.idle(cx.config.tcp.initial_cwnd, tcb.mss);
    }
}

/// Returns the sequence space left in the peer's window. Both payload and a FIN consume it (RFC 9293 3.4).
#[inline]
pub(super) fn usable_window(tcb: &Tcb) -> u32 {
    let edge = tcb.snd_una + tcb.snd_wnd;
    edge.distance(tcb.snd_nxt).max(0).unsigned_abs()
}

/// Returns the payload length of the next new segment, which is 0 for a bare FIN. Returns `None` if the segment must
/// wait for the peer's window or for more data (RFC 9293 3.8.6.2.1 and 3.7.4).
#[inline]
fn sendable(tcb: &Tcb, cx: &Context<'_>) -> Option<u16> {
    let usable = usable_window(tcb);
    if usable == 0 {
        return None;
    }
    let unsent = tcb.unsent();
    let mss = tcb.mss;
    let len = u64::from(usable).min(unsent).min(mss.into()) as u16;
    if len == mss {
        return Some(len);
    }
    let empties_queue = u64::from(len) == unsent;
    if empties_queue {
        let send_now = tcb.has(TcbFlags::CLOSING) || tcb.flight() == 0 || !cx.service(tcb).nagle;
        return send_now.then_some(len);
    }
    // To avoid silly window syndrome, a short segment must fill half of the peer's largest window.
    let large_enough = u32::from(len) >= tcb.max_window / 2;
    (large_enough || tcb.has(TcbFlags::SWS_OVERRIDE)).then_some(len)
}

/// Sends `len` new bytes, plus our FIN if it directly follows them. Returns `false` if the scoreboard is full.
fn first_transmission<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    len: u16,
) -> bool {
    if !cx.shared.sent.has_space(tcb.sent.count == 0) {
        mark_starved(tcb, cx);
        return false;
    }
    let offset = u64::from(tcb.queue_sent());
    let last = u64::from(len) == tcb.unsent();
    let fin = last && tcb.fin_due() && usable_window(tcb) > u32::from(len);
    let mut flags = Flags::ACK;
    if last && len > 0 {
        flags |= Flags::PSH;
    }
    if fin {
        flags |= Flags::FIN;
    }
    let seq = tcb.snd_nxt;
    let (requested, len) = (len, transmit::segment(tcb, cx, egress, seq, flags, offset, len));
    let fin = fin && len == requested;
    let controls = Controls { syn: false, fin };
    let seq_len = len + u16::from(fin);
    tcb.sent.push(&mut cx.shared.sent, cx.now, seq, seq_len, controls);
    cx.shared.counters.bytes_out += u64::from(len);
    if fin {
        tcb.set(TcbFlags::FIN_SENT);
        tcb.state = tcb.state.fin_sent();
    }
    advance(tcb, cx, seq_len);
    true
}

/// Advances SND.NXT over data that is already on the scoreboard.
#[inline]
pub(super) fn advance(tcb: &mut Tcb, cx: &mut Context<'_>, seq_len: u16) {
    tcb.snd_nxt += u32::from(seq_len);
    tcb.sent_at = cx.now;
    tcb.recovery.sent(seq_len);
    arm_retransmission(tcb, cx);
    if tcb.recovery.is_open() && tcb.sent.sacked == 0 {
        ack::schedule_probe(tcb, cx);
    }
}

/// Below this RTT, a tail loss probe retransmits the last segment even if new data is available. A single new segment
/// may be subject to the receiver's delayed ACK (40 ms on Linux, up to 500 ms in RFC 1122 4.2.3.2), whereas a duplicate
/// is acknowledged immediately (RFC 5681 4.2).
const DELAYED_ACK_US: u32 = 40_000;

/// Sends a tail loss probe (RFC 8985 7.3): new data if available, or else the last segment. On a low-RTT path the probe
/// is always the last segment, and during recovery it is the head segment.
fn send_tail_probe<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    quota: &mut u32,
) -> bool {
    let repair = !tcb.recovery.is_open();
    let unnecessary = tcb.sent.count == 0
        || tcb.rack.probe_end().is_some()
        || repair && !ack::all_losses_retransmitted(tcb, cx);
    if unnecessary {
        tcb.clear(TcbFlags::TAIL_PROBE);
        return false;
    }
    if *quota == 0 {
        return true;
    }
    tcb.clear(TcbFlags::TAIL_PROBE);
    if repair {
        send_repair_probe(tcb, cx, egress);
        *quota -= 1;
        return false;
    }
    let high_rtt = tcb.rtt.srtt_us() >= DELAYED_ACK_US;
    let use_new_data = high_rtt && tcb.unsent() > 0 && tcb.state.can_send();
    let len = if use_new_data { sendable(tcb, cx) } else { None };
    let sent_new = len.is_some_and(|len| first_transmission(tcb, cx, egress, len));
    if !sent_new && let Some((index, sent)) = tcb.sent.tail(&cx.shared.sent) {
        retransmit_entry(tcb, cx, egress, index, &sent);
    }
    *quota -= 1;
    cx.shared.counters.tail_loss_probes += 1;
    tcb.rack.on_probe_sent(tcb.snd_nxt);
    tcb.set_to(TcbFlags::PROBE_RESENT, !sent_new);
    tcb.deadlines.loss = NEVER;
    tcb.deadlines.retransmit = cx.now.plus_us(tcb.rtt.rto_us(&cx.config.tcp));
    false
}

fn send_repair_probe<E: Egress>(tcb: &mut Tcb, cx: &mut Context<'_>, egress: &mut E) {
    let Some((index, sent)) = tcb.sent.head(&cx.shared.sent) else { return };
    retransmit_entry(tcb, cx, egress, index, &sent);
    cx.shared.counters.tail_loss_probes += 1;
    tcb.rack.on_probe_sent(tcb.snd_nxt);
    // The window has already been reduced for this loss.
    tcb.clear(TcbFlags::PROBE_RESENT);
    tcb.deadlines.loss = NEVER;
}

/// Sends a zero-window probe (RFC 9293 3.8.6.1) or a keepalive (3.8.4). The segment is below the peer's window, which
/// forces an ACK. It carries no data, so nothing has to be retransmitted if the window is still closed.
fn send_probe<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    quota: &mut u32,
) -> bool {
    if *quota == 0 {
        return true;
    }
    *quota -= 1;
    tcb.clear(TcbFlags::PROBE);
    transmit::segment(tcb, cx, egress, tcb.snd_una - 1, Flags::ACK, 0, 0);
    false
}

/// Sends pure ACKs. A peer without SACK gets one per out-of-order segment (RFC 5681 4.2).
fn send_acks<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    quota: &mut u32,
) -> bool {
    if tcb.has(TcbFlags::SACK) {
        tcb.pending_dup_acks = tcb.pending_dup_acks.min(1);
    }
    loop {
        if *quota == 0 {
            return true;
        }
        *quota -= 1;
        transmit::segment(tcb, cx, egress, inherited::next_seq(tcb), Flags::ACK, 0, 0);
        if tcb.pending_dup_acks == 0 {
            return false;
        }
    }
}

/// Starts the retransmission timer unless it is already running (RFC 6298 5.1).
#[inline]
fn arm_retransmission(tcb: &mut Tcb, cx: &Context<'_>) {
    if tcb.deadlines.retransmit == NEVER {
        tcb.deadlines.retransmit = cx.now.plus_us(tcb.rtt.rto_us(&cx.config.tcp));
    }
}

/// Arms the persist timer if data is queued and nothing is in flight (RFC 9293 3.8.6.1).
#[inline]
fn arm_persist(tcb: &mut Tcb, cx: &Context<'_>) {
    if tcb.sent.count == 0
        && tcb.state.can_send()
        && tcb.deadlines.retransmit == NEVER
        && (tcb.unsent() > 0 || tcb.fin_due())
    {
        tcb.deadlines.retransmit = cx.now.plus_us(tcb.rtt.rto_us(&cx.config.tcp));
    }
}

/// Marks the connection as waiting for a scoreboard entry.
fn mark_starved(tcb: &mut Tcb, cx: &mut Context<'_>) {
    cx.shared.counters.scoreboard_exhausted += 1;
    tcb.set(TcbFlags::STARVED);
}
