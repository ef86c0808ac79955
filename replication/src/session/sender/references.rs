//! Sends new frames with [references](crate::tap) in place of the bytes that the peer has tapped.

use std::collections::VecDeque;
use std::ops::Range;

use contract::aead::Aead;

use super::{Sender, SessionCounters};
use crate::frame::Frames;
use crate::loans::Loans;
use crate::session::tap_health::TapHealth;
use crate::tap::{HEADER_BYTES, Header, ITEM_BYTES, Item, MIN_TAPPED_BYTES, Origin, Tag};

#[derive(Debug)]
pub(super) struct References {
    key: Aead,
    pub health: TapHealth,
    /// The tapped ranges of the unsent frames, in order.
    spans: VecDeque<Span>,
    encoded: Vec<u8>,
    scratch: Vec<u8>,
}

#[derive(Debug)]
struct Span {
    positions: Range<u64>,
    origin: Origin,
}

/// Iterates over the parts of `spans` that lie within `range`. No span may end before it.
fn within(spans: &VecDeque<Span>, range: Range<u64>) -> impl Iterator<Item = Span> {
    spans.iter().take_while(move |span| span.positions.start < range.end).map(move |span| {
        let start = span.positions.start.max(range.start);
        let origin = span.origin.plus((start - span.positions.start) as usize);
        Span { positions: start..span.positions.end.min(range.end), origin }
    })
}

impl Sender {
    pub(in crate::session) fn enable_references(&mut self, key: Aead) {
        self.references = Some(Box::new(References {
            key,
            health: TapHealth::UNTESTED,
            spans: VecDeque::with_capacity(self.payloads.len() / MIN_TAPPED_BYTES),
            encoded: Vec::with_capacity(self.payload_bytes),
            scratch: Vec::with_capacity(u16::MAX.into()),
        }));
    }

    #[inline]
    pub(in crate::session) fn mark_tapped(
        &mut self,
        parts: &[&[u8]],
        locate: impl Fn(&[u8]) -> Option<(Origin, Range<usize>)>,
    ) {
        let end = self.position_of(self.finished) + self.open_bytes as u64;
        let Some(References { spans, .. }) = self.references.as_deref_mut() else { return };
        let mut at = end - parts.iter().map(|part| part.len() as u64).sum::<u64>();
        for part in parts {
            if part.len() >= MIN_TAPPED_BYTES
                && let Some((origin, range)) = locate(part)
                && (MIN_TAPPED_BYTES..=u16::MAX.into()).contains(&range.len())
                && spans.len() < spans.capacity()
            {
                let positions = at + range.start as u64..at + range.end as u64;
                spans.push_back(Span { positions, origin });
            }
            at += part.len() as u64;
        }
    }

    /// Returns the first unsent frame that should be sent with references.
    #[inline]
    pub(super) fn next_tapped(&mut self, now_us: u64) -> Option<u64> {
        let unsent = self.position_of(self.unsent);
        let References { spans, health, .. } = self.references.as_deref_mut()?;
        while spans.pop_front_if(|span| span.positions.end <= unsent).is_some() {}
        let span = spans.front().filter(|_| health.allows_references(now_us))?;
        Some(span.positions.start.max(unsent) / self.payload_bytes as u64)
    }

    /// Sends the next new frames with references. Returns `None` if that would not make them smaller, and otherwise
    /// whether `emit` has accepted them.
    pub(super) fn send_references(
        &mut self,
        now_us: u64,
        loans: &Loans<impl AsRef<[u8]>>,
        counters: &mut SessionCounters,
        emit: &mut impl FnMut(&Frames<'_>) -> bool,
    ) -> Option<bool> {
        let positions = self.fitting_positions(self.references.as_ref()?)?;
        let frames = self.unsent..positions.end.div_ceil(self.payload_bytes as u64);
        let mut references = self.references.take()?;
        self.encode(&mut references, positions, loans);
        let is_sent = emit(&Frames {
            sequence: frames.start,
            batch_end: self.slots[self.index(frames.end - 1)].batch_end,
            bundled_bytes: None,
            has_references: true,
            parts: &[&references.encoded],
        });
        if is_sent {
            references.health.on_sent(now_us, frames.start);
            self.slots[self.index(frames.start.midpoint(frames.end))].marks_datagram = true;
            for sequence in frames {
                self.slots[self.index(sequence)].is_tapped = true;
                self.record_sent(now_us, sequence, counters);
            }
        }
        self.references = Some(references);
        Some(is_sent)
    }

    /// Returns the positions of as many new frames of one batch as fit into a datagram, if that is at least one.
    fn fitting_positions(&self, references: &References) -> Option<Range<u64>> {
        let References { spans, health, .. } = references;
        let max_frames = (health.max_bytes() / self.payload_bytes).max(1) as u64;
        let last = self.finished.min(self.limit).min(self.unsent + max_frames) - 1;
        let ends_batch = |sequence: &u64| self.slots[self.index(*sequence)].batch_end;
        let last = (self.unsent..last).find(ends_batch).unwrap_or(last);
        let Range { start, end } = self.positions_of(self.unsent..last + 1);
        // The last item holds only the trailing literal bytes.
        let (mut at, mut space) = (start, (self.payload_bytes - HEADER_BYTES - ITEM_BYTES) as u64);
        for Span { positions, .. } in within(spans, start..end) {
            let literal = positions.start - at;
            if literal + ITEM_BYTES as u64 > space {
                space = space.min(literal);
                break;
            }
            (at, space) = (positions.end, space - literal - ITEM_BYTES as u64);
        }
        let reach = at + space;
        let end = if reach >= end { end } else { reach - reach % self.payload_bytes as u64 };
        (start < end).then_some(start..end)
    }

    fn encode(
        &self,
        references: &mut References,
        range: Range<u64>,
        loans: &Loans<impl AsRef<[u8]>>,
    ) {
        let References { key, spans, encoded, scratch, .. } = references;
        let (mut at, mut tag) = (range.start, Tag::default());
        encoded.resize(HEADER_BYTES, 0);
        let last = Span { positions: range.end..range.end, origin: Origin::default() };
        for Span { positions, origin } in within(spans, range.clone()).chain([last]) {
            let literal = self.contiguous(at..positions.start, loans, scratch);
            let referenced_bytes = (positions.end - positions.start) as usize;
            Item { literal, origin, referenced_bytes }.write(encoded);
            at = positions.end;
            tag.add(key, positions.start, self.contiguous(positions, loans, scratch));
        }
        Header { tag, expanded_bytes: (range.end - range.start) as usize }.write(encoded);
    }
}
