//! Holds the parts of unfinished handshakes that cannot leave their worker.
//!
//! A worker is not told when a handshake is abandoned, so the entries are bounded in number and age.

use std::collections::BTreeMap;
use std::fmt;

pub(crate) const MAX_AGE_SECONDS: u64 = 120;

struct Entry<T> {
    created_at: u64,
    value: T,
}

pub(crate) struct Cache<T, const CAPACITY: usize> {
    /// The IDs increase, so the oldest entry is first.
    entries: BTreeMap<u64, Entry<T>>,
    last_id: u64,
}

impl<T, const CAPACITY: usize> Cache<T, CAPACITY> {
    /// Returns the ID that the next call to `insert` will assign.
    pub fn next_id(&self) -> u64 {
        self.last_id + 1
    }

    /// Stores a value and returns its ID. Drops the oldest value if there are too many.
    pub fn insert(&mut self, value: T, now: u64) -> u64 {
        self.expire(now);
        if self.entries.len() >= CAPACITY {
            self.entries.pop_first();
        }
        self.last_id = self.next_id();
        self.entries.insert(self.last_id, Entry { created_at: now, value });
        self.last_id
    }

    /// Removes and returns a value. Other workers use the same IDs, so `is_expected` must identify it.
    pub fn take(&mut self, id: u64, now: u64, is_expected: impl FnOnce(&T) -> bool) -> Option<T> {
        self.expire(now);
        self.entries.get(&id).filter(|entry| is_expected(&entry.value))?;
        Some(self.entries.remove(&id)?.value)
    }

    fn expire(&mut self, now: u64) {
        while let Some(oldest) = self.entries.first_entry()
            && now.saturating_sub(oldest.get().created_at) > MAX_AGE_SECONDS
        {
            oldest.remove();
        }
    }
}

impl<T, const CAPACITY: usize> Default for Cache<T, CAPACITY> {
    fn default() -> Self {
        Cache { entries: BTreeMap::new(), last_id: 0 }
    }
}

impl<T, const CAPACITY: usize> fmt::Debug for Cache<T, CAPACITY> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "<{} entries>", self.entries.len())
    }
}
