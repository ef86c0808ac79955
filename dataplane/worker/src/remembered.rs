//! Stores what a group's workers [remember](engine::shard::outdated) of the shards that they have given up.
//!
//! The workers share the store, because a shard may belong to another worker in the node's next role. They lock it only
//! when the role changes, and never while they create or free a shard.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, Mutex, PoisonError};

use engine::shard::Shard;
use engine::shard::{CommonState, Remembered};
use engine::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct RememberedShards {
    contents: Mutex<Contents>,
    /// A summary of the contents, which the main worker reads in every iteration.
    is_worth_keeping: AtomicBool,
    /// Whether any worker's current shards have diverged from the primary's.
    has_diverged: AtomicBool,
}

#[derive(Debug, Default)]
struct Contents {
    shards: BTreeMap<u16, Entry>,
    latest: Option<Arc<Latest>>,
}

#[derive(Debug)]
struct Entry {
    shard: Remembered,
    /// The number of the shard's settings.
    settings: u64,
    is_worth_keeping: bool,
}

/// The most recent state that applies to all shards.
#[derive(Debug)]
pub(crate) struct Latest {
    pub common: CommonState,
    /// The shard time at the local time `at_us`.
    pub time: Instant,
    pub at_us: u64,
}

impl RememberedShards {
    pub fn is_worth_keeping(&self) -> bool {
        self.is_worth_keeping.load(Acquire)
    }

    pub fn has_diverged(&self) -> bool {
        self.has_diverged.load(Acquire)
    }

    pub fn set_diverged(&self, has_diverged: bool) {
        self.has_diverged.store(has_diverged, Release);
    }

    pub fn latest(&self) -> Option<Arc<Latest>> {
        self.access(|contents| contents.latest.clone())
    }

    pub fn set_latest(&self, latest: Latest) {
        self.access(|contents| contents.latest.replace(Arc::new(latest)));
    }

    /// Remembers a shard instead of any earlier copy. `settings` is the number of its settings.
    pub fn insert(&self, shard: Shard, settings: u64) {
        let index = shard.index();
        let shard = Remembered::new(shard);
        let entry = Entry { is_worth_keeping: shard.is_worth_keeping(), shard, settings };
        self.access(|contents| contents.shards.insert(index, entry));
    }

    /// Removes and returns a shard, which will run with the settings that have the number `settings`.
    pub fn take(&self, index: u16, settings: u64) -> Option<Remembered> {
        let mut entry = self.access(|contents| contents.shards.remove(&index))?;
        if entry.settings != settings {
            entry.shard.require_settings();
        }
        Some(entry.shard)
    }

    pub fn clear(&self) {
        self.access(std::mem::take);
    }

    fn access<T>(&self, operation: impl FnOnce(&mut Contents) -> T) -> T {
        let mut contents = self.contents.lock().unwrap_or_else(PoisonError::into_inner);
        let result = operation(&mut contents);

        let is_worth_keeping = contents.shards.values().any(|entry| entry.is_worth_keeping);
        self.is_worth_keeping.store(is_worth_keeping, Release);
        result
    }
}
