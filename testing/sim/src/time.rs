//! Simulated time in nanoseconds, and the drifting clocks of the nodes.

/// Nanoseconds per microsecond.
pub const US: u64 = 1_000;
/// Nanoseconds per millisecond.
pub const MS: u64 = 1_000_000;
/// Nanoseconds per second.
pub const S: u64 = 1_000_000_000;

const MILLION: u64 = 1_000_000;

/// A node's clock, with its own origin and a drift in ppm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DriftingClock {
    world_ns: u64,
    local_ns: u64,
    ppm: i64,
}

impl DriftingClock {
    /// Creates a clock that reads `local_ns` at world time `world_ns`.
    #[must_use]
    pub fn new(world_ns: u64, local_ns: u64, ppm: i64) -> DriftingClock {
        DriftingClock { world_ns, local_ns, ppm }
    }

    /// Returns the local time at `world_ns`, which must not precede the clock's start.
    #[must_use]
    pub fn local_ns(&self, world_ns: u64) -> u64 {
        self.local_ns + (world_ns - self.world_ns) * self.rate() / MILLION
    }

    /// Returns the earliest world time at which the clock reads at least `local_ns`.
    #[must_use]
    pub fn world_ns(&self, local_ns: u64) -> u64 {
        let ahead = local_ns.saturating_sub(self.local_ns);
        let passed = match ahead.checked_mul(MILLION) {
            Some(scaled) => scaled.div_ceil(self.rate()),
            // The multiplication overflows about five hours ahead, which is treated as never.
            None => u64::MAX,
        };
        self.world_ns.saturating_add(passed)
    }

    /// Returns the number of local nanoseconds per million nanoseconds of world time.
    fn rate(&self) -> u64 {
        MILLION.saturating_add_signed(self.ppm)
    }

    /// Changes the drift, starting at `world_ns`.
    pub fn drift(&mut self, world_ns: u64, ppm: i64) {
        *self = DriftingClock::new(world_ns, self.local_ns(world_ns), ppm);
    }

    /// Makes the clock jump forward at `world_ns`.
    pub fn jump(&mut self, world_ns: u64, by_ns: u64) {
        *self = DriftingClock::new(world_ns, self.local_ns(world_ns) + by_ns, self.ppm);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_conversion_is_exact() {
        for ppm in [-40_000, -200, 0, 1, 333, 90_000] {
            let mut clock = DriftingClock::new(5_000, 77_000_000_000, ppm);
            for local_ns in [77_000_000_000, 77_000_000_001, 77_123_456_789, 99_000_000_000] {
                let at_ns = clock.world_ns(local_ns);
                assert!(clock.local_ns(at_ns) >= local_ns, "{ppm}");
                assert!(at_ns == 5_000 || clock.local_ns(at_ns - 1) < local_ns, "{ppm}");
            }
            let before = clock.local_ns(10 * S);
            clock.drift(10 * S, -ppm);
            assert_eq!(clock.local_ns(10 * S), before);
            clock.jump(10 * S, 7);
            assert_eq!(clock.local_ns(10 * S), before + 7);
        }
    }
}
