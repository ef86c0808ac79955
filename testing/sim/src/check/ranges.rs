//! Sets of stream offsets.

use std::collections::BTreeMap;

/// A set of disjoint, non-adjacent ranges, stored as a map from start to exclusive end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    pub fn add(&mut self, start: u64, end: u64) {
        if start >= end {
            return;
        }
        let (mut start, mut end) = (start, end);
        while let Some((&first, &last)) = self.0.range(..=end).next_back() {
            if last < start {
                break;
            }
            start = start.min(first);
            end = end.max(last);
            self.0.remove(&first);
        }
        self.0.insert(start, end);
    }

    /// Returns whether the set contains all of `start..end`.
    #[must_use]
    pub fn contains(&self, start: u64, end: u64) -> bool {
        start >= end || self.first_missing(start) >= end
    }

    /// Returns the first offset at or after `start` that is not in the set.
    #[must_use]
    pub fn first_missing(&self, start: u64) -> u64 {
        match self.0.range(..=start).next_back() {
            Some((_, &last)) => last.max(start),
            None => start,
        }
    }

    /// Returns the parts of `start..end` that are not in the set.
    #[must_use]
    pub fn missing(&self, start: u64, end: u64) -> Vec<(u64, u64)> {
        let mut gaps = Vec::new();
        let mut at = self.first_missing(start);
        while at < end {
            let next = self.0.range(at..end).next().map_or(end, |(&first, _)| first);
            gaps.push((at, next));
            at = self.first_missing(next).max(next);
        }
        gaps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_ranges_and_finds_gaps() {
        let mut ranges = Ranges::default();
        for (start, end) in [(10, 20), (30, 40), (5, 11), (50, 60), (20, 30), (7, 7)] {
            ranges.add(start, end);
        }
        assert_eq!(ranges.0, BTreeMap::from([(5, 40), (50, 60)]));
        assert!(ranges.contains(5, 40) && !ranges.contains(5, 41) && ranges.contains(3, 3));
        assert_eq!(
            (ranges.first_missing(5), ranges.first_missing(45), ranges.first_missing(0)),
            (40, 45, 0)
        );
        assert_eq!(ranges.missing(0, 70), [(0, 5), (40, 50), (60, 70)]);
        assert_eq!(ranges.missing(6, 39), []);
    }
}
