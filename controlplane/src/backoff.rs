//! Exponential backoff.

const INITIAL_US: u64 = 1_000_000;
const MAX_US: u64 = 60_000_000;

/// Delays the next attempt by one second after a failure, and by twice as long after each further one.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Backoff {
    not_before_us: u64,
    failures: u32,
}

impl Backoff {
    pub fn record_failure(&mut self, now_us: u64) {
        self.not_before_us = now_us + MAX_US.min(INITIAL_US << self.failures.min(16));
        self.failures += 1;
    }

    /// Makes the next delay the shortest one again. The current delay continues.
    pub fn forget_failures(&mut self) {
        self.failures = 0;
    }

    pub fn end_delay(&mut self) {
        self.not_before_us = 0;
    }

    pub fn left_us(&self, now_us: u64) -> u64 {
        self.not_before_us.saturating_sub(now_us)
    }

    pub fn is_due(&self, now_us: u64) -> bool {
        now_us >= self.not_before_us
    }
}
