//! A seeded random number generator that produces the same sequence on every machine.

use std::ops::Range;

/// Returns the seeds that a test should run: the first eighth, or all of them if
/// `HOLDFAST_ALL_SEEDS` is set, as in `scripts/test --lab`.
#[must_use]
pub fn seeds(all: Range<u64>) -> Range<u64> {
    if std::env::var_os("HOLDFAST_ALL_SEEDS").is_some() {
        return all;
    }
    all.start..all.start + (all.end - all.start).div_ceil(8)
}

/// The SplitMix64 generator, which is small, fast and good enough for fault injection.
#[derive(Clone, Debug)]
pub struct Random(pub u64);

impl Random {
    /// Creates an independent stream for `purpose`, so that draws in one part of the simulator do not affect the
    /// others.
    #[must_use]
    pub fn new(seed: u64, purpose: u64) -> Random {
        let mut random = Random(seed ^ purpose.wrapping_mul(0xd6e8_feb8_6659_fd93));
        // Mix once more, so that adjacent seeds do not produce correlated streams.
        Random(random.bits().wrapping_add(purpose))
    }

    /// Returns 64 random bits.
    pub fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number less than `bound`, which must be at least 1.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.bits() % bound
    }

    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns a number in `low..=high`, with all orders of magnitude equally likely. `low` must be at least 1.
    pub fn magnitude(&mut self, low: u64, high: u64) -> u64 {
        let (low_bits, high_bits) = (low.ilog2(), high.ilog2());
        let bits = self.between(low_bits.into(), high_bits.into());
        (1 << bits | self.below(1 << bits)).clamp(low, high)
    }

    /// Returns `true` with a probability of `chance` in 1000.
    pub fn permille(&mut self, chance: u32) -> bool {
        chance > 0 && self.below(1000) < u64::from(chance)
    }

    /// Returns `true` in `cases` out of `total`. Unlike [`permille`](Self::permille), it draws even for zero cases.
    pub fn chance(&mut self, cases: u64, total: u64) -> bool {
        self.below(total) < cases
    }

    pub fn one_in(&mut self, total: u64) -> bool {
        self.chance(1, total)
    }

    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// Returns a random element of `choices`, which must not be empty.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.index(choices.len())]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn magnitudes_stay_in_range_and_reach_both_ends() {
        let mut random = Random::new(1, 2);
        let drawn: Vec<u64> = (0..4000).map(|_| random.magnitude(5, 40_000)).collect();
        assert!(drawn.iter().all(|n| (5..=40_000).contains(n)));
        assert!(drawn.iter().any(|n| *n < 10) && drawn.iter().any(|n| *n > 30_000));
    }

    #[test]
    fn each_purpose_has_an_independent_stream() {
        assert_ne!(Random::new(7, 1).bits(), Random::new(7, 2).bits());
        assert_ne!(Random::new(7, 1).bits(), Random::new(8, 1).bits());
    }
}
