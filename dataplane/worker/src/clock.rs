//! The time source of a worker: the system clock, or a simulated clock in tests.

use std::time::Instant;

/// A monotonic clock with an arbitrary origin, common to all workers of a node. All decisions use microseconds.
/// Nanoseconds are only for timing an iteration of the poll loop, which may take less than a microsecond.
pub trait Clock {
    /// Returns the current time in nanoseconds. The value never decreases.
    fn now_ns(&mut self) -> u64;

    fn now_us(&mut self) -> u64 {
        self.now_ns() / NS_PER_US
    }
}

pub(crate) const NS_PER_US: u64 = 1_000;

/// The system's monotonic clock, measured from an origin that all workers of a node share.
#[derive(Clone, Copy, Debug)]
pub struct MonotonicClock {
    origin: Instant,
}

impl MonotonicClock {
    #[must_use]
    pub fn since(origin: Instant) -> MonotonicClock {
        MonotonicClock { origin }
    }
}

impl Clock for MonotonicClock {
    fn now_ns(&mut self) -> u64 {
        u64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

/// A clock that is fixed at the given time in microseconds, for simulations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct At(pub u64);

impl Clock for At {
    fn now_ns(&mut self) -> u64 {
        self.0 * NS_PER_US
    }
}
