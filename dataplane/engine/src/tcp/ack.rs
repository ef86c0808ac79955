//! ACK processing: scoreboard, round-trip time, loss recovery, congestion window and timers.

use crate::seq::SeqNumber;
use crate::service::ServiceState;
use crate::tcp::congestion::Acked;
use crate::tcp::rack::{AckTiming, Rack, timestamp};
use crate::tcp::recovery::{self, DUP_ACKS, Frto, Phase, Recovery};
use crate::tcp::scoreboard::{Sent, SentQueue};
use crate::tcp::stream::{Event, dispatch};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::NEVER;
use crate::tcp::validate::is_probe;
use crate::tcp::{Context, State, ecn, path};
use crate::time::Instant;
use crate::wire::segment::Segment;
use crate::wire::tcp::{Flags, SackBlock};
use crate::work::{self, Work};

/// A scoreboard with up to this many entries is searched even if the work budget is spent.
const SHORT_SCOREBOARD: u32 = 128;

#[derive(Debug)]
struct AckInfo {
    /// Whether SND.UNA advanced.
    advanced: bool,
    /// Whether this is a duplicate ACK as defined in RFC 5681 2.
    duplicate: bool,
    /// Bytes newly known to have been delivered to the peer.
    delivered: u32,
    /// Send time of the oldest newly acknowledged segment. `None` if any of those segments was retransmitted.
    sample_sent_at: Option<Instant>,
    acked_retransmission: bool,
    /// Whether the ACK acknowledges a SYN cookie.
    acked_cookie: bool,
    /// Whether a segment that had timed out was acknowledged without having been retransmitted.
    acked_original: bool,
    /// The end of the data that timed out, as long as the timeout may still prove spurious.
    frto_end: Option<SeqNumber>,
    /// Payload length of an acknowledged MTU probe, or 0.
    mtu_probe_len: u16,
    /// Whether the ACK carries a D-SACK block (RFC 2883).
    has_dsack: bool,
    /// FlightSize before this ACK.
    flight: u32,
    /// Bytes released from the send queue.
    bytes: u64,
}

impl AckInfo {
    /// Returns what is known about an ACK before it is applied to the scoreboard.
    #[inline(always)]
    fn new(tcb: &Tcb, advanced: bool, duplicate: bool) -> AckInfo {
        AckInfo {
            advanced,
            duplicate,
            delivered: 0,
            sample_sent_at: None,
            acked_retransmission: false,
            acked_cookie: false,
            acked_original: false,
            frto_end: (tcb.recovery.frto != Frto::Off).then_some(tcb.recovery.point),
            mtu_probe_len: 0,
            has_dsack: false,
            flight: tcb.flight(),
            bytes: 0,
        }
    }
}

/// Processes an acceptable ACK, which does not exceed SND.NXT (RFC 9293 3.10.7.4, fifth check).
pub(crate) fn process(
    tcb: &mut Tcb,
    service: &mut ServiceState,
    cx: &mut Context<'_>,
    segment: &Segment<'_>,
) {
    let duplicate = is_duplicate(tcb, segment);
    let was_closed = tcb.snd_wnd == 0;
    update_window(tcb, segment);
    if was_closed && tcb.snd_wnd > 0 && segment.ack == tcb.snd_una {
        resend_into_reopened_window(tcb, cx);
    }
    // In a SYN-ACK, ECE negotiates ECN instead (RFC 3168 6.1.1).
    if tcb.has(TcbFlags::ECN) && segment.flags.contains(Flags::ECE) && !segment.flags.syn() {
        ecn::on_ece(tcb, cx);
    }
    if !segment.ack.gt(tcb.snd_una) && !duplicate && segment.options.sack.is_empty() {
        return;
    }
    let info = apply_ack(tcb, cx, segment, duplicate);
    let sample_us = sample_rtt(tcb, cx, segment, &info);
    if !tcb.recovery.is_open() || info.has_dsack {
        detect_spurious(tcb, cx, segment, &info);
    }
    let lost = tcb.sent.lost;
    let recheck_at = find_losses(tcb, cx, &info);
    process_tlp_ack(tcb, segment.ack, &info);
    adjust_window(tcb, cx, &info, lost, sample_us);
    set_timers(tcb, cx, &info, recheck_at);
    if info.bytes > 0 {
        tcb.progress_at = cx.now;
        tcb.bytes_out += info.bytes;
        dispatch(Event::Writable, tcb, service, cx, &[]);
    }
}

/// Detects a duplicate ACK (RFC 5681 2), excluding keepalives. With SACK, loss detection uses the scoreboard instead of
/// counting duplicate ACKs.
#[inline]
fn is_duplicate(tcb: &Tcb, segment: &Segment<'_>) -> bool {
    segment.ack == tcb.snd_una
        && tcb.sent.count > 0
        && segment.len_seq() == 0
        && tcb.scaled_window(segment) == tcb.snd_wnd
        && !is_probe(tcb, segment)
}

/// Updates the send window from the newest segment (RFC 9293 3.10.7.4). SND.UNA substitutes for SND.WL2, which never
/// exceeds it. A segment that advances SND.UNA counts as the newest even if it is a retransmission; otherwise the right
/// edge would move beyond what the peer advertised.
#[inline]
fn update_window(tcb: &mut Tcb, segment: &Segment<'_>) {
    // RFC 7323 2.2: the window in a SYN is unscaled, and was already recorded along with the SYN's options.
    if segment.ack.lt(tcb.snd_una) || segment.flags.syn() {
        return;
    }
    if segment.ack == tcb.snd_una && !updates_window(tcb, segment.seq) {
        return;
    }
    let window = tcb.scaled_window(segment);
    if tcb.sent.count == 0 && window > tcb.snd_wnd {
        // The window has opened, so stop the persist timer.
        tcb.deadlines.retransmit = NEVER;
        tcb.rtt.reset_backoff();
    }
    tcb.snd_wnd = window;
    tcb.max_window = tcb.max_window.max(window);
    tcb.snd_wl1 = segment.seq;
}

/// Retransmits as soon as a zero window reopens. A peer that shrinks its window to zero (RFC 9293 3.8.6) may discard
/// in-flight data, as Linux does under memory pressure, and the RTO may have backed off to a minute while probing.
#[cold]
fn resend_into_reopened_window(tcb: &mut Tcb, cx: &mut Context<'_>) {
    if tcb.sent.count == 0 || tcb.rtt.backoff() == 0 || tcb.has(TcbFlags::SYN_UNACKED) {
        return;
    }
    tcb.sent.mark_lost(&mut cx.shared.sent, |_| Some(true));
    cx.shared.work.charge(tcb.sent.pass_cost());
    // The timeout was not spurious, and the duplicate ACKs did not indicate any delivered segments.
    tcb.recovery.frto = Frto::Off;
    tcb.recovery.dup_acks = 0;
    tcb.rtt.reset_backoff();
    tcb.deadlines.retransmit = cx.now.plus_us(tcb.rtt.rto_us(&cx.config.tcp));
}

/// Returns whether a segment that acknowledges no new data updates the window (SND.WL1). Go-back-N stacks (smoltcp,
/// lwIP) reply to window probes with old sequence numbers. If we have no memory for their data, such a reply is the
/// only segment that can reopen the window.
#[inline(always)]
pub(crate) fn updates_window(tcb: &Tcb, seq: SeqNumber) -> bool {
    let probed = || tcb.snd_wnd == 0 && tcb.sent.count == 0 && tcb.rtt.backoff() > 0;
    !tcb.snd_wl1.gt(seq) || probed()
}

/// Advances SND.UNA and marks SACKed segments in the scoreboard. Returns the inputs for RTT
/// estimation, loss recovery and congestion control.
fn apply_ack(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    segment: &Segment<'_>,
    duplicate: bool,
) -> AckInfo {
    let advanced = segment.ack.gt(tcb.snd_una);
    let echo = segment.options.timestamps.map(|timestamps| timestamps.echo);
    let tsecr = echo.filter(|_| tcb.has(TcbFlags::TIMESTAMPS));
    let timing =
        AckTiming { now: cx.now, tsecr, ts_offset: tcb.ts_offset, min_rtt_us: tcb.rtt.min_us() };
    let mut info = AckInfo::new(tcb, advanced, duplicate);

    // The scoreboard reports each newly delivered segment, whether the ACK field or a SACK block
    // covers it.
    let shared = &mut *cx.shared;
    let rack = &mut tcb.rack;
    let mut oldest_sent_at = NEVER;
    let mut on_delivered = |sent: &Sent| {
        rack.delivered(sent, &timing);
        if sent.is_special() {
            info.acked_retransmission |= sent.is_retransmitted();
            if sent.is_mtu_probe() {
                info.mtu_probe_len = sent.payload_len();
            }
        } else if info.frto_end.is_some_and(|end| sent.end().le(end)) {
            info.acked_original = true;
        }
        oldest_sent_at = oldest_sent_at.min(sent.at);
    };

    if advanced {
        let count_before = tcb.sent.count;
        info.delivered = tcb.sent.acknowledge(&mut shared.sent, segment.ack, &mut on_delivered);
        if !tcb.flags.contains(TcbFlags::SACK) && tcb.recovery.dup_acks > 0 {
            // This ACK covers segments that duplicate ACKs had already accounted for.
            let extra_segments = (count_before - tcb.sent.count).saturating_sub(1).min(255) as u8;
            let counted_segments = extra_segments.min(tcb.recovery.dup_acks);
            tcb.recovery.dup_acks -= counted_segments;
            let counted_bytes = u32::from(counted_segments) * u32::from(tcb.mss);
            info.delivered = info.delivered.saturating_sub(counted_bytes);
        }
    }

    let sack = &segment.options.sack;
    if tcb.flags.contains(TcbFlags::SACK) && !sack.is_empty() {
        info.has_dsack = starts_with_dsack(sack, segment.ack);
        for &(start, end) in sack {
            let is_outstanding = start.lt(end) && start.ge(segment.ack) && end.le(tcb.snd_nxt);
            if is_outstanding && may_search(&tcb.sent, &shared.work) {
                let visits = shared.sent.visits();
                info.delivered += tcb.sent.sack(&mut shared.sent, (start, end), &mut on_delivered);
                shared.work.charge((shared.sent.visits() - visits) * work::ENTRY);
            }
        }
    }

    if info.mtu_probe_len > 0 {
        path::on_probe_acked(tcb, cx, info.mtu_probe_len);
    }
    // RFC 6298 3: the ACK of a retransmitted segment could refer to any of its transmissions.
    if !info.acked_retransmission && oldest_sent_at != NEVER {
        info.sample_sent_at = Some(oldest_sent_at);
    }
    if advanced {
        release(tcb, cx, segment.ack, &mut info);
    }
    info
}

/// Returns whether the first block is a D-SACK, which lies below the ACK or within the second block
/// (RFC 2883 4). `sack` must not be empty.
#[inline(always)]
fn starts_with_dsack(sack: &[SackBlock], ack: SeqNumber) -> bool {
    let (start, end) = sack[0];
    let within_second = sack.get(1).is_some_and(|second| start.ge(second.0) && end.le(second.1));
    end.le(ack) || within_second
}

/// Returns whether the step can afford to search a scoreboard. SACK blocks are advisory (RFC 2018 8), and later ACKs
/// repeat them.
fn may_search(sent: &SentQueue, work: &Work) -> bool {
    sent.count <= SHORT_SCOREBOARD || !work.is_spent()
}

/// Advances SND.UNA, and releases the acknowledged part of the send queue.
fn release(tcb: &mut Tcb, cx: &mut Context<'_>, ack: SeqNumber, info: &mut AckInfo) {
    let syn = u32::from(tcb.has(TcbFlags::SYN_UNACKED));
    info.acked_cookie = syn > 0 && info.delivered == 0;
    let fin = u32::from(tcb.has(TcbFlags::FIN_SENT) && ack == tcb.snd_nxt);
    let seq_len = ack.distance(tcb.snd_una).unsigned_abs();
    let bytes = u64::from(seq_len.saturating_sub(syn + fin));
    info.bytes = bytes.min(tcb.queue_len());
    if tcb.has(TcbFlags::TLS) {
        super::tls::acknowledge(tcb, cx, info.bytes);
    } else {
        tcb.send.advance(&mut cx.shared.buffers, info.bytes);
    }
    tcb.clear(TcbFlags::SYN_UNACKED);
    tcb.snd_una = ack;
    tcb.rack.advance(ack);
    tcb.rtt.reset_backoff();
    tcb.unanswered = 0;
}

/// Takes an RTT sample. A retransmitted segment is timed only by its timestamp echo (Karn's algorithm, RFC 6298 3; RFC
/// 7323 4). Returns the sample if it has microsecond resolution, and 0 otherwise.
fn sample_rtt(tcb: &mut Tcb, cx: &Context<'_>, segment: &Segment<'_>, info: &AckInfo) -> u32 {
    if let Some(at) = info.sample_sent_at {
        let rtt_us = cx.now.since_us(at);
        tcb.rtt.sample(cx.now, rtt_us);
        return u32::try_from(rtt_us).unwrap_or(u32::MAX);
    }
    // The timestamp in a SYN cookie is too imprecise for an RTT sample.
    if !info.advanced || info.acked_cookie || !tcb.has(TcbFlags::TIMESTAMPS) {
        return 0;
    }
    let Some(timestamps) = segment.options.timestamps else { return 0 };
    let elapsed_ms = timestamp(cx.now, tcb.ts_offset).wrapping_sub(timestamps.echo);
    if timestamps.echo != 0 && elapsed_ms < 1 << 24 {
        tcb.rtt.sample(cx.now, (u64::from(elapsed_ms) * 1000).max(1000));
    }
    0
}

/// Undoes a recovery or timeout if this ACK shows that it was spurious.
fn detect_spurious(tcb: &mut Tcb, cx: &mut Context<'_>, segment: &Segment<'_>, info: &AckInfo) {
    let echo = segment.options.timestamps.filter(|_| tcb.has(TcbFlags::TIMESTAMPS));
    let by_timestamp = info.advanced
        && info.acked_retransmission
        && echo.is_some_and(|timestamps| tcb.recovery.is_echo_of_original(timestamps.echo));
    // A D-SACK for a tail loss probe is unrelated to any recovery.
    let probe = tcb.rack.probe_end().is_some() && tcb.has(TcbFlags::PROBE_RESENT);
    let by_dsack = info.has_dsack && !probe && tcb.recovery.on_dsack();
    if by_timestamp || by_dsack || process_frto(tcb, info) {
        recovery::undo(tcb, cx);
    }
}

/// Runs F-RTO (RFC 5682 2.1, 3.1). Returns whether the timeout was spurious.
fn process_frto(tcb: &mut Tcb, info: &AckInfo) -> bool {
    let has_evidence = info.advanced || info.delivered > 0;
    if tcb.recovery.frto == Frto::Off || !has_evidence && !info.duplicate {
        return false;
    }
    // Steps 2a and 3a: an ACK that covers no new data, or all outstanding data, is inconclusive.
    if !info.advanced || tcb.snd_una.ge(tcb.recovery.point) {
        let spurious = tcb.recovery.frto == Frto::Second && info.acked_original;
        tcb.recovery.frto = Frto::Off;
        return spurious;
    }
    if tcb.recovery.frto == Frto::Second {
        tcb.recovery.frto = Frto::Off;
        // Step 3b: data that was never retransmitted has been acknowledged.
        return info.acked_original;
    }
    // Step 2b applies only if there is new data and the peer's window allows sending it.
    let edge = tcb.snd_una + tcb.snd_wnd;
    let window_open = edge.distance(tcb.snd_nxt) >= i32::from(tcb.mss);
    let can_send_new = window_open && tcb.unsent() > 0 && tcb.state.can_send();
    tcb.recovery.frto = if can_send_new { Frto::Second } else { Frto::Off };
    false
}

/// Marks lost segments and enters or exits recovery. Returns the time of the next loss check, if one is needed.
fn find_losses(tcb: &mut Tcb, cx: &mut Context<'_>, info: &AckInfo) -> Option<Instant> {
    if info.has_dsack {
        tcb.rack.on_dsack(tcb.snd_nxt);
    }
    if info.advanced && tcb.recovery.phase != Phase::Open {
        // The new head segment has not been probed yet.
        tcb.rack.clear_probe();
        if is_recovery_complete(tcb) {
            exit_recovery(tcb);
        }
    }
    if tcb.kicked_at.is_some() && tcb.snd_una.ge(tcb.recovery.point) {
        tcb.kicked_at = None;
    }
    let mut recheck_at = None;
    // Without SACK, RACK is used only after a takeover, when all previously sent data may have been lost.
    let has_evidence = tcb.sent.sacked > 0 || !tcb.recovery.is_open() || info.acked_retransmission;
    if has_evidence && (tcb.has(TcbFlags::SACK) || tcb.kicked_at.is_some()) {
        recheck_at = rack_detect_loss(tcb, cx);
    }
    if !tcb.has(TcbFlags::SACK) {
        count_duplicates(tcb, cx, info);
    }
    recheck_at
}

/// Handles expiry of the RACK reordering timer (RFC 8985 6.3).
pub(crate) fn reordering_timeout(tcb: &mut Tcb, cx: &mut Context<'_>) {
    if let Some(recheck_at) = rack_detect_loss(tcb, cx) {
        tcb.deadlines.loss = recheck_at;
        tcb.set(TcbFlags::RACK_TIMER);
    }
    let Recovery { phase, rate, .. } = &mut tcb.recovery;
    if *phase == Phase::Recovery && rate.sent == 0 {
        let (pipe, mss) = (tcb.sent.in_flight, tcb.mss);
        tcb.congestion.cwnd = rate.window(0, pipe, tcb.congestion.ssthresh, mss, false);
    }
}

fn rack_detect_loss(tcb: &mut Tcb, cx: &mut Context<'_>) -> Option<Instant> {
    if !may_search(&tcb.sent, &cx.shared.work) {
        return Some(cx.now);
    }
    let (recovering, visits) = (!tcb.recovery.is_open(), cx.shared.sent.visits());
    let losses =
        tcb.rack.detect_loss(&mut tcb.sent, &mut cx.shared.sent, cx.now, &tcb.rtt, recovering);
    cx.shared.work.charge((cx.shared.sent.visits() - visits) * work::ENTRY);
    if let Some(newest) = losses.newest_lost {
        enter_recovery(tcb, cx, newest);
    } else if losses.probe_lost {
        path::enter_repair(tcb);
    }
    losses.recheck_at
}

/// Detects loss by counting duplicate ACKs, for peers without SACK (RFC 5681 3.2, RFC 6582 3.2).
fn count_duplicates(tcb: &mut Tcb, cx: &mut Context<'_>, info: &AckInfo) {
    let recovery = &mut tcb.recovery;
    if info.advanced {
        match recovery.phase {
            Phase::Open | Phase::Reduced => recovery.dup_acks = 0,
            // A partial ACK means that the next segment was also lost.
            Phase::Recovery => {
                mark_head_lost(tcb, cx);
            }
            Phase::Loss | Phase::Repair => {}
        }
    } else if info.duplicate {
        recovery.dup_acks = recovery.dup_acks.saturating_add(1);
        if recovery.dup_acks == DUP_ACKS && recovery.is_open() && mark_head_lost(tcb, cx) {
            enter_recovery(tcb, cx, cx.now);
        }
    }
}

fn mark_head_lost(tcb: &mut Tcb, cx: &mut Context<'_>) -> bool {
    let una = tcb.snd_una;
    let slab = &mut cx.shared.sent;
    // The search skips lost entries, so it could otherwise visit the whole scoreboard for each ACK.
    if tcb.sent.first(slab).is_some_and(Sent::is_lost) {
        return false;
    }
    tcb.sent.mark_lost(slab, |sent| {
        if sent.seq == una && !sent.is_retransmitted() { Some(true) } else { None }
    }) > 0
}

/// Enters recovery or repair for newly detected losses. `newest` is the send time of the latest lost segment.
fn enter_recovery(tcb: &mut Tcb, cx: &mut Context<'_>, newest: Instant) {
    let before_kick = tcb.kicked_at.is_some_and(|kicked_at| newest < kicked_at);
    match tcb.recovery.phase {
        Phase::Open if before_kick => {
            tcb.recovery.phase = Phase::Repair;
            tcb.recovery.point = tcb.snd_nxt;
        }
        Phase::Repair if before_kick => {}
        Phase::Open | Phase::Repair => {
            cx.shared.counters.recoveries += 1;
            recovery::reduce(tcb, Phase::Recovery);
        }
        Phase::Reduced => {
            // The window is already being reduced in this round trip.
            cx.shared.counters.recoveries += 1;
            tcb.recovery.phase = Phase::Recovery;
            tcb.recovery.point = tcb.snd_nxt;
        }
        Phase::Recovery | Phase::Loss => {}
    }
    tcb.rack.clear_probe();
}

/// Returns whether the recovery point has been acknowledged. With ECN, the ACK must also cover later data, because that
/// data carries CWR (RFC 3168 6.1.2).
fn is_recovery_complete(tcb: &Tcb) -> bool {
    let point = tcb.recovery.point;
    tcb.snd_una.gt(point)
        || tcb.snd_una == point && (!tcb.has(TcbFlags::ECN) || tcb.sent.count == 0)
}

fn exit_recovery(tcb: &mut Tcb) {
    if tcb.recovery.is_reducing() {
        tcb.congestion.recovered(tcb.mss);
    }
    if tcb.recovery.phase == Phase::Recovery {
        tcb.rack.recovered();
    }
    tcb.recovery.frto = Frto::Off;
    tcb.recovery.phase = Phase::Open;
    tcb.recovery.dup_acks = 0;
}

/// Processes the ACK of a tail loss probe. A probe that repaired a loss indicates congestion (RFC 8985 7.4.2).
fn process_tlp_ack(tcb: &mut Tcb, ack: SeqNumber, info: &AckInfo) {
    let Some(end) = tcb.rack.probe_end().filter(|&end| ack.ge(end)) else { return };
    if !tcb.has(TcbFlags::PROBE_RESENT) || info.has_dsack {
        tcb.rack.clear_probe();
    } else if ack.gt(end) {
        tcb.rack.clear_probe();
        recovery::reduce_immediately(tcb, info.flight);
    } else if info.duplicate {
        tcb.rack.clear_probe();
    }
}

/// Updates the congestion window. `lost` is the number of entries that were marked lost before this ACK.
fn adjust_window(tcb: &mut Tcb, cx: &Context<'_>, info: &AckInfo, lost: u32, sample_us: u32) {
    let pipe = tcb.pipe();
    let mss = tcb.mss;

    match tcb.recovery.phase {
        Phase::Recovery | Phase::Reduced => {
            // Without SACK, a duplicate ACK is taken to mean that one segment was delivered.
            let dup_ack_bytes =
                if info.duplicate && info.delivered == 0 { u32::from(mss) } else { 0 };
            let delivered = if tcb.flags.contains(TcbFlags::SACK) {
                info.delivered
            } else {
                info.delivered.max(dup_ack_bytes)
            };

            // Proportional Rate Reduction (RFC 9937) spreads the reduction over the recovery.
            let ssthresh = tcb.congestion.ssthresh;
            let is_safe_ack = info.advanced && tcb.sent.lost <= lost;
            let mut window = tcb.recovery.rate.window(delivered, pipe, ssthresh, mss, is_safe_ack);
            if info.advanced && !tcb.flags.contains(TcbFlags::SACK) {
                // RFC 6582 3.2 step 3: a partial ACK allows the next hole to be retransmitted.
                window = window.max(pipe + u32::from(mss));
            }
            tcb.congestion.cwnd = window.max(mss.into());
        }
        // Losses caused by a takeover do not indicate congestion.
        Phase::Repair => {}
        Phase::Open | Phase::Loss => {
            // RFC 9438 5.8, RFC 7661: grow the window only if it is being used.
            let congestion = &mut tcb.congestion;
            let cwnd_limited = tcb.flags.contains(TcbFlags::CWND_LIMITED)
                || (congestion.in_slow_start() && info.flight > congestion.cwnd / 2);
            if info.advanced && cwnd_limited && info.delivered > 0 {
                congestion.acknowledged(&Acked {
                    now: cx.now,
                    bytes: info.delivered,
                    mss,
                    srtt_us: tcb.rtt.srtt_us(),
                    sample_us,
                    una: tcb.snd_una,
                    nxt: tcb.snd_nxt,
                });
            }
        }
    }
}

/// Updates the retransmission timer (RFC 6298 5.2, 5.3) and the reordering or probe timer (RFC 8985 7.2).
fn set_timers(tcb: &mut Tcb, cx: &Context<'_>, info: &AckInfo, recheck_at: Option<Instant>) {
    if info.advanced {
        tcb.deadlines.retransmit = if tcb.sent.count == 0 {
            NEVER
        } else {
            cx.now.plus_us(tcb.rtt.rto_us(&cx.config.tcp))
        };
    }
    match recheck_at {
        Some(at) => {
            tcb.deadlines.loss = at;
            tcb.set(TcbFlags::RACK_TIMER);
        }
        None => schedule_probe(tcb, cx),
    }
}

/// Schedules a tail loss probe for the end of a flight (RFC 8985 7.2) or of a recovery.
#[inline]
pub(crate) fn schedule_probe(tcb: &mut Tcb, cx: &Context<'_>) {
    tcb.clear(TcbFlags::RACK_TIMER);
    tcb.deadlines.loss = NEVER;
    let can_probe = tcb.has(TcbFlags::SACK)
        && tcb.sent.count > 0
        && tcb.rack.probe_end().is_none()
        && tcb.state != State::SynReceived;
    if !can_probe {
        return;
    }
    let tail = tcb.sent.sacked == 0 && tcb.recovery.is_open();
    if !tail && !all_losses_retransmitted(tcb, cx) {
        return;
    }
    let rto_us = tcb.rtt.rto_us(&cx.config.tcp);
    // A receiver immediately acknowledges a segment that fills a gap (RFC 5681 4.2).
    let may_be_delayed = tail && tcb.sent.count == 1;
    let timeout_us = Rack::probe_timeout_us(&tcb.rtt, may_be_delayed, rto_us);
    tcb.deadlines.loss = cx.now.plus_us(timeout_us);
}

/// Returns whether a recovery has retransmitted all lost data. RFC 8985 relies on the RTO if the last retransmission is
/// lost. Like QUIC (RFC 9002 6.2), we send one probe first.
#[inline]
pub(crate) fn all_losses_retransmitted(tcb: &Tcb, cx: &Context<'_>) -> bool {
    matches!(tcb.recovery.phase, Phase::Recovery | Phase::Repair)
        && tcb.sent.lost == 0
        && tcb.sent.first(&cx.shared.sent).is_some_and(|sent| !sent.is_sacked())
}
