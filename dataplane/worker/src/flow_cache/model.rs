//! A model of how the kernel's program uses the table, for simulations. The program is tested against it.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use engine::addr::{Addr, Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::wire::readdress::readdress;
use engine::wire::{checksum, ipv4, ipv6, tcp};

use super::record::{BYTES, CLOSING, COUNTED, MARKS, MIRRORED, PACKETS, PROGRESS, UNREAD, split};
use super::{BLOCK_WORDS, FLOW_WORDS, FlowCache, HashKeys, Memory, Progress, Record, flow_words};

/// The largest TCP window (RFC 7323 2.3), and the most bytes that the program forwards without the tracker counting them.
const MAX_AHEAD: u32 = 1 << 30;
const HEADER_SPACE: u32 = 256;
const _: () = assert!(engine::wire::proxy::MAX_LEN <= HEADER_SPACE as usize);
const QUADRANTS: u64 = 0xc000_0000_c000_0000;

/// The fields of a segment that continues or closes a stream.
struct Segment {
    ip_len: usize,
    hop_limit: u8,
    flow: Flow,
    seq: SeqNumber,
    ack: SeqNumber,
    payload_len: u32,
    is_fin: bool,
    has_usual_options: bool,
}

/// Returns whether the options are at most timestamps and then SACK blocks, each after two NOPs.
/// The program translates no other layout.
fn are_usual(options: &[u8]) -> bool {
    let rest = match options {
        [1, 1, 8, 10, rest @ ..] if rest.len() >= 8 => &rest[8..],
        _ => options,
    };
    match rest {
        [1, 1, 5, len, blocks @ ..] => {
            blocks.len().is_multiple_of(8) && usize::from(*len) == 2 + blocks.len()
        }
        _ => rest.is_empty(),
    }
}

impl Segment {
    fn parse(packet: &[u8]) -> Option<Segment> {
        let be16 = |bytes: &[u8], at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
        let (ip_len, len, hop_limit, source, destination);
        if packet.first()? >> 4 == 4 {
            let ip = packet.first_chunk::<{ ipv4::HEADER_LEN }>()?;
            let is_simple =
                ip[0] == 0x45 && be16(ip, 6) & 0x3fff == 0 && ip[9] == ipv4::PROTOCOL_TCP;
            (is_simple && checksum::checksum(ip) == 0).then_some(())?;
            (ip_len, len, hop_limit) = (ip.len(), be16(ip, 2).into(), ip[8]);
            [source, destination] =
                [3, 4].map(|word| Addr::from_ipv4_octets(ip.as_chunks().0[word]));
        } else {
            let ip = packet.first_chunk::<{ ipv6::HEADER_LEN }>()?;
            (ip_len, len, hop_limit) = (ip.len(), ip.len() + usize::from(be16(ip, 4)), ip[7]);
            [source, destination] = [0, 1].map(|at| Addr::from_octets(ip[8..].as_chunks().0[at]));
            (ip[0] >> 4 == 6 && ip[6] == ipv6::PROTOCOL_TCP && !destination.is_ipv4())
                .then_some(())?;
        }
        let segment = packet.get(ip_len..len)?;
        let header = segment.first_chunk::<{ tcp::HEADER_LEN }>()?;
        let (header_len, flags) = (usize::from(header[12] >> 4) * 4, tcp::Flags(header[13]));
        let is_plain = flags.ack() && !flags.syn() && !flags.rst();
        (is_plain && header_len >= tcp::HEADER_LEN).then_some(())?;
        let [seq, ack] =
            [1, 2].map(|word| SeqNumber(u32::from_be_bytes(header.as_chunks().0[word])));
        let flow = Flow {
            local: Endpoint::new(destination, be16(header, 2)),
            remote: Endpoint::new(source, be16(header, 0)),
        };
        let payload_len = segment.len().checked_sub(header_len)? as u32;
        let has_usual_options = are_usual(&segment[tcp::HEADER_LEN..header_len]);
        Some(Segment {
            ip_len,
            hop_limit,
            flow,
            seq,
            ack,
            payload_len,
            is_fin: flags.fin(),
            has_usual_options,
        })
    }

    fn advance(&self, record: Record<'_>, side: usize) -> Option<()> {
        let progress = record.progress();
        let (sender, receiver) = (progress[side], progress[1 - side]);
        let counted = SeqNumber(split(record.words[COUNTED].load(Relaxed))[side]);
        let end = self.seq + self.payload_len;
        let is_plausible = self.seq.in_window(receiver.acked, MAX_AHEAD)
            && self.ack.0.wrapping_sub(sender.acked.0)
                <= receiver.sent.0.wrapping_sub(sender.acked.0)
            && self.ack.in_window(counted, MAX_AHEAD);
        (is_plausible && !self.is_fin).then_some(())?;
        let advanced = Progress { acked: self.ack, sent: sender.sent.max(end) };
        record.words[PROGRESS + side].store(advanced.to_word(), Relaxed);
        Some(())
    }

    fn sample(&self, record: Record<'_>, side: usize) -> Option<()> {
        let marks =
            record.words[MARKS].fetch_or(if self.is_fin { CLOSING << side } else { 0 }, Relaxed);
        let first_byte = SeqNumber(split(marks)[1]);
        let header = first_byte - HEADER_SPACE;
        let is_early =
            side == 0 && self.payload_len > 0 && self.seq.in_window(header, HEADER_SPACE);
        (!self.is_fin && marks & CLOSING << side == 0 && !is_early).then_some(())?;

        let is_backend_silent =
            record.progress()[1] == Progress { acked: first_byte, sent: self.ack };
        if side == 0 && self.payload_len == 0 && self.seq != first_byte && is_backend_silent {
            return None;
        }

        let latest = Progress { acked: self.ack, sent: self.seq + self.payload_len }.to_word();
        let previous = record.words[PROGRESS + side].swap(latest, Relaxed);
        record.words[MARKS].fetch_or(UNREAD << side, Relaxed);
        ((previous ^ latest) & QUADRANTS == 0).then_some(())
    }
}

impl FlowCache {
    /// Creates a table that no kernel uses.
    #[must_use]
    pub fn private(records: usize, keys: HashKeys) -> FlowCache {
        let words = (0..FlowCache::blocks_for(records) * BLOCK_WORDS).map(|_| AtomicU64::new(0));
        FlowCache::new(Memory::Private(words.collect()), records, keys, 0)
    }

    /// Translates a frame as the program does, and reduces its hop limit by `hops`. Leaves the MAC addresses unchanged.
    /// Returns the new destination, or `None` if the frame takes the normal path.
    pub fn translate(&self, now_ns: u64, frame: &mut [u8], hops: u8) -> Option<Addr> {
        let frame_len = frame.len() as u64;
        let (link, packet) = frame.split_at_mut_checked(engine::wire::ethernet::HEADER_LEN)?;
        let mut segment = Segment::parse(packet)?;
        let ethertype: &[u8] =
            if segment.flow.local.addr.is_ipv4() { &[8, 0] } else { &[0x86, 0xdd] };
        (link.ends_with(ethertype) && segment.hop_limit > hops && self.has_lease(now_ns))
            .then_some(())?;
        let (record, side) = self.find(&segment.flow)?;
        let offsets = record.offsets();
        if let Some(offsets) = offsets {
            segment.has_usual_options.then_some(())?;
            if side == 1 {
                segment.seq = offsets.seq(side, segment.seq);
                segment.ack = offsets.ack(side, segment.ack);
            }
        }
        match record.words[MARKS].load(Relaxed) & MIRRORED {
            0 => segment.advance(record, side)?,
            _ => segment.sample(record, side)?,
        }
        record.words[PACKETS].fetch_add(1, Relaxed);
        record.words[BYTES].fetch_add(frame_len, Relaxed);

        if let Some(offsets) = offsets {
            offsets.translate(side, &mut packet[segment.ip_len..]);
        }
        let flow = flow_of(record.flows()[1 - side]);
        (0..hops).all(|_| readdress(packet, segment.ip_len, &flow)).then_some(flow.remote.addr)
    }

    fn find(&self, flow: &Flow) -> Option<(Record<'_>, usize)> {
        let words = flow_words(flow);
        let (bucket, tag) = self.bucket_of(&words);
        let mut entries = bucket.iter().map(|entry| split(entry.load(Relaxed)));
        let [position, _] = entries.find(|[position, other]| *position != 0 && *other == tag)?;
        let (record, side) = (self.record(position as usize / 2 - 1), position as usize % 2);
        (record.is_live() && record.flows()[side] == words).then_some((record, side))
    }
}

fn flow_of(words: [u32; FLOW_WORDS]) -> Flow {
    let bytes = words.map(u32::to_le_bytes);
    let (addresses, ports) = bytes.as_flattened().as_chunks();
    let [remote, local] = [0, 1].map(|at| {
        Endpoint::new(Addr::from_octets(addresses[at]), u16::from_be_bytes(ports.as_chunks().0[at]))
    });
    Flow { local, remote }
}
