//! When to use SYN cookies. They start when too many handshakes are pending. They stop when the
//! number that would be pending without them has fallen to half of that limit.

use crate::tcp::cookie;
use crate::time::Instant;

/// The interval over which answers are counted.
const WINDOW_US: u64 = 1_000_000;

#[derive(Debug)]
pub(super) struct CookieMode {
    /// Cookies start at this many half-open connections.
    threshold: u32,
    active: bool,
    /// Until then an answer to a cookie may arrive.
    outstanding_until: Option<Instant>,
    /// The start of the current interval, and its counts.
    since: Instant,
    sent: u32,
    returned: u32,
}

impl CookieMode {
    pub fn new(threshold: u32) -> CookieMode {
        let since = Instant::ZERO;
        CookieMode {
            threshold,
            active: false,
            outstanding_until: None,
            since,
            sent: 0,
            returned: 0,
        }
    }

    /// Whether the next SYN is to be answered with a cookie while `half_open` handshakes wait.
    pub fn should_send(&mut self, now: Instant, half_open: u32) -> bool {
        if !self.active && half_open >= self.threshold {
            self.active = true;
            (self.since, self.sent, self.returned) = (now, 0, 0);
        }
        if self.active && now.since_us(self.since) >= WINDOW_US {
            // Without cookies these would be half-open now.
            let pending = self.sent.saturating_sub(self.returned);
            self.active = half_open.saturating_add(pending) >= self.threshold.div_ceil(2);
            (self.since, self.sent, self.returned) = (now, 0, 0);
        }
        self.active
    }

    /// Whether SYNs are being answered with cookies.
    pub fn is_active(&self) -> bool {
        self.active
    }

    /// A cookie was made.
    pub fn record_sent(&mut self, now: Instant) {
        self.sent = self.sent.saturating_add(1);
        self.assume_outstanding(now);
    }

    /// A cookie was answered.
    pub fn record_returned(&mut self) {
        self.returned = self.returned.saturating_add(1);
    }

    /// Assumes that cookies have been sent up to now.
    pub fn assume_outstanding(&mut self, now: Instant) {
        self.outstanding_until = Some(now.plus_us(cookie::LIFETIME_US));
    }

    /// Whether a cookie may come back.
    pub fn has_outstanding(&self, now: Instant) -> bool {
        self.outstanding_until.is_some_and(|until| now <= until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cookies_stop_when_few_handshakes_would_be_pending() {
        let at = |ms: u64| Instant::from_micros(ms * 1000);
        let mut mode = CookieMode::new(10);
        assert!(!mode.should_send(at(0), 9));
        assert!(mode.should_send(at(1), 10));
        // The flood goes on while the old half-open connections come to their end.
        for ms in 2..3000 {
            assert!(mode.should_send(at(ms), 0));
            mode.record_sent(at(ms));
        }
        // It ends; what comes now is answered.
        let mut ended = 0;
        for ms in 3000..6000 {
            if mode.should_send(at(ms), 0) {
                mode.record_sent(at(ms));
                mode.record_returned();
                ended = ms;
            }
        }
        assert!((4000..5100).contains(&ended), "{ended}");
        assert!(
            mode.has_outstanding(at(ended + 60_000)) && !mode.has_outstanding(at(ended + 70_000))
        );
        assert!(!mode.should_send(at(ended + 1), 9));
    }

    #[test]
    fn zero_threshold_always_sends_cookies() {
        let mut mode = CookieMode::new(0);
        assert!((0..10).all(|second| mode.should_send(Instant::from_micros(second << 21), 0)));
    }
}
