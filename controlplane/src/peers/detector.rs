//! The adaptive failure detector for a single path.

/// Smoothing factors for the mean interval and its deviation. They adapt more slowly than an RTT estimator (RFC 6298),
/// so that one late heartbeat does not inflate the timeout for the next second.
const MEAN_SHIFT: u32 = 3;
const DEVIATION_SHIFT: u32 = 4;
/// Number of deviations added to the mean interval to obtain the timeout.
const DEVIATIONS: u64 = 4;

/// An adaptive timeout based on the heartbeat arrival times on one path: mean + 4 · deviation, clamped between the
/// floor and the ceiling. All times are in microseconds.
#[derive(Debug, Clone)]
pub struct Detector {
    floor_us: u64,
    ceiling_us: u64,
    /// Fixed-point values, scaled by 2^MEAN_SHIFT and 2^DEVIATION_SHIFT respectively.
    mean_scaled: u64,
    deviation_scaled: u64,
    last_seen_us: Option<u64>,
    /// The start of the timeout window: the last arrival, or the end of a local stall.
    silent_since_us: u64,
}

impl Detector {
    /// Creates a detector for a peer that is expected to send every `interval_us`.
    #[must_use]
    pub fn new(interval_us: u64, floor_us: u64, ceiling_us: u64) -> Detector {
        Detector {
            floor_us,
            ceiling_us,
            mean_scaled: interval_us << MEAN_SHIFT,
            deviation_scaled: 0,
            last_seen_us: None,
            silent_since_us: 0,
        }
    }

    pub fn record_arrival(&mut self, now_us: u64) {
        if self.last_seen_us.is_some() {
            // A gap longer than the ceiling is an outage rather than jitter, so clamp it.
            let gap_us = now_us.saturating_sub(self.silent_since_us).min(self.ceiling_us);
            let deviation_us = gap_us.abs_diff(self.mean_scaled >> MEAN_SHIFT);
            self.mean_scaled += gap_us;
            self.mean_scaled -= self.mean_scaled >> MEAN_SHIFT;
            self.deviation_scaled += deviation_us;
            self.deviation_scaled -= self.deviation_scaled >> DEVIATION_SHIFT;
        }
        self.last_seen_us = Some(now_us);
        self.silent_since_us = now_us;
    }

    /// Restarts the window after a local stall, since that silence proves nothing about the peer.
    pub fn restart(&mut self, now_us: u64) {
        self.silent_since_us = self.silent_since_us.max(now_us);
    }

    /// Resets the detector for a new incarnation of the peer, keeping only the mean interval.
    pub fn reset(&mut self) {
        *self = Detector::new(self.mean_scaled >> MEAN_SHIFT, self.floor_us, self.ceiling_us);
    }

    #[must_use]
    pub fn timeout_us(&self) -> u64 {
        let mean_us = self.mean_scaled >> MEAN_SHIFT;
        let deviation_us = self.deviation_scaled >> DEVIATION_SHIFT;
        (mean_us + DEVIATIONS * deviation_us).clamp(self.floor_us, self.ceiling_us)
    }

    /// Returns whether the path has timed out or has never delivered a heartbeat.
    #[must_use]
    pub fn is_silent(&self, now_us: u64) -> bool {
        self.deadline_us().is_none_or(|deadline_us| now_us > deadline_us)
    }

    /// Returns when the path times out, or `None` if it has never delivered a heartbeat.
    #[must_use]
    pub fn deadline_us(&self) -> Option<u64> {
        self.last_seen_us.map(|_| self.silent_since_us.saturating_add(self.timeout_us()))
    }

    #[must_use]
    pub fn last_seen_us(&self) -> Option<u64> {
        self.last_seen_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FLOOR: u64 = 50_000;
    const CEILING: u64 = 100_000;

    fn steady(interval_us: u64, count: u64) -> (Detector, u64) {
        let mut detector = Detector::new(5_000, FLOOR, CEILING);
        (1..=count).for_each(|n| detector.record_arrival(n * interval_us));
        (detector, count * interval_us)
    }

    #[test]
    fn regular_peer_times_out_at_floor() {
        let (detector, last) = steady(5_000, 1_000);
        assert!(!detector.is_silent(last + FLOOR));
        assert!(detector.is_silent(last + FLOOR + 1));
    }

    #[test]
    fn jitter_raises_timeout_up_to_ceiling() {
        let mut detector = Detector::new(5_000, FLOOR, CEILING);
        let mut now = 0;
        for n in 0..200 {
            now += if n % 2 == 0 { 1_000 } else { 45_000 };
            detector.record_arrival(now);
        }
        assert!(detector.timeout_us() > FLOOR, "{}", detector.timeout_us());
        assert!(detector.timeout_us() <= CEILING);
    }

    #[test]
    fn one_late_heartbeat_does_not_raise_timeout() {
        let (mut detector, last) = steady(5_000, 100);
        detector.record_arrival(last + 49_000);
        assert_eq!(detector.timeout_us(), FLOOR);
    }

    #[test]
    fn local_stall_restarts_window() {
        let (mut detector, last) = steady(5_000, 10);
        detector.restart(last + 200_000);
        assert!(!detector.is_silent(last + 200_000 + FLOOR));
        assert!(detector.is_silent(last + 200_000 + CEILING + 1));
    }

    #[test]
    fn unseen_peer_stays_silent_after_stall() {
        let mut detector = Detector::new(5_000, FLOOR, CEILING);
        assert!(detector.is_silent(0));
        detector.restart(10);
        assert!(detector.is_silent(10));
    }

    proptest! {
        #[test]
        fn timeout_stays_between_floor_and_ceiling(
            gaps in prop::collection::vec(any::<u64>(), 0..200),
        ) {
            let mut detector = Detector::new(5_000, FLOOR, CEILING);
            let mut now = 0u64;
            for gap in gaps {
                now = now.wrapping_add(gap); // Wrapping also simulates a clock that jumps backward.
                detector.record_arrival(now);
                prop_assert!((FLOOR..=CEILING).contains(&detector.timeout_us()));
            }
        }
    }
}
