//! The staleness of each backend address, shared by a node's workers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};

use engine::addr::Endpoint;
use engine::shard::Staleness;

/// How long a backup remembers a refused check. This covers a takeover, including its fence.
const REFUSAL_LIFETIME_US: u64 = 60_000_000;

/// Each configuration has its own map, so that workers need no lock. The maps share their entries.
pub type Marks = BTreeMap<Endpoint, Arc<Mark>>;

#[derive(Debug, Default)]
pub struct Mark {
    /// The latest value in any of the node's shards.
    live: AtomicU32,
    has_accepted: AtomicBool,
    /// The value that follows from a refused check. It is numbered, so it cannot undo a later removal of the mark.
    refused: AtomicU32,
    refused_at_us: AtomicU64,
}

impl Mark {
    #[must_use]
    pub fn live(&self) -> Staleness {
        Staleness::from_bits(self.live.load(Relaxed))
    }

    /// Raises the live value to `new`, and returns the previous value.
    pub fn raise(&self, new: Staleness) -> Staleness {
        let known = self.live();
        // A write would take the cache line away from the other workers.
        if new > known {
            Staleness::from_bits(self.live.fetch_max(new.bits(), Relaxed))
        } else {
            known
        }
    }

    pub(super) fn forget(&self) {
        self.live.store(0, Relaxed);
        self.refused.store(0, Relaxed);
    }

    /// Records that the backend has accepted or refused the connection of a health check.
    pub(super) fn record_check(&self, now_us: u64, is_accepted: bool) {
        if is_accepted {
            self.has_accepted.store(true, Relaxed);
        } else {
            self.refused.store(self.live().refused().bits(), Relaxed);
            self.refused_at_us.store(now_us, Relaxed);
        }
    }

    /// Returns the value that follows from the health checks. Only the worker that runs the checks may call this. A
    /// refusal remains in effect, because a backup must apply it at a takeover if the primary has died without seeing
    /// it. The last current backend of a pool is not marked.
    pub(crate) fn take_checks(&self, now_us: u64, is_last: impl Fn() -> bool) -> Staleness {
        let refused = || Staleness::from_bits(self.refused.load(Relaxed));
        let has_expired = now_us > self.refused_at_us.load(Relaxed) + REFUSAL_LIFETIME_US;
        if refused() > self.live() && (has_expired || is_last()) {
            self.refused.store(0, Relaxed);
        }
        let value = self.live().max(refused());
        let has_accepted =
            self.has_accepted.load(Relaxed) && self.has_accepted.swap(false, Relaxed);
        if has_accepted { value.max(Staleness::SEEN) } else { value }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_check_marks_a_backend_that_was_running_and_is_not_the_last() {
        let is_stale_after = |results: &str, is_last| {
            let mark = Mark::default();
            for result in results.chars() {
                mark.record_check(0, result == '+');
                mark.raise(mark.take_checks(0, || is_last));
            }
            mark.live().is_stale()
        };
        assert!(is_stale_after("+-+", false));
        assert!(!is_stale_after("--+", false) && !is_stale_after("+-", true));
    }

    #[test]
    fn backup_keeps_a_refusal_until_it_expires_or_the_backend_is_enabled() {
        let mark = Mark::default();
        mark.raise(Staleness::SEEN);
        for is_accepted in [false, true] {
            mark.record_check(0, is_accepted);
            assert!(mark.take_checks(0, || false).is_stale());
        }
        assert!(!mark.take_checks(REFUSAL_LIFETIME_US + 1, || false).is_stale());
        mark.record_check(0, false);
        mark.raise(Staleness::SEEN.refused().cleared());
        assert!(!mark.take_checks(0, || false).is_stale());
    }
}
