//! A simulated peer of the shard. It tracks what it has sent and received, so that actions can produce in-order
//! segments and the shard's output can be validated.

use std::net::Ipv6Addr;

use engine::addr::{Addr, Endpoint, Flow};
use engine::buffer::pattern;
use engine::seq::SeqNumber;
use engine::wire::icmp_error::{IcmpError, IcmpErrorKind};
use engine::wire::segment::Segment as Parsed;
use engine::wire::tcp::{Flags, Options, Timestamps};

use super::action::Action;
use super::setup::{self, ECHO, HTTP, PORTS, STREAM};
use crate::packets::Segment;

/// The maximum payload size that a peer sends, in bytes.
const MAX_PAYLOAD: u16 = 3000;

#[derive(Clone, Debug)]
pub struct Peer {
    service: usize,
    local: Endpoint,
    remote: Endpoint,
    /// The sequence number of the first byte in the peer's stream.
    first: SeqNumber,
    isn: SeqNumber,
    /// One past the last sequence number that the peer has sent.
    next: SeqNumber,
    /// The shard's latest acknowledgment number.
    acknowledged: SeqNumber,
    /// One past the highest sequence number received from the shard. `ack_sent` is the peer's latest ACK number.
    rcv_nxt: SeqNumber,
    ack_sent: SeqNumber,
    timestamps: Option<Timestamps>,
    /// Whether the shard has actively opened a connection to this peer. If the peer's SYN arrives before the shard has
    /// sent its own, the shard sends a SYN-ACK instead.
    active_open: bool,
    checks: Checks,
}

/// The observed state of the shard's connection since its last SYN.
#[derive(Clone, Copy, Debug, Default)]
struct Checks {
    /// The shard's initial sequence number.
    iss: Option<SeqNumber>,
    /// Whether the shard opened the connection, in which case it may use any service.
    active: bool,
    /// The first sequence number that the shard expected, if known.
    first: Option<SeqNumber>,
    /// The shard's window scale, if known.
    shift: Option<u8>,
    acknowledged: Option<SeqNumber>,
    edge: Option<SeqNumber>,
}

impl Peer {
    pub fn new(index: usize) -> Peer {
        let service = index % PORTS.len();
        let isn = SeqNumber(0xffff_ff00_u32.wrapping_add(index as u32 * 0x1234_5678));
        let ipv4 = [9, 100].map(|last| Addr::from_ipv4_octets([10, 0, 0, last]));
        let ipv6 = [9, 0x100].map(|last| Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, last).into());
        // Each service has one IPv4 peer and one IPv6 peer.
        let [theirs, ours]: [Addr; 2] = if index < PORTS.len() { ipv4 } else { ipv6 };
        Peer {
            service,
            local: Endpoint::new(theirs, 40_000 + index as u16),
            remote: Endpoint::new(ours, PORTS[service]),
            first: isn + 1,
            isn,
            next: isn,
            acknowledged: isn,
            rcv_nxt: SeqNumber(0),
            ack_sent: SeqNumber(0),
            timestamps: None,
            active_open: false,
            checks: Checks::default(),
        }
    }

    /// Returns the peer's endpoint and the service's endpoint.
    pub fn endpoints(&self) -> (Endpoint, Endpoint) {
        (self.local, self.remote)
    }

    fn build(&mut self, flags: Flags, seq: SeqNumber, ack: SeqNumber, len: u16) -> Segment {
        let first = seq + u32::from(flags.syn());
        let payload =
            (0..u32::from(len.min(MAX_PAYLOAD))).map(|at| self.byte_at(first + at)).collect();
        let (from, to) = (self.local, self.remote);
        let options = Options { timestamps: self.timestamps, ..Options::default() };
        let segment = Segment { from, to, seq, ack, flags, window: 0xffff, options, payload };
        let end = seq + segment.payload.len() as u32 + u32::from(flags.fin());
        if end.gt(self.next) && end.distance(self.next) < 1 << 20 {
            self.next = end;
        }
        segment
    }

    /// Returns the byte that this peer sends at `seq`. It is the same in every connection, so retransmissions are
    /// consistent.
    fn byte_at(&self, seq: SeqNumber) -> u8 {
        setup::peer_byte(self.service, u64::from((seq - self.first) as u32))
    }

    /// Builds the segment for [`Kind::Segment`](super::action::Kind::Segment).
    pub fn segment(&mut self, action: &Action) -> Segment {
        let d = u32::from(action.d);
        let raw = SeqNumber(u32::from(action.c) << 16 | d);
        let edge = self.checks.edge.unwrap_or(self.next);
        let seq = match action.b & 7 {
            0 | 1 => self.next,
            2 => self.next + d,
            3 => self.acknowledged,
            4 => self.acknowledged - 1,
            5 => edge,
            6 => edge - d,
            _ => raw,
        };
        let ack = match action.b >> 3 & 7 {
            0 | 1 => self.rcv_nxt,
            2 => self.ack_sent,
            3 => self.ack_sent + d,
            4 => self.ack_sent - 1,
            5 => self.rcv_nxt + 1,
            6 => self.ack_sent + self.rcv_nxt.distance(self.ack_sent).unsigned_abs() / 2,
            _ => raw,
        };
        let mut segment = self.build(Flags(action.a), seq, ack, action.d);
        segment.window = action.c;
        if action.b & 64 != 0 {
            segment.options.timestamps = action.b.is_multiple_of(2).then_some(Timestamps {
                value: u32::from(action.c) << 8,
                echo: u32::from(action.d),
            });
        }
        segment
    }

    pub fn data(&mut self, action: &Action) -> Segment {
        self.ack_sent = self.rcv_nxt;
        let mut segment = self.build(Flags::ACK | Flags::PSH, self.next, self.rcv_nxt, action.d);
        segment.window = action.c;
        segment
    }

    /// Builds a FIN or an acceptable RST.
    pub fn close(&mut self, action: &Action) -> Segment {
        self.ack_sent = self.rcv_nxt;
        let flags = if action.a & 1 == 1 { Flags::FIN | Flags::ACK } else { Flags::RST };
        self.build(flags, self.next, self.rcv_nxt, 0)
    }

    /// Builds an ICMP error about a segment that the shard has sent or could have sent.
    pub fn icmp(&self, action: &Action) -> IcmpError {
        let d = u32::from(action.d);
        let seq = match action.b & 3 {
            0 => self.ack_sent,
            1 => self.rcv_nxt - 1,
            2 => self.ack_sent + d,
            _ => self.rcv_nxt + d,
        };
        let kind = match action.a % 4 {
            0 => IcmpErrorKind::Hard,
            1 => IcmpErrorKind::Soft,
            // A plausible reduction of the path MTU, followed by arbitrary values.
            2 => IcmpErrorKind::TooBig { mtu: 1200 + action.c % 400 },
            _ => IcmpErrorKind::TooBig { mtu: action.c },
        };
        IcmpError { flow: Flow { local: self.remote, remote: self.local }, seq, kind }
    }

    /// Builds an ACK. `a` selects up to three SACK blocks beyond the acknowledged data.
    pub fn acknowledge(&mut self, action: &Action) -> Segment {
        let all = action.a == 0;
        let ack = if all { self.rcv_nxt } else { self.ack_sent };
        let mut segment = self.build(Flags::ACK, self.next, ack, 0);
        let mut at = ack + u32::from(action.b) * 16;
        for _ in 0..action.a & 3 {
            let end = (at + u32::from(action.d)).min(self.rcv_nxt);
            if at.lt(end) {
                segment.options.sack.push((at, end));
            }
            at = end + u32::from(action.d);
        }
        // A D-SACK is reported in the first block (RFC 2883).
        if action.a & 4 != 0 {
            segment.options.sack.insert(0, (ack - u32::from(action.d), ack));
        }
        segment.window = action.c;
        self.ack_sent = ack;
        segment
    }

    /// Builds a SYN. Bit 7 of `a` makes it a SYN-ACK, and bit 6 selects a new initial sequence number.
    pub fn syn(&mut self, action: &Action) -> Segment {
        if action.a & 64 != 0 {
            self.isn = self.next + u32::from(action.d);
        }
        let bit = |n: u32| action.a >> n & 1 == 1;
        self.timestamps = bit(3).then_some(Timestamps { value: 1, echo: 0 });
        let flags = if bit(7) { Flags::SYN | Flags::ACK } else { Flags::SYN };
        self.next = self.isn;
        let rcv_nxt = self.rcv_nxt;
        let len = if bit(5) && self.service != ECHO { action.d } else { 0 };
        let mut segment = self.build(flags, self.isn, rcv_nxt, len);
        self.next = self.isn + 1;
        self.acknowledged = self.next;
        segment.window = action.c;
        segment.options = Options {
            mss: bit(0).then_some(action.d),
            window_scale: bit(1).then_some(action.b & 15),
            sack_permitted: bit(2),
            timestamps: self.timestamps,
            ..Options::default()
        };
        segment
    }

    /// Records that the shard has actively opened a connection to this peer.
    pub fn record_active_open(&mut self) {
        self.active_open = true;
    }

    /// Processes a packet from the shard, and validates it if `validate` is set.
    pub fn receive(&mut self, packet: &Parsed<'_>, validate: bool) {
        let flags = packet.flags;
        if flags.rst() {
            return;
        }
        if flags.syn() {
            self.open(packet);
        }
        let end = packet.seq + packet.len_seq();
        if flags.syn() || end.gt(self.rcv_nxt) {
            self.rcv_nxt = end;
        }
        if let (Some(ours), Some(theirs)) = (&mut self.timestamps, packet.options.timestamps) {
            *ours = Timestamps { value: ours.value.wrapping_add(1), echo: theirs.value };
        }
        if flags.ack() {
            self.acknowledged = packet.ack;
            if validate {
                self.validate_edge(packet);
            }
        }
        if validate && !packet.payload.is_empty() {
            self.validate_payload(packet);
        }
    }

    fn open(&mut self, packet: &Parsed<'_>) {
        // The negotiated parameters are certain only if the shard's SYN is a SYN-ACK.
        let response = packet.flags.ack().then_some(packet.ack);
        let shift = response.map(|_| packet.options.window_scale.unwrap_or(0));
        let Checks { iss, acknowledged, .. } = self.checks;
        let is_retransmission =
            iss == Some(packet.seq) && acknowledged == response && self.checks.shift == shift;
        if !is_retransmission {
            let was_active = self.checks.active && self.checks.iss == Some(packet.seq);
            let active = response.is_none() || self.active_open || was_active;
            self.ack_sent = packet.seq;
            let iss = Some(packet.seq);
            self.checks = Checks { iss, active, first: response, shift, ..Checks::default() };
        }
    }

    /// Asserts that neither the ACK number nor the window's right edge moves backward (RFC 9293 3.8.6).
    fn validate_edge(&mut self, packet: &Parsed<'_>) {
        let checks = &mut self.checks;
        if checks.iss.is_none() {
            return;
        }
        assert!(
            checks.acknowledged.is_none_or(|before| packet.ack.ge(before)),
            "the ACK number moved backward"
        );
        checks.acknowledged = Some(packet.ack);
        let Some(shift) = checks.shift else { return };
        // A SYN's window is not scaled (RFC 7323 2.2), and may be smaller than a later window that was rounded up.
        let shift = if packet.flags.syn() { 0 } else { shift };
        let edge = packet.ack + (u32::from(packet.window) << shift);
        let before = checks.edge.unwrap_or(edge);
        assert!(packet.flags.syn() || edge.ge(before), "the window shrank");
        checks.edge = Some(edge.max(before));
    }

    /// Asserts that each byte, whether new or retransmitted, matches the service's output at that stream offset.
    fn validate_payload(&self, packet: &Parsed<'_>) {
        let Checks { iss: Some(iss), active: false, first, .. } = self.checks else { return };
        let offset = u64::from((packet.seq - iss) as u32 - 1);
        let mut expected = vec![0; packet.payload.len()];
        match self.service {
            STREAM => pattern::fill(setup::SEED + offset, &mut expected),
            ECHO => {
                let Some(first) = first.map(|first| first + offset as u32) else { return };
                (0..).zip(&mut expected).for_each(|(at, byte)| *byte = self.byte_at(first + at));
            }
            HTTP if offset == 0 => {
                let start = packet.payload.len().min(9);
                assert_eq!(packet.payload[..start], b"HTTP/1.1 "[..start]);
                return;
            }
            _ => return,
        }
        assert_eq!(packet.payload, expected, "payload mismatch at offset {offset}");
    }
}
