//! Keeps each backend's [statistics](BackendStats) across reloads, and reports the backends that
//! fail real clients. A health check can miss those: it may use another port, and it comes from
//! another address.

mod verdict;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Instant,
};

use admin::{BackendTraffic, Bucket, PoolStatus};
use controlplane::Severity;
use engine::backend_stats::{BackendStats, CONNECT_BOUNDS_US, StatsTable};
use engine::settings::PoolSettings;
use tracing::{info, warn};

use super::api::EventLog;
use verdict::{Totals, Verdict};

/// An entry lasts for as long as a loaded configuration has its backend.
#[derive(Debug, Default)]
struct Entry {
    stats: Weak<BackendStats>,
    verdict: Verdict,
}

/// The entries by `POOL/BACKEND`.
#[derive(Debug, Default)]
pub struct Registry(Mutex<BTreeMap<String, Entry>>);

impl Registry {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn table_for(&self, pools: &[PoolSettings]) -> StatsTable {
        let mut entries = self.lock();
        StatsTable::new(pools, |pool, backend| {
            let entry = entries.entry(format!("{pool}/{backend}")).or_default();
            entry.stats.upgrade().unwrap_or_else(|| {
                let stats = Arc::default();
                *entry = Entry { stats: Arc::downgrade(&stats), verdict: Verdict::default() };
                stats
            })
        })
    }

    /// Logs the backends that have begun or ceased to fail since the last call.
    pub fn review(&self, events: &EventLog) {
        let now = Instant::now();
        self.lock().retain(|backend, Entry { stats, verdict }| {
            let Some(stats) = stats.upgrade() else { return false };
            let totals = Totals {
                accepted: stats.accepted.get(),
                failed: stats.failed.get(),
                dropped: stats.dropped.get(),
                ignored: stats.ignored.get(),
                responses: stats.responses.get(),
            };
            if verdict.update(now, totals) {
                log_change(backend, verdict.problem(), events);
            }
            true
        });
    }

    /// Adds the statistics to a status. A node that no longer serves has no current verdict.
    pub fn add_to(&self, pools: &mut [PoolStatus], is_serving: bool) {
        let entries = self.lock();
        for pool in pools {
            for backend in pool.backends.iter_mut().filter(|backend| !backend.removed) {
                let Some(entry) = entries.get(&format!("{}/{}", pool.name, backend.name)) else {
                    continue;
                };
                backend.traffic = entry.stats.upgrade().and_then(|stats| traffic(&stats));
                backend.failing = entry.verdict.problem().filter(|_| is_serving).map(String::from);
            }
        }
    }
}

fn log_change(backend: &str, problem: Option<&str>, events: &EventLog) {
    if let Some(problem) = problem {
        let text = format!(
            "{backend} is failing real clients: it {problem}; check the application on its \
             service port, and that it accepts connections from the VIP"
        );
        warn!(event = "backend_failing", backend, "{text}");
        events.push(None, Severity::Warning, "backend_failing", text);
    } else {
        let text = format!("{backend} has stopped failing real clients");
        info!(event = "backend_recovered", backend, "{text}");
        events.push(None, Severity::Info, "backend_recovered", text);
    }
}

/// Returns `None` for a backend that has had no client on this node.
fn traffic(stats: &BackendStats) -> Option<BackendTraffic> {
    let starts = [0].into_iter().chain(CONNECT_BOUNDS_US.map(|bound| bound.saturating_add(1)));
    let buckets = starts.zip(CONNECT_BOUNDS_US).zip(&stats.connect_counts);
    let buckets = buckets.map(|((from, to), count)| Bucket { from, to, count: count.get() });

    let traffic = BackendTraffic {
        connect_us: buckets.filter(|bucket| bucket.count > 0).collect(),
        connect_sum_us: stats.connect_sum_us.get(),
        rtt_samples: stats.rtt_samples.get(),
        rtt_sum_us: stats.rtt_sum_us.get(),
        retransmissions: stats.retransmissions.get(),
        ends: stats.ends().map(|(reason, count)| (reason.to_owned(), count)).collect(),
    };
    (traffic != BackendTraffic::default()).then_some(traffic)
}
