//! SYN cookie activation. Cookies start when too many handshakes are pending, and stop when the number that would be
//! pending without cookies has fallen to half of that threshold.

use crate::tcp::cookie;
use crate::time::Instant;

/// The interval over which sent and returned cookies are counted.
const WINDOW_US: u64 = 1_000_000;

#[derive(Debug)]
pub(super) struct CookieMode {
    /// The number of half-open connections at which cookies start.
    threshold: u32,
    active: bool,
    /// The time until which a valid cookie may still be returned.
    outstanding_until: Option<Instant>,
    /// The start of the current interval, to which the following counts apply.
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

    /// Returns whether the next SYN should get a cookie, given `half_open` pending handshakes.
    pub fn should_send(&mut self, now: Instant, half_open: u32) -> bool {
        if !self.active && half_open >= self.threshold {
            self.active = true;
            (self.since, self.sent, self.returned) = (now, 0, 0);
        }
        if self.active && now.since_us(self.since) >= WINDOW_US {
            // Without cookies, these handshakes would now be half-open connections.
            let pending = self.sent.saturating_sub(self.returned);
            self.active = half_open.saturating_add(pending) >= self.threshold.div_ceil(2);
            (self.since, self.sent, self.returned) = (now, 0, 0);
        }
        self.active
    }

    pub fn is_active(&self) -> bool {
        self.active
    }

    pub fn record_sent(&mut self, now: Instant) {
        self.sent = self.sent.saturating_add(1);
        self.assume_outstanding(now);
    }

    pub fn record_returned(&mut self) {
        self.returned = self.returned.saturating_add(1);
    }

    /// Assumes that cookies were sent until `now` and may still be returned.
    pub fn assume_outstanding(&mut self, now: Instant) {
        self.outstanding_until = Some(now.plus_us(cookie::LIFETIME_US));
    }

    /// Returns whether any issued SYN cookie may still be valid.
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
        // The flood continues while the old half-open connections expire.
        for ms in 2..3000 {
            assert!(mode.should_send(at(ms), 0));
            mode.record_sent(at(ms));
        }
        // The flood ends, and every cookie is returned from now on.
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
