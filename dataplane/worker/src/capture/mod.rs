//! Packet capture of a node's traffic.
//!
//! A worker has a [`Tap`] only while a capture is running. The tap copies the frames that match its [`Selection`] into
//! a preallocated byte ring, which a [`Reader`] drains on another thread. Frames that do not fit are counted as lost,
//! so a worker never blocks.

pub mod condition;
mod frames;
mod selection;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use engine::shard::Legs;
use rtrb::{Consumer, Producer, RingBuffer};

use crate::counters::Counter;
use crate::networks::{self, Heading, LAN, Topology};
use crate::nic::{BURST, Frame};

pub(crate) use frames::flow_of_sent_syn;
pub use selection::Selection;

/// Length of the header that precedes each frame in the ring: timestamp, length on the wire, captured length, direction,
/// network and drop reason.
const HEADER_LEN: usize = 19;
/// The drop reason of a frame that was not dropped.
const NOT_DROPPED: u8 = u8::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Received,
    /// The node sent the frame, or dropped it on the transmit path.
    Sent,
    /// The node dropped a received frame after it had already been captured.
    DroppedLater,
}

#[derive(Clone, Debug)]
pub struct CaptureConfig {
    /// The filter, which all workers share. `None` captures all frames.
    pub selection: Option<Arc<Selection>>,
    pub snap_len: usize,
    /// Capacity of the ring for unread frames, in bytes.
    pub capacity: usize,
}

/// The producer side of a capture, owned by a worker.
#[derive(Debug)]
pub struct Tap {
    selection: Option<Arc<Selection>>,
    /// Without a topology, all frames are attributed to the service LAN.
    pub topology: Option<Arc<Topology>>,
    snap_len: usize,
    ring: Producer<u8>,
    lost: Arc<AtomicU64>,
    /// A received frame, held until it is known whether the node drops it immediately.
    received: Entry,
    /// Scratch buffer for all other frames.
    other: Entry,
    /// The worker's most recent clock reading, in nanoseconds.
    pub(crate) now_ns: u64,
}

/// The header and the captured bytes of a frame, in the format of the ring.
#[derive(Debug)]
struct Entry(Vec<u8>);

/// The consumer side of a capture. Yields the frames copied by a [`Tap`], in order.
#[derive(Debug)]
pub struct Reader {
    ring: Consumer<u8>,
    lost: Arc<AtomicU64>,
    lost_before_restart: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Captured {
    /// Timestamp on the node's clock, in nanoseconds.
    pub time_ns: u64,
    pub direction: Direction,
    /// The index of the frame's network.
    pub network: u8,
    /// The drop reason, if the node dropped the frame.
    pub dropped: Option<Counter>,
    /// Length of the frame on the wire in bytes, excluding the FCS.
    pub wire_len: u32,
    /// The frame, truncated to the snap length.
    pub bytes: Vec<u8>,
}

/// Creates the tap and the reader for a capture on one worker, and allocates all their memory up front.
#[must_use]
pub fn channel(config: &CaptureConfig) -> (Tap, Reader) {
    let (mut ring, mut read) = RingBuffer::new(config.capacity);
    // Touch every page now, so that the page faults do not occur in the poll loop.
    let touched = ring.push_entire_slice(&vec![0; config.capacity]).is_ok();
    debug_assert!(touched, "a new ring must accept a write of its full capacity");
    if let Ok(all) = read.read_chunk(config.capacity) {
        all.commit_all();
    }
    let lost = Arc::new(AtomicU64::new(0));
    let entry = || Entry(Vec::with_capacity(HEADER_LEN + config.snap_len));
    let tap = Tap {
        topology: None,
        selection: config.selection.clone(),
        snap_len: config.snap_len,
        ring,
        lost: Arc::clone(&lost),
        received: entry(),
        other: entry(),
        now_ns: 0,
    };
    (tap, Reader { ring: read, lost, lost_before_restart: 0 })
}

impl Tap {
    /// Returns a bitmask of the frames in a received burst that match the filter. Bit `i` stands for frame `i`.
    pub(crate) fn select<F: Frame>(&self, frames: &[F]) -> u32 {
        const { assert!(BURST <= u32::BITS as usize) };
        let matches = |frame: &F| self.selects(Direction::Received, frame.bytes());
        let bit = |(index, frame): (usize, &F)| u32::from(matches(frame)) << index;
        frames.iter().enumerate().map(bit).fold(0, |all, bit| all | bit)
    }

    /// Copies a received frame that matched the filter. Call [`handled`](Self::handled) next to record its outcome.
    pub(crate) fn received(&mut self, frame: &[u8]) {
        self.received.fill(self.now_ns, Direction::Received, frame, self.snap_len);
        self.received.set_network(self.network_of(Direction::Received, frame));
    }

    /// Commits the frame last passed to `received` to the ring, along with its drop reason, if any.
    pub(crate) fn handled(&mut self, dropped: Option<Counter>) {
        self.received.set_reason(dropped);
        push(&mut self.ring, &self.received, &self.lost);
    }

    /// Captures the matching frames of a burst that is passed to the NIC.
    pub(crate) fn sent<F: Frame>(&mut self, frames: &[F]) {
        for frame in frames {
            if self.selects(Direction::Sent, frame.bytes()) {
                self.put(Direction::Sent, frame.bytes(), None);
            }
        }
    }

    /// Captures a frame that was dropped on the transmit path, or some time after it was received.
    pub(crate) fn dropped(&mut self, direction: Direction, frame: &[u8], reason: Counter) {
        if self.selects(direction, frame) {
            self.put(direction, frame, Some(reason));
        }
    }

    /// Captures a frame that was dropped because it does not belong to the network of its arrival.
    pub(crate) fn rejected(&mut self, network: usize, frame: &[u8], reason: Counter) {
        if self.selects(Direction::Received, frame) {
            self.received(frame);
            self.received.set_network(network);
            self.handled(Some(reason));
        }
    }

    /// See [`Selection::learn`].
    pub(crate) fn learn(&self, legs: &Legs) {
        if let Some(selection) = &self.selection {
            selection.learn(legs);
        }
    }

    fn selects(&self, direction: Direction, frame: &[u8]) -> bool {
        self.selection.as_ref().is_none_or(|selection| {
            frames::flow_of(direction, frame).is_some_and(|flow| selection.selects(&flow))
        })
    }

    fn network_of(&self, direction: Direction, frame: &[u8]) -> usize {
        let Some(topology) = &self.topology else { return LAN };
        let heading =
            if direction == Direction::Sent { Heading::Outbound } else { Heading::Inbound };
        networks::network_of(topology, frame, heading).unwrap_or(LAN)
    }

    fn put(&mut self, direction: Direction, frame: &[u8], dropped: Option<Counter>) {
        self.other.fill(self.now_ns, direction, frame, self.snap_len);
        self.other.set_network(self.network_of(direction, frame));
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
        self.0.extend_from_slice(&[direction as u8, LAN as u8, NOT_DROPPED]);
        self.0.extend_from_slice(captured);
    }

    fn set_network(&mut self, network: usize) {
        self.0[HEADER_LEN - 2] = network as u8;
    }

    fn set_reason(&mut self, dropped: Option<Counter>) {
        self.0[HEADER_LEN - 1] = dropped.map_or(NOT_DROPPED, |reason| reason as u8);
    }
}

/// Writes an entry to the ring, or counts it as lost if the ring is full.
fn push(ring: &mut Producer<u8>, entry: &Entry, lost: &AtomicU64) {
    if ring.push_entire_slice(&entry.0).is_err() {
        // This thread is the only writer, so no atomic increment is needed.
        lost.store(lost.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }
}

impl Reader {
    /// Returns the number of frames lost so far because the ring was full.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed) - self.lost_before_restart
    }

    /// Discards the frames that have been captured or lost so far.
    pub fn restart(&mut self) {
        if let Ok(all) = self.ring.read_chunk(self.ring.slots()) {
            all.commit_all();
        }
        self.lost_before_restart += self.lost();
    }
}

impl Iterator for Reader {
    type Item = Captured;

    /// Returns the next frame, or `None` if the ring is currently empty.
    fn next(&mut self) -> Option<Captured> {
        let mut header = [0; HEADER_LEN];
        // Entries are written atomically, so the frame is available whenever its header is.
        self.ring.pop_entire_slice(&mut header).ok()?;
        let [time @ .., w0, w1, w2, w3, t0, t1, t2, t3, direction, network, dropped] = header;
        let mut bytes = vec![0; u32::from_le_bytes([t0, t1, t2, t3]) as usize];
        self.ring.pop_entire_slice(&mut bytes).ok()?;
        Some(Captured {
            time_ns: u64::from_le_bytes(time),
            direction: match direction {
                0 => Direction::Received,
                1 => Direction::Sent,
                _ => Direction::DroppedLater,
            },
            network,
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
        channel(&CaptureConfig { selection: None, snap_len: 20, capacity })
    }

    #[test]
    fn frame_is_truncated_and_keeps_its_drop_reason() {
        let (mut tap, mut reader) = capture(1000);
        tap.now_ns = 7;
        tap.dropped(Direction::Sent, &[9; 60], Counter::drop_tx_full);
        let expected = Captured {
            network: 0,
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
            "the ring accepts frames again after it was drained"
        );
    }
}
