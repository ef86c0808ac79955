//! Incoming segment processing, in the order of the steps in RFC 9293 3.10.7.

use crate::service::ServiceState;
use crate::settings::ServiceKind;
use crate::tcp::stream::{Event, dispatch};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::validate::{RejectReason, Validation, validate};
use crate::tcp::{
    Context, State, ack, backend_cookie, challenge, ecn, established, inherited, receive, timers,
    tls, urgent,
};
use crate::wire::segment::Segment;
use crate::wire::tcp::Flags;

/// The action that the shard must take after a segment has been processed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Verdict {
    Done,
    /// The segment does not belong to any known connection. Reply with a RST.
    Unmatched,
}

#[inline]
pub(crate) fn segment(
    tcb: &mut Tcb,
    service: &mut ServiceState,
    cx: &mut Context<'_>,
    segment: &Segment<'_>,
) -> Verdict {
    if tcb.has(TcbFlags::RESET_HELD)
        || established::try_header_prediction(tcb, service, cx, segment)
    {
        return Verdict::Done;
    }
    match tcb.state {
        State::Closed => Verdict::Done,
        State::SynSent => syn_sent(tcb, service, cx, segment),
        _ => other_states(tcb, service, cx, segment),
    }
}

/// Processes a segment in the SYN-SENT state (RFC 9293 3.10.7.3).
fn syn_sent(
    tcb: &mut Tcb,
    service: &mut ServiceState,
    cx: &mut Context<'_>,
    segment: &Segment<'_>,
) -> Verdict {
    let flags = segment.flags;
    if flags.ack() && (segment.ack.le(tcb.snd_una) || segment.ack.gt(tcb.snd_nxt)) {
        if flags.rst() {
            return Verdict::Done;
        }
        hasten_syn(tcb, cx);
        return Verdict::Unmatched;
    }
    if flags.rst() {
        if flags.ack() {
            cx.shared.counters.resets_received += 1;
            tcb.drop_silently();
        }
        return Verdict::Done;
    }
    if !flags.syn() {
        return Verdict::Done;
    }
    tcb.apply_syn(segment, cx.config);
    tcb.active_at = cx.now;
    tcb.ack_now();
    if flags.ack() {
        tcb.state = State::Established;
        ack::process(tcb, service, cx, segment);
        establish(tcb, service, cx);
    } else {
        // Simultaneous open (RFC 9293 3.5, Figure 7): retransmit our SYN as a SYN-ACK.
        tcb.state = State::SynReceived;
        resend_syn(tcb, cx);
    }
    Verdict::Done
}

/// The peer still has an older connection with these ports, typically in TIME-WAIT after a forwarded client whose
/// timestamps were ahead of ours. Our RST removes it (RFC 9293 3.5.1), so the first retransmission need not wait.
#[cold]
fn hasten_syn(tcb: &mut Tcb, cx: &Context<'_>) {
    const DELAY_US: u64 = 2_000;
    if tcb.rtt.backoff() == 0 {
        tcb.deadlines.retransmit = tcb.deadlines.retransmit.min(cx.now.plus_us(DELAY_US));
    }
}

fn resend_syn(tcb: &mut Tcb, cx: &mut Context<'_>) {
    tcb.sent.mark_lost(&mut cx.shared.sent, |sent| Some(sent.has_syn()));
}

fn establish(tcb: &mut Tcb, service: &mut ServiceState, cx: &mut Context<'_>) {
    cx.shared.counters.established += 1;
    tcb.progress_at = cx.now;
    timers::arm_liveness_timer(tcb, cx);
    tcb.set(TcbFlags::ACCEPTED);
    dispatch(Event::Accept, tcb, service, cx, &[]);
}

/// Processes a segment in SYN-RECEIVED or any later state (RFC 9293 3.10.7.4).
fn other_states(
    tcb: &mut Tcb,
    service: &mut ServiceState,
    cx: &mut Context<'_>,
    segment: &Segment<'_>,
) -> Verdict {
    match validate(tcb, cx.shared, cx.config, cx.now, segment) {
        Validation::Acceptable if segment.ack.gt(tcb.snd_nxt) => {
            // The ACK covers data that only the previous primary has sent. The part beyond SND.NXT
            // is remembered until this node has produced that data too.
            cx.shared.counters.ahead += 1;
            let clamped = Segment { ack: tcb.snd_nxt, ..segment.clone() };
            process_acceptable(tcb, service, cx, &clamped);
            inherited::record_ack(tcb, segment.ack);
        }
        Validation::Acceptable => process_acceptable(tcb, service, cx, segment),
        Validation::RetransmittedSyn => {
            ecn::on_retransmitted_syn(tcb, segment);
            resend_syn(tcb, cx);
        }
        Validation::Duplicate(reason) => {
            count_rejection(reason, cx);
            report_duplicate(tcb, segment, reason);
            tcb.ack_now();
        }
        Validation::Reset if backend_cookie::explains_reset(tcb, cx, segment) => {}
        Validation::Reset => {
            cx.shared.counters.resets_received += 1;
            if tls::may_hold_data(tcb, cx) {
                tcb.set(TcbFlags::RESET_HELD);
            } else {
                tcb.drop_silently();
            }
        }
        Validation::Challenge(reason) => {
            count_rejection(reason, cx);
            challenge(tcb, cx);
        }
        Validation::Unmatched => {
            cx.shared.challenges.count_suspicious(cx.now, cx.config);
            return Verdict::Unmatched;
        }
        Validation::Ignore(reason) => {
            count_rejection(reason, cx);
            cx.shared.challenges.count_suspicious(cx.now, cx.config);
        }
    }

    Verdict::Done
}

fn count_rejection(reason: RejectReason, cx: &mut Context<'_>) {
    match reason {
        RejectReason::Window => cx.shared.counters.out_of_window += 1,
        RejectReason::Timestamp => cx.shared.counters.paws_rejected += 1,
        RejectReason::Ack | RejectReason::Flags => {}
    }
}

/// Reports duplicate data with D-SACK (RFC 2883 4).
fn report_duplicate(tcb: &mut Tcb, segment: &Segment<'_>, reason: RejectReason) {
    let end = segment.seq + segment.payload.len() as u32;
    if reason == RejectReason::Window && !segment.payload.is_empty() && end.le(tcb.rcv_nxt) {
        tcb.dsack = (segment.seq, end);
        tcb.set(TcbFlags::DSACK);
    }
}

/// Processes an acceptable segment, following the order of checks in the RFC.
fn process_acceptable(
    tcb: &mut Tcb,
    service: &mut ServiceState,
    cx: &mut Context<'_>,
    segment: &Segment<'_>,
) {
    let flags = segment.flags;

    // Reply to a keepalive, window probe or retransmitted FIN with a pure ACK. A data segment might
    // exceed the path MTU and be dropped, which would cause the peer to time out.
    let is_old = segment.seq.lt(tcb.rcv_nxt) && (segment.seq + segment.len_seq()).le(tcb.rcv_nxt);
    if is_old {
        tcb.pure_ack_now();
    }

    if tcb.state == State::SynReceived {
        update_ts_recent(tcb, segment);
        tcb.state = State::Established;
        // A simultaneous open ends with a SYN-ACK, whose window is not scaled (RFC 7323 2.2).
        if !flags.syn() {
            tcb.snd_wnd = tcb.scaled_window(segment);
            tcb.max_window = tcb.snd_wnd;
            tcb.snd_wl1 = segment.seq;
        }
        tcb.active_at = cx.now;
        ack::process(tcb, service, cx, segment);
        establish(tcb, service, cx);
    } else if !process_ack_field(tcb, service, cx, segment) {
        return;
    }

    if tcb.state == State::TimeWait {
        // This can only be a retransmission of the peer's FIN, so our last ACK was lost.
        if segment.len_seq() > 0 {
            tcb.ack_now();
            timers::time_wait(tcb, cx);
        }
        return;
    }

    ecn::on_segment(tcb, cx, segment);
    if flags.contains(Flags::URG) {
        urgent::process_urg(tcb, service, cx, segment);
    }
    if segment.len_seq() > 0 && (tcb.state.can_receive() || tcb.has(TcbFlags::FIN_RECEIVED)) {
        receive::segment_text(tcb, service, cx, segment.seq, segment.payload, flags.fin());
    }
}

/// Updates TS.Recent (RFC 7323 4.3). The ACK must be acceptable, since a forged timestamp would
/// make PAWS drop all later segments.
fn update_ts_recent(tcb: &mut Tcb, segment: &Segment<'_>) {
    if tcb.has(TcbFlags::TIMESTAMPS)
        && let Some(timestamps) = segment.options.timestamps
        && segment.seq.le(tcb.last_ack)
    {
        tcb.ts_recent = timestamps.value;
    }
}

/// Returns whether an external application has yet to read some of the received data.
fn has_unread_data(tcb: &Tcb, cx: &Context<'_>) -> bool {
    !tcb.recv.is_empty() && cx.service(tcb).kind == ServiceKind::External
}

/// Processes the ACK field (fifth check), including an ACK of our FIN. Returns `false` if the connection is closed.
fn process_ack_field(
    tcb: &mut Tcb,
    service: &mut ServiceState,
    cx: &mut Context<'_>,
    segment: &Segment<'_>,
) -> bool {
    update_ts_recent(tcb, segment);
    tcb.active_at = cx.now;
    tcb.unanswered = 0;
    ack::process(tcb, service, cx, segment);
    if !tcb.fin_acknowledged() {
        return tcb.state != State::Closed;
    }
    let before = tcb.state;
    tcb.state = before.fin_acknowledged();
    match (before, tcb.state) {
        // Both sides have closed, but the application has unread data. Keep it for the TIME-WAIT period.
        (State::LastAck, State::Closed) if has_unread_data(tcb, cx) => {
            cx.shared.counters.closed += 1;
            tcb.state = State::TimeWait;
            timers::time_wait(tcb, cx);
        }
        (_, State::Closed) => {
            cx.shared.counters.closed += u64::from(before == State::LastAck);
            return false;
        }
        (State::FinWait1, State::FinWait2) if service.is_relayed() => {
            timers::arm_liveness_timer(tcb, cx)
        }
        (State::FinWait1, State::FinWait2) => {
            tcb.deadlines.liveness = cx.now.plus_us(cx.config.tcp.fin_wait_2_us);
        }
        (State::Closing, State::TimeWait) => {
            cx.shared.counters.closed += 1;
            timers::time_wait(tcb, cx);
        }
        _ => {}
    }
    true
}
