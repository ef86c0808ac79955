//! Finds the bytes that the log [refers to](replication::tap) in the flood buffer.
//!
//! Each node's NIC may coalesce segments differently, so bytes are found by flow and sequence number, and a reference
//! can span several frames. Frames are not validated, because the session verifies a tag of the bytes.

use std::ops::Range;

use engine::hash::{GOLDEN, flow_hash};
use engine::wire::segment::Segment;
use engine::wire::{Checksums, ethernet};
use replication::tap::Origin;

/// Frames are indexed by the page of sequence space in which their payload starts.
const PAGE_BYTES: u32 = 1 << 14;
/// The number of pages that one frame can overlap.
const MAX_PAGES: u32 = (1 << 16) / PAGE_BYTES + 1;
/// A read visits at most this many entries, plus one for every `BYTES_PER_VISIT` bytes, whatever a client has sent.
const MIN_VISITS: usize = 64;
const BYTES_PER_VISIT: usize = 16;

/// Returns the origin of an IP packet's TCP payload, and its range in the packet.
pub(in crate::replica) fn locate(packet: &[u8]) -> Option<(Origin, Range<usize>)> {
    let Segment { flow, seq, packet, payload, .. } =
        Segment::parse(packet, Checksums::Trusted).ok()?;
    // The flow hash has only 16 bits of entropy.
    let flow = flow_hash(&flow) << 16 | u32::from(flow.remote.port);
    Some((Origin { flow, seq: seq.0 }, packet.len() - payload.len()..packet.len()))
}

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    origin: Origin,
    /// The offset and length of the payload in its frame.
    offset: u32,
    len: u32,
    /// The number of the previous frame in the same bucket.
    previous: u64,
}

/// A hash table of the latest frames, which are numbered from 1. Old entries are overwritten, and never removed.
#[derive(Debug)]
pub(super) struct TapIndex {
    /// The number of the latest frame in each bucket.
    buckets: Box<[u64]>,
    /// A ring, indexed by frame number.
    entries: Box<[Entry]>,
}

impl TapIndex {
    pub fn new(frames: usize) -> TapIndex {
        let len = frames.next_power_of_two();
        TapIndex { buckets: vec![0; len].into(), entries: vec![Entry::default(); len].into() }
    }

    pub fn insert(&mut self, number: u64, frame: &[u8]) {
        if let Some((origin, payload)) = frame.get(ethernet::HEADER_LEN..).and_then(locate)
            && !payload.is_empty()
        {
            let previous = std::mem::replace(&mut self.buckets[self.bucket(origin)], number);
            let (offset, len) =
                ((ethernet::HEADER_LEN + payload.start) as u32, payload.len() as u32);
            self.entries[self.wrap(number)] = Entry { origin, offset, len, previous };
        }
    }

    /// Fills `out` with the bytes that start at `origin`, or returns `false` if some are missing. `frame` returns a frame
    /// by its number, for all numbers from `oldest` on.
    pub fn read<'a>(
        &self,
        origin: Origin,
        out: &mut [u8],
        oldest: u64,
        frame: impl Fn(u64) -> &'a [u8],
    ) -> bool {
        let mut visits = 0..MIN_VISITS + out.len() / BYTES_PER_VISIT;
        // The last byte normally arrives last, so check it before anything is copied.
        if self.find(origin.plus(out.len() - 1), oldest, &mut visits).is_none() {
            return false;
        }
        let mut done = 0;
        while done < out.len() {
            let Some((number, rest)) = self.find(origin.plus(done), oldest, &mut visits) else {
                return false;
            };
            let len = rest.len().min(out.len() - done);
            out[done..][..len].copy_from_slice(&frame(number)[rest][..len]);
            done += len;
        }
        true
    }

    /// Returns the number of a frame that contains a byte, and the range from that byte to the end of the payload.
    fn find(
        &self,
        wanted: Origin,
        oldest: u64,
        visits: &mut Range<usize>,
    ) -> Option<(u64, Range<usize>)> {
        for pages_back in 0..MAX_PAGES {
            let seq = wanted.seq.wrapping_sub(pages_back * PAGE_BYTES);
            let mut number = self.buckets[self.bucket(Origin { seq, ..wanted })];
            while number >= oldest {
                visits.next()?;
                let Entry { origin, offset, len, previous } = self.entries[self.wrap(number)];
                let skipped = wanted.seq.wrapping_sub(origin.seq);
                if origin.flow == wanted.flow && skipped < len {
                    return Some((number, (offset + skipped) as usize..(offset + len) as usize));
                }
                number = previous;
            }
        }
        None
    }

    fn bucket(&self, Origin { flow, seq }: Origin) -> usize {
        self.wrap((u64::from(flow).wrapping_mul(GOLDEN) >> 32) + u64::from(seq / PAGE_BYTES))
    }

    fn wrap(&self, number: u64) -> usize {
        number as usize & (self.entries.len() - 1)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use engine::addr::{Endpoint, Flow};
    use engine::seq::SeqNumber;
    use engine::wire::segment::SegmentHeader;
    use engine::wire::tcp::{Flags, Options};

    use super::*;
    use crate::FloodLimits;
    use crate::nic::memory::MemoryFrame;
    use crate::replica::flood::buffer::FloodBuffer;

    /// Returns a frame with a range of the stream from `port`. Sequence numbers wrap around at offset 5,000.
    fn frame(port: u16, range: Range<u32>) -> MemoryFrame {
        let [local, remote] =
            [port, 80].map(|port| Endpoint::new(Ipv4Addr::new(10, 0, 0, port as u8), port));
        let (flow, seq) = (Flow { local, remote }, SeqNumber(range.start.wrapping_sub(5_000)));
        let header = SegmentHeader {
            flow,
            seq,
            ack: seq,
            flags: Flags::ACK,
            window: 0,
            options: Options::default(),
        };
        let mut bytes = vec![0; ethernet::HEADER_LEN + 40];
        header.emit(range.len() as u16, &mut bytes[ethernet::HEADER_LEN..]);
        bytes.extend(range.map(|offset| (offset % 251) as u8 ^ port as u8));
        MemoryFrame::new(bytes, 0, ())
    }

    fn finds(buffer: &mut FloodBuffer<MemoryFrame>, port: u16, range: Range<u32>) -> bool {
        let packet = &frame(port, range).bytes[ethernet::HEADER_LEN..];
        let (origin, payload) = locate(packet).unwrap();
        let mut out = vec![0; payload.len()];
        let is_found = buffer.read(origin, &mut out);
        assert!(!is_found || out == packet[payload]);
        is_found
    }

    #[test]
    fn bytes_are_found_whatever_the_boundaries_and_the_order_until_they_are_evicted() {
        let buffer = &mut FloodBuffer::new(Some(FloodLimits { max_age_us: 0, frames: 8 }));
        for range in [3_000..68_000, 0..1_448, 70_000..71_000, 1_000..3_000] {
            _ = [1, 2].map(|port| buffer.push(0, frame(port, range.clone())));
        }
        assert!(finds(buffer, 1, 0..60_000) && finds(buffer, 2, 66_000..68_000));
        assert!(!finds(buffer, 1, 67_000..70_500) && !finds(buffer, 3, 0..1_448));
        buffer.push(0, frame(2, 68_000..70_000));
        assert!(finds(buffer, 2, 67_000..70_500) && !finds(buffer, 1, 3_000..5_000));
    }

    #[test]
    fn search_among_tiny_segments_is_cut_short() {
        let buffer = &mut FloodBuffer::new(Some(FloodLimits { max_age_us: 0, frames: 2_048 }));
        (0..2_000).for_each(|offset| _ = buffer.push(0, frame(1, offset..offset + 1)));
        assert!(finds(buffer, 1, 1_995..2_000) && !finds(buffer, 1, 0..2_000));
    }
}
