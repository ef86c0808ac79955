//! Exact per-source connection counts, in a table sized for one source per connection.

/// Connection counts indexed by a keyed 64-bit hash of the source. Sources whose hashes collide share a count.
///
/// The table uses linear probing.
#[derive(Debug)]
pub(crate) struct SourceCounts {
    buckets: Vec<Bucket>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Bucket {
    source: u64,
    /// Number of connections, or 0 if the bucket is free.
    connections: u32,
}

const FREE: Bucket = Bucket { source: 0, connections: 0 };

impl SourceCounts {
    pub fn with_capacity(connections: usize) -> SourceCounts {
        SourceCounts { buckets: vec![FREE; connections + connections.div_ceil(2)] }
    }

    pub fn count(&self, source: u64) -> u32 {
        self.buckets[self.bucket(source)].connections
    }

    pub fn add(&mut self, source: u64) {
        let at = self.bucket(source);
        let connections = self.buckets[at].connections + 1;
        self.buckets[at] = Bucket { source, connections };
    }

    pub fn remove(&mut self, source: u64) {
        let at = self.bucket(source);
        match self.buckets[at].connections {
            0 => debug_assert!(false, "removed a source that was never added"),
            1 => self.vacate(at),
            _ => self.buckets[at].connections -= 1,
        }
    }

    /// Returns each source with its number of connections.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u32)> {
        self.buckets.iter().filter(|it| it.connections > 0).map(|it| (it.source, it.connections))
    }

    pub fn memory_bytes(&self) -> usize {
        size_of_val(&self.buckets[..])
    }

    /// Frees a bucket and shifts back the entries that had probed past it.
    fn vacate(&mut self, at: usize) {
        let mut free = at;
        let mut at = self.next_bucket(free);
        while self.buckets[at].connections > 0 {
            let home = self.home(self.buckets[at].source);
            if self.distance(home, at) >= self.distance(free, at) {
                self.buckets[free] = self.buckets[at];
                free = at;
            }
            at = self.next_bucket(at);
        }
        self.buckets[free] = FREE;
    }

    /// Returns the index of the bucket for `source`, or of the free bucket where it would be inserted.
    fn bucket(&self, source: u64) -> usize {
        let mut at = self.home(source);
        while self.buckets[at].connections > 0 && self.buckets[at].source != source {
            at = self.next_bucket(at);
        }
        at
    }

    fn home(&self, source: u64) -> usize {
        ((u128::from(source) * self.buckets.len() as u128) >> 64) as usize
    }

    fn next_bucket(&self, at: usize) -> usize {
        if at + 1 == self.buckets.len() { 0 } else { at + 1 }
    }

    fn distance(&self, from: usize, to: usize) -> usize {
        if to >= from { to - from } else { to + self.buckets.len() - from }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Uses a few keys near the top of the range, so that probe sequences collide and wrap around.
        #[test]
        fn counts_like_a_map(steps in prop::collection::vec((0u64..12, any::<bool>()), 0..200)) {
            let capacity = 8;
            let mut counts = SourceCounts::with_capacity(capacity);
            let mut model: HashMap<u64, u32> = HashMap::new();
            for (number, add) in steps {
                let source = u64::MAX - number * (u64::MAX / 40);
                let count = model.entry(source).or_default();
                let total = *count;
                if add {
                    *count += 1;
                    counts.add(source);
                } else if total > 0 {
                    *count -= 1;
                    counts.remove(source);
                }
                if model.values().sum::<u32>() as usize > capacity {
                    *model.get_mut(&source).unwrap() -= 1;
                    counts.remove(source);
                }
                for (source, connections) in &model {
                    prop_assert_eq!(counts.count(*source), *connections);
                }
            }
            let used = counts.buckets.iter().filter(|bucket| bucket.connections > 0).count();
            prop_assert_eq!(used, model.values().filter(|&&connections| connections > 0).count());
        }
    }
}
