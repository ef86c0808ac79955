//! Copies frames for an operator who looks at a node's traffic.
//!
//! A worker has a [`Tap`] while somebody captures, else nothing. The tap copies the frames that its
//! [`Condition`] selects into a ring of bytes that was allocated before; a [`Reader`] on another
//! thread takes them out. What finds no room is counted, and no worker ever waits.

pub mod condition;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rtrb::{Consumer, Producer, RingBuffer};

use crate::counters::Counter;
use crate::nic::{BURST, Frame};

use condition::{Condition, Selection};

/// Bytes in front of each frame in the ring: time, length on the wire, length of the copy, direction,
/// and why the node dropped it.
const HEADER_LEN: usize = 18;
/// Marks a frame that the node did not drop.
const NOT_DROPPED: u8 = u8::MAX;

/// Which way a frame went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The node received it.
    Received,
    /// The node sent it, or would have if it had not dropped it.
    Sent,
    /// The node had received it and dropped it afterwards; the frame was copied before.
    DroppedLater,
}

/// What a capture wants.
#[derive(Clone, Debug)]
pub struct CaptureConfig {
    /// Which frames; without it all.
    pub condition: Option<Condition>,
    /// Bytes of each frame that are copied at most.
    pub snap_len: usize,
    /// Room for frames that have not been read yet, in bytes.
    pub capacity: usize,
}

/// The worker's end of a capture.
#[derive(Debug)]
pub struct Tap {
    selection: Selection,
    snap_len: usize,
    ring: Producer<u8>,
    lost: Arc<AtomicU64>,
    /// A received frame, until it is known whether the node drops it at once.
    received: Entry,
    /// Any other frame on its way into the ring.
    other: Entry,
    /// When the worker last looked at the clock, in nanoseconds.
    pub(crate) now_ns: u64,
}

/// Header and copy of a frame, as they go into the ring.
#[derive(Debug)]
struct Entry(Vec<u8>);

/// The other end: the frames that a tap has copied, in their order.
#[derive(Debug)]
pub struct Reader {
    ring: Consumer<u8>,
    lost: Arc<AtomicU64>,
}

/// A copied frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Captured {
    /// On the node's clock, in nanoseconds.
    pub time_ns: u64,
    /// Which way it went.
    pub direction: Direction,
    /// Why the node dropped it, if it did.
    pub dropped: Option<Counter>,
    /// Its length on the wire, without FCS.
    pub wire_len: u32,
    /// Its first bytes.
    pub bytes: Vec<u8>,
}

/// The two ends of a capture at one worker. Allocates all that they will need.
#[must_use]
pub fn channel(config: &CaptureConfig) -> (Tap, Reader) {
    let (mut ring, mut read) = RingBuffer::new(config.capacity);
    // The kernel gives memory at its first use, which must not be in the poll loop.
    let touched = ring.push_entire_slice(&vec![0; config.capacity]).is_ok();
    debug_assert!(touched, "the ring is empty");
    if let Ok(all) = read.read_chunk(config.capacity) {
        all.commit_all();
    }
    let lost = Arc::new(AtomicU64::new(0));
    let entry = || Entry(Vec::with_capacity(HEADER_LEN + config.snap_len));
    let tap = Tap {
        selection: Selection::new(config.condition.clone()),
        snap_len: config.snap_len,
        ring,
        lost: Arc::clone(&lost),
        received: entry(),
        other: entry(),
        now_ns: 0,
    };
    (tap, Reader { ring: read, lost })
}

impl Tap {
    /// Which frames of a received burst are wanted: bit `i` for frame `i`.
    pub(crate) fn select<F: Frame>(&self, frames: &[F]) -> u32 {
        const { assert!(BURST <= u32::BITS as usize) };
        let matches = |frame: &F| self.selection.selects(Direction::Received, frame.bytes());
        let bit = |(index, frame): (usize, &F)| u32::from(matches(frame)) << index;
        frames.iter().enumerate().map(bit).fold(0, |all, bit| all | bit)
    }

    /// Copies a selected frame. [`handled`](Self::handled) says what became of it.
    pub(crate) fn received(&mut self, frame: &[u8]) {
        self.received.fill(self.now_ns, Direction::Received, frame, self.snap_len);
    }

    /// The node has taken in the frame that was copied last, or dropped it.
    pub(crate) fn handled(&mut self, dropped: Option<Counter>) {
        self.received.set_reason(dropped);
        push(&mut self.ring, &self.received, &self.lost);
    }

    /// Copies what goes to the card.
    pub(crate) fn sent<F: Frame>(&mut self, frames: &[F]) {
        for frame in frames {
            if self.selection.selects(Direction::Sent, frame.bytes()) {
                self.put(Direction::Sent, frame.bytes(), None);
            }
        }
    }

    /// Copies a frame that was dropped instead of sent, or some time after it had been received.
    pub(crate) fn dropped(&mut self, direction: Direction, frame: &[u8], reason: Counter) {
        if self.selection.selects(direction, frame) {
            self.put(direction, frame, Some(reason));
        }
    }

    fn put(&mut self, direction: Direction, frame: &[u8], dropped: Option<Counter>) {
        self.other.fill(self.now_ns, direction, frame, self.snap_len);
        self.other.set_reason(dropped);
        push(&mut self.ring, &self.other, &self.lost);
    }
}

impl Entry {
    fn fill(&mut self, now_ns: u64, direction: Direction, frame: &[u8], snap_len: usize) {
        let captured = &frame[..frame.len().min(snap_len)];
        self.0.clear();
        self.0.extend_from_slice(&now_ns.to_le_bytes());
        self.0.extend_from_slice(&(frame.len() as u32).to_le_bytes());
        self.0.extend_from_slice(&(captured.len() as u32).to_le_bytes());
        self.0.extend_from_slice(&[direction as u8, NOT_DROPPED]);
        self.0.extend_from_slice(captured);
    }

    fn set_reason(&mut self, dropped: Option<Counter>) {
        self.0[HEADER_LEN - 1] = dropped.map_or(NOT_DROPPED, |reason| reason as u8);
    }
}

/// Gives an entry to the reader, or counts it as lost.
fn push(ring: &mut Producer<u8>, entry: &Entry, lost: &AtomicU64) {
    if ring.push_entire_slice(&entry.0).is_err() {
        // Nobody else writes it.
        lost.store(lost.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }
}

impl Reader {
    /// Frames that found no room so far.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }
}

impl Iterator for Reader {
    type Item = Captured;

    /// The next frame that is there, or nothing yet.
    fn next(&mut self) -> Option<Captured> {
        let mut header = [0; HEADER_LEN];
        // A frame arrives as a whole.
        self.ring.pop_entire_slice(&mut header).ok()?;
        let [time @ .., _, _, _, _, _, _, _, _, _, _] = header;
        let [.., w0, w1, w2, w3, t0, t1, t2, t3, direction, dropped] = header;
        let mut bytes = vec![0; u32::from_le_bytes([t0, t1, t2, t3]) as usize];
        self.ring.pop_entire_slice(&mut bytes).ok()?;
        Some(Captured {
            time_ns: u64::from_le_bytes(time),
            direction: match direction {
                0 => Direction::Received,
                1 => Direction::Sent,
                _ => Direction::DroppedLater,
            },
            dropped: Counter::ALL.get(usize::from(dropped)).copied(),
            wire_len: u32::from_le_bytes([w0, w1, w2, w3]),
            bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn capture(capacity: usize) -> (Tap, Reader) {
        channel(&CaptureConfig { condition: None, snap_len: 20, capacity })
    }

    #[test]
    fn frame_is_truncated_and_keeps_its_drop_reason() {
        let (mut tap, mut reader) = capture(1000);
        tap.now_ns = 7;
        tap.dropped(Direction::Sent, &[9; 60], Counter::drop_tx_full);
        let expected = Captured {
            time_ns: 7,
            direction: Direction::Sent,
            dropped: Some(Counter::drop_tx_full),
            wire_len: 60,
            bytes: vec![9; 20],
        };
        assert_eq!(reader.next(), Some(expected));
        assert_eq!(reader.next(), None);
    }

    #[test]
    fn full_ring_loses_whole_frames_and_counts_them() {
        let (mut tap, mut reader) = capture(100);
        for number in 0..5 {
            tap.dropped(Direction::Received, &[number; 20], Counter::drop_vlan);
        }
        assert_eq!(reader.lost(), 3);
        let kept: Vec<_> = reader.by_ref().map(|frame| frame.bytes[0]).collect();
        assert_eq!(kept, [0, 1]);
        tap.dropped(Direction::Received, &[7; 20], Counter::drop_vlan);
        assert_eq!(
            reader.next().map(|frame| frame.bytes),
            Some(vec![7; 20]),
            "there is room again"
        );
    }
}
