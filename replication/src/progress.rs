//! Tracks how much of a worker's log a peer has confirmed.
//!
//! Each session numbers its batches from 1, and sessions start at different times, so batch numbers are not comparable
//! across sessions. This module translates them to LSNs, which count the poll loop iterations in which the worker
//! logged something.

use std::collections::VecDeque;

use arrayvec::ArrayVec;

use contract::majority_of;
use contract::{BatchNumber, MAX_PEERS};

/// A log sequence number: the count of iterations in which a worker logged something. It is never reset while the
/// worker runs. A packet may be released once the log is confirmed up to the LSN of the iteration that produced it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

impl Lsn {
    pub const START: Lsn = Lsn(0);

    #[must_use]
    pub fn next(self) -> Lsn {
        Lsn(self.0 + 1)
    }

    /// Returns the preceding LSN, saturating at [`Lsn::START`].
    #[must_use]
    pub fn previous(self) -> Lsn {
        Lsn(self.0.saturating_sub(1))
    }
}

/// Translates one log's confirmations to LSNs. Allocates only at construction.
#[derive(Debug, Clone)]
pub struct Progress {
    /// The last batch number and the LSN of each unconfirmed iteration.
    waiting: VecDeque<(BatchNumber, Lsn)>,
    closed: Lsn,
}

impl Progress {
    /// Creates a tracker for up to `window_frames` unconfirmed batches. There cannot be more, because each batch uses
    /// at least one frame.
    #[must_use]
    pub fn new(window_frames: usize) -> Progress {
        Progress { waiting: VecDeque::with_capacity(window_frames), closed: Lsn::START }
    }

    pub fn reset(&mut self) {
        self.waiting.clear();
        self.closed = Lsn::START;
    }

    /// Records that iteration `lsn` closed the batches up to `position`. Both must increase with each call. Pass
    /// pending confirmations to [`confirm`](Self::confirm) first.
    pub fn close(&mut self, position: BatchNumber, lsn: Lsn) {
        debug_assert!(self.closed < lsn, "LSN closed twice");
        self.waiting.push_back((position, lsn));
        self.closed = lsn;
    }

    /// Records that the peer has confirmed all batches up to `position`.
    pub fn confirm(&mut self, position: BatchNumber) {
        while self.waiting.front().is_some_and(|(closed, _)| *closed <= position) {
            self.waiting.pop_front();
        }
    }

    /// Returns the LSN of the last iteration that closed a batch in this log.
    #[must_use]
    pub fn last_closed(&self) -> Lsn {
        self.closed
    }

    /// Returns the LSN up to which the peer has confirmed this log. Never decreases until [`reset`](Self::reset).
    #[must_use]
    pub fn confirmed(&self) -> Lsn {
        self.waiting.front().map_or(self.closed, |(_, lsn)| lsn.previous())
    }
}

/// Returns the highest LSN confirmed in every log (the *all* commit rule), or [`Lsn::START`] if there are no logs.
#[must_use]
pub fn confirmed_by_all<'a>(trackers: impl Iterator<Item = &'a Progress>) -> Lsn {
    trackers.map(Progress::confirmed).min().unwrap_or(Lsn::START)
}

/// Returns the highest LSN that a majority of nodes holds. `confirmed` yields the peers' LSNs; the local node holds the
/// entire log, and is a majority by itself if there are no peers.
#[must_use]
pub fn held_by_majority(confirmed: impl Iterator<Item = Lsn>) -> Lsn {
    let mut others: ArrayVec<Lsn, MAX_PEERS> = confirmed.take(MAX_PEERS).collect();
    others.sort_unstable_by(|one, other| other.cmp(one));
    let needed = majority_of(others.len() + 1) - 1;
    needed.checked_sub(1).map_or(Lsn(u64::MAX), |last| others[last])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::gate::{Gate, GateQueue};

    const WINDOW: usize = 8;

    #[test]
    fn confirmed_lsn_precedes_first_unconfirmed_lsn() {
        let mut progress = Progress::new(WINDOW);
        assert_eq!((progress.confirmed(), progress.last_closed()), (Lsn::START, Lsn::START));
        for (position, lsn) in [(2, 5), (3, 9)] {
            progress.close(BatchNumber(position), Lsn(lsn));
        }
        assert_eq!(progress.confirmed(), Lsn(4));
        progress.confirm(BatchNumber(1));
        assert_eq!(progress.confirmed(), Lsn(4), "a partially confirmed iteration must not count");
        progress.confirm(BatchNumber(2));
        assert_eq!(progress.confirmed(), Lsn(8));
        progress.confirm(BatchNumber(3));
        assert_eq!((progress.confirmed(), progress.last_closed()), (Lsn(9), Lsn(9)));
        progress.reset();
        assert_eq!(progress.confirmed(), Lsn::START);
    }

    #[test]
    fn all_rule_uses_the_slowest_log() {
        let mut trackers = [Progress::new(WINDOW), Progress::new(WINDOW)];
        trackers.iter_mut().for_each(|progress| progress.close(BatchNumber(1), Lsn(1)));
        trackers[0].confirm(BatchNumber(1));
        assert_eq!(confirmed_by_all(trackers.iter()), Lsn::START);
        assert_eq!(confirmed_by_all(trackers[..1].iter()), Lsn(1));
        assert_eq!(confirmed_by_all(trackers[..0].iter()), Lsn::START);
    }

    #[test]
    fn majority_rule_uses_slowest_of_fastest_majority() {
        let held = |lsns: &[u64]| held_by_majority(lsns.iter().copied().map(Lsn));
        assert_eq!(held(&[]), Lsn(u64::MAX), "a single node never waits");
        assert_eq!(held(&[4]), Lsn(4), "two nodes need both");
        assert_eq!(held(&[4, 9]), Lsn(9), "three nodes need one peer");
        assert_eq!(held(&[4, 9, 6]), Lsn(6), "four nodes need two peers");
        assert_eq!([1, 2, 3, 4].map(majority_of), [1, 2, 2, 3]);
    }

    /// The `Progress` under test, and a reference model of the same log.
    struct Log {
        progress: Progress,
        counts: bool,
        /// The LSN of each batch.
        batches: Vec<Lsn>,
        confirmed: usize,
    }

    impl Log {
        fn new(counts: bool) -> Log {
            Log { progress: Progress::new(WINDOW), counts, batches: Vec::new(), confirmed: 0 }
        }

        fn has_space(&self) -> usize {
            WINDOW - (self.batches.len() - self.confirmed)
        }

        /// Closes `batches` batches at the end of iteration `lsn`.
        fn close(&mut self, batches: usize, lsn: Lsn) {
            self.progress.confirm(BatchNumber(self.confirmed as u64));
            self.batches.extend(std::iter::repeat_n(lsn, batches));
            self.progress.close(BatchNumber(self.batches.len() as u64), lsn);
        }

        fn confirm(&mut self, max: usize) {
            self.confirmed = self.batches.len().min(self.confirmed + max);
            self.progress.confirm(BatchNumber(self.confirmed as u64));
        }

        /// Returns whether every batch up to `lsn` is confirmed.
        fn holds(&self, lsn: Lsn) -> bool {
            self.batches[self.confirmed..].iter().all(|batch| *batch > lsn)
        }
    }

    #[derive(Clone, Copy, Debug)]
    enum Event {
        /// An iteration whose step produces the given numbers of packets and batches.
        Step {
            packets: u8,
            batches: usize,
        },
        /// An iteration that appends only to the log of a joining peer.
        Transfer(usize),
        Confirm {
            log: usize,
            batches: usize,
        },
        /// The second log is opened.
        Open,
        /// The second peer has caught up, and its confirmations are required from now on.
        MarkInSync,
        /// The log with this index is removed.
        Remove(usize),
    }

    fn events() -> impl Strategy<Value = Event> {
        prop_oneof![
            6 => (0..4_u8, 1..3_usize).prop_map(|(packets, batches)| {
                Event::Step { packets, batches }
            }),
            2 => (1..3_usize).prop_map(Event::Transfer),
            6 => (0..2_usize, 1..4_usize).prop_map(|(log, batches)| {
                Event::Confirm { log, batches }
            }),
            2 => Just(Event::Open),
            2 => Just(Event::MarkInSync),
            1 => (0..2_usize).prop_map(Event::Remove),
        ]
    }

    struct Primary {
        logs: [Option<Log>; 2],
        gate: Gate<Lsn>,
        lsn: Lsn,
    }

    impl Primary {
        fn counting(&self) -> impl Iterator<Item = &Log> {
            self.logs.iter().flatten().filter(|log| log.counts)
        }

        fn close(&mut self, batches: usize, wanted: impl Fn(&Log) -> bool) {
            let lsn = self.lsn;
            let logs = self.logs.iter_mut().flatten().filter(|log| wanted(log));
            let closed = logs.map(|log| log.close(batches, lsn)).count();
            if closed > 0 {
                self.lsn = lsn.next();
            }
        }

        fn act(&mut self, event: Event) {
            match event {
                Event::Step { packets, batches } => {
                    let has_space = |log: &Log| log.has_space() >= batches;
                    if self.logs.iter().flatten().all(has_space) {
                        for _ in 0..packets {
                            let _full = self.gate.hold(GateQueue::All, self.lsn, self.lsn);
                        }
                        self.close(batches, |_| true);
                    }
                }
                Event::Transfer(batches) => {
                    self.close(batches, |log| !log.counts && log.has_space() >= batches);
                }
                Event::Confirm { log, batches } => {
                    if let Some(log) = &mut self.logs[log] {
                        log.confirm(batches);
                    }
                }
                Event::Open => {
                    self.logs[1].get_or_insert_with(|| Log::new(false));
                }
                // The peer must first confirm the entire state transfer.
                Event::MarkInSync => {
                    if let Some(log) = &mut self.logs[1] {
                        log.counts |= log.confirmed > 0 && log.confirmed == log.batches.len();
                    }
                }
                // Keep one in-sync log, because the gate would be open without any.
                Event::Remove(log) => {
                    let others = self.logs[1 - log].as_ref();
                    if others.is_some_and(|other| other.counts) {
                        self.logs[log] = None;
                    }
                }
            }
        }

        fn release(&mut self) -> Vec<Lsn> {
            let trackers = self.logs.iter().flatten().filter(|log| log.counts);
            let confirmed = confirmed_by_all(trackers.map(|log| &log.progress));
            let mut released = Vec::new();
            self.gate.release(GateQueue::All, confirmed, |lsn| released.push(lsn));
            released
        }
    }

    proptest! {
        /// Uses two logs. The second is opened later and then becomes in sync, and either may be removed.
        #[test]
        fn released_packets_are_confirmed_by_all_in_sync_logs(
            events in prop::collection::vec(events(), 1..120)
        ) {
            let mut primary = Primary {
                logs: [Some(Log::new(true)), None],
                gate: Gate::new(64, true),
                lsn: Lsn::START.next(),
            };
            for event in events {
                primary.act(event);
                for lsn in primary.release() {
                    prop_assert!(primary.counting().all(|log| log.holds(lsn)), "{event:?}");
                }
                for log in primary.logs.iter().flatten() {
                    prop_assert!(log.progress.waiting.capacity() == WINDOW, "queue was reallocated");
                }
            }
            primary.logs.iter_mut().flatten().for_each(|log| log.confirm(usize::MAX / 2));
            primary.release();
            prop_assert!(primary.gate.is_empty(), "confirmed packets were not released");
        }
    }
}
