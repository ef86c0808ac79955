//! Spreads out the packets that a worker originates for many connections at once. Their replies
//! share the receive queue with clients, heartbeats and health checks, and arrive a round trip
//! later, so the transmit queue alone cannot pace them.

/// The most unused time that accumulates, which limits a burst.
const MAX_CREDIT_US: u64 = 2_000;
/// How long a worker with pending work sleeps.
const WAKE_INTERVAL_US: u64 = 1_000;

#[derive(Debug, Default)]
pub(crate) struct Pacer {
    /// The time up to which the work done so far has been charged.
    charged_until_us: u64,
    wake_us: u64,
}

impl Pacer {
    pub fn has_credit(&self, now_us: u64) -> bool {
        self.charged_until_us <= now_us
    }

    pub fn charge(&mut self, now_us: u64, cost_us: u64) {
        let start_us = self.charged_until_us.max(now_us.saturating_sub(MAX_CREDIT_US));
        self.charged_until_us = start_us + cost_us;
    }

    /// Records that some work has to wait.
    pub fn resume_later(&mut self, now_us: u64) {
        self.wake_us = now_us + WAKE_INTERVAL_US;
    }

    pub fn deadline_us(&self, now_us: u64) -> Option<u64> {
        (self.wake_us > now_us).then_some(self.wake_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_allows_only_a_short_burst() {
        let mut pacer = Pacer::default();
        let mut work_at = |now_us| {
            let mut count = 0;
            while pacer.has_credit(now_us) {
                pacer.charge(now_us, 100);
                count += 1;
            }
            count
        };

        assert_eq!(work_at(9_000_000), 21);
        assert_eq!(work_at(9_000_050), 0);
        assert_eq!(work_at(9_001_000), 10);
    }
}
