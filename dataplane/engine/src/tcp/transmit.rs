//! Builds a segment's header, options and window, and passes it to the egress with its payload by reference.

use arrayvec::ArrayVec;

use crate::buffer::{Lease, MAX_PARTS, Part, resolve_up_to};
use crate::egress::{ConnectionKey, Egress, MAX_GSO_PARTS, Outgoing};
use crate::seq::SeqNumber;
use crate::settings::{CommitRule, Settings};
use crate::tcp::rack::timestamp;
use crate::tcp::tcb::{Tcb, TcbFlags, advertised_mss};
use crate::tcp::timers::NEVER;
use crate::tcp::{Context, State, ecn, inherited, offer, predict, receive, tls};
use crate::time::Instant;
use crate::wire::segment::{
    MAX_HEADER_LEN, SegmentHeader, allow_marks, ip_header_len, set_ttl_and_dscp,
};
use crate::wire::tcp::{Flags, MAX_SACK_BLOCKS, Options, SackBlock, Timestamps};

/// The lengths of the SACK option header (including padding) and of each SACK block, in bytes.
const SACK_HEADER_LEN: usize = 4;
const SACK_BLOCK_LEN: usize = 8;

/// Sends a segment with up to `len` bytes of the send queue, starting at `offset`, and returns the number of bytes
/// sent. It sends fewer bytes, and omits any FIN, only if the queue is too fragmented to fill one packet.
pub(crate) fn segment<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    seq: SeqNumber,
    flags: Flags,
    offset: u64,
    len: u16,
) -> u16 {
    if len == 0 && predict::try_send_empty(tcb, cx, egress, seq, flags) {
        return 0;
    }
    emit::<E, MAX_PARTS>(tcb, cx, egress, seq, flags, offset, len)
}

/// Like [`segment`], but sends several segments of new data as one GSO segment.
pub(crate) fn gso_segment<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    flags: Flags,
    len: u16,
) -> u16 {
    emit::<E, MAX_GSO_PARTS>(tcb, cx, egress, tcb.snd_nxt, flags, tcb.queue_sent().into(), len)
}

/// Chooses the header fields of a segment and sends it. Returns the number of payload bytes sent.
#[inline(always)]
fn emit<E: Egress, const PARTS: usize>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    seq: SeqNumber,
    mut flags: Flags,
    offset: u64,
    len: u16,
) -> u16 {
    let mut ect = false;
    if tcb.has(TcbFlags::ECN) {
        let fresh = len > 0 && seq == tcb.snd_nxt;
        (flags, ect) = ecn::outgoing(tcb, flags, fresh);
        // After a takeover this may be a retransmission, which must not carry ECT (RFC 3168 6.1.5).
        ect = ect && !inherited::is_inherited(tcb, cx.shared, cx.config, cx.now);
    }

    // A pure ACK in a bulk transfer lags behind RCV.NXT, so that an ACK at a takeover can advance.
    let withheld = if flags == Flags::ACK && len == 0 { receive::withheld(tcb) } else { 0 };
    let acknowledged = tcb.rcv_nxt - withheld;
    let window = if flags.syn() {
        // RFC 7323 2.2: the window in a SYN is never scaled.
        tcb.window_limit().min(0xffff) as u16
    } else {
        receive::window_field(tcb, cx, acknowledged)
    };
    let options = if flags.syn() { syn_options(tcb, cx) } else { options(tcb, cx, len) };
    let ack = if flags.ack() { acknowledged } else { SeqNumber(0) };
    let mut header = SegmentHeader { flow: tcb.flow, seq, ack, flags, window, options };

    let sent_len = emit_with_payload::<E, PARTS>(tcb, cx, egress, &mut header, ect, offset, len);
    if flags.ack() {
        on_ack_sent(tcb, cx.now, cx.config, withheld);
    }
    sent_len
}

/// Sends `header` with as many of the `requested` bytes at `offset` in the send queue as fit in
/// `PARTS` slices. Returns the number of payload bytes sent.
#[inline(always)]
fn emit_with_payload<E: Egress, const PARTS: usize>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    header: &mut SegmentHeader,
    ect: bool,
    offset: u64,
    requested: u16,
) -> u16 {
    let early_commit = early_commit_id(tcb, cx);
    let quorum = cx.service(tcb).commit == CommitRule::Majority;

    let mut parts: ArrayVec<Part<'_>, PARTS> = ArrayVec::new();
    let shared = &mut *cx.shared;
    let len = if tcb.has(TcbFlags::TLS) && requested > 0 {
        let state = (&mut shared.tls, &shared.buffers, &mut shared.digest, &mut shared.work);
        let files = E::WANTS_PAYLOAD.then_some(cx.files);
        parts.push(Part::Bytes(tls::payload(tcb, state, files, (offset, requested.into()))));
        requested
    } else {
        tcb.send.gather_up_to(&shared.buffers, offset, requested.into(), &mut parts) as u16
    };
    // The FIN must wait for the data that did not fit.
    if len < requested {
        header.flags = header.flags.without(Flags::FIN | Flags::PSH);
    }

    let mut bytes = [0; MAX_HEADER_LEN];
    let header = encode_header(tcb, cx.config, header, len, ect, &mut bytes);
    shared.digest.fold_bytes(header);
    let bare = Outgoing {
        remote: tcb.flow.remote.addr,
        header,
        ip_header_len: ip_header_len(tcb.flow.local.addr) as u8,
        payload: &[],
        payload_len: len,
        early_commit,
        quorum,
    };

    // A lease lets the egress read the payload after the step, instead of copying it now.
    let is_gso = PARTS == MAX_GSO_PARTS && len > tcb.mss;
    let mut lease = None;
    let slices: ArrayVec<&[u8], PARTS>;
    let payload: &[&[u8]] = if is_gso
        && egress.wants_lease(&bare)
        && let Some(locations) = shared.buffers.blocks.locate(&parts)
    {
        drop(parts);
        lease = shared.buffers.blocks.lease(&locations);
        slices = locations.into_iter().map(|location| shared.buffers.blocks.at(location)).collect();
        &slices
    } else if E::WANTS_PAYLOAD && len > 0 {
        let file = |file, offset, len| cx.files.bytes(tcb.service, file, offset, len);
        slices = resolve_up_to::<PARTS>(&parts, file, &mut shared.scratch);
        &slices
    } else {
        &[]
    };

    let outgoing = Outgoing { payload, ..bare };
    if is_gso {
        shared.counters.packets_out += u64::from(len.div_ceil(tcb.mss));
        emit_gso(egress, &outgoing, tcb.mss, lease);
    } else {
        shared.counters.packets_out += 1;
        egress.emit(&outgoing);
    }
    len
}

/// Writes the IP and TCP headers to `bytes`, and returns the part that they fill.
#[inline(always)]
fn encode_header<'b>(
    tcb: &Tcb,
    config: &Settings,
    header: &SegmentHeader,
    payload_len: u16,
    ect: bool,
    bytes: &'b mut [u8; MAX_HEADER_LEN],
) -> &'b [u8] {
    let header_len = header.emit(payload_len, bytes);
    if ect {
        allow_marks(bytes);
    }
    let dscp = config.services[usize::from(tcb.service)].dscp;
    set_ttl_and_dscp(bytes, config.tcp.ttl, dscp);
    &bytes[..header_len]
}

#[inline(always)]
fn emit_gso<E: Egress>(egress: &mut E, outgoing: &Outgoing<'_>, mss: u16, lease: Option<Lease>) {
    match lease {
        Some(lease) => egress.emit_leased(outgoing, mss, lease),
        None => egress.emit_gso(outgoing, mss),
    }
}

/// Returns the connection's identity for the egress if its service uses the early commit rule.
#[inline(always)]
pub(crate) fn early_commit_id(tcb: &Tcb, cx: &Context<'_>) -> Option<ConnectionKey> {
    let opened_us = tcb.opened_at.as_micros() as u32;
    let id = ConnectionKey { slot: cx.shared.sending_slot, opened_us, window_shift: tcb.rcv_scale };
    (cx.service(tcb).commit == CommitRule::Early).then_some(id)
}

/// Records an ACK that covered all received data except the last `withheld` bytes.
#[inline(always)]
pub(super) fn on_ack_sent(tcb: &mut Tcb, now: Instant, config: &Settings, withheld: u32) {
    tcb.clear(TcbFlags::ACK_NOW | TcbFlags::DSACK);
    tcb.pending_dup_acks = tcb.pending_dup_acks.saturating_sub(1);
    tcb.deadlines.ack = match withheld {
        0 => NEVER,
        _ => now.plus_us(config.tcp.delayed_ack_us.min(receive::MAX_WITHHOLD_US)),
    };
    tcb.last_ack = tcb.rcv_nxt;
}

/// Sends a RST with the ACK flag and the sequence number that the peer expects next (RFC 9293 3.10.7).
pub(crate) fn reset<E: Egress>(tcb: &mut Tcb, cx: &mut Context<'_>, egress: &mut E) {
    cx.shared.counters.resets_sent += 1;
    let seq = inherited::next_seq(tcb);
    if seq != tcb.snd_una || tcb.has(TcbFlags::DISCONNECTED) {
        cx.shared.resets.record(tcb.flow);
    }
    segment(tcb, cx, egress, seq, Flags::RST | Flags::ACK, 0, 0);
}

/// Returns the options that we offer in a SYN, or the negotiated options for a SYN-ACK.
fn syn_options(tcb: &Tcb, cx: &Context<'_>) -> Options {
    let config = &cx.config.tcp;
    let is_syn_ack = tcb.state != State::SynSent;
    let timestamps = if is_syn_ack { tcb.has(TcbFlags::TIMESTAMPS) } else { config.timestamps };
    let scaled = if is_syn_ack { tcb.has(TcbFlags::SCALED) } else { config.window_scaling };
    let mut options = Options {
        mss: Some(advertised_mss(&tcb.flow, cx.config, cx.service(tcb))),
        window_scale: scaled.then_some(tcb.rcv_scale),
        timestamps: timestamps.then(|| Timestamps {
            value: timestamp(cx.now, tcb.ts_offset),
            echo: if is_syn_ack { tcb.ts_recent } else { 0 },
        }),
        sack_permitted: if is_syn_ack { tcb.has(TcbFlags::SACK) } else { config.sack },
        ..Options::default()
    };
    offer::restrict(tcb, &mut options);
    options
}

#[inline]
fn options(tcb: &Tcb, cx: &Context<'_>, payload_len: u16) -> Options {
    let mut options = Options::default();
    if tcb.has(TcbFlags::TIMESTAMPS) {
        let value = timestamp(cx.now, tcb.ts_offset);
        options.timestamps = Some(Timestamps { value, echo: tcb.ts_recent });
    }
    if tcb.has(TcbFlags::SACK) && (tcb.has(TcbFlags::DSACK) || !tcb.assembler.is_empty()) {
        options.sack = sack_blocks(tcb, cx);
        // A full-sized segment has no space for SACK blocks, so a separate ACK carries them.
        let space = usize::from(tcb.mss.saturating_sub(payload_len));
        options.sack.truncate(space.saturating_sub(SACK_HEADER_LEN) / SACK_BLOCK_LEN);
    }
    options
}

/// Returns the SACK blocks to send (RFC 2018 4), with any D-SACK block first (RFC 2883 4).
fn sack_blocks(tcb: &Tcb, cx: &Context<'_>) -> ArrayVec<SackBlock, MAX_SACK_BLOCKS> {
    let mut blocks = tcb.assembler.sack_blocks(&cx.shared.buffers);
    if tcb.has(TcbFlags::DSACK) {
        blocks.truncate(MAX_SACK_BLOCKS - 1);
        blocks.insert(0, tcb.dsack);
    }
    blocks
}
