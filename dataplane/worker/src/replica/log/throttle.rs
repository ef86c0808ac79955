//! Slows the clients down while a joining node's log is congested, so that the transfer can finish.
//!
//! Every byte that the node confirms earns two things:
//!
//! - *Credit* for input, at a fraction of a byte. The rest of the link carries the snapshots, and
//!   afterward drains the backlog. Input without credit waits.
//! - *Patience*, which is the time that input may wait. A stuck node earns none, and a slow one earns
//!   little. Without patience, input runs freely, and the transfer fails if the log overflows.

use contract::BatchNumber;
use replication::Session;

/// The log counts as congested above this use of its window.
const CONGESTED_PERCENT: usize = 25;
/// Input gets one of this many bytes of a congested log.
const INPUT_SHARE: u64 = 3;
const MAX_CREDIT_BYTES: i64 = 256 << 10;
/// A node that confirms this much in total (32 Mbit/s) never exhausts the patience.
const MIN_BYTES_PER_US: u64 = 4;
/// The longest pause that a node causes by getting stuck.
const MAX_PATIENCE_NS: u64 = 100_000_000;
/// The lag that is acceptable even with a shorter detection timeout.
const ACCEPTABLE_LAG_US: u64 = 100_000;
/// With less space than this, the log may not hold the records of another step.
const MIN_SPACE_BYTES: i64 = 256 << 10;

#[derive(Debug)]
pub(crate) struct Throttle {
    /// Negative after a step that exceeded the credit.
    credit_bytes: i64,
    patience_ns: u64,
    /// The number of logs that share the link, of which each gets only a part of the node's rate.
    logs: u64,
    confirmed_bytes: u64,
    updated_us: u64,
    /// The batch whose confirmation is being timed, and when the timing began.
    timed_batch: BatchNumber,
    timed_since_us: u64,
    max_lag_us: u64,
    is_lagging: bool,
}

impl Throttle {
    pub fn new(now_us: u64, logs: u64, detection_timeout_us: u64) -> Throttle {
        Throttle {
            credit_bytes: MAX_CREDIT_BYTES,
            patience_ns: 0,
            logs,
            confirmed_bytes: 0,
            updated_us: now_us,
            timed_batch: BatchNumber::START,
            timed_since_us: now_us,
            max_lag_us: detection_timeout_us.max(ACCEPTABLE_LAG_US),
            is_lagging: false,
        }
    }

    #[inline]
    pub fn holds_input(&self) -> bool {
        self.credit_bytes <= 0 && self.patience_ns > 0
    }

    /// Returns whether the node is so far behind that clients would stall if the gate waited for it.
    pub fn is_lagging(&self) -> bool {
        self.is_lagging
    }

    /// Charges a record that was appended to the node's log.
    pub fn charge(&mut self, bytes: usize) {
        // Input that ran freely is forgiven, or repaying it would take one long pause.
        self.credit_bytes = (self.credit_bytes - bytes as i64).max(-MAX_CREDIT_BYTES);
    }

    /// Accounts for the time and the confirmations since the last iteration.
    pub fn update(&mut self, now_us: u64, session: &Session) {
        let elapsed_us = now_us.saturating_sub(self.updated_us);
        let new_bytes = session.confirmed_bytes() - self.confirmed_bytes;
        self.updated_us = now_us;
        self.confirmed_bytes += new_bytes;
        self.measure_lag(now_us, session);

        if self.holds_input() {
            self.patience_ns = self.patience_ns.saturating_sub(elapsed_us.saturating_mul(1000));
        }
        let earned_ns = new_bytes * self.logs * 1000 / MIN_BYTES_PER_US;
        self.patience_ns = MAX_PATIENCE_NS.min(self.patience_ns + earned_ns);

        // Small batches take a whole frame each, so they can fill the window despite their credit.
        let space_bytes = session.available_bytes() as i64 - MIN_SPACE_BYTES;
        self.credit_bytes = if self.is_lagging || session.window_percent() > CONGESTED_PERCENT {
            let earned_bytes = new_bytes.div_ceil(INPUT_SHARE) as i64;
            (self.credit_bytes + earned_bytes).min(MAX_CREDIT_BYTES).min(space_bytes)
        } else {
            space_bytes
        };
    }

    fn measure_lag(&mut self, now_us: u64, session: &Session) {
        let is_late = now_us.saturating_sub(self.timed_since_us) > self.max_lag_us;
        if session.confirmed() < self.timed_batch {
            self.is_lagging |= is_late;
            return;
        }

        self.is_lagging = is_late && !session.all_confirmed();
        self.timed_batch = session.last_closed();
        self.timed_since_us = now_us;
    }
}
