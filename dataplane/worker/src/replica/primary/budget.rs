//! Limits the work that a group's shards do in one iteration of the poll loop, so that heartbeats stay on time. Each
//! step has its own limit, and reports its work through [`Shard::work_done`](engine::shard::Shard::work_done).

/// The work after which an iteration starts no further step. It takes roughly a millisecond.
const WORK_PER_ITERATION: u64 = 1_000_000;
/// The number of connections, or of entries of the settings, after which an iteration starts no further pass over a shard.
pub(in crate::replica) const ENTRIES_PER_ITERATION: usize = 4096;
/// The part of a snapshot that an iteration saves or restores. It takes less than a millisecond.
pub(in crate::replica) const SNAPSHOT_BYTES_PER_ITERATION: usize = 256 << 10;

#[derive(Debug)]
pub(crate) struct Budget {
    work: u64,
    /// Passes have their own budget, so that busy clients cannot delay a command.
    entries: usize,
}

impl Budget {
    /// The budget of shards that no poll loop runs.
    pub const UNLIMITED: Budget = Budget { work: u64::MAX, entries: usize::MAX };

    #[inline]
    pub fn renew(&mut self) {
        *self = Budget { work: WORK_PER_ITERATION, entries: ENTRIES_PER_ITERATION };
    }

    #[inline]
    pub fn charge(&mut self, work: u64) {
        self.work = self.work.saturating_sub(work);
    }

    #[inline]
    pub fn is_spent(&self) -> bool {
        self.work == 0
    }

    /// Returns whether a pass over a table may start, and charges its entries.
    pub fn admits_pass(&mut self, entries: usize) -> bool {
        let is_admitted = !self.defers_passes();
        self.entries = self.entries.saturating_sub(entries);
        is_admitted
    }

    #[inline]
    pub fn defers_passes(&self) -> bool {
        self.entries == 0
    }
}
