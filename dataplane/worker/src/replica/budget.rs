//! Limits the work that a group's shards do in one iteration of the poll loop, so that heartbeats stay on time. Each
//! step has its own limit, and reports its work through [`Shard::work_done`](engine::shard::Shard::work_done).

/// The work after which an iteration starts no further step. It takes roughly a millisecond.
const WORK_PER_ITERATION: u64 = 1_000_000;

#[derive(Debug)]
pub(crate) struct Budget(u64);

impl Budget {
    /// The budget of shards that no poll loop runs.
    pub const UNLIMITED: Budget = Budget(u64::MAX);

    #[inline]
    pub fn renew(&mut self) {
        self.0 = WORK_PER_ITERATION;
    }

    #[inline]
    pub fn charge(&mut self, work: u64) {
        self.0 = self.0.saturating_sub(work);
    }

    #[inline]
    pub fn is_spent(&self) -> bool {
        self.0 == 0
    }
}
