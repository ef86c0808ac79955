//! Decides whether to send references. A miss delays the log, so full frames are better than a lossy or absent tap.
//!
//! The sender starts with a single trial datagram, and returns to trials if more than about one datagram in nine misses.

use crate::tap::MAX_EXPANDED_BYTES;

/// A trial is small, because its repair adds to a link that may be full already.
const MAX_TRIAL_BYTES: usize = 16 << 10;
/// What a miss adds to the penalty. A hit subtracts 1.
const MISS_PENALTY: u32 = 8;
/// The penalty at which only trials are sent.
const MAX_PENALTY: u32 = 64;
/// Bounds of the interval between trials. It doubles after each one, until the penalty has returned to 0.
const MIN_TRIAL_INTERVAL_US: u64 = 5_000;
const MAX_TRIAL_INTERVAL_US: u64 = 2_000_000;

#[derive(Debug)]
pub(super) struct TapHealth {
    penalty: u32,
    /// The first frame that was sent since the penalty last reached its maximum. The results of earlier frames are outdated.
    trial: u64,
    next_trial_us: u64,
    trial_interval_us: u64,
}

impl TapHealth {
    pub const UNTESTED: TapHealth = TapHealth {
        penalty: MAX_PENALTY,
        trial: u64::MAX,
        next_trial_us: 0,
        trial_interval_us: MIN_TRIAL_INTERVAL_US,
    };

    pub fn allows_references(&self, now_us: u64) -> bool {
        self.penalty < MAX_PENALTY || now_us >= self.next_trial_us
    }

    /// Returns how many bytes the next datagram may expand to.
    pub fn max_bytes(&self) -> usize {
        if self.penalty < MAX_PENALTY { MAX_EXPANDED_BYTES } else { MAX_TRIAL_BYTES }
    }

    pub fn on_sent(&mut self, now_us: u64, sequence: u64) {
        if self.penalty >= MAX_PENALTY {
            self.trial = self.trial.min(sequence);
            self.next_trial_us = now_us + self.trial_interval_us;
            self.trial_interval_us = (2 * self.trial_interval_us).min(MAX_TRIAL_INTERVAL_US);
        }
    }

    pub fn on_result(&mut self, sequence: u64, is_hit: bool) {
        if sequence < self.trial {
            return;
        }
        self.penalty = match is_hit {
            true if self.penalty >= MAX_PENALTY => MAX_PENALTY - 2 * MISS_PENALTY,
            true => self.penalty.saturating_sub(1),
            false => (self.penalty + MISS_PENALTY).min(MAX_PENALTY),
        };
        match self.penalty {
            0 => (self.next_trial_us, self.trial_interval_us) = (0, MIN_TRIAL_INTERVAL_US),
            MAX_PENALTY => self.trial = u64::MAX,
            _ => {}
        }
    }
}
