//! The recent part of a worker's log, kept by a backup for the other backups.
//!
//! With commit rule `quorum` packets leave as soon as a majority holds what they depend on. So a
//! backup that takes over may lack a part of the log, and gets it from another backup.
//!
//! The steps of a worker's log have numbers, their *places*. A step has the same place on all
//! nodes, however their batches were cut. A [`Watermark`] in the log names the current place, and
//! how much of the log all nodes hold. Nobody needs the part before that. So a tail never keeps
//! more than the slowest node has not confirmed, and the window of its session bounds that.

use std::collections::VecDeque;

use crate::progress::Lsn;
use crate::record::{HEADER_BYTES, Record, RecordKind, Watermark, header};

/// The end of a loop in the ring.
#[derive(Debug, Clone, Copy)]
struct IterationEnd {
    lsn: Lsn,
    /// The offset after its last byte.
    end: u64,
    /// The place of the next step.
    position: u64,
}

/// The last steps of one log, in a ring. All memory is taken by [`Tail::new`].
#[derive(Debug)]
pub struct Tail {
    bytes: Box<[u8]>,
    /// The stored range, as byte offsets that wrap modulo the ring's length.
    start: u64,
    end: u64,
    /// The place of the step at `start`.
    first: u64,
    /// The place of the step that follows; `None` before that is known.
    next: Option<u64>,
    iterations: VecDeque<IterationEnd>,
    max_iterations: usize,
}

impl Tail {
    /// A tail that stores nothing and has no place.
    #[must_use]
    pub fn disabled() -> Tail {
        Tail::new(0, 0)
    }

    /// Room for `capacity` bytes of steps from `iterations` loops.
    #[must_use]
    pub fn new(capacity: usize, iterations: usize) -> Tail {
        Tail {
            bytes: vec![0; capacity].into_boxed_slice(),
            start: 0,
            end: 0,
            first: 0,
            next: None,
            iterations: VecDeque::with_capacity(iterations),
            max_iterations: iterations,
        }
    }

    /// Whether it has no memory.
    #[must_use]
    pub fn is_disabled(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Starts a new log at `position`. With `None`, the first milestone sets it.
    pub fn begin(&mut self, position: Option<u64>) {
        self.start = 0;
        self.end = 0;
        self.first = position.unwrap_or(0);
        self.next = position;
        self.iterations.clear();
    }

    /// This node holds the log up to this place; `None` if unknown.
    #[must_use]
    pub fn position(&self) -> Option<u64> {
        self.next
    }

    /// Bytes that are kept.
    #[must_use]
    pub fn len(&self) -> usize {
        (self.end - self.start) as usize
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.start == self.end
    }

    /// Call for each record of the log, in order.
    #[inline]
    pub fn observe(&mut self, record: &Record<'_>) {
        if self.is_disabled() {
            return;
        }
        if record.kind.is_step() {
            self.store(record);
        } else if let Some(watermark) = record.watermark() {
            self.apply_watermark(watermark);
        }
    }

    /// Counts a step from another backup, without storing it.
    fn skip_step(&mut self) {
        self.next = self.next.map(|position| position + 1);
    }

    fn apply_watermark(&mut self, watermark: Watermark) {
        if self.next != Some(watermark.position) {
            // The stored steps do not lead up to this milestone.
            self.begin(Some(watermark.position));
        }
        if self.iterations.len() == self.max_iterations {
            self.drop_oldest();
        }
        let Watermark { position, lsn, held } = watermark;
        self.iterations.push_back(IterationEnd { lsn, end: self.end, position });
        while self.iterations.front().is_some_and(|oldest| oldest.lsn <= held) {
            self.drop_oldest();
        }
        if self.is_empty() {
            // Starting over at 0 keeps a ring that is never full in the cache.
            self.iterations.clear();
            (self.start, self.end) = (0, 0);
        }
    }

    /// Drops the oldest loop, or everything if no loop has ended.
    fn drop_oldest(&mut self) {
        let all = IterationEnd { lsn: Lsn::START, end: self.end, position: self.next.unwrap_or(0) };
        let oldest = self.iterations.pop_front().unwrap_or(all);
        (self.start, self.first) = (oldest.end, oldest.position);
    }

    fn store(&mut self, record: &Record<'_>) {
        let Some(position) = self.next else { return };
        let length = HEADER_BYTES + record.body.len();
        // The session's window should prevent this. A shorter tail is less useful, but still correct.
        while self.bytes.len() - self.len() < length && !self.is_empty() {
            self.drop_oldest();
        }
        if length > self.bytes.len() {
            self.begin(Some(position + 1));
            return;
        }
        self.put(&header(record.shard, record.kind, record.body.len() as u32));
        self.put(record.body);
        self.next = Some(position + 1);
    }

    fn put(&mut self, bytes: &[u8]) {
        let at = (self.end % self.bytes.len() as u64) as usize;
        let (head, wrapped) = bytes.split_at(bytes.len().min(self.bytes.len() - at));
        self.bytes[at..at + head.len()].copy_from_slice(head);
        self.bytes[..wrapped.len()].copy_from_slice(wrapped);
        self.end += bytes.len() as u64;
    }

    /// `length` bytes from `at` on, in two parts.
    fn get(&self, at: u64, length: usize) -> [&[u8]; 2] {
        let at = (at % self.bytes.len() as u64) as usize;
        let head_len = length.min(self.bytes.len() - at);
        [&self.bytes[at..at + head_len], &self.bytes[..length - head_len]]
    }

    /// The step at `at`: its shard, its kind, and where its body lies.
    fn step(&self, at: u64) -> Option<(u16, RecordKind, [&[u8]; 2])> {
        if at >= self.end {
            return None;
        }
        let mut bytes = [0; HEADER_BYTES];
        let parts = self.get(at, HEADER_BYTES);
        let parts = parts.iter().copied().flatten();
        bytes.iter_mut().zip(parts).for_each(|(to, byte)| *to = *byte);
        let (shard, kind, length) = crate::record::parse_header(&bytes)?;
        Some((shard, kind, self.get(at + HEADER_BYTES as u64, length)))
    }
}

/// Sends a tail to another node as a separate log: a milestone, the steps, an end record.
#[derive(Debug, Default)]
pub struct TailSender {
    /// The step that is next.
    at: Option<u64>,
    ended: bool,
}

impl TailSender {
    /// Appends records until `append` returns `false`. The tail must be final: a node must never go beyond the end that
    /// it has reported.
    pub fn send(&mut self, tail: &Tail, mut append: impl FnMut(u16, RecordKind, &[&[u8]]) -> bool) {
        // A tail without a place is empty.
        if self.ended || tail.position().is_none() {
            return;
        }
        let mut at = match self.at {
            Some(at) => at,
            None => {
                let begin = Watermark { position: tail.first, lsn: Lsn::START, held: Lsn::START };
                if !append(0, RecordKind::Watermark, &[&begin.to_bytes()]) {
                    return;
                }
                tail.start
            }
        };
        while let Some((shard, kind, body)) = tail.step(at) {
            self.at = Some(at);
            if !append(shard, kind, &body) {
                return;
            }
            at += (HEADER_BYTES + body[0].len() + body[1].len()) as u64;
        }
        self.at = Some(at);
        self.ended = append(0, RecordKind::TailEnd, &[]);
    }
}

/// Takes in another node's tail.
#[derive(Debug, Default)]
pub struct TailReceiver {
    /// The place of the step that comes next.
    next: Option<u64>,
    /// The other tail begins after this node's ends.
    gap: bool,
    complete: bool,
}

impl TailReceiver {
    /// Whether the shard must apply `record`: it is the first step that `own` lacks.
    pub fn receive(&mut self, own: &mut Tail, record: &Record<'_>) -> bool {
        match record.kind {
            RecordKind::Watermark => {
                self.next = record.watermark().map(|watermark| watermark.position);
                false
            }
            RecordKind::TailEnd => {
                self.complete = self.next.is_some() && !self.gap && own.position().is_some();
                false
            }
            kind if kind.is_step() => self.receive_step(own),
            _ => false,
        }
    }

    fn receive_step(&mut self, own: &mut Tail) -> bool {
        let (Some(position), Some(ours)) = (self.next, own.position()) else { return false };
        self.next = Some(position + 1);
        self.gap |= position > ours;
        let wanted = position == ours;
        if wanted {
            own.skip_step();
        }
        wanted
    }

    /// Whether this node now holds all that the other one does.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.complete
    }
}

#[cfg(test)]
mod tests;
