//! Limits the unconfirmed bytes to what the link delivers in a few milliseconds.
//!
//! Heartbeats share the queues of both NICs with the log. On a slow link, a full send window would delay them for longer
//! than the detection timeout. All sessions of a node use the same link, so each gets a share of the fixed limits.

/// The longest time that the log may spend in queues, unless the link's round trip is longer.
const MAX_QUEUE_DELAY_US: u64 = 4_000;
/// The lower bound of the limit, which is about 2 ms at 1 Gbit/s.
const MIN_LIMIT_BYTES: u64 = 256 << 10;
/// The limit for frames that were sent as references. If the tap fails, the link must carry all of them, which
/// takes 8 ms at 1 Gbit/s.
const MAX_TAPPED_BYTES: u64 = 1 << 20;
/// The smallest share of that limit, which is one GSO segment. Unlike the other limit, it never grows.
const MIN_TAPPED_SHARE_BYTES: u64 = 64 << 10;

#[derive(Debug)]
pub(super) struct Flight {
    min_limit_bytes: u64,
    max_tapped_bytes: u64,
    bytes: u64,
    /// The unconfirmed bytes that were sent as references. They are not used to estimate the link's rate.
    pub(super) tapped_bytes: u64,
    /// The part of those bytes that has since been sent in full.
    pub(super) repaired_bytes: u64,
    /// The bytes confirmed in the previous period, and so far in the current one.
    previous_bytes: u64,
    confirmed_bytes: u64,
    period_start_us: u64,
}

impl Flight {
    pub(super) fn new(sessions_on_link: u32) -> Flight {
        let sessions = u64::from(sessions_on_link);
        Flight {
            min_limit_bytes: MIN_LIMIT_BYTES.div_ceil(sessions),
            max_tapped_bytes: (MAX_TAPPED_BYTES / sessions).max(MIN_TAPPED_SHARE_BYTES),
            bytes: 0,
            tapped_bytes: 0,
            repaired_bytes: 0,
            previous_bytes: 0,
            confirmed_bytes: 0,
            period_start_us: 0,
        }
    }

    pub(super) fn has_room(&self) -> bool {
        self.bytes + self.repaired_bytes
            < self.min_limit_bytes.max(self.previous_bytes).max(self.confirmed_bytes)
            && self.tapped_bytes < self.max_tapped_bytes
    }

    pub(super) fn has_room_for_repair(&self) -> bool {
        self.repaired_bytes < self.min_limit_bytes
    }

    pub(super) fn on_sent(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    /// Counts bytes when the peer first reports them, even behind a gap. Otherwise, closing the gap would make the link
    /// look faster than it is.
    pub(super) fn on_delivered(&mut self, bytes: u64) {
        self.confirmed_bytes += bytes;
    }

    pub(super) fn on_confirmed(&mut self, now_us: u64, bytes: u64, min_rtt_us: u64) {
        self.bytes -= bytes;
        // A period of two round trips lets the limit double until a queue builds up.
        let period_us = MAX_QUEUE_DELAY_US.max(2 * min_rtt_us);
        let elapsed_us = now_us.saturating_sub(self.period_start_us);
        if elapsed_us >= period_us {
            self.previous_bytes = self.confirmed_bytes.saturating_mul(period_us) / elapsed_us;
            (self.confirmed_bytes, self.period_start_us) = (0, now_us);
        }
    }
}
