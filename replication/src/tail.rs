//! The recent part of a worker's log, which a backup keeps for the other backups.
//!
//! Under the majority commit rule (`quorum`), packets are released once a majority has the log that they depend on. A
//! backup that takes over may therefore lack part of the log, which it fetches from another backup.
//!
//! Each step in a worker's log has a *log position*, which is the same on all nodes regardless of batch boundaries. A
//! [`Watermark`] record carries the current position and how much of the log all nodes have. No node needs anything
//! earlier. A tail therefore keeps only what the slowest node has not confirmed, which is bounded by the window of that
//! node's session.

use std::collections::VecDeque;

use crate::progress::Lsn;
use crate::record::{HEADER_BYTES, Record, RecordKind, Watermark, header};

/// Marks where the steps of one poll loop iteration end in the ring.
#[derive(Debug, Clone, Copy)]
struct IterationEnd {
    lsn: Lsn,
    /// The byte offset just past the iteration's last step.
    end: u64,
    /// The log position of the next step.
    position: u64,
}

/// A ring buffer of the most recent steps of one log. [`Tail::new`] allocates all of its memory.
#[derive(Debug)]
pub struct Tail {
    bytes: Box<[u8]>,
    /// The stored range, as byte offsets that wrap modulo the ring's length.
    start: u64,
    end: u64,
    /// The log position of the step at `start`.
    first: u64,
    /// The log position of the next step, or `None` if it is not known yet.
    next: Option<u64>,
    iterations: VecDeque<IterationEnd>,
    max_iterations: usize,
}

impl Tail {
    /// Creates a disabled tail, which stores nothing and has no log position.
    #[must_use]
    pub fn disabled() -> Tail {
        Tail::new(0, 0)
    }

    /// Creates a tail for up to `capacity` bytes of steps from up to `iterations` poll loop iterations.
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

    #[must_use]
    pub fn is_disabled(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Starts a new log at `position`. If that is `None`, the first watermark sets the position.
    pub fn begin(&mut self, position: Option<u64>) {
        self.start = 0;
        self.end = 0;
        self.first = position.unwrap_or(0);
        self.next = position;
        self.iterations.clear();
    }

    /// Returns the position up to which this node has the log, or `None` if it is unknown.
    #[must_use]
    pub fn position(&self) -> Option<u64> {
        self.next
    }

    #[must_use]
    pub fn len(&self) -> usize {
        (self.end - self.start) as usize
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.start == self.end
    }

    /// Updates the tail with a record. Call this for every record in the log, in order.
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

    /// Advances the position for a step received from another backup, without storing the step.
    fn skip_step(&mut self) {
        self.next = self.next.map(|position| position + 1);
    }

    fn apply_watermark(&mut self, watermark: Watermark) {
        if self.next != Some(watermark.position) {
            // The stored steps are not contiguous with this watermark, so discard them.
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
            // Restart at offset 0, so that a mostly empty ring stays in the CPU cache.
            self.iterations.clear();
            (self.start, self.end) = (0, 0);
        }
    }

    /// Drops the steps of the oldest iteration, or all steps if no iteration has ended yet.
    fn drop_oldest(&mut self) {
        let all = IterationEnd { lsn: Lsn::START, end: self.end, position: self.next.unwrap_or(0) };
        let oldest = self.iterations.pop_front().unwrap_or(all);
        (self.start, self.first) = (oldest.end, oldest.position);
    }

    fn store(&mut self, record: &Record<'_>) {
        let Some(position) = self.next else { return };
        let length = HEADER_BYTES + record.body.len();
        // The session's window should prevent an overflow. If it does not, a shorter tail is less useful but correct.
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

    /// Returns `length` bytes starting at offset `at`, in two parts because the ring may wrap around.
    fn get(&self, at: u64, length: usize) -> [&[u8]; 2] {
        let at = (at % self.bytes.len() as u64) as usize;
        let head_len = length.min(self.bytes.len() - at);
        [&self.bytes[at..at + head_len], &self.bytes[..length - head_len]]
    }

    /// Returns the shard, kind and body of the step at offset `at`.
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

/// Sends a tail to another node as a separate log, which consists of a watermark, the steps and an end record.
#[derive(Debug, Default)]
pub struct TailSender {
    /// The byte offset of the next step to send.
    at: Option<u64>,
    ended: bool,
}

impl TailSender {
    /// Appends records until the whole tail is sent or `append` returns `false`. The tail must be final, because a node
    /// must never advance beyond the end that it has reported.
    pub fn send(&mut self, tail: &Tail, mut append: impl FnMut(u16, RecordKind, &[&[u8]]) -> bool) {
        // A tail without a log position is empty.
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

#[derive(Debug, Default)]
pub struct TailReceiver {
    /// The log position of the next incoming step.
    next: Option<u64>,
    /// Whether the other node's tail starts after the end of this node's log.
    gap: bool,
    complete: bool,
}

impl TailReceiver {
    /// Processes `record`. Returns whether the shard must apply it, which is the case if it is the next step that `own`
    /// is missing.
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

    /// Returns whether this node now has every step that the other node has.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.complete
    }
}

#[cfg(test)]
mod tests;
