//! Recent throughput and latency samples, for the status page and `holdfast top`.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Mutex, PoisonError},
    time::{SystemTime, UNIX_EPOCH},
};

use admin::{Distribution, LatencyReport, Status, WorkerLatency};
use serde::Serialize;

pub const SAMPLES: usize = 300;

/// Measurements for the interval since the previous sample.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Sample {
    pub unix_ms: u64,
    pub connections: u64,
    /// Bytes per second on the service LAN.
    pub received: u64,
    pub sent: u64,
    /// Packets per second on the service LAN.
    pub packets_received: u64,
    pub packets_sent: u64,
    /// Latency from receiving a segment to sending the response, or `None` if there was no such traffic.
    pub p50_ns: Option<u64>,
    pub p99_ns: Option<u64>,
    /// The percentage of the time that each worker spent in busy polls.
    pub worker_load: Vec<u64>,
}

/// Counter values at one point in time, from which the next sample's differences are computed.
#[derive(Default)]
struct Totals {
    now_us: u64,
    received: u64,
    sent: u64,
    packets_received: u64,
    packets_sent: u64,
    /// Packet counts, keyed by the upper bound of their latency bucket.
    latencies: HashMap<u64, u64>,
    /// The total duration of each worker's busy polls.
    busy_ns: Vec<u64>,
}

/// The retained samples, oldest first.
#[derive(Default)]
pub struct History(Mutex<(Option<Totals>, VecDeque<Sample>)>);

impl History {
    /// Records a sample from the node's current status.
    pub fn add(&self, status: &Status, latency: &LatencyReport) {
        let counter = |name: &str| {
            let counters = status.workers.iter().filter_map(|worker| worker.counters.get(name));
            counters.sum::<u64>()
        };
        let empty = Distribution::default();
        let distribution = latency.all.get("rx_to_tx_ns").unwrap_or(&empty);
        let totals = Totals {
            now_us: status.now_us,
            received: counter("lan_rx_bytes"),
            sent: counter("lan_tx_bytes"),
            packets_received: counter("lan_rx_frames"),
            packets_sent: counter("lan_tx_frames"),
            latencies: distribution
                .buckets
                .iter()
                .map(|bucket| (bucket.to, bucket.count))
                .collect(),
            busy_ns: latency.workers.iter().map(busy_ns).collect(),
        };
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (last, samples) = &mut *all;
        if let Some(before) = last {
            if samples.len() == SAMPLES {
                samples.pop_front();
            }
            samples.push_back(sample(before, &totals, status.connections.open));
        }
        *last = Some(totals);
    }

    pub fn samples(&self) -> Vec<Sample> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.1.iter().cloned().collect()
    }
}

fn busy_ns(worker: &WorkerLatency) -> u64 {
    let buckets = worker.distributions.get("poll_ns").into_iter().flat_map(|polls| &polls.buckets);
    buckets.map(|bucket| bucket.from.midpoint(bucket.to) * bucket.count).sum()
}

fn sample(before: &Totals, now: &Totals, connections: u64) -> Sample {
    let elapsed_us = now.now_us.saturating_sub(before.now_us).max(1);
    let rate = |before: u64, now: u64| {
        let rate = u128::from(now.saturating_sub(before)) * 1_000_000 / u128::from(elapsed_us);
        u64::try_from(rate).unwrap_or(u64::MAX)
    };
    // If the histograms were reset since the previous sample, all of their counts are new.
    let is_reset = before.latencies.iter().any(|(end, count)| now.latencies.get(end) < Some(count));
    let deltas = now.latencies.iter().map(|(&end, &count)| {
        let known = if is_reset { 0 } else { before.latencies.get(&end).copied().unwrap_or(0) };
        (end, count - known)
    });
    let mut deltas: Vec<(u64, u64)> = deltas.filter(|(_, count)| *count > 0).collect();
    deltas.sort_unstable();
    let total: u64 = deltas.iter().map(|(_, count)| count).sum();
    let percentile = |percent: u64| {
        let mut remaining = (total * percent).div_ceil(100);
        let mut ends = deltas.iter();
        let reaches = |&&(_, count): &&(u64, u64)| {
            remaining = remaining.saturating_sub(count);
            remaining == 0
        };
        ends.find(reaches).map(|(end, _)| *end)
    };
    let load = |(&before_ns, &now_ns): (&u64, &u64)| {
        let busy_ns = now_ns.checked_sub(before_ns).unwrap_or(now_ns);
        (busy_ns / 10 / elapsed_us).min(100)
    };

    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Sample {
        unix_ms: u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX),
        connections,
        received: rate(before.received, now.received),
        sent: rate(before.sent, now.sent),
        packets_received: rate(before.packets_received, now.packets_received),
        packets_sent: rate(before.packets_sent, now.packets_sent),
        p50_ns: percentile(50),
        p99_ns: percentile(99),
        worker_load: before.busy_ns.iter().zip(&now.busy_ns).map(load).collect(),
    }
}

#[cfg(test)]
mod tests {
    use admin::Bucket;

    use super::*;

    fn totals(now_us: u64, bytes: u64, latencies: &[(u64, u64)]) -> Totals {
        let latencies = latencies.iter().copied().collect();
        Totals {
            now_us,
            received: bytes,
            sent: 2 * bytes,
            packets_received: bytes / 100,
            packets_sent: bytes / 50,
            latencies,
            busy_ns: vec![bytes * 100_000, 0],
        }
    }

    #[test]
    fn sample_covers_only_the_last_interval() {
        let before = totals(1_000_000, 1000, &[(10, 5), (20, 1)]);
        let now = totals(3_000_000, 5000, &[(10, 95), (20, 10), (900, 2)]);
        let found = sample(&before, &now, 7);
        assert_eq!((found.received, found.sent, found.connections), (2000, 4000, 7));
        assert_eq!((found.packets_received, found.packets_sent), (20, 40));
        assert_eq!((found.p50_ns, found.p99_ns), (Some(10), Some(900)));
        assert_eq!(found.worker_load, [20, 0]);
        let reset = sample(&now, &totals(4_000_000, 5000, &[(20, 3)]), 7);
        assert_eq!((reset.received, reset.p99_ns), (0, Some(20)));
        assert_eq!(sample(&now, &totals(4_000_000, 0, &[]), 0).p50_ns, None);
    }

    #[test]
    fn history_keeps_the_latest_samples() {
        let (history, mut latency) = (History::default(), LatencyReport::default());
        let buckets = vec![Bucket { from: 1, to: 2, count: 1 }];
        let found = Distribution { count: 1, buckets, ..Distribution::default() };
        latency.all.insert("rx_to_tx_ns".into(), found);
        let status = crate::commands::status::testing::primary();
        (0..SAMPLES + 5).for_each(|_| history.add(&status, &latency));
        assert_eq!(history.samples().len(), SAMPLES);
    }
}
