//! Output commit: packets wait here until the other nodes hold the log that they depend on.
//!
//! Each packet carries the LSN of its loop. A packet that waits for all nodes in sync and one that
//! waits for a majority queue in different lanes. The lanes never wait for each other, but share
//! the gate's capacity.

use std::collections::VecDeque;

use crate::progress::Lsn;
use contract::GateMode;

/// The nodes that a packet waits for. Lanes never block each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum GateQueue {
    /// All nodes in sync.
    All,
    /// A majority of them.
    Majority,
}

impl GateQueue {
    /// Every lane.
    pub const ALL: [GateQueue; 2] = [GateQueue::All, GateQueue::Majority];

    /// As an index of an array of all lanes.
    #[must_use]
    pub fn index(self) -> usize {
        self as usize
    }
}

/// What went through a gate since it was made.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GateCounters {
    /// Packets that were taken in.
    pub held: u64,
    /// Packets that left.
    pub released: u64,
    /// Packets that were dropped by [`Gate::discard`].
    pub discarded: u64,
    /// Packets that were refused, since the gate was full.
    pub refused: u64,
    /// Most packets that ever waited at once.
    pub high_water: usize,
}

/// The packets of one lane, in order.
#[derive(Debug)]
struct Queue<P> {
    waiting: VecDeque<(Lsn, P)>,
    /// The LSN of the last packet released.
    last_released: Lsn,
}

/// Bounded FIFOs of packets, one for each lane, each packet with the LSN of the loop whose log it
/// depends on. All memory is taken at construction.
#[derive(Debug)]
pub struct Gate<P> {
    queues: [Queue<P>; GateQueue::ALL.len()],
    capacity: usize,
    mode: GateMode,
    /// `false` holds nothing back, to measure what waiting costs.
    waits: bool,
    counters: GateCounters,
}

impl<P> Gate<P> {
    /// A gate for at most `capacity` packets in both lanes together, in mode [`GateMode::Confirmed`].
    ///
    /// # Panics
    /// When `capacity` is 0: nothing could ever leave.
    #[must_use]
    pub fn new(capacity: usize, waits: bool) -> Gate<P> {
        assert!(capacity > 0, "a gate needs room for a packet");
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

    /// Holds a packet that depends on the log up to `lsn`. Within a lane, LSNs must not decrease.
    ///
    /// # Errors
    /// Gives the packet back when the gate is full. A caller that looks at [`free_slots`](Self::room)
    /// before it takes input never sees that.
    // Inline, so that the packet is written into its place and not copied there.
    #[inline(always)]
    pub fn hold(&mut self, queue: GateQueue, lsn: Lsn, packet: P) -> Result<(), P> {
        if self.len() == self.capacity {
            self.counters.refused += 1;
            return Err(packet);
        }
        let waiting = &mut self.queues[queue.index()].waiting;
        debug_assert!(
            waiting.back().is_none_or(|(last, _)| *last <= lsn),
            "a lane's LSNs only grow"
        );
        waiting.push_back((lsn, packet));
        self.counters.held += 1;
        self.counters.high_water = self.counters.high_water.max(self.len());
        Ok(())
    }

    /// Hands every packet of the lane that may leave to `send`, in the order they came: those up to
    /// `confirmed` by the commit rule, or all when the gate is open. Returns how many left.
    pub fn release(&mut self, queue: GateQueue, confirmed: Lsn, mut send: impl FnMut(P)) -> usize {
        let Queue { waiting, last_released } = &mut self.queues[queue.index()];
        let before = waiting.len();
        while let Some((lsn, _)) = waiting.front() {
            if self.mode == GateMode::Confirmed && self.waits && *lsn > confirmed {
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

    /// The LSN of the last packet that this lane released.
    #[must_use]
    pub fn last_released(&self, queue: GateQueue) -> Lsn {
        self.queues[queue.index()].last_released
    }

    /// Whether packets wait at all.
    #[must_use]
    pub fn waits(&self) -> bool {
        self.waits
    }

    /// Open or confirmed. Changing to [`GateMode::Open`] releases nothing by itself: the next
    /// [`release`](Self::release) does.
    pub fn set_mode(&mut self, mode: GateMode) {
        self.mode = mode;
    }

    #[must_use]
    pub fn mode(&self) -> GateMode {
        self.mode
    }

    /// Drops all packets, when the primary is superseded. Returns their number.
    pub fn discard(&mut self) -> usize {
        let dropped = self.len();
        self.queues.iter_mut().for_each(|queue| queue.waiting.clear());
        self.counters.discarded += dropped as u64;
        dropped
    }

    /// Packets that wait.
    #[must_use]
    pub fn len(&self) -> usize {
        self.queues.iter().map(|queue| queue.waiting.len()).sum()
    }

    /// Packets that wait in one lane.
    #[must_use]
    pub fn len_of(&self, queue: GateQueue) -> usize {
        self.queues[queue.index()].waiting.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.queues.iter().all(|queue| queue.waiting.is_empty())
    }

    /// Packets that can still be taken.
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
            gate.hold(GateQueue::All, Lsn(lsn), packet).expect("room");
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
        gate.hold(GateQueue::All, Lsn(7), 1).expect("room");
        assert_eq!(released(&mut gate, 0), [1]);
    }

    #[test]
    fn open_gate_releases_all_packets() {
        let mut gate = Gate::new(4, true);
        gate.hold(GateQueue::All, Lsn(7), 1).expect("room");
        assert_eq!(released(&mut gate, 0), []);
        gate.set_mode(GateMode::Open);
        gate.hold(GateQueue::All, Lsn(8), 2).expect("room");
        assert_eq!(released(&mut gate, 0), [1, 2]);
    }

    #[test]
    fn full_gate_returns_the_packet_and_counts_it() {
        let mut gate = Gate::new(2, true);
        gate.hold(GateQueue::All, Lsn(1), 1).expect("room");
        gate.hold(GateQueue::All, Lsn(1), 2).expect("room");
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
            gate.hold(queue, Lsn(lsn), packet).expect("room");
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
