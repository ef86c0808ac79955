//! Tracks stalls: periods without progress while progress was expected.

/// A period without progress.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Gap {
    /// Length in microseconds.
    pub length_us: u64,
    /// Start time, in microseconds since the start of the run.
    pub start_us: u64,
}

/// Tracks the stalls of one connection.
#[derive(Debug, Clone, Default)]
pub struct Stall {
    waiting_since_us: Option<u64>,
    longest: Gap,
    /// Minimum length of the gaps to record in `listed`.
    pub list_from_us: Option<u64>,
    /// Completed gaps of at least `list_from_us`, oldest first.
    pub listed: Vec<Gap>,
}

impl Stall {
    /// Starts expecting progress at `now_us`, unless progress is already expected.
    pub fn expect(&mut self, now_us: u64) {
        self.waiting_since_us.get_or_insert(now_us);
    }

    /// Records progress and continues to expect more.
    pub fn progress(&mut self, now_us: u64) {
        self.end_gap(now_us);
        self.waiting_since_us = Some(now_us);
    }

    /// Records that all expected data has arrived.
    pub fn satisfied(&mut self, now_us: u64) {
        self.end_gap(now_us);
        self.waiting_since_us = None;
    }

    /// Returns the longest gap, including one that is still ongoing at `now_us`.
    pub fn longest(&self, now_us: u64) -> Gap {
        let current = self.current(now_us);
        if current.length_us > self.longest.length_us { current } else { self.longest }
    }

    /// Returns the gap that is ongoing at `now_us`.
    pub fn current(&self, now_us: u64) -> Gap {
        self.waiting_since_us.map_or(Gap::default(), |since| Gap {
            length_us: now_us.saturating_sub(since),
            start_us: since,
        })
    }

    fn end_gap(&mut self, now_us: u64) {
        self.longest = self.longest(now_us);
        let gap = self.current(now_us);
        if self.list_from_us.is_some_and(|from_us| gap.length_us >= from_us) {
            self.listed.push(gap);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_gaps_are_listed() {
        let mut stall = Stall { list_from_us: Some(50), ..Stall::default() };
        for now_us in [100, 160, 209, 259] {
            stall.progress(now_us);
        }
        let long = [Gap { length_us: 60, start_us: 100 }, Gap { length_us: 50, start_us: 209 }];
        assert_eq!(stall.listed, long);
    }

    #[test]
    fn longest_gap_is_kept_with_its_start_time() {
        let mut stall = Stall::default();
        stall.expect(10);
        stall.expect(15);
        stall.progress(20);
        stall.progress(70);
        stall.satisfied(75);
        assert_eq!(stall.longest(1000), Gap { length_us: 50, start_us: 20 });
    }

    #[test]
    fn gap_counts_only_while_progress_is_expected() {
        let mut stall = Stall::default();
        assert_eq!(stall.longest(500), Gap::default());
        stall.expect(600);
        assert_eq!(stall.longest(900), Gap { length_us: 300, start_us: 600 });
        stall.satisfied(900);
        assert_eq!(stall.longest(9000).length_us, 300);
    }
}
