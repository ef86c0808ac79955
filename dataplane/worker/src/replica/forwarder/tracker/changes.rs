//! The changes that a tracker has yet to log.

use std::ops::Deref;

use arrayvec::ArrayVec;
use engine::shard::ForwardChange;

use super::MAX_CHANGES;

/// A set of connection IDs with false positives. It spares most searches of a short list.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct IdFilter([u64; 8]);

impl IdFilter {
    fn position(id: u32) -> (usize, u64) {
        (id as usize / 64 % 8, 1 << (id % 64))
    }

    pub fn may_contain(&self, id: u32) -> bool {
        let (word, bit) = IdFilter::position(id);
        self.0[word] & bit != 0
    }

    pub fn insert(&mut self, id: u32) {
        let (word, bit) = IdFilter::position(id);
        self.0[word] |= bit;
    }
}

/// A queue of changes without duplicates, oldest first.
#[derive(Clone, Debug, Default)]
pub(in crate::replica::forwarder) struct Changes {
    queue: ArrayVec<(u32, ForwardChange), MAX_CHANGES>,
    ids: IdFilter,
}

impl Changes {
    /// Returns whether a change of a connection matches.
    #[inline]
    pub fn has(&self, id: u32, matches: impl Fn(ForwardChange) -> bool) -> bool {
        self.ids.may_contain(id)
            && self.queue.iter().any(|&(other, change)| other == id && matches(change))
    }

    /// Returns false if the queue is full and lacks the change.
    pub(super) fn insert(&mut self, id: u32, change: ForwardChange) -> bool {
        let is_queued = self.has(id, |queued| queued == change);
        self.ids.insert(id);
        is_queued || self.queue.try_push((id, change)).is_ok()
    }

    /// Removes the matching changes of a connection.
    #[inline]
    pub(super) fn remove(&mut self, id: u32, matches: impl Fn(ForwardChange) -> bool) {
        if self.ids.may_contain(id) {
            self.queue.retain(|&mut (other, change)| other != id || !matches(change));
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.queue.is_full()
    }

    pub fn clear(&mut self) {
        self.queue.clear();
        self.ids = IdFilter::default();
    }
}

impl Deref for Changes {
    type Target = [(u32, ForwardChange)];

    fn deref(&self) -> &Self::Target {
        &self.queue
    }
}
