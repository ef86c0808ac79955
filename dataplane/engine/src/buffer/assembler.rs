//! Reassembly queue for data that arrived out of order.

use arrayvec::ArrayVec;

use super::chain::Chain;
use super::slab::NONE;
use super::{BufferUsage, Buffers};
use crate::seq::SeqNumber;
use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::wire::tcp::{MAX_SACK_BLOCKS, SackBlock};

/// The maximum number of ranges per connection. Data that would need another range is dropped. The limit tolerates 5%
/// loss with 2,000 segments in flight.
pub const MAX_RANGES: usize = 128;
/// The number of ranges that may be arbitrarily short. Each range occupies a block, so tiny ranges must be limited.
const SMALL_RANGES: usize = 32;
/// The minimum average range length once `SMALL_RANGES` is reached: the default MSS (RFC 9293 3.7.1).
const SEGMENT_BYTES: usize = 536;

/// Ranges of received data, in sequence order. Where data overlaps, the first copy wins. The assembler must be cleared
/// before it is dropped.
///
/// All stored sequence numbers and the next expected one are within 2^31 of each other.
#[derive(Debug)]
pub struct Assembler {
    head: u32,
    bytes: u32,
}

/// A contiguous range of data. Ranges are never adjacent to each other.
#[derive(Debug)]
pub(super) struct Range {
    start: SeqNumber,
    data: Chain,
    /// A counter that orders the ranges by their most recent update.
    recency: u32,
}

impl Range {
    #[inline]
    fn end(&self) -> SeqNumber {
        self.start + self.data.len() as u32
    }
}

impl Default for Assembler {
    fn default() -> Assembler {
        Assembler::new()
    }
}

impl Assembler {
    pub const fn new() -> Assembler {
        Assembler { head: NONE, bytes: 0 }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.head == NONE
    }

    #[inline]
    pub fn bytes(&self) -> u32 {
        self.bytes
    }

    /// Returns the first part of the `len` bytes at `seq` that is already buffered.
    pub fn overlap(
        &self,
        buffers: &Buffers,
        seq: SeqNumber,
        len: usize,
    ) -> Option<(SeqNumber, SeqNumber)> {
        let end = seq + len as u32;
        self.iter(buffers)
            .map(|range| (range.start.max(seq), range.end().min(end)))
            .find(|(start, end)| start.lt(*end))
    }

    pub fn blocks(&self, buffers: &Buffers) -> u32 {
        self.iter(buffers).map(|range| range.data.blocks(&buffers.blocks)).sum()
    }

    pub fn ranges(&self, buffers: &Buffers) -> usize {
        self.iter(buffers).count()
    }

    #[inline]
    pub fn first(&self, buffers: &Buffers) -> Option<SeqNumber> {
        (self.head != NONE).then(|| buffers.ranges.get(self.head).start)
    }

    /// Stores the new bytes of `data`, which starts at `seq`, and returns how many were stored. Drops bytes that would
    /// exceed `limit`, [`MAX_RANGES`] or the capacity of the pool.
    pub fn insert(
        &mut self,
        buffers: &mut Buffers,
        seq: SeqNumber,
        data: &[u8],
        limit: u32,
    ) -> usize {
        let (before, end) = (self.bytes, seq + data.len() as u32);
        let (mut at, mut previous, mut next, mut last) = (seq, NONE, self.head, NONE);
        while at != end {
            if next != NONE && buffers.ranges.get(next).start.le(at) {
                // Skip this range and the part of the new data that it already covers.
                let covered = buffers.ranges.get(next).end();
                if covered.gt(at) {
                    (at, last) = (covered.min(end), next);
                }
                (previous, next) = (next, buffers.ranges.next(next));
                continue;
            }
            let gap_end = if next == NONE { end } else { buffers.ranges.get(next).start.min(end) };
            let gap = &data[(at - seq) as usize..(gap_end - seq) as usize];
            let space = limit.saturating_sub(self.bytes) as usize;
            let fits = &gap[..gap.len().min(space)];
            let Some((range, stored)) = self.store(buffers, (previous, next), at, fits) else {
                break;
            };
            self.bytes += stored as u32;
            last = range;
            if stored < gap.len() {
                break;
            }
            (at, next) = (gap_end, range);
        }
        if last != NONE {
            let newest = self.iter(buffers).map(|range| range.recency).max().unwrap_or(0);
            buffers.ranges.get_mut(last).recency = newest.saturating_add(1);
        }
        (self.bytes - before) as usize
    }

    /// Returns whether a single range covers `start..end`.
    pub fn holds(&self, buffers: &Buffers, start: SeqNumber, end: SeqNumber) -> bool {
        self.iter(buffers).any(|range| range.start.le(start) && range.end().ge(end))
    }

    /// Stores bytes between two ranges, either of which may be absent. Returns the range that received the bytes and
    /// the number stored, or `None` if nothing was stored.
    fn store(
        &mut self,
        buffers: &mut Buffers,
        (previous, next): (u32, u32),
        at: SeqNumber,
        bytes: &[u8],
    ) -> Option<(u32, usize)> {
        let Buffers { blocks, ranges, .. } = &mut *buffers;
        let touches_next = next != NONE && ranges.get(next).start == at + bytes.len() as u32;
        if previous != NONE && ranges.get(previous).end() == at {
            let stored = ranges.get_mut(previous).data.push(blocks, bytes);
            if touches_next && stored == bytes.len() {
                let joined = std::mem::take(&mut ranges.get_mut(next).data);
                ranges.get_mut(previous).data.append(blocks, joined);
                let successor = ranges.remove(next);
                ranges.link(previous, successor);
            }
            return (stored > 0).then_some((previous, stored));
        }
        if touches_next {
            let range = ranges.get_mut(next);
            let stored = range.data.push_front(blocks, bytes);
            range.start -= stored as u32;
            return (stored > 0).then_some((next, stored));
        }
        if !self.can_add_range(self.ranges(buffers)) {
            return None;
        }
        let mut data = Chain::new();
        let stored = data.push(&mut buffers.blocks, bytes);
        if stored == 0 {
            return None;
        }
        let range = Range { start: at, data, recency: 0 };
        Some((self.link_after(buffers, previous, range), stored))
    }

    fn can_add_range(&self, ranges: usize) -> bool {
        let worthwhile = ranges < SMALL_RANGES || self.bytes as usize >= ranges * SEGMENT_BYTES;
        worthwhile && ranges < MAX_RANGES
    }

    fn link_after(&mut self, buffers: &mut Buffers, previous: u32, range: Range) -> u32 {
        let ranges = &mut buffers.ranges;
        let id = ranges.insert(range).expect("range slab has a slot for each block");
        if previous == NONE {
            ranges.link(id, self.head);
            self.head = id;
        } else {
            ranges.link(id, ranges.next(previous));
            ranges.link(previous, id);
        }
        id
    }

    /// Removes and returns the data that starts at `next`, the next expected sequence number, and drops all earlier
    /// data. The chain is empty if `next` has not been received. Runs in O(1) unless data overlaps.
    #[must_use = "the returned chain must be stored or cleared"]
    pub fn take_front(&mut self, buffers: &mut Buffers, next: SeqNumber) -> Chain {
        while self.head != NONE {
            let Buffers { blocks, ranges, .. } = &mut *buffers;
            let range = ranges.get_mut(self.head);
            if range.start.gt(next) {
                break;
            }
            let mut data = std::mem::take(&mut range.data);
            let old = ((next - range.start) as usize).min(data.len());
            self.head = ranges.remove(self.head);
            self.bytes -= data.len() as u32;
            data.consume(blocks, old);
            if !data.is_empty() {
                return data;
            }
        }
        Chain::new()
    }

    /// Returns the SACK blocks to report, most recently changed first (RFC 2018 section 4).
    pub fn sack_blocks(&self, buffers: &Buffers) -> ArrayVec<SackBlock, MAX_SACK_BLOCKS> {
        let mut newest: ArrayVec<(u32, SackBlock), MAX_SACK_BLOCKS> = ArrayVec::new();
        for range in self.iter(buffers) {
            let recency = range.recency;
            let index = newest.partition_point(|(other, _)| *other > recency);
            if index < MAX_SACK_BLOCKS {
                newest.truncate(MAX_SACK_BLOCKS - 1);
                newest.insert(index, (recency, (range.start, range.end())));
            }
        }
        newest.into_iter().map(|(_, block)| block).collect()
    }

    /// Returns the start and the exclusive end of each range, in order.
    pub(crate) fn bounds(&self, buffers: &Buffers) -> impl Iterator<Item = SackBlock> {
        self.iter(buffers).map(|range| (range.start, range.end()))
    }

    pub(crate) fn count(&self, buffers: &Buffers, usage: &mut BufferUsage) {
        for range in self.iter(buffers) {
            usage.ranges += 1;
            range.data.count(&buffers.blocks, usage);
        }
    }

    pub fn clear(&mut self, buffers: &mut Buffers) {
        while self.head != NONE {
            buffers.ranges.get_mut(self.head).data.clear(&mut buffers.blocks);
            self.head = buffers.ranges.remove(self.head);
        }
        *self = Assembler::new();
    }

    pub fn save(&self, buffers: &Buffers, out: &mut Writer<'_>) {
        out.u8(self.ranges(buffers) as u8);
        for range in self.iter(buffers) {
            out.u32(range.start.0);
            out.u32(range.recency);
            range.data.save(&buffers.blocks, out);
        }
    }

    pub fn restore(
        buffers: &mut Buffers,
        input: &mut Reader<'_>,
    ) -> Result<Assembler, SnapshotError> {
        let mut assembler = Assembler::new();
        let count = input.u8("number of ranges")?;
        if usize::from(count) > MAX_RANGES {
            return Err(input.invalid("number of ranges", count.into()));
        }
        let (mut previous, mut end) = (NONE, None);
        for _ in 0..count {
            let start = SeqNumber(input.u32("range start")?);
            let recency = input.u32("range age")?;
            let data = Chain::restore(&mut buffers.blocks, input)?;
            let ordered = end.is_none_or(|end| start.gt(end));
            if data.is_empty() || data.len() >= 1 << 30 || !ordered {
                return Err(input.invalid("range", start.0.into()));
            }
            assembler.bytes += data.len() as u32;
            let range = Range { start, data, recency };
            end = Some(range.end());
            previous = assembler.link_after(buffers, previous, range);
        }
        Ok(assembler)
    }

    #[inline]
    fn iter<'a>(&self, buffers: &'a Buffers) -> impl Iterator<Item = &'a Range> {
        let mut id = self.head;
        std::iter::from_fn(move || {
            let range = (id != NONE).then(|| buffers.ranges.get(id))?;
            id = buffers.ranges.next(id);
            Some(range)
        })
    }
}

#[cfg(test)]
mod tests;
