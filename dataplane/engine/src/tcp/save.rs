//! Serialization of a connection's TCP state in a snapshot.

use crate::buffer::{Assembler, Chain, SendQueue};
use crate::retired::Files;
use crate::seq::SeqNumber;
use crate::settings::Settings;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::tcp::congestion::Congestion;
use crate::tcp::rack::Rack;
use crate::tcp::recovery::Recovery;
use crate::tcp::rto::Rtt;
use crate::tcp::scoreboard::SentQueue;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::Deadlines;
use crate::tcp::{Shared, State};
use crate::time::Instant;

pub(crate) fn save(tcb: &Tcb, shared: &Shared, out: &mut Writer<'_>) {
    out.flow(&tcb.flow);
    out.u16(tcb.service);
    out.u32(tcb.flags.bits() as u32);
    for byte in [tcb.state as u8, tcb.snd_scale, tcb.rcv_scale, tcb.quick_acks] {
        out.u8(byte);
    }
    for byte in [tcb.pending_dup_acks, tcb.unanswered] {
        out.u8(byte);
    }
    for seq in sequence_numbers(tcb) {
        out.u32(seq.0);
    }
    for value in [tcb.snd_wnd, tcb.ts_recent, tcb.ts_offset, tcb.rcv_limit, tcb.rcv_consumed] {
        out.u32(value);
    }
    out.u32(tcb.max_window);
    out.u32(tcb.retransmissions);
    out.u16(tcb.mss);
    out.u16(tcb.rcv_mss);
    out.u16(tcb.path.limit);
    out.u16(tcb.path.probe_at);
    for at in [tcb.active_at, tcb.opened_at, tcb.sent_at, tcb.progress_at] {
        out.u64(at.as_micros());
    }
    out.option_u64(tcb.kicked_at.map(Instant::as_micros));
    out.u64(tcb.bytes_in);
    out.u64(tcb.bytes_out);
    tcb.congestion.save(out);
    tcb.rtt.save(out);
    tcb.deadlines.save(out);
    tcb.recovery.save(out);
    tcb.rack.save(out);
    tcb.sent.save(&shared.sent, out);
    tcb.recv.save(&shared.buffers.blocks, out);
    tcb.send.save(&shared.buffers, out);
    tcb.assembler.save(&shared.buffers, out);
}

fn sequence_numbers(tcb: &Tcb) -> [SeqNumber; 10] {
    [
        tcb.snd_una,
        tcb.snd_nxt,
        tcb.snd_wl1,
        tcb.rcv_nxt,
        tcb.rcv_adv,
        tcb.last_ack,
        tcb.urgent_at,
        tcb.fin_at,
        tcb.dsack.0,
        tcb.dsack.1,
    ]
}

pub(crate) fn restore(
    config: &Settings,
    files: &Files,
    shared: &mut Shared,
    input: &mut Reader<'_>,
) -> Result<Tcb, SnapshotError> {
    let flow = input.flow("address")?;
    let service = input.u16("service")?;
    if usize::from(service) >= config.services.len() {
        return Err(input.invalid("service", service.into()));
    }
    shared.buffers.blocks.charge_to(service);
    let mut tcb = Tcb::active(flow, Instant::ZERO, config, service);
    tcb.flags = TcbFlags::from_bits_retain(input.u32("connection flags")?.into());
    restore_fields(&mut tcb, input)?;
    tcb.congestion = Congestion::restore(input)?;
    tcb.rtt = Rtt::restore(input)?;
    tcb.deadlines = Deadlines::restore(input)?;
    tcb.recovery = Recovery::restore(input)?;
    tcb.rack = Rack::restore(input)?;
    tcb.sent = SentQueue::restore(&mut shared.sent, input)?;
    tcb.recv = Chain::restore(&mut shared.buffers.blocks, input)?;
    let exists =
        |file, offset, len| files.contain_range(service, crate::content::FileId(file), offset, len);
    tcb.send = SendQueue::restore(&mut shared.buffers, input, exists)?;
    tcb.assembler = Assembler::restore(&mut shared.buffers, input)?;
    check(&tcb, input)?;
    Ok(tcb)
}

fn restore_fields(tcb: &mut Tcb, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
    let state = input.u8("connection state")?;
    tcb.state =
        State::from_u8(state).ok_or_else(|| input.invalid("connection state", state.into()))?;
    tcb.snd_scale = input.u8("send window scale")?.min(14);
    tcb.rcv_scale = input.u8("receive window scale")?.min(14);
    tcb.quick_acks = input.u8("quick ACK count")?;
    tcb.pending_dup_acks = input.u8("pending duplicate ACK count")?;
    tcb.unanswered = input.u8("unanswered probe count")?;
    let mut seq = |what| input.u32(what).map(SeqNumber);
    tcb.snd_una = seq("SND.UNA")?;
    tcb.snd_nxt = seq("SND.NXT")?;
    tcb.snd_wl1 = seq("SND.WL1")?;
    tcb.rcv_nxt = seq("RCV.NXT")?;
    tcb.rcv_adv = seq("receive window edge")?;
    tcb.last_ack = seq("Last.ACK.sent")?;
    tcb.urgent_at = seq("end of urgent data")?;
    tcb.fin_at = seq("peer FIN sequence number")?;
    tcb.dsack = (seq("D-SACK start")?, seq("D-SACK end")?);
    tcb.snd_wnd = input.u32("SND.WND")?;
    tcb.ts_recent = input.u32("TS.Recent")?;
    tcb.ts_offset = input.u32("timestamp offset")?;
    tcb.rcv_limit = input.u32("receive buffer limit")?;
    tcb.rcv_consumed = input.u32("bytes read")?;
    tcb.max_window = input.u32("maximum send window")?;
    tcb.retransmissions = input.u32("retransmission count")?;
    tcb.mss = input.u16("segment size")?;
    tcb.rcv_mss = input.u16("peer segment size")?;
    tcb.path.limit = input.u16("maximum segment size")?;
    tcb.path.probe_at = input.u16("next MTU probe time")?;
    let mut at = |what| input.u64(what).map(Instant::from_micros);
    tcb.active_at = at("last receive time")?;
    tcb.opened_at = at("connection open time")?;
    tcb.sent_at = at("last send time")?;
    tcb.progress_at = at("last progress time")?;
    tcb.kicked_at = input.option_u64("kick time")?.map(Instant::from_micros);
    tcb.bytes_in = input.total("bytes in")?;
    tcb.bytes_out = input.total("bytes out")?;
    Ok(())
}

/// Rejects invalid fields. The full [`check`](crate::tcp::check) runs once the whole shard is restored.
fn check(tcb: &Tcb, input: &Reader<'_>) -> Result<(), SnapshotError> {
    if !tcb.flow.local.addr.is_same_version(&tcb.flow.remote.addr) {
        return Err(input.invalid("peer IP version", 6));
    }
    Ok(())
}
