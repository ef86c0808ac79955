//! A lock-free table of counters, indexed by 64-bit hashes.
//!
//! The low bits of a key select a set of entries. An entry holds the key's high bits and a count, and is free while the
//! count is zero. Two threads may insert the same key at once, so a key's value is the sum of its entries.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

/// The number of entries in a set. At the table's capacity, about one set in a million is too small.
const WAYS: usize = 16;
const KEYS_PER_SET: usize = 4;
const COUNT_MASK: u64 = (1 << 28) - 1;

pub(crate) struct Counts(Box<[AtomicU64]>);

impl Counts {
    pub fn with_capacity(keys: usize) -> Counts {
        Counts((0..keys.div_ceil(KEYS_PER_SET) * WAYS).map(|_| AtomicU64::new(0)).collect())
    }

    fn set(&self, key: u64) -> &[AtomicU64] {
        let set = ((key & COUNT_MASK) * (self.0.len() / WAYS) as u64) >> COUNT_MASK.count_ones();
        &self.0[set as usize * WAYS..][..WAYS]
    }

    pub fn get(&self, key: u64) -> u32 {
        self.set(key).iter().map(|entry| count_in(entry.load(SeqCst), key)).sum()
    }

    /// Adds `amount`. Returns false, without a change, if the sum would exceed `max` or the key's set is full.
    pub fn try_add(&self, key: u64, amount: u32, max: u32) -> bool {
        loop {
            let entries = self.set(key).iter().map(|entry| (entry, entry.load(SeqCst)));
            let usable =
                entries.filter(|(_, old)| count_in(*old, key) > 0 || old & COUNT_MASK == 0);
            let Some((entry, old)) = usable.min_by_key(|(_, old)| old & COUNT_MASK == 0) else {
                return false;
            };
            let count = count_in(old, key) + amount;
            if count > max {
                return false;
            }
            let new = key & !COUNT_MASK | u64::from(count);
            if entry.compare_exchange(old, new, SeqCst, SeqCst).is_ok() {
                let others = self.set(key).iter().filter(|other| !std::ptr::eq(*other, entry));
                let fits = others.map(|other| count_in(other.load(SeqCst), key)).sum::<u32>()
                    <= max - count;
                if !fits {
                    self.subtract(key, amount);
                }
                return fits;
            }
        }
    }

    /// Subtracts `amount`, but stops at zero.
    pub fn subtract(&self, key: u64, mut amount: u32) {
        while amount > 0 {
            let mut entries = self.set(key).iter().map(|entry| (entry, entry.load(SeqCst)));
            // Draining the last entry first removes duplicates, because additions go to the first.
            let Some((entry, old)) = entries.rfind(|(_, old)| count_in(*old, key) > 0) else {
                return;
            };
            let taken = amount.min(count_in(old, key));
            if entry.compare_exchange(old, old - u64::from(taken), SeqCst, SeqCst).is_ok() {
                amount -= taken;
            }
        }
    }
}

fn count_in(entry: u64, key: u64) -> u32 {
    if (entry ^ key) & !COUNT_MASK == 0 { (entry & COUNT_MASK) as u32 } else { 0 }
}

impl std::fmt::Debug for Counts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Counts").finish_non_exhaustive()
    }
}

/// One shard's contribution to a counter.
#[derive(Debug)]
pub(crate) struct Share {
    pub key: u64,
    pub count: u32,
}

impl Share {
    pub fn new(key: u64) -> Share {
        Share { key, count: 0 }
    }

    /// Changes the contribution, and returns whether it was different.
    pub fn set(&mut self, counts: &Counts, count: u32) -> bool {
        if count <= self.count {
            counts.subtract(self.key, self.count - count);
        } else if !counts.try_add(self.key, count - self.count, u32::MAX) {
            return false;
        }
        std::mem::replace(&mut self.count, count) != count
    }

    /// Adds one unless the counter has reached `max`, and returns whether it did.
    pub fn claim(&mut self, counts: &Counts, max: u32) -> bool {
        let is_claimed = counts.try_add(self.key, 1, max);
        self.count += u32::from(is_claimed);
        is_claimed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_set_refuses_a_key_until_an_entry_is_free() {
        let (counts, key) = (Counts::with_capacity(1), |number: u64| number << 40);
        assert!((0..WAYS as u64).all(|number| counts.try_add(key(number), 2, 3)));
        assert!(!counts.try_add(key(99), 1, 3) && !counts.try_add(key(0), 2, 3));
        counts.subtract(key(5), 7);
        assert!(counts.try_add(key(99), 1, 3));
        assert_eq!([0, 5, 99].map(|number| counts.get(key(number))), [2, 0, 1]);
    }

    #[test]
    fn limit_applies_to_the_sum_of_duplicate_entries() {
        let (counts, key) = (Counts::with_capacity(1), 7 << 40);
        [2, 9].into_iter().for_each(|way| counts.0[way].store(key | 2, SeqCst));
        assert!(counts.try_add(key, 1, 5) && !counts.try_add(key, 1, 5));
        counts.subtract(key, 4);
        assert_eq!(counts.get(key), 1);
    }

    #[test]
    fn concurrent_threads_never_exceed_a_limit() {
        let (counts, held) = (Counts::with_capacity(1), [0, 0].map(AtomicU64::new));
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for number in (0..20_000).map(|round| round % 2) {
                        if counts.try_add(number << 40, 1, 1) {
                            assert_eq!(held[number as usize].fetch_add(1, SeqCst), 0);
                            held[number as usize].fetch_sub(1, SeqCst);
                            counts.subtract(number << 40, 1);
                        }
                    }
                });
            }
        });
        assert_eq!([0, 1 << 40].map(|key| counts.get(key)), [0, 0]);
    }
}
