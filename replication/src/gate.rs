//! Output commit: packets wait in the gate until the peers have confirmed the log records that they depend on.
//!
//! Each packet is tagged with the LSN of the iteration that produced it. Packets that wait for all in-sync nodes and
//! packets that wait for a majority use separate queues. The queues never block each other, but they share the gate's
//! capacity.

use std::collections::VecDeque;

use crate::progress::Lsn;
use contract::GateMode;

/// Selects a gate queue by the nodes that must confirm before a packet is released.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum GateQueue {
    /// All in-sync nodes.
    All,
    /// A majority of the in-sync nodes.
    Majority,
}

impl GateQueue {
    pub const ALL: [GateQueue; 2] = [GateQueue::All, GateQueue::Majority];

    #[must_use]
    pub fn index(self) -> usize {
        self as usize
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GateCounters {
    /// Packets added to the gate.
    pub held: u64,
    pub released: u64,
    pub discarded: u64,
    /// Packets rejected because the gate was full.
    pub refused: u64,
    pub high_water: usize,
}

/// The packets in one gate queue, in FIFO order.
#[derive(Debug)]
struct Queue<P> {
    waiting: VecDeque<(Lsn, P)>,
    last_released: Lsn,
}

/// Bounded packet FIFOs, one per [`GateQueue`]. Each packet is stored with the LSN that it depends on. All memory is
/// allocated at construction.
#[derive(Debug)]
pub struct Gate<P> {
    queues: [Queue<P>; GateQueue::ALL.len()],
    capacity: usize,
    mode: GateMode,
    /// If `false`, packets are released without confirmation. Used to measure the cost of waiting.
    waits: bool,
    counters: GateCounters,
}

impl<P> Gate<P> {
    /// Creates a gate in [`GateMode::Confirmed`] that holds at most `capacity` packets across both queues.
    ///
    /// # Panics
    /// Panics if `capacity` is 0, since no packet could ever pass.
    #[must_use]
    pub fn new(capacity: usize, waits: bool) -> Gate<P> {
        assert!(capacity > 0, "gate capacity must be nonzero");
        let queue =
            |_| Queue { waiting: VecDeque::with_capacity(capacity), last_released: Lsn::START };
        Gate {
            queues: GateQueue::ALL.map(queue),
            capacity,
            mode: GateMode::Confirmed,
            waits,
            counters: GateCounters::default(),
        }
    }

    /// Holds a packet that depends on the log up to `lsn`. Within a queue, LSNs must not decrease.
    ///
    /// # Errors
    /// Returns the packet if the gate is full. This cannot happen if the caller checks [`free_slots`](Self::free_slots)
    /// before accepting input.
    // Inlining lets the compiler construct the packet directly in the queue instead of copying it.
    #[inline(always)]
    pub fn hold(&mut self, queue: GateQueue, lsn: Lsn, packet: P) -> Result<(), P> {
        if self.len() == self.capacity {
            self.counters.refused += 1;
            return Err(packet);
        }
        let waiting = &mut self.queues[queue.index()].waiting;
        debug_assert!(
            waiting.back().is_none_or(|(last, _)| *last <= lsn),
            "LSN decreased within a gate queue"
        );
        waiting.push_back((lsn, packet));
        self.counters.held += 1;
        self.counters.high_water = self.counters.high_water.max(self.len());
        Ok(())
    }

    /// Passes the releasable packets in `queue` to `send` in FIFO order: those with an LSN up to `confirmed`, or all of
    /// them if the gate is open. Returns the number of packets released.
    pub fn release(&mut self, queue: GateQueue, confirmed: Lsn, mut send: impl FnMut(P)) -> usize {
        let needs_confirmation = self.needs_confirmation();
        let Queue { waiting, last_released } = &mut self.queues[queue.index()];
        let before = waiting.len();
        while let Some((lsn, _)) = waiting.front() {
            if needs_confirmation && *lsn > confirmed {
                break;
            }
            if let Some((lsn, packet)) = waiting.pop_front() {
                *last_released = lsn;
                send(packet);
            }
        }
        let released = before - waiting.len();
        self.counters.released += released as u64;
        released
    }

    /// Returns whether packets are released only once their LSN has been confirmed.
    #[must_use]
    pub fn needs_confirmation(&self) -> bool {
        self.mode == GateMode::Confirmed && self.waits
    }

    #[must_use]
    pub fn last_released(&self, queue: GateQueue) -> Lsn {
        self.queues[queue.index()].last_released
    }

    #[must_use]
    pub fn waits(&self) -> bool {
        self.waits
    }

    /// Sets the mode. Switching to [`GateMode::Open`] releases no packets until the next call to
    /// [`release`](Self::release).
    pub fn set_mode(&mut self, mode: GateMode) {
        self.mode = mode;
    }

    #[must_use]
    pub fn mode(&self) -> GateMode {
        self.mode
    }

    /// Drops all packets and returns their number. Called when the primary is superseded.
    pub fn discard(&mut self) -> usize {
        let dropped = self.len();
        self.queues.iter_mut().for_each(|queue| queue.waiting.clear());
        self.counters.discarded += dropped as u64;
        dropped
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.queues.iter().map(|queue| queue.waiting.len()).sum()
    }

    #[must_use]
    pub fn len_of(&self, queue: GateQueue) -> usize {
        self.queues[queue.index()].waiting.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.queues.iter().all(|queue| queue.waiting.is_empty())
    }

    #[must_use]
    pub fn free_slots(&self) -> usize {
        self.capacity - self.len()
    }

    #[must_use]
    pub fn counters(&self) -> &GateCounters {
        &self.counters
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn released(gate: &mut Gate<u32>, confirmed: u64) -> Vec<u32> {
        let mut out = Vec::new();
        gate.release(GateQueue::All, Lsn(confirmed), |packet| out.push(packet));
        out
    }

    #[test]
    fn packets_are_released_in_order_once_confirmed() {
        let mut gate = Gate::new(8, true);
        for (lsn, packet) in [(1, 10), (1, 11), (2, 12), (4, 13)] {
            gate.hold(GateQueue::All, Lsn(lsn), packet).expect("gate has space");
        }
        assert_eq!(released(&mut gate, 0), []);
        assert_eq!(released(&mut gate, 1), [10, 11]);
        assert_eq!(released(&mut gate, 3), [12]);
        assert_eq!(released(&mut gate, 4), [13]);
        assert!(gate.is_empty());
    }

    #[test]
    fn non_waiting_gate_releases_immediately() {
        let mut gate = Gate::new(4, false);
        gate.hold(GateQueue::All, Lsn(7), 1).expect("gate has space");
        assert_eq!(released(&mut gate, 0), [1]);
    }

    #[test]
    fn open_gate_releases_all_packets() {
        let mut gate = Gate::new(4, true);
        gate.hold(GateQueue::All, Lsn(7), 1).expect("gate has space");
        assert_eq!(released(&mut gate, 0), []);
        gate.set_mode(GateMode::Open);
        gate.hold(GateQueue::All, Lsn(8), 2).expect("gate has space");
        assert_eq!(released(&mut gate, 0), [1, 2]);
    }

    #[test]
    fn full_gate_returns_the_packet_and_counts_it() {
        let mut gate = Gate::new(2, true);
        gate.hold(GateQueue::All, Lsn(1), 1).expect("gate has space");
        gate.hold(GateQueue::All, Lsn(1), 2).expect("gate has space");
        assert_eq!(gate.free_slots(), 0);
        assert_eq!(gate.hold(GateQueue::All, Lsn(1), 3), Err(3));
        assert_eq!(gate.discard(), 2);
        let expected =
            GateCounters { held: 2, released: 0, discarded: 2, refused: 1, high_water: 2 };
        assert_eq!(*gate.counters(), expected);
        assert_eq!(released(&mut gate, 9), []);
    }

    #[test]
    fn queues_are_independent_but_share_capacity() {
        let mut gate = Gate::new(4, true);
        for (queue, lsn, packet) in [
            (GateQueue::All, 1, 10),
            (GateQueue::Majority, 1, 20),
            (GateQueue::All, 2, 11),
            (GateQueue::Majority, 3, 21),
        ] {
            gate.hold(queue, Lsn(lsn), packet).expect("gate has space");
        }
        assert_eq!((gate.free_slots(), gate.len_of(GateQueue::Majority)), (0, 2));
        let mut sent = Vec::new();
        gate.release(GateQueue::Majority, Lsn(2), |packet| sent.push(packet));
        assert_eq!(sent, [20]);
        assert_eq!(
            (gate.last_released(GateQueue::All), gate.last_released(GateQueue::Majority)),
            (Lsn(0), Lsn(1))
        );
        assert_eq!(released(&mut gate, 2), [10, 11]);
        assert_eq!(gate.len(), 1);
    }
}
