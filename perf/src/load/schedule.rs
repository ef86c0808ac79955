//! Send schedule for open-loop workloads.

/// A fixed-rate schedule: request `k` is due at `start + k / rate`, regardless of earlier requests.
#[derive(Debug, Clone, Copy)]
pub struct Schedule {
    start_ns: u64,
    interval_ns: f64,
}

impl Schedule {
    /// Creates a schedule of `rate` requests per second, starting at `start_ns`.
    pub fn new(start_ns: u64, rate: f64) -> Schedule {
        Schedule { start_ns, interval_ns: 1e9 / rate }
    }

    /// Returns the time at which request `k` is due, counting from 0.
    #[inline]
    pub fn due_ns(&self, k: u64) -> u64 {
        // An f64 has 53 bits of precision, so the result is accurate to the nanosecond for 100 days.
        self.start_ns.saturating_add((k as f64 * self.interval_ns) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_errors_do_not_accumulate() {
        let schedule = Schedule::new(1000, 3e6);
        assert_eq!(schedule.due_ns(0), 1000);
        assert_eq!(schedule.due_ns(1), 1333);
        assert_eq!(schedule.due_ns(3_000_000 * 3600), 1000 + 3_600_000_000_000);
        assert_eq!(Schedule::new(0, 0.001).due_ns(1), 1_000_000_000_000);
    }
}
