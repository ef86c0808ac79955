//! Writes and reads the payloads of frames. A payload is in the frame's own buffer, except for holes that refer to
//! [lent buffers](crate::loans).
//!
//! A *position* is a frame's sequence number times the maximum payload length, plus an offset. All frames of a batch
//! except the last one are full, so the bytes of a batch have consecutive positions.

use std::ops::Range;

use arrayvec::ArrayVec;

use super::Sender;
use super::transmit::MAX_BUNDLE_FRAMES;
use crate::frame::MAX_BUNDLE_BYTES;
use crate::loans::{Loan, Loans, MIN_LOAN_BYTES};
use crate::record::HEADER_BYTES;

/// The maximum number of parts in a datagram: one per frame, and two more for each hole that it overlaps.
const MAX_PARTS: usize = MAX_BUNDLE_FRAMES + 2 * (MAX_BUNDLE_BYTES / MIN_LOAN_BYTES + 2);

pub(super) type Parts<'a> = ArrayVec<&'a [u8], MAX_PARTS>;

/// The positions whose bytes are in a lent buffer.
#[derive(Debug)]
pub(super) struct Hole {
    positions: Range<u64>,
    loan: Loan,
}

impl Sender {
    /// Writes a record that fits entirely in the open frame.
    #[inline]
    pub(super) fn put_whole(
        &mut self,
        header: &[u8; HEADER_BYTES],
        parts: &[&[u8]],
        length: usize,
    ) {
        let start = self.open_buffer() as usize * self.payload_bytes + self.open_bytes;
        let space = &mut self.payloads[start..start + length];
        let Some((head, mut space)) = space.split_first_chunk_mut::<HEADER_BYTES>() else { return };
        *head = *header;
        for part in parts {
            let (target, rest) = space.split_at_mut(part.len());
            match (&mut *target, part) {
                // Avoid a call to memcpy for a two-byte length field.
                ([a, b], [first, second]) => (*a, *b) = (*first, *second),
                _ => target.copy_from_slice(part),
            }
            space = rest;
        }
        self.open_bytes += length;
    }

    pub(super) fn put(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.open_bytes == self.payload_bytes {
                self.finish_frame(false);
            }
            let take = bytes.len().min(self.payload_bytes - self.open_bytes);
            let (chunk, rest) = bytes.split_at(take);
            let start = self.open_buffer() as usize * self.payload_bytes + self.open_bytes;
            self.payloads[start..start + take].copy_from_slice(chunk);
            self.open_bytes += take;
            bytes = rest;
        }
    }

    /// Reserves `length` bytes for `loan`, and advances `loan` to the next one.
    pub(super) fn put_hole(&mut self, length: usize, loan: &mut Loan) {
        let start = self.position_of(self.finished) + self.open_bytes as u64;
        self.holes.push_back(Hole { positions: start..start + length as u64, loan: *loan });
        loan.0 += 1;
        let mut end = self.open_bytes + length;
        while end > self.payload_bytes {
            self.open_bytes = self.payload_bytes;
            self.finish_frame(false);
            end -= self.payload_bytes;
        }
        self.open_bytes = end;
    }

    pub(super) fn drop_confirmed_holes(&mut self) {
        let confirmed = self.position_of(self.oldest);
        while self.holes.pop_front_if(|hole| hole.positions.end <= confirmed).is_some() {}
    }

    pub(in crate::session) fn oldest_loan(&self) -> Option<Loan> {
        self.holes.front().map(|hole| hole.loan)
    }

    /// Adds the payloads of `frames`, which must be finished and belong to one batch, to `parts`.
    #[inline]
    pub(super) fn gather<'a>(
        &'a self,
        frames: Range<u64>,
        loans: &'a Loans<impl AsRef<[u8]>>,
        parts: &mut Parts<'a>,
    ) {
        if !self.holes.is_empty() {
            return self.visit(self.positions_of(frames), loans, &mut |part| parts.push(part));
        }
        for sequence in frames {
            let slot = &self.slots[self.index(sequence)];
            parts.push(
                &self.payloads[slot.buffer as usize * self.payload_bytes..][..slot.length as usize],
            );
        }
    }

    /// Returns the bytes at `positions`. They are copied to `scratch` only if they are in several buffers.
    pub(super) fn contiguous<'a>(
        &'a self,
        positions: Range<u64>,
        loans: &'a Loans<impl AsRef<[u8]>>,
        scratch: &'a mut Vec<u8>,
    ) -> &'a [u8] {
        let (length, mut whole) = (positions.end - positions.start, None);
        scratch.clear();
        self.visit(positions, loans, &mut |part| match part.len() as u64 == length {
            true => whole = Some(part),
            false => scratch.extend_from_slice(part),
        });
        whole.unwrap_or(scratch)
    }

    /// Passes the bytes at a range of positions to `each`, in parts.
    fn visit<'a>(
        &'a self,
        Range { start: mut at, end }: Range<u64>,
        loans: &'a Loans<impl AsRef<[u8]>>,
        each: &mut impl FnMut(&'a [u8]),
    ) {
        let first = self.holes.partition_point(|hole| hole.positions.end <= at);
        for Hole { positions, loan } in self.holes.range(first..) {
            if positions.start >= end {
                break;
            }
            self.visit_own(at..positions.start, each);
            let from = at.max(positions.start) - positions.start;
            at = positions.end.min(end);
            each(&loans.bytes(*loan)[from as usize..(at - positions.start) as usize]);
        }
        self.visit_own(at..end, each);
    }

    /// Like [`visit`](Self::visit), for positions that do not overlap a hole.
    fn visit_own<'a>(&'a self, mut positions: Range<u64>, each: &mut impl FnMut(&'a [u8])) {
        let frame_bytes = self.payload_bytes as u64;
        while !positions.is_empty() {
            let (sequence, offset) = (positions.start / frame_bytes, positions.start % frame_bytes);
            let length = (positions.end - positions.start).min(frame_bytes - offset);
            let start = u64::from(self.slots[self.index(sequence)].buffer) * frame_bytes + offset;
            each(&self.payloads[start as usize..][..length as usize]);
            positions.start += length;
        }
    }

    /// Returns the positions of `frames`, which must be finished and belong to one batch.
    pub(super) fn positions_of(&self, frames: Range<u64>) -> Range<u64> {
        let last = frames.end - 1;
        let end = self.position_of(last) + u64::from(self.slots[self.index(last)].length);
        self.position_of(frames.start)..end
    }

    pub(super) fn position_of(&self, sequence: u64) -> u64 {
        sequence * self.payload_bytes as u64
    }
}
