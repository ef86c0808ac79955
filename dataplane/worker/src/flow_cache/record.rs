//! One connection's block of the table, which a worker and the program access concurrently and without a lock.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};

use engine::addr::Flow;
use engine::seq::SeqNumber;
use engine::wire::offsets::Offsets;

use super::{Block, FLOW_WORDS, FlowCache, flow_words};

/// The positions of the fields. A field for each side has the client's value first.
///
/// The state is [`LIVE`], plus 2 for each CPU on which the program is using the record. The worker does not rewrite a
/// record that is in use, so the program never sees a mixture of two connections.
const STATE: usize = 0;
/// Two words, each a [`Progress`].
pub(super) const PROGRESS: usize = 1;
/// The two ACK numbers up to which the tracker has counted bytes.
pub(super) const COUNTED: usize = 3;
/// The packets and bytes that the program has forwarded since the tracker last collected them.
pub(super) const PACKETS: usize = 4;
pub(super) const BYTES: usize = 5;
/// Two flows.
const FLOWS: usize = 6;
/// The marks below and, in routed mode, the sequence number of the client's first byte.
pub(super) const MARKS: usize = 15;

const LIVE: u64 = 1;

/// The program has forwarded a packet since the last sample. This mark and the next are shifted by the side.
pub(super) const UNREAD: u64 = 0x01;
/// The side has just sent a FIN, so the tracker needs its final ACK. The mark has two bits, to last for two samples.
pub(super) const CLOSING: u64 = 0x14;
/// The record holds each side's latest numbers, which the program has not validated.
pub(super) const MIRRORED: u64 = 0x40;
/// The record has offsets. Its own numbers are those of the client's side.
const LATE_BOUND: u64 = 0x80;

/// The sequence numbers of one side of a connection. Unless the record is mirrored, they only ever advance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The highest ACK number sent.
    pub acked: SeqNumber,
    /// The sequence number after the highest one sent.
    pub sent: SeqNumber,
}

impl Progress {
    pub(super) fn to_word(self) -> u64 {
        join([self.acked.0, self.sent.0])
    }

    fn from_word(word: u64) -> Progress {
        let [acked, sent] = split(word).map(SeqNumber);
        Progress { acked, sent }
    }
}

fn join([low, high]: [u32; 2]) -> u64 {
    u64::from(high) << 32 | u64::from(low)
}

pub(super) fn split(word: u64) -> [u32; 2] {
    [word as u32, (word >> 32) as u32]
}

/// Only the worker that owns the connection may change its record.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    cache: &'a FlowCache,
    number: usize,
    pub(super) words: &'a Block,
}

impl<'a> Record<'a> {
    pub(super) fn new(cache: &'a FlowCache, number: usize, words: &'a Block) -> Record<'a> {
        Record { cache, number, words }
    }

    /// Returns whether the program may forward the connection's packets.
    #[inline]
    #[must_use]
    pub fn is_live(self) -> bool {
        self.words[STATE].load(Relaxed) & LIVE != 0
    }

    /// Offloads a connection with these client-side and backend-side flows, unless the record is still in use.
    pub fn insert(self, flows: [&Flow; 2], offsets: Option<&Offsets>, progress: [Progress; 2]) {
        self.insert_marked(flows, offsets, progress, 0);
    }

    fn insert_marked(
        self,
        flows: [&Flow; 2],
        offsets: Option<&Offsets>,
        progress: [Progress; 2],
        marks: u64,
    ) {
        if self.words[STATE].load(Acquire) != 0 {
            return;
        }

        self.words[MARKS]
            .store(if offsets.is_some() { marks | LATE_BOUND } else { marks }, Relaxed);
        if let Some(offsets) = offsets {
            for (word, value) in self.cache.offsets_of(self.number).iter().zip(offsets.to_words()) {
                word.store(value, Relaxed);
            }
        }

        let flows = flows.map(flow_words);
        for (word, halves) in self.words[FLOWS..].iter().zip(flows.as_flattened().as_chunks().0) {
            word.store(join(*halves), Relaxed);
        }
        for (word, progress) in self.words[PROGRESS..].iter().zip(progress) {
            word.store(progress.to_word(), Relaxed);
        }
        self.words[COUNTED].store(join(progress.map(|side| side.acked.0)), Relaxed);
        self.words[STATE].fetch_or(LIVE, Release);
        for (bucket, entry) in self.entries(&flows) {
            // If the bucket is full, this direction takes the normal path.
            let _full = !bucket.iter().any(|word| replace(word, 0, entry));
        }
    }

    /// Like [`Self::insert`], for a node in routed mode.
    pub fn mirror(
        self,
        flows: [&Flow; 2],
        offsets: Option<&Offsets>,
        progress: [Progress; 2],
        first_byte: SeqNumber,
    ) {
        self.insert_marked(flows, offsets, progress, join([0, first_byte.0]) | MIRRORED);
    }

    /// Returns the latest numbers of each side of a mirrored record that has sent a packet since the last call.
    #[must_use]
    pub fn take_samples(self) -> [Option<Progress>; 2] {
        let both_sides = |mark: u64| mark | mark << 1;
        let age = |marks: u64| {
            let closing = (marks & both_sides(CLOSING)) >> 2 & both_sides(CLOSING);
            Some(marks & !both_sides(UNREAD | CLOSING) | closing).filter(|aged| *aged != marks)
        };
        let marks = self.words[MARKS].fetch_update(AcqRel, Acquire, age).unwrap_or(0);
        [0, 1].map(|side| (marks & UNREAD << side != 0).then(|| self.progress()[side]))
    }

    /// Stops the program from forwarding further packets. Returns false if it is still handling one, in which case the
    /// record's numbers may not include that packet.
    #[must_use]
    pub fn remove(self) -> bool {
        let is_idle = self.words[STATE].fetch_and(!LIVE, AcqRel) == LIVE;
        for (bucket, entry) in self.entries(&self.flows()) {
            let _absent = !bucket.iter().any(|word| replace(word, entry, 0));
        }
        is_idle
    }

    #[inline]
    #[must_use]
    pub fn progress(self) -> [Progress; 2] {
        [0, 1].map(|side| Progress::from_word(self.words[PROGRESS + side].load(Relaxed)))
    }

    /// Passes the tracker's numbers to the program, which has not seen the packets that took the normal path.
    #[inline]
    pub fn publish(self, tracked: [Progress; 2]) {
        for (word, (old, tracked)) in
            self.words[PROGRESS..].iter().zip(self.progress().into_iter().zip(tracked))
        {
            let new =
                Progress { acked: old.acked.max(tracked.acked), sent: old.sent.max(tracked.sent) };
            // If this loses a race, the program passes a later packet to the node, which then tries again.
            let _lost = new != old && !replace(word, old.to_word(), new.to_word());
        }
        self.words[COUNTED].store(join(tracked.map(|side| side.acked.0)), Relaxed);
    }

    /// Returns and resets the numbers of packets and bytes that the program has forwarded.
    #[inline]
    #[must_use]
    pub fn take_traffic(self) -> [u64; 2] {
        match self.words[PACKETS].load(Relaxed) {
            0 => [0; 2],
            _ => [PACKETS, BYTES].map(|field| self.words[field].swap(0, Relaxed)),
        }
    }

    pub(super) fn offsets(self) -> Option<Offsets> {
        let words = || self.cache.offsets_of(self.number).each_ref().map(|word| word.load(Relaxed));
        (self.words[MARKS].load(Relaxed) & LATE_BOUND != 0).then(|| Offsets::from_words(words()))
    }

    pub(super) fn flows(self) -> [[u32; FLOW_WORDS]; 2] {
        let half = |index: usize| split(self.words[FLOWS + index / 2].load(Relaxed))[index % 2];
        [0, FLOW_WORDS].map(|first| std::array::from_fn(|index| half(first + index)))
    }

    /// Returns each side's bucket and entry. The lower half of an entry is twice the record's block, plus the side.
    fn entries(self, flows: &[[u32; FLOW_WORDS]; 2]) -> [(&'a Block, u64); 2] {
        [0, 1].map(|side| {
            let (bucket, tag) = self.cache.bucket_of(&flows[side]);
            (bucket, join([(2 * (1 + self.number) + side) as u32, tag]))
        })
    }
}

/// Changes a word if it is `old`. Reading it first avoids taking its cache line from the other cores.
fn replace(word: &AtomicU64, old: u64, new: u64) -> bool {
    word.load(Relaxed) == old && word.compare_exchange(old, new, Release, Relaxed).is_ok()
}
