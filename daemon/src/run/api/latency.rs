//! Converts the workers' latency histograms for the admin API, both per worker and in aggregate.

use std::sync::{Mutex, PoisonError};

use admin::{
    Bucket, Distribution, Distributions, LatencyPeriod, LatencyReport, Unavailable, WorkerLatency,
};
use worker::{latency::Latency, query::LatencySummary};

/// Each worker's totals, and the time at which they were read.
type Reading = (Vec<LatencySummary>, u64);

/// The reading at the last reset. The workers never clear their histograms, because Prometheus needs counts that only rise.
#[derive(Debug, Default)]
pub struct LastReset(Mutex<Reading>);

impl LastReset {
    /// `read` is called under the lock, so that its result is never older than the last reset.
    pub fn report(
        &self,
        period: LatencyPeriod,
        cores: &[u16],
        read: impl FnOnce() -> Result<Reading, Unavailable>,
    ) -> Result<LatencyReport, Unavailable> {
        if period == LatencyPeriod::SinceStart {
            return read().map(|(totals, now_us)| report(&totals, cores, now_us));
        }

        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (totals, now_us) = read()?;
        let (earlier, since_us) = &*last;

        let mut recent = totals.clone();
        for (summary, earlier) in recent.iter_mut().zip(earlier) {
            summary.latency.subtract(&earlier.latency);
            summary.untimed_packets -= earlier.untimed_packets;
        }
        let report = LatencyReport { since_us: *since_us, ..report(&recent, cores, now_us) };

        if period == LatencyPeriod::UntilReset {
            *last = (totals, now_us);
        }
        Ok(report)
    }
}

/// Builds the latency report. `cores` lists the core of each worker.
pub fn report(summaries: &[LatencySummary], cores: &[u16], now_us: u64) -> LatencyReport {
    let mut all = Latency::default();
    summaries.iter().for_each(|summary| all.add(&summary.latency));
    let worker = |summary: &LatencySummary| WorkerLatency {
        index: summary.worker,
        core: cores.get(usize::from(summary.worker)).copied().map(u32::from),
        distributions: distributions(&summary.latency),
    };
    LatencyReport {
        now_us,
        since_us: 0,
        all: distributions(&all),
        workers: summaries.iter().map(worker).collect(),
        untimed_packets: summaries.iter().map(|summary| summary.untimed_packets).sum(),
    }
}

fn distributions(latency: &Latency) -> Distributions {
    let distribution = latency.named().map(|(name, histogram)| {
        let at = |quantile| histogram.value_at_quantile(quantile);
        let buckets = histogram.iter_recorded().map(|value| Bucket {
            from: histogram.lowest_equivalent(value.value_iterated_to()),
            to: histogram.highest_equivalent(value.value_iterated_to()),
            count: value.count_at_value(),
        });
        let distribution = Distribution {
            count: histogram.len(),
            min: histogram.min(),
            mean: histogram.mean().round() as u64,
            max: histogram.max(),
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p99_9: at(0.999),
            p99_99: at(0.9999),
            buckets: buckets.collect(),
        };
        (name.to_owned(), distribution)
    });
    distribution.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(worker: u16, gate_ns: &[u64]) -> LatencySummary {
        let mut latency = Latency::default();
        gate_ns.iter().for_each(|value| latency.gate_ns.saturating_record(*value));
        LatencySummary { worker, latency, untimed_packets: gate_ns.len() as u64 }
    }

    #[test]
    fn reports_totals_and_per_core_histograms() {
        let summaries = [summary(0, &[100, 100, 50_000]), summary(1, &[3_000])];
        let report = report(&summaries, &[2, 3], 1_000);
        assert_eq!((report.since_us, report.now_us), (0, 1_000));
        let all = &report.all["gate_ns"];
        assert_eq!((all.count, all.min, all.p50), (4, 100, 100));
        let buckets: u64 = all.buckets.iter().map(|bucket| bucket.count).sum();
        assert_eq!((all.buckets.len(), buckets), (3, 4));
        assert!(all.buckets.iter().any(|bucket| bucket.from <= 50_000 && 50_000 <= bucket.to));
        assert_eq!(report.workers[1].core, Some(3));
        assert_eq!(report.workers[1].distributions["gate_ns"].count, 1);
        assert_eq!(report.all["poll_ns"], Distribution::default());
    }

    #[test]
    fn reset_starts_a_new_period_and_keeps_the_totals() {
        let last_reset = LastReset::default();
        let report = |period, now_us, gate_ns: &[u64]| {
            let read = || Ok((vec![summary(0, gate_ns)], now_us));
            let report = last_reset.report(period, &[0], read).unwrap();
            let gate = &report.all["gate_ns"];
            [report.since_us, report.untimed_packets, gate.count, gate.min, gate.max]
        };

        assert_eq!(report(LatencyPeriod::UntilReset, 7, &[1, 99]), [0, 2, 2, 1, 99]);
        assert_eq!(report(LatencyPeriod::SinceReset, 8, &[1, 99]), [7, 0, 0, 0, 0]);
        assert_eq!(report(LatencyPeriod::SinceReset, 9, &[1, 99, 50]), [7, 1, 1, 50, 50]);
        assert_eq!(report(LatencyPeriod::SinceStart, 9, &[1, 99, 50]), [0, 3, 3, 1, 99]);
    }
}
