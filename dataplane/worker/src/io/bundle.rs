//! Carries a bundle, a log datagram of up to 64 KB, behind a TCP header.
//!
//! Every kernel and nearly every NIC can split (TSO) and merge (GRO, LRO) TCP segments, whereas a packet socket can do
//! so for UDP only since Linux 6.2. There is no connection, and the session handles losses. As in STT
//! (draft-davie-stt-08), the header fields describe each segment's position, wherever the bundle was split:
//!
//! | field | content |
//! |---|---|
//! | destination port | the channel's UDP port |
//! | sequence number | the bundle's length in the upper 16 bits, and the segment's offset in the lower 16 bits |
//! | acknowledgment number | the bundle's number, so that segments of different bundles are never merged |

use std::ops::Range;

use arrayvec::ArrayVec;
use engine::addr::Flow;
use engine::seq::SeqNumber;
use engine::wire::segment::{Segment, SegmentHeader};
use engine::wire::tcp::{Flags, Options};

/// Maximum number of separate byte ranges in an incomplete bundle.
const MAX_RANGES: usize = 8;

/// Returns the header for a whole bundle of `len` bytes.
pub(crate) fn header(flow: Flow, number: u32, len: u16) -> SegmentHeader {
    SegmentHeader {
        flow,
        seq: SeqNumber(u32::from(len) << 16),
        ack: SeqNumber(number),
        // TSO sets PSH only in the last segment, at which GRO stops waiting for more.
        flags: Flags::ACK | Flags::PSH,
        window: u16::MAX,
        options: Options::default(),
    }
}

/// A segment's position in its bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    number: u32,
    len: u16,
    offset: u16,
}

impl Position {
    /// Returns `None` if the segment is not part of a bundle.
    pub fn of(segment: &Segment<'_>) -> Option<Position> {
        let (len, offset) = ((segment.seq.0 >> 16) as u16, segment.seq.0 as u16);
        let fits = (1..=usize::from(len.saturating_sub(offset))).contains(&segment.payload.len());
        (fits && segment.flags.without(Flags::PSH) == Flags::ACK).then_some(Position {
            number: segment.ack.0,
            len,
            offset,
        })
    }
}

/// Reassembles one channel's bundles, one at a time. The segments of a bundle may arrive in any order, because GRO can
/// deliver the last one first.
#[derive(Debug)]
pub(crate) struct Reassembly {
    /// The number and length of the current bundle.
    bundle: (u32, u16),
    received: ArrayVec<Range<usize>, MAX_RANGES>,
    missing_bytes: usize,
    buffer: Box<[u8]>,
}

impl Reassembly {
    pub fn new() -> Reassembly {
        let buffer = vec![0; u16::MAX.into()].into();
        Reassembly { bundle: (0, 0), received: ArrayVec::new(), missing_bytes: 0, buffer }
    }

    /// Forgets the current bundle, whose number a restarted peer could use again.
    pub fn clear(&mut self) {
        (self.bundle, self.missing_bytes) = ((0, 0), 0);
    }

    /// Adds a segment, and returns its bundle if that is now complete. An unsplit bundle is not copied. Adds incomplete
    /// bundles and unusable segments to `dropped`.
    pub fn add<'a>(
        &'a mut self,
        at: Position,
        payload: &'a mut [u8],
        dropped: &mut u64,
    ) -> Option<&'a mut [u8]> {
        if payload.len() == at.len.into() {
            return Some(payload);
        }
        if self.bundle != (at.number, at.len) {
            *dropped += u64::from(self.missing_bytes > 0);
            (self.bundle, self.missing_bytes) = ((at.number, at.len), at.len.into());
            self.received.clear();
        }
        let range = usize::from(at.offset)..usize::from(at.offset) + payload.len();
        if !self.record(range.clone()) {
            *dropped += 1;
            return None;
        }
        self.buffer[range].copy_from_slice(payload);
        self.missing_bytes -= payload.len();
        (self.missing_bytes == 0).then(|| &mut self.buffer[..at.len.into()])
    }

    /// Returns `false` if `new` overlaps a received range, or if there are too many ranges.
    fn record(&mut self, new: Range<usize>) -> bool {
        if self.received.iter().any(|old| old.start < new.end && new.start < old.end) {
            return false;
        }
        match self.received.iter_mut().find(|old| old.end == new.start) {
            Some(old) => old.end = new.end,
            None => return self.received.try_push(new).is_ok(),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use engine::addr::{Addr, Endpoint};
    use engine::wire::Checksums;
    use proptest::prelude::*;

    use super::*;

    /// Returns the position in a segment that TSO would produce for these bytes of a bundle.
    fn position(number: u32, len: u16, offset: usize, payload: &[u8]) -> Option<Position> {
        let endpoint = |address: &str| Endpoint::new(address.parse::<Addr>().unwrap(), 7701);
        let flow = Flow { local: endpoint("10.78.0.1"), remote: endpoint("10.78.0.2") };
        let mut header = header(flow, number, len);
        header.seq.0 += offset as u32;
        let mut packet = vec![0; 40];
        header.emit(payload.len() as u16, &mut packet);
        packet.extend_from_slice(payload);
        Position::of(&Segment::parse(&packet, Checksums::Trusted).unwrap())
    }

    proptest! {
        #[test]
        fn bundle_survives_being_split_at_any_byte_and_reordered(
            bundle in prop::collection::vec(any::<u8>(), 1..3_000),
            cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..MAX_RANGES),
            order in prop::collection::vec(any::<u8>(), MAX_RANGES),
        ) {
            let mut bounds: Vec<usize> = cuts.iter().map(|cut| cut.index(bundle.len())).collect();
            bounds.extend([0, bundle.len()]);
            bounds.sort_unstable();
            bounds.dedup();
            let mut pieces: Vec<_> = order.iter().zip(bounds.windows(2)).collect();
            pieces.sort();
            let (mut reassembly, mut dropped, count) = (Reassembly::new(), 0, pieces.len());
            for (index, (_, piece)) in pieces.into_iter().enumerate() {
                let mut payload = bundle[piece[0]..piece[1]].to_vec();
                let at = position(9, bundle.len() as u16, piece[0], &payload).unwrap();
                let whole = reassembly.add(at, &mut payload, &mut dropped).map(|whole| &*whole);
                prop_assert_eq!(whole, (index + 1 == count).then_some(&bundle[..]));
            }
            prop_assert_eq!(dropped, 0);
        }
    }

    #[test]
    fn lost_segment_loses_only_its_bundle() {
        let (mut reassembly, mut dropped) = (Reassembly::new(), 0);
        let mut add = |(number, offset)| {
            let mut payload = [number as u8; 2];
            let at = position(number, 6, offset, &payload).unwrap();
            reassembly.add(at, &mut payload, &mut dropped).map(|whole| whole.to_vec())
        };
        // Neither segments of another bundle nor duplicates may complete a bundle.
        for segment in [(1, 0), (1, 4), (2, 2), (3, 0), (3, 2), (3, 2)] {
            assert_eq!(add(segment), None, "{segment:?}");
        }
        assert_eq!(add((3, 4)), Some(vec![3; 6]));
        assert_eq!(dropped, 3, "two bundles and one duplicate");
    }

    #[test]
    fn segment_outside_its_bundle_is_rejected() {
        assert!(position(1, 10, 8, b"ab").is_some());
        for (offset, payload) in [(9, &b"ab"[..]), (11, b"a"), (0, b"")] {
            assert_eq!(position(1, 10, offset, payload), None);
        }
    }
}
