//! Sends the packets of forwarded connections: packets from the endpoints, with rewritten addresses and ports, and the
//! few segments that this node generates itself.

use std::ops::Range;

use engine::addr::{Addr, Flow};
use engine::egress::Outgoing;
use engine::seq::SeqNumber;
use engine::shard::{Forwarded, ForwardedRef};
use engine::wire::ethernet::Mac;
use engine::wire::offsets::Offsets;
use engine::wire::readdress::{acknowledge, readdress, readdress_error};
use engine::wire::segment::{MAX_HEADER_LEN, Segment, SegmentHeader, ip_header_len};
use engine::wire::tcp::{Flags, Options, Timestamps};
use engine::wire::{Checksums, edit, ethernet};

use super::tracker::{BACKEND, CLIENT, Disposition, Probe, Teardown};
use crate::io::{Io, Ports};
use crate::nic::{Frame, Nic};

/// Sends locally generated segments to the endpoints of a connection. Their numbers are those of the client's side.
pub(super) struct Sender<'a, N: Nic> {
    pub now_us: u64,
    pub from: Mac,
    pub connection: &'a Forwarded,
    pub offsets: Option<&'a Offsets>,
    pub io: &'a mut Io<N>,
}

impl<'a, N: Nic> Sender<'a, N> {
    pub fn new(
        now_us: u64,
        from: Mac,
        connection: &'a ForwardedRef<'_>,
        io: &'a mut Io<N>,
    ) -> Self {
        Sender { now_us, from, connection, offsets: connection.offsets(), io }
    }

    pub fn probe_endpoints(&mut self, probes: [Option<Probe>; 2]) {
        for (side, probe) in probes.into_iter().enumerate() {
            if let Some(probe) = probe {
                self.probe(side, probe);
            }
        }
    }

    pub fn tear_down(&mut self, teardowns: [Teardown; 2]) {
        for (side, teardown) in teardowns.iter().enumerate() {
            for seq in teardown.resets.into_iter().flatten() {
                self.reset(side, seq);
            }
        }
        self.probe_endpoints(teardowns.map(|teardown| teardown.probe));
    }

    fn probe(&mut self, side: usize, probe: Probe) {
        self.send(side, (probe.seq, probe.ack), Flags::ACK, None);
        if probe.also_with_timestamps {
            // Some TCP stacks accept a segment whose sequence number is one too low, and would record its timestamp.
            self.send(
                side,
                (probe.seq - 1, probe.ack),
                Flags::ACK,
                Some(Timestamps { value: 0, echo: 0 }),
            );
        }
    }

    pub fn reset(&mut self, side: usize, seq: SeqNumber) {
        self.send(side, (seq, SeqNumber::default()), Flags::RST, None);
    }

    /// Rejects the client's SYN (RFC 9293 3.10.7.1).
    pub fn refuse(&mut self) {
        let numbers = (SeqNumber::default(), self.connection.first_byte());
        self.send(CLIENT, numbers, Flags::RST | Flags::ACK, None);
    }

    fn send(
        &mut self,
        side: usize,
        (seq, ack): (SeqNumber, SeqNumber),
        flags: Flags,
        timestamps: Option<Timestamps>,
    ) {
        let Forwarded { client, backend, .. } = *self.connection;
        let (flow, to, offsets) = match side {
            CLIENT => (client, client.remote.addr, None),
            _ => (self.connection.flow_at_backend(), backend.remote.addr, self.offsets),
        };
        let options = Options { timestamps, ..Options::default() };
        let header = SegmentHeader { flow, seq, ack, flags, window: u16::MAX, options };
        send_translated(self.now_us, self.from, &header, &[], (to, offsets), self.io);
    }
}

pub(in crate::replica) fn send_generated<N: Nic>(
    now_us: u64,
    from: Mac,
    header: &SegmentHeader,
    data: &[u8],
    to: Addr,
    io: &mut Io<N>,
) {
    send_translated(now_us, from, header, data, (to, None), io);
}

/// Like [`send_generated`]. With `offsets`, the segment goes to a late-bound backend in its client's name.
fn send_translated<N: Nic>(
    now_us: u64,
    from: Mac,
    header: &SegmentHeader,
    data: &[u8],
    (to, offsets): (Addr, Option<&Offsets>),
    io: &mut Io<N>,
) {
    let Io { ports: Ports { lan, .. }, counters, .. } = io;
    let ip_len = ip_header_len(header.flow.local.addr);
    let mut bytes = [0; MAX_HEADER_LEN];
    let len = header.emit(data.len() as u16, &mut bytes);
    if let Some(offsets) = offsets {
        offsets.translate(CLIENT, &mut bytes[ip_len..len]);
        edit::clear_checksums(&mut bytes, ip_len);
    }

    let segment = Outgoing {
        remote: to,
        header: &bytes[..len],
        ip_header_len: ip_len as u8,
        payload: &[data],
        payload_len: data.len() as u16,
        early_commit: None,
        quorum: false,
    };
    let from = lan.source_toward(to, segment.header, from);
    lan.send_segment(now_us, &segment, from, counters);
}

/// Rewrites a packet's source to `flow.local` and its destination to `flow.remote`, and sends it.
#[inline(always)]
pub(super) fn forward<N: Nic>(
    now_us: u64,
    from: Mac,
    mut frame: N::Frame,
    ip_len: usize,
    flow: &Flow,
    io: &mut Io<N>,
) {
    let Io { ports: Ports { lan, .. }, counters, .. } = io;
    let packet = frame.bytes_mut().get_mut(ethernet::HEADER_LEN..).unwrap_or_default();
    if !readdress(packet, ip_len, flow) {
        counters.drop_hops += 1;
        return;
    }
    counters.forwarded += 1;
    lan.forward(now_us, frame, from, flow.remote.addr, counters);
}

/// Like [`forward`], for a packet from `side` of a connection that may be late-bound.
#[inline(always)]
pub(super) fn forward_translated<N: Nic>(
    now_us: u64,
    from: Mac,
    mut frame: N::Frame,
    ip_len: usize,
    side: usize,
    connection: &ForwardedRef<'_>,
    io: &mut Io<N>,
) {
    if let Some(offsets) = connection.offsets()
        && let Some(tcp) = frame.bytes_mut().get_mut(ethernet::HEADER_LEN + ip_len..)
    {
        offsets.translate(side, tcp);
    }
    let flow = if side == CLIENT { &connection.backend } else { &connection.client };
    forward(now_us, from, frame, ip_len, flow, io);
}

/// Sends a packet of a direct connection unchanged to the host at address `to`.
#[inline(always)]
pub(super) fn forward_unchanged<N: Nic>(
    now_us: u64,
    from: Mac,
    frame: N::Frame,
    to: Addr,
    io: &mut Io<N>,
) {
    let Io { ports: Ports { lan, .. }, counters, .. } = io;
    counters.forwarded += 1;
    let from = lan.source_toward(to, &frame.bytes()[ethernet::HEADER_LEN..], from);
    lan.forward(now_us, frame, from, to, counters);
}

/// Forwards a packet while the backend may lack the PROXY header or the last ACK of the handshake.
#[cold]
pub(super) fn forward_with_header<N: Nic>(
    now_us: u64,
    from: Mac,
    mut frame: N::Frame,
    ip_len: usize,
    connection: &ForwardedRef<'_>,
    disposition: Disposition,
    io: &mut Io<N>,
) {
    let first_byte = connection.first_byte();
    if disposition == Disposition::ForwardWithFirstByteAcked {
        let tcp = frame.bytes_mut().get_mut(ethernet::HEADER_LEN + ip_len..);
        let ack =
            connection.offsets().map_or(first_byte, |offsets| offsets.seq(CLIENT, first_byte));
        tcp.into_iter().for_each(|tcp| acknowledge(tcp, ack));
        return forward_translated(now_us, from, frame, ip_len, BACKEND, connection, io);
    }

    // A SYN cookie stores its options in the timestamp, so the client's must be copied.
    let packet = frame.bytes().get(ethernet::HEADER_LEN..).unwrap_or_default();
    if let Ok(segment) = Segment::parse(packet, Checksums::Trusted) {
        let header = connection.header();
        let timestamps = segment.options.timestamps;
        let header_segment = SegmentHeader {
            flow: connection.flow_at_backend(),
            seq: first_byte - header.len() as u32,
            ack: segment.ack,
            flags: if header.is_empty() { Flags::ACK } else { Flags::ACK | Flags::PSH },
            window: segment.window,
            options: Options { timestamps, ..Options::default() },
        };
        let to = (connection.backend.remote.addr, connection.offsets());
        send_translated(now_us, from, &header_segment, &header, to, io);
    }

    match disposition {
        Disposition::RepeatHandshake => {}
        Disposition::Hold => io.held.hold(now_us, frame, ip_len, connection),
        _ => forward_translated(now_us, from, frame, ip_len, CLIENT, connection, io),
    }
}

/// Forwards the client's segments that have been waiting behind the PROXY header.
#[cold]
pub(super) fn forward_held<N: Nic>(
    now_us: u64,
    from: Mac,
    connection: &ForwardedRef<'_>,
    io: &mut Io<N>,
) {
    while let Some(held) = io.held.take(connection) {
        forward_translated(now_us, from, held.frame, held.ip_len, CLIENT, connection, io);
    }
}

/// Acknowledges the PROXY header that a late-bound client has retransmitted in `segment`. The
/// backend never sees that header, so it cannot do this.
#[cold]
pub(super) fn acknowledge_header<N: Nic>(
    now_us: u64,
    from: Mac,
    segment: &Segment<'_>,
    connection: &ForwardedRef<'_>,
    io: &mut Io<N>,
) {
    let Some(binding) = connection.binding() else { return };
    let timestamps = segment.options.timestamps;
    let timestamps = timestamps.map(|theirs| Timestamps { value: theirs.echo, echo: theirs.value });
    let header = SegmentHeader {
        flow: connection.client,
        seq: segment.ack,
        ack: connection.first_byte(),
        flags: Flags::ACK,
        window: binding.first_window,
        options: Options { timestamps, ..Options::default() },
    };
    send_generated(now_us, from, &header, &[], connection.client.remote.addr, io);
}

/// Forwards an ICMP error to the endpoint whose packet caused it. That packet had the sequence number `seq`.
#[cold]
pub(super) fn forward_error<N: Nic>(
    now_us: u64,
    from: Mac,
    mut frame: N::Frame,
    packet: Range<usize>,
    (flow, seq): (&Flow, SeqNumber),
    io: &mut Io<N>,
) {
    let Io { ports: Ports { lan, .. }, counters, limits, .. } = io;
    let bytes = &mut frame.bytes_mut()[packet];
    if !limits.icmp_errors.allows(now_us) || readdress_error(bytes, flow, seq).is_none() {
        counters.drop_icmp_error += 1;
        return;
    }
    counters.icmp_errors += 1;
    lan.forward(now_us, frame, from, flow.remote.addr, counters);
}

/// Forwards an ICMP error to the direct backend whose packet caused it. Routers send such errors to the service
/// address.
#[cold]
pub(super) fn forward_error_unchanged<N: Nic>(
    now_us: u64,
    from: Mac,
    frame: N::Frame,
    backend: Addr,
    io: &mut Io<N>,
) {
    if io.limits.icmp_errors.allows(now_us) {
        io.counters.icmp_errors += 1;
        forward_unchanged(now_us, from, frame, backend, io);
    } else {
        io.counters.drop_icmp_error += 1;
    }
}
