//! Header prediction, which processes an expected segment and replies with at most one packet.
//!
//! The result is bit-for-bit identical to that of [`input`](super::input) and [`output`](super::output). All checks run
//! before any state changes, and a segment that fails them falls back to the general path. State, digest, log and
//! packets are the same on both paths, so a backup need not use the same path as its primary. `tests/tcp/quick.rs`
//! compares the two.

use crate::buffer::Span;
use crate::egress::{Egress, PlainOutgoing};
use crate::seq::SeqNumber;
use crate::service::ServiceState;
use crate::settings::CommitRule;
use crate::tcp::congestion::Acked;
use crate::tcp::rack::{AckTiming, Rack, timestamp};
use crate::tcp::recovery::{Frto, Phase};
use crate::tcp::scoreboard::{Controls, Sent};
use crate::tcp::stream::{Event, blocks_for, dispatch};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::NEVER;
use crate::tcp::{Context, State, ack, inherited, receive, transmit};
use crate::wire::plain::{Fields, Plain, PlainHeader, header_words};
use crate::wire::segment::Segment;
use crate::wire::tcp::{Flags, Timestamps};

/// The fields of a segment that carries only an ACK and optional data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expected<'a> {
    seq: SeqNumber,
    ack: SeqNumber,
    window: u16,
    timestamps: Option<Timestamps>,
    payload: &'a [u8],
}

impl<'a> Expected<'a> {
    #[inline(always)]
    pub(crate) fn from_common_case(segment: &Plain<'a>) -> Option<Expected<'a>> {
        (!segment.fin()).then(|| Expected {
            seq: segment.seq(),
            ack: segment.ack(),
            window: segment.window(),
            timestamps: segment.timestamps(),
            payload: segment.payload,
        })
    }

    #[inline(always)]
    pub(crate) fn from_segment(segment: &Segment<'a>) -> Option<Expected<'a>> {
        let &Segment { seq, ack, window, payload, ref options, .. } = segment;
        let eligible = segment.flags.0 & !Flags::PSH.0 == Flags::ACK.0
            && !segment.congestion_experienced
            && options.sack.is_empty();
        eligible.then_some(Expected { seq, ack, window, timestamps: options.timestamps, payload })
    }
}

/// Flags that rule out header prediction for input.
const SLOW_INPUT_FLAGS: TcbFlags = TcbFlags::FIN_AHEAD
    .union(TcbFlags::SYN_UNACKED)
    .union(TcbFlags::FIN_SENT)
    .union(TcbFlags::AHEAD)
    .union(TcbFlags::URGENT)
    .union(TcbFlags::DSACK)
    .union(TcbFlags::RESET_HELD)
    .union(TcbFlags::TLS);
/// Flags that rule out header prediction for output.
const SLOW_OUTPUT_FLAGS: TcbFlags = SLOW_INPUT_FLAGS
    .union(TcbFlags::KICK)
    .union(TcbFlags::SLOW_READER)
    .union(TcbFlags::RESET)
    .union(TcbFlags::PROBE)
    .union(TcbFlags::TAIL_PROBE)
    .union(TcbFlags::CLOSING)
    .union(TcbFlags::ECN_ECHO)
    .union(TcbFlags::ECN_REDUCED);

/// Returns whether the connection is established, with no recovery, probe or reassembly in progress.
#[inline(always)]
fn is_steady_state(tcb: &Tcb) -> bool {
    tcb.state == State::Established
        && (tcb.sent.sacked | tcb.sent.lost) == 0
        && tcb.recovery.phase == Phase::Open
        && tcb.recovery.frto == Frto::Off
        && tcb.recovery.dup_acks == 0
        && tcb.rack.is_idle()
        && tcb.kicked_at.is_none()
        && tcb.assembler.is_empty()
}

/// Processes an in-order segment that acknowledges either no new data or exactly the oldest segment
/// in flight. Returns `false` without changing any state if header prediction does not apply.
#[inline(always)]
pub(crate) fn try_receive(
    tcb: &mut Tcb,
    service: &mut ServiceState,
    cx: &mut Context<'_>,
    segment: &Expected<'_>,
) -> bool {
    let &Expected { seq, ack, window, timestamps, payload } = segment;
    let is_predicted = !tcb.has(SLOW_INPUT_FLAGS) && is_steady_state(tcb) && seq == tcb.rcv_nxt;
    if !is_predicted || !has_room_for(tcb, cx, payload) {
        return false;
    }

    let acked = if ack == tcb.snd_una {
        // Duplicate ACKs and pure window updates are left to the general path.
        if payload.is_empty() {
            return false;
        }
        None
    } else {
        let Some(sent) = tcb.sent.head_ending_at(&cx.shared.sent, ack) else { return false };
        Some(sent)
    };

    if tcb.has(TcbFlags::TIMESTAMPS) {
        let Some(timestamps) = timestamps else { return false };
        let is_older = (timestamps.value.wrapping_sub(tcb.ts_recent) as i32) < 0;
        if is_older {
            return false;
        }
        // All checks have passed, so the state may change, starting with TS.Recent (RFC 7323 4.3).
        if seq.le(tcb.last_ack) {
            tcb.ts_recent = timestamps.value;
        }
    }

    tcb.active_at = cx.now;
    tcb.unanswered = 0;
    // RFC 9293 3.10.7.4, as in `ack::update_window`.
    if acked.is_some() || ack::updates_window(tcb, seq) {
        let window = u32::from(window) << tcb.snd_scale;
        // With nothing in flight, the retransmission timer serves as the persist timer.
        if tcb.sent.count == 0 && window > tcb.snd_wnd {
            tcb.deadlines.retransmit = NEVER;
            tcb.rtt.reset_backoff();
        }
        tcb.snd_wnd = window;
        tcb.max_window = tcb.max_window.max(window);
        tcb.snd_wl1 = seq;
    }

    if let Some(sent) = acked {
        on_head_acked(tcb, cx, &sent, timestamps);
        let awaits_input = service.is_input_driven() && tcb.recv.is_empty();
        if !awaits_input {
            dispatch(Event::Writable, tcb, service, cx, &[]);
        }
    }
    if !payload.is_empty() && tcb.state != State::Closed {
        receive::advance(tcb, cx, payload.len());
        receive::deliver(tcb, service, cx, payload);
    }
    true
}

/// Returns whether `payload` fits in both the advertised window and the free buffer blocks.
#[inline(always)]
fn has_room_for(tcb: &Tcb, cx: &Context<'_>, payload: &[u8]) -> bool {
    if payload.len() as i64 > i64::from(tcb.rcv_adv.distance(tcb.rcv_nxt)) {
        return false;
    }

    // When memory is low, the general path applies a quota.
    let blocks = &cx.shared.buffers.blocks;
    let min_free = blocks_for(payload.len()).max(blocks.allowance() as usize / 4 + 1);
    payload.is_empty() || blocks.free() as usize >= min_free
}

/// Handles an ACK for the oldest segment in flight. Equivalent to `ack::process` for this case.
#[inline(always)]
fn on_head_acked(tcb: &mut Tcb, cx: &mut Context<'_>, sent: &Sent, echo: Option<Timestamps>) {
    let flight = tcb.flight();
    let tsecr = echo.map(|timestamps| timestamps.echo).filter(|_| tcb.has(TcbFlags::TIMESTAMPS));
    let (min_rtt_us, ts_offset) = (tcb.rtt.min_us(), tcb.ts_offset);
    tcb.rack.delivered(sent, &AckTiming { now: cx.now, tsecr, ts_offset, min_rtt_us });
    tcb.sent.drop_head(&mut cx.shared.sent, sent);
    let bytes = u64::from(sent.len);
    tcb.send.advance_block(&mut cx.shared.buffers, bytes);
    tcb.snd_una = sent.end();
    tcb.rtt.reset_backoff();
    let sample_us = cx.now.since_us(sent.at);
    tcb.rtt.sample(cx.now, sample_us);
    let congestion = &mut tcb.congestion;
    if tcb.flags.contains(TcbFlags::CWND_LIMITED)
        || congestion.in_slow_start() && flight > congestion.cwnd / 2
    {
        congestion.acknowledged(&Acked {
            now: cx.now,
            bytes: sent.len.into(),
            mss: tcb.mss,
            srtt_us: tcb.rtt.srtt_us(),
            sample_us: u32::try_from(sample_us).unwrap_or(u32::MAX),
            una: tcb.snd_una,
            nxt: tcb.snd_nxt,
        });
    }
    tcb.clear(TcbFlags::RACK_TIMER);
    if tcb.sent.count == 0 {
        (tcb.deadlines.retransmit, tcb.deadlines.loss) = (NEVER, NEVER);
    } else {
        let rto_us = tcb.rtt.rto_us(&cx.config.tcp);
        tcb.deadlines.retransmit = cx.now.plus_us(rto_us);
        schedule_probe(tcb, cx, rto_us);
    }
    tcb.progress_at = cx.now;
    tcb.bytes_out += bytes;
}

/// Equivalent to `ack::schedule_probe` when data is in flight and no recovery is in progress.
#[inline(always)]
fn schedule_probe(tcb: &mut Tcb, cx: &Context<'_>, rto_us: u64) {
    tcb.deadlines.loss = if tcb.has(TcbFlags::SACK) {
        cx.now.plus_us(Rack::probe_timeout_us(&tcb.rtt, tcb.sent.count == 1, rto_us))
    } else {
        NEVER
    };
}

/// Handles output that consists of nothing, a pure ACK, or one segment with all queued data. Otherwise returns `false`
/// without changing any state. Window updates use the general path.
#[inline(always)]
pub(crate) fn try_send<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    quota: &mut u32,
) -> bool {
    if tcb.has(SLOW_OUTPUT_FLAGS)
        || !is_steady_state(tcb)
        || tcb.pending_dup_acks != 0
        || *quota == 0
    {
        return false;
    }
    let flight = tcb.flight();
    let unsent = tcb.send.len().wrapping_sub(flight.into());
    if unsent != 0 {
        return send_data(tcb, cx, egress, quota, flight, unsent);
    }
    tcb.clear(TcbFlags::SWS_OVERRIDE);
    if tcb.has(TcbFlags::ACK_NOW) {
        send_empty(tcb, cx, egress, tcb.snd_nxt, Flags::ACK);
        *quota -= 1;
    }
    true
}

/// Sends all `unsent` bytes in one segment. Returns `false` if the general path is needed.
#[inline(always)]
fn send_data<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    quota: &mut u32,
    flight: u32,
    unsent: u64,
) -> bool {
    // Only the general path splits data into segments and probes for a larger path MTU.
    let idle = tcb.sent.count == 0;
    if unsent > u64::from(tcb.mss) || tcb.mss < tcb.path.limit || !cx.shared.sent.has_space(idle) {
        return false;
    }

    // It also handles data that has to wait, and the restart after an idle period (RFC 5681 4.1).
    let len = unsent as u32;
    let usable = i64::from((tcb.snd_una + tcb.snd_wnd).distance(tcb.snd_nxt));
    let pipe = tcb.sent.in_flight;
    let rto_us = tcb.rtt.rto_us(&cx.config.tcp);
    if usable < i64::from(len) {
        return false;
    }
    let is_held_by_nagle = flight > 0 && len < u32::from(tcb.mss) && cx.service(tcb).nagle;
    if is_held_by_nagle {
        return false;
    }
    let exceeds_cwnd = pipe > 0 && pipe + len > tcb.congestion.cwnd;
    if exceeds_cwnd {
        return false;
    }
    let restarts_after_idle = idle && cx.now.since_us(tcb.sent_at) > rto_us;
    if restarts_after_idle {
        return false;
    }
    let Some(span) = tcb.send.span(&cx.shared.buffers, flight, len) else { return false };

    let seq = tcb.snd_nxt;
    let ack = tcb.rcv_nxt;
    let len = len as u16;
    // After a takeover this may be a retransmission, which must not carry ECT (RFC 3168 6.1.5).
    let ect = tcb.has(TcbFlags::ECN) && !inherited::is_inherited(tcb, cx.shared, cx.config, cx.now);
    let reply = Reply { seq, ack, flags: Flags::ACK | Flags::PSH, len, ect };
    emit(tcb, cx, egress, reply, Some(span));
    cx.shared.counters.bytes_out += u64::from(len);

    // The segment has carried any pending ACK, and no data is left waiting.
    tcb.clear(
        TcbFlags::ACK_NOW | TcbFlags::CWND_LIMITED | TcbFlags::RACK_TIMER | TcbFlags::SWS_OVERRIDE,
    );
    tcb.deadlines.ack = NEVER;
    tcb.last_ack = ack;

    tcb.sent.push(&mut cx.shared.sent, cx.now, seq, len, Controls::default());
    tcb.snd_nxt = seq + u32::from(len);
    tcb.sent_at = cx.now;
    if tcb.deadlines.retransmit == NEVER {
        tcb.deadlines.retransmit = cx.now.plus_us(rto_us);
    }
    schedule_probe(tcb, cx, rto_us);
    *quota -= 1;
    true
}

/// Sends a segment without data, such as a FIN. Returns `false` if it needs more than a common-case
/// header.
#[inline(always)]
pub(super) fn try_send_empty<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    seq: SeqNumber,
    flags: Flags,
) -> bool {
    let applies = !flags.syn()
        && !tcb.has(TcbFlags::ECN | TcbFlags::DSACK)
        && tcb.assembler.is_empty()
        && !cx.shared.prediction_disabled;
    if applies {
        send_empty(tcb, cx, egress, seq, flags);
    }
    applies
}

#[inline(always)]
fn send_empty<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    seq: SeqNumber,
    flags: Flags,
) {
    let withheld = if flags == Flags::ACK { receive::withheld(tcb) } else { 0 };
    let reply = Reply { seq, ack: tcb.rcv_nxt - withheld, flags, len: 0, ect: false };
    emit(tcb, cx, egress, reply, None);
    transmit::on_ack_sent(tcb, cx.now, cx.config, withheld);
}

/// The header fields that cannot be derived from the connection state.
#[derive(Clone, Copy, Debug)]
struct Reply {
    seq: SeqNumber,
    ack: SeqNumber,
    flags: Flags,
    len: u16,
    /// Whether to set ECT, which allows routers to mark the packet (RFC 3168 5).
    ect: bool,
}

#[inline(always)]
fn emit<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    reply: Reply,
    span: Option<Span>,
) {
    match (tcb.flow.remote.addr.is_ipv4(), tcb.has(TcbFlags::TIMESTAMPS)) {
        (true, true) => emit_as::<E, { header_words(true, true) }>(tcb, cx, egress, reply, span),
        (true, false) => emit_as::<E, { header_words(true, false) }>(tcb, cx, egress, reply, span),
        (false, true) => emit_as::<E, { header_words(false, true) }>(tcb, cx, egress, reply, span),
        (false, false) => {
            emit_as::<E, { header_words(false, false) }>(tcb, cx, egress, reply, span);
        }
    }
}

/// Emits a common-case segment whose IP and TCP headers take `WORDS` 32-bit words.
#[inline(always)]
fn emit_as<E: Egress, const WORDS: usize>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    reply: Reply,
    span: Option<Span>,
) {
    let Reply { seq, ack, flags, len, ect } = reply;
    let service = cx.service(tcb);
    let window = receive::window_field(tcb, cx, ack);
    let header = PlainHeader::<WORDS>::new(
        &tcb.flow,
        &Fields {
            seq,
            ack,
            flags,
            window,
            timestamps: Timestamps { value: timestamp(cx.now, tcb.ts_offset), echo: tcb.ts_recent },
            payload_len: len,
            ttl: cx.config.tcp.ttl,
            // The two low bits are the ECN field, in which 0b10 is ECT(0) (RFC 3168 5).
            traffic_class: service.dscp << 2 | if ect { 0b10 } else { 0 },
        },
    );

    let early_commit = transmit::early_commit_id(tcb, cx);
    let shared = &mut *cx.shared;
    shared.digest.fold_words(header.words());
    shared.counters.packets_out += 1;

    let payload = match span {
        Some(span) if E::WANTS_PAYLOAD => span.bytes(&shared.buffers, |file, offset, len| {
            cx.files.bytes(tcb.service, file, offset, len)
        }),
        _ => [&[][..]; 2],
    };
    egress.emit_plain(&PlainOutgoing {
        remote: tcb.flow.remote.addr,
        header,
        payload,
        payload_len: len,
        early_commit,
        quorum: service.commit == CommitRule::Majority,
    });
}
