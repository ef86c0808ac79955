//! What real clients have experienced with each backend.
//!
//! All shards of a primary add to the same atomic counters. No step reads them, so they are neither
//! replicated nor part of a snapshot.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::connection_log::Ending;
use crate::pool::MAX_FAILURES;
use crate::service::relay::EndReason;
use crate::settings::PoolSettings;

/// The inclusive upper bounds of the connect time histogram, in microseconds.
pub const CONNECT_BOUNDS_US: [u64; 15] = [
    200,
    500,
    1_000,
    2_000,
    5_000,
    10_000,
    20_000,
    50_000,
    100_000,
    200_000,
    500_000,
    1_000_000,
    2_000_000,
    5_000_000,
    u64::MAX,
];

#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }

    /// Returns the new value.
    #[inline]
    fn add(&self, amount: u64) -> u64 {
        self.0.fetch_add(amount, Relaxed).wrapping_add(amount)
    }
}

#[derive(Debug, Default)]
pub struct BackendStats {
    /// Connection attempts that succeeded.
    pub accepted: Counter,
    /// Connection attempts that were refused or timed out.
    pub failed: Counter,
    /// Connections that the backend ended instead of responding.
    pub dropped: Counter,
    /// Connections whose clients gave up on a response.
    pub ignored: Counter,
    /// Grows whenever the backend is seen to have sent data.
    pub responses: Counter,
    /// One count for each of [`CONNECT_BOUNDS_US`].
    pub connect_counts: [Counter; CONNECT_BOUNDS_US.len()],
    pub connect_sum_us: Counter,
    pub rtt_samples: Counter,
    pub rtt_sum_us: Counter,
    pub retransmissions: Counter,
    /// The ended connections, in the order of [`END_REASONS`].
    ends: [Counter; END_REASONS],
    consecutive_failures: Counter,
    /// The table's count of failures after this backend's last one.
    last_failure: Counter,
}

/// The idle timeout is counted apart from the other limits, in the last position.
const END_REASONS: usize = EndReason::ALL.len() + 1;

impl BackendStats {
    /// Returns the name and the count of each end reason that has occurred.
    pub fn ends(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let names = EndReason::ALL.into_iter().map(EndReason::name).chain([EndReason::IDLE_NAME]);
        names.zip(self.ends.iter().map(Counter::get)).filter(|(_, count)| *count > 0)
    }

    #[inline]
    pub(crate) fn record_accepted(&self) {
        self.accepted.add(1);
        self.consecutive_failures.0.store(0, Relaxed);
    }

    #[inline]
    pub(crate) fn record_connect_time(&self, time_us: u64) {
        self.connect_counts[CONNECT_BOUNDS_US.partition_point(|&bound| bound < time_us)].add(1);
        self.connect_sum_us.add(time_us);
    }

    pub(crate) fn record_rtt(&self, rtt_us: u32) {
        self.rtt_samples.add(1);
        self.rtt_sum_us.add(rtt_us.into());
    }

    pub(crate) fn record_retransmissions(&self, segments: u32) {
        if segments > 0 {
            self.retransmissions.add(segments.into());
        }
    }

    #[inline]
    pub(crate) fn record_response(&self) {
        self.responses.add(1);
    }

    #[inline]
    pub(crate) fn record_end(&self, ending: Ending, is_idle: bool) {
        self.ends[if is_idle { END_REASONS - 1 } else { ending.reason as usize }].add(1);
        if ending.has_response {
            self.record_response();
        } else if ending.is_dropped() {
            self.dropped.add(1);
        } else if ending.is_ignored() {
            self.ignored.add(1);
        }
    }
}

/// The statistics of one configuration's backends, by pool and backend index.
#[derive(Debug, Default)]
pub struct StatsTable {
    pools: Box<[Box<[Arc<BackendStats>]>]>,
    failures: Counter,
}

impl StatsTable {
    /// `stats_of` gets the names of a pool and its backend, so that counts can outlast a reload.
    pub fn new(
        pools: &[PoolSettings],
        mut stats_of: impl FnMut(&str, &str) -> Arc<BackendStats>,
    ) -> StatsTable {
        let of_pool = |pool: &PoolSettings| {
            pool.backends.iter().map(|backend| stats_of(&pool.name, &backend.name)).collect()
        };
        StatsTable { pools: pools.iter().map(of_pool).collect(), failures: Counter::default() }
    }

    /// Returns `None` for a backend that a reload has removed.
    #[inline]
    #[must_use]
    pub fn get(&self, pool: usize, backend: u16) -> Option<&BackendStats> {
        Some(self.pools.get(pool)?.get(usize::from(backend))?)
    }

    /// Returns the number of failed connection attempts to all backends.
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.failures.get()
    }

    /// Returns the pool and index of each backend that has failed enough consecutive attempts for a
    /// cooldown, the last one since [`failures`](Self::failures) returned `known`.
    pub fn failing_since(&self, known: u64) -> impl Iterator<Item = (u16, u16)> {
        let is_failing = move |stats: &BackendStats| {
            stats.last_failure.get() > known
                && stats.consecutive_failures.get() >= MAX_FAILURES.into()
        };
        (0..).zip(&self.pools).flat_map(move |(pool, backends)| {
            let failing = (0..).zip(backends).filter(move |(_, stats)| is_failing(stats));
            failing.map(move |(backend, _)| (pool, backend))
        })
    }

    pub(crate) fn record_failure(&self, pool: usize, backend: u16) {
        let Some(stats) = self.get(pool, backend) else { return };
        stats.failed.add(1);
        stats.consecutive_failures.add(1);
        stats.last_failure.0.store(self.failures.add(1), Relaxed);
    }
}
