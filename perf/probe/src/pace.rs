//! A token bucket rate limiter.

/// Maximum burst after an idle period, expressed as time at the configured rate.
const BURST_US: u64 = 20_000;
/// Minimum interval between refills.
const STEP_US: u64 = 1_000;

/// A token bucket that limits the byte rate.
#[derive(Debug, Clone)]
pub struct RateLimiter {
    /// Rate in bytes per second, or `None` for no limit.
    bytes_per_second: Option<u64>,
    tokens: u64,
    /// Time of the last refill.
    at_us: u64,
}

impl RateLimiter {
    /// Creates a limiter for a rate in Mbit/s. `None` disables the limit.
    pub fn new(mbit: Option<u32>) -> RateLimiter {
        let bytes_per_second = mbit.map(|mbit| u64::from(mbit) * 125_000);
        RateLimiter { bytes_per_second, tokens: 0, at_us: 0 }
    }

    /// Refills the bucket and returns the number of bytes that may be transferred now.
    pub fn available(&mut self, now_us: u64) -> u64 {
        let Some(rate) = self.bytes_per_second else { return u64::MAX };
        let elapsed_us = now_us.saturating_sub(self.at_us);
        if elapsed_us >= STEP_US {
            let earned = elapsed_us.min(BURST_US) * rate / 1_000_000;
            self.tokens = (self.tokens + earned).min(BURST_US * rate / 1_000_000);
            self.at_us = now_us;
        }
        self.tokens
    }

    /// Deducts transferred bytes from the bucket.
    pub fn consume(&mut self, bytes: usize) {
        if self.bytes_per_second.is_some() {
            self.tokens = self.tokens.saturating_sub(bytes as u64);
        }
    }

    /// Returns the time of the next refill if the bucket is empty.
    pub fn blocked_until_us(&self) -> Option<u64> {
        let blocked = self.bytes_per_second.is_some() && self.tokens == 0;
        blocked.then_some(self.at_us + STEP_US)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enforces_rate_and_caps_burst_after_idle() {
        let mut pace = RateLimiter::new(Some(80));
        assert_eq!(pace.available(1_000), 10_000);
        pace.consume(10_000);
        assert_eq!(pace.blocked_until_us(), Some(2_000));
        assert_eq!(pace.available(1_500), 0);
        assert_eq!(pace.available(2_000), 10_000);
        pace.consume(4_000);
        assert_eq!((pace.blocked_until_us(), pace.available(3_000)), (None, 16_000));
        pace.consume(16_000);
        assert_eq!(pace.available(60_000_000), 200_000);
    }

    #[test]
    fn never_blocks_without_a_rate() {
        let mut pace = RateLimiter::new(None);
        pace.consume(1 << 40);
        assert_eq!((pace.available(0), pace.blocked_until_us()), (u64::MAX, None));
    }
}
