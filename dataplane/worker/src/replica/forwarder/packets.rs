//! Packets of forwarded connections on their way out: those of their ends, with other addresses and ports, and the
//! few that this node sends itself.

use std::ops::Range;

use engine::addr::{Addr, Flow};
use engine::egress::Outgoing;
use engine::seq::SeqNumber;
use engine::shard::Forwarded;
use engine::wire::ethernet::Mac;
use engine::wire::readdress::{acknowledge, readdress, readdress_error};
use engine::wire::segment::{MAX_HEADER_LEN, Segment, SegmentHeader, ip_header_len};
use engine::wire::tcp::{Flags, Options};
use engine::wire::{Checksums, ethernet};

use super::tracker::Fate;
use crate::io::{Io, Ports};
use crate::nic::{Frame, Nic};

/// Asks the remote end of a flow whether it is there, with an ACK out of place: it has to answer that (RFC 9293
/// 3.10.7.4, first).
pub(super) fn probe<N: Nic>(
    now_us: u64,
    from: Mac,
    flow: &Flow,
    numbers: (SeqNumber, SeqNumber),
    io: &mut Io<N>,
) {
    send_bare(now_us, from, flow, flow.remote.addr, numbers, Flags::ACK, io);
}

/// Tells it that the connection is over; `number` is the one that it expects.
pub(super) fn reset<N: Nic>(
    now_us: u64,
    from: Mac,
    flow: &Flow,
    number: SeqNumber,
    io: &mut Io<N>,
) {
    let numbers = (number, SeqNumber::default());
    send_bare(now_us, from, flow, flow.remote.addr, numbers, Flags::RST, io);
}

/// Sends a segment without data to the host with the address `to`.
pub(super) fn send_bare<N: Nic>(
    now_us: u64,
    from: Mac,
    flow: &Flow,
    to: Addr,
    (seq, ack): (SeqNumber, SeqNumber),
    flags: Flags,
    io: &mut Io<N>,
) {
    let (window, options) = (u16::MAX, Options::default());
    let header = SegmentHeader { flow: *flow, seq, ack, flags, window, options };
    send_own(now_us, from, &header, &[], to, io);
}

/// Sends a segment of our own.
fn send_own<N: Nic>(
    now_us: u64,
    from: Mac,
    header: &SegmentHeader,
    data: &[u8],
    to: Addr,
    io: &mut Io<N>,
) {
    let Io { ports: Ports { lan, .. }, counters, .. } = io;
    let local = header.flow.local;
    let mut bytes = [0; MAX_HEADER_LEN];
    let len = header.emit(data.len() as u16, &mut bytes);
    let segment = Outgoing {
        remote: to,
        header: &bytes[..len],
        ip_header_len: ip_header_len(local.addr) as u8,
        payload: &[data],
        payload_len: data.len() as u16,
        swfr: None,
        quorum: false,
    };
    lan.send_segment(now_us, &segment, from, counters);
}

/// Forwards a packet: it goes from `ends.local` to `ends.remote`.
#[inline(always)]
pub(super) fn forward<N: Nic>(
    now_us: u64,
    from: Mac,
    mut frame: N::Frame,
    ip_len: usize,
    ends: &Flow,
    io: &mut Io<N>,
) {
    let Io { ports: Ports { lan, .. }, counters, .. } = io;
    let packet = frame.bytes_mut().get_mut(ethernet::HEADER_LEN..).unwrap_or_default();
    if !readdress(packet, ip_len, ends) {
        counters.drop_hops += 1;
        return;
    }
    counters.forwarded += 1;
    lan.send_on(now_us, frame, from, ends.remote.addr, counters);
}

/// Forwards a packet while the server may lack the PROXY header. That goes before the client's first byte each time
/// that this comes, and what the server says of it is not for the client.
#[cold]
pub(super) fn introduce<N: Nic>(
    now_us: u64,
    from: Mac,
    mut frame: N::Frame,
    ip_len: usize,
    connection: &Forwarded,
    fate: Fate,
    io: &mut Io<N>,
) {
    let Some(first_byte) = connection.introduced_at() else { return };
    if fate == Fate::Lacks {
        let tcp = frame.bytes_mut().get_mut(ethernet::HEADER_LEN + ip_len..);
        tcp.into_iter().for_each(|tcp| acknowledge(tcp, first_byte));
        return forward(now_us, from, frame, ip_len, &connection.client, io);
    }
    let packet = frame.bytes().get(ethernet::HEADER_LEN..).unwrap_or_default();
    if let Ok(segment) = Segment::parse(packet, Checksums::Trusted) {
        let header = connection.header();
        let timestamps = segment.options.timestamps;
        let first = SegmentHeader {
            flow: connection.server,
            seq: first_byte - header.len() as u32,
            ack: segment.ack,
            flags: Flags::ACK | Flags::PSH,
            window: segment.window,
            options: Options { timestamps, ..Options::default() },
        };
        send_own(now_us, from, &first, &header, connection.server.remote.addr, io);
    }
    forward(now_us, from, frame, ip_len, &connection.server, io);
}

/// Forwards a router's error to the end that it concerns.
#[cold]
pub(in crate::replica) fn forward_error<N: Nic>(
    now_us: u64,
    from: Mac,
    mut frame: N::Frame,
    packet: Range<usize>,
    ends: &Flow,
    io: &mut Io<N>,
) {
    let Io { ports: Ports { lan, .. }, counters, limits, .. } = io;
    let bytes = &mut frame.bytes_mut()[packet];
    if !limits.icmp_errors.allows(now_us) || readdress_error(bytes, ends).is_none() {
        counters.drop_icmp_error += 1;
        return;
    }
    counters.icmp_errors += 1;
    lan.send_on(now_us, frame, from, ends.remote.addr, counters);
}
