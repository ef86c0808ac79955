//! The recent part of a worker's log, kept by a backup for the other backups.
//!
//! With commit rule `quorum` packets leave as soon as a majority holds what they depend on. So a
//! backup that takes over may lack a part of the log, and gets it from another backup.
//!
//! The steps of a worker's log have numbers, their *places*. A step has the same place on all
//! nodes, however their batches were cut. A [`Milestone`] in the log names the current place, and
//! how much of the log all nodes hold. Nobody needs the part before that. So a tail never keeps
//! more than the slowest node has not confirmed, and the window of its session bounds that.

use std::collections::VecDeque;

use crate::progress::Lsn;
use crate::record::{HEADER_BYTES, Milestone, Record, RecordKind, header};

/// The end of a loop in the ring.
#[derive(Debug, Clone, Copy)]
struct LoopEnd {
    lsn: Lsn,
    /// The offset after its last byte.
    end: u64,
    /// The place of the next step.
    place: u64,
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
    loops: VecDeque<LoopEnd>,
    max_loops: usize,
}

impl Tail {
    /// A tail that stores nothing and has no place.
    #[must_use]
    pub fn none() -> Tail {
        Tail::new(0, 0)
    }

    /// Room for `capacity` bytes of steps from `loops` loops.
    #[must_use]
    pub fn new(capacity: usize, loops: usize) -> Tail {
        Tail {
            bytes: vec![0; capacity].into_boxed_slice(),
            start: 0,
            end: 0,
            first: 0,
            next: None,
            loops: VecDeque::with_capacity(loops),
            max_loops: loops,
        }
    }

    /// Whether it has no memory.
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Starts a new log at `place`. With `None`, the first milestone sets it.
    pub fn begin(&mut self, place: Option<u64>) {
        self.start = 0;
        self.end = 0;
        self.first = place.unwrap_or(0);
        self.next = place;
        self.loops.clear();
    }

    /// This node holds the log up to this place; `None` if unknown.
    #[must_use]
    pub fn place(&self) -> Option<u64> {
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
    pub fn note(&mut self, record: &Record<'_>) {
        if self.is_none() {
            return;
        }
        if record.kind.is_step() {
            self.keep(record);
        } else if let Some(milestone) = record.milestone() {
            self.pass(milestone);
        }
    }

    /// Counts a step from another backup, without storing it.
    fn follow(&mut self) {
        self.next = self.next.map(|place| place + 1);
    }

    fn pass(&mut self, milestone: Milestone) {
        if self.next != Some(milestone.place) {
            // The stored steps do not lead up to this milestone.
            self.begin(Some(milestone.place));
        }
        if self.loops.len() == self.max_loops {
            self.forget_oldest();
        }
        let Milestone { place, lsn, held } = milestone;
        self.loops.push_back(LoopEnd { lsn, end: self.end, place });
        while self.loops.front().is_some_and(|oldest| oldest.lsn <= held) {
            self.forget_oldest();
        }
        if self.is_empty() {
            // Starting over at 0 keeps a ring that is never full in the cache.
            self.loops.clear();
            (self.start, self.end) = (0, 0);
        }
    }

    /// Drops the oldest loop, or everything if no loop has ended.
    fn forget_oldest(&mut self) {
        let all = LoopEnd { lsn: Lsn::START, end: self.end, place: self.next.unwrap_or(0) };
        let oldest = self.loops.pop_front().unwrap_or(all);
        (self.start, self.first) = (oldest.end, oldest.place);
    }

    fn keep(&mut self, record: &Record<'_>) {
        let Some(place) = self.next else { return };
        let length = HEADER_BYTES + record.body.len();
        // The session's window should prevent this. A shorter tail is less useful, but still correct.
        while self.bytes.len() - self.len() < length && !self.is_empty() {
            self.forget_oldest();
        }
        if length > self.bytes.len() {
            self.begin(Some(place + 1));
            return;
        }
        self.put(&header(record.shard, record.kind, record.body.len() as u32));
        self.put(record.body);
        self.next = Some(place + 1);
    }

    fn put(&mut self, bytes: &[u8]) {
        let at = (self.end % self.bytes.len() as u64) as usize;
        let (now, later) = bytes.split_at(bytes.len().min(self.bytes.len() - at));
        self.bytes[at..at + now.len()].copy_from_slice(now);
        self.bytes[..later.len()].copy_from_slice(later);
        self.end += bytes.len() as u64;
    }

    /// `length` bytes from `at` on, in two parts.
    fn get(&self, at: u64, length: usize) -> [&[u8]; 2] {
        let at = (at % self.bytes.len() as u64) as usize;
        let now = length.min(self.bytes.len() - at);
        [&self.bytes[at..at + now], &self.bytes[..length - now]]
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
pub struct Giving {
    /// The step that is next.
    at: Option<u64>,
    ended: bool,
}

impl Giving {
    /// Appends records until `append` returns `false`. The tail must be final: a node must never go beyond the end that
    /// it has reported.
    pub fn give(&mut self, tail: &Tail, mut append: impl FnMut(u16, RecordKind, &[&[u8]]) -> bool) {
        // A tail without a place is empty.
        if self.ended || tail.place().is_none() {
            return;
        }
        let mut at = match self.at {
            Some(at) => at,
            None => {
                let begin = Milestone { place: tail.first, lsn: Lsn::START, held: Lsn::START };
                if !append(0, RecordKind::Milestone, &[&begin.to_bytes()]) {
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
pub struct Gathering {
    /// The place of the step that comes next.
    next: Option<u64>,
    /// The other tail begins after this node's ends.
    gap: bool,
    complete: bool,
}

impl Gathering {
    /// Whether the shard must apply `record`: it is the first step that `own` lacks.
    pub fn take(&mut self, own: &mut Tail, record: &Record<'_>) -> bool {
        match record.kind {
            RecordKind::Milestone => {
                self.next = record.milestone().map(|milestone| milestone.place);
                false
            }
            RecordKind::TailEnd => {
                self.complete = self.next.is_some() && !self.gap && own.place().is_some();
                false
            }
            kind if kind.is_step() => self.take_step(own),
            _ => false,
        }
    }

    fn take_step(&mut self, own: &mut Tail) -> bool {
        let (Some(place), Some(ours)) = (self.next, own.place()) else { return false };
        self.next = Some(place + 1);
        self.gap |= place > ours;
        let wanted = place == ours;
        if wanted {
            own.follow();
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
