//! Holds datagrams with [references](crate::tap) until their bytes have been tapped, and expands them to frames.

use std::collections::VecDeque;
use std::ops::Range;

use contract::aead::Aead;

use super::counters::{Rejected, SessionCounters};
use super::receiver::Receiver;
use crate::frame::{Data, FrameError};
use crate::received::ReceivedLog;
use crate::tap::{Header, Item, MAX_EXPANDED_BYTES, Origin, Tag};

const MAX_PENDING: usize = 256;
/// How long a reference waits for its bytes, which a NIC may delay in order to coalesce them.
const WAIT_US: u64 = 400;
/// The minimum number of polls in that wait, so that a worker that was preempted first reads its receive queue.
const WAIT_POLLS: u64 = 24;

#[derive(Debug)]
struct Pending {
    frames: Range<u64>,
    batch_end: bool,
    tag: Tag,
    /// The location in `Expander::items` of the items that have not been expanded yet.
    items: Range<usize>,
    deadline_us: u64,
    last_poll: u64,
}

#[derive(Debug)]
pub(super) struct Expander {
    key: Aead,
    payload_bytes: usize,
    pending: VecDeque<Pending>,
    /// A ring with one slot of `payload_bytes` for each pending datagram, and the index of its next slot.
    items: Box<[u8]>,
    next_slot: usize,
    /// The oldest datagram as far as it has been expanded, with its length and its tag so far.
    expanded: Box<[u8]>,
    progress: (usize, Tag),
    polls: u64,
}

impl Expander {
    pub fn new(key: Aead, payload_bytes: usize) -> Expander {
        Expander {
            key,
            payload_bytes,
            pending: VecDeque::with_capacity(MAX_PENDING),
            items: vec![0; MAX_PENDING * payload_bytes].into(),
            next_slot: 0,
            expanded: vec![0; MAX_EXPANDED_BYTES].into(),
            progress: Default::default(),
            polls: 0,
        }
    }

    pub fn push(
        &mut self,
        now_us: u64,
        data: &Data<'_>,
        receiver: &mut Receiver,
    ) -> Result<(), Rejected> {
        let (length, limit) = (data.payload.len(), self.payload_bytes);
        if length > limit {
            return Err(Rejected::FrameTooLong { length, limit });
        }
        let (header, items) = Header::parse(data.payload).ok_or(FrameError::Range)?;
        let count = header.expanded_bytes.div_ceil(self.payload_bytes) as u64;
        let frames = data.sequence..data.sequence.saturating_add(count);
        match self.pending.len() {
            0 => self.next_slot = 0,
            MAX_PENDING => return Err(Rejected::NoRoom(data.sequence)),
            _ => {}
        }
        let start = self.next_slot * self.payload_bytes;
        self.next_slot = (self.next_slot + 1) % MAX_PENDING;
        self.items[start..][..items.len()].copy_from_slice(items);
        receiver.add_unresolved(frames.start);
        self.pending.push_back(Pending {
            frames,
            batch_end: data.batch_end,
            tag: header.tag,
            items: start..start + items.len(),
            deadline_us: now_us + WAIT_US,
            last_poll: self.polls + WAIT_POLLS,
        });
        Ok(())
    }

    /// Passes the frames that can be expanded to `receiver`, and requests those that have waited too long.
    pub fn poll(
        &mut self,
        now_us: u64,
        read: &mut impl FnMut(Origin, &mut [u8]) -> bool,
        receiver: &mut Receiver,
        log: &mut ReceivedLog,
        counters: &mut SessionCounters,
    ) {
        self.polls += 1;
        while let Some(&Pending { deadline_us, last_poll, .. }) = self.pending.front() {
            let is_complete = self.expand_oldest(read);
            let has_time = now_us < deadline_us || self.polls < last_poll;
            let Some(oldest) = self.pending.pop_front_if(|_| is_complete || !has_time) else {
                break;
            };
            let (length, tag) = std::mem::take(&mut self.progress);
            if is_complete && tag == oldest.tag {
                let (sequence, payload) = (oldest.frames.start, &self.expanded[..length]);
                for frame in (Data { sequence, batch_end: oldest.batch_end, payload })
                    .split(self.payload_bytes)
                {
                    if let Err(reason) = receiver.accept(now_us, &frame, log, counters) {
                        counters.count(&reason);
                    }
                }
            } else {
                counters.tap_mismatches += u64::from(is_complete);
                receiver.request_through(oldest.frames.end);
            }
        }
        let first = self.pending.iter().map(|pending| pending.frames.start).min();
        receiver.set_first_unresolved(first.unwrap_or(u64::MAX));
    }

    /// Continues with the oldest datagram. Returns whether all of its bytes have been found.
    fn expand_oldest(&mut self, read: &mut impl FnMut(Origin, &mut [u8]) -> bool) -> bool {
        let Some(oldest) = self.pending.front_mut() else { return false };
        let position = oldest.frames.start.wrapping_mul(self.payload_bytes as u64);
        let (mut items, (length, tag)) = (&self.items[oldest.items.clone()], &mut self.progress);
        while let Some(item) = Item::read(&mut items) {
            let start = *length + item.literal.len();
            self.expanded[*length..start].copy_from_slice(item.literal);
            let tapped = &mut self.expanded[start..][..item.referenced_bytes];
            if !tapped.is_empty() && !read(item.origin, tapped) {
                return false;
            }
            tag.add(&self.key, position.wrapping_add(start as u64), tapped);
            *length = start + tapped.len();
            oldest.items.start = oldest.items.end - items.len();
        }
        true
    }

    pub fn next_deadline_us(&self) -> Option<u64> {
        self.pending.front().map(|oldest| oldest.deadline_us)
    }
}
