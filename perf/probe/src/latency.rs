//! The latency histogram and its summary.

use hdrhistogram::Histogram;
use serde::Serialize;

/// Upper bound of the latency histogram (10 minutes).
const MAX_US: u64 = 600_000_000;

/// Latencies in microseconds, with three significant digits.
#[derive(Debug)]
pub struct Latency {
    histogram: Histogram<u64>,
}

/// Latency statistics for a verdict, in microseconds.
#[derive(Debug, Serialize)]
pub struct Summary {
    /// Number of measurements.
    pub count: u64,
    pub min: u64,
    pub mean: f64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
    pub max: u64,
    /// Counts in power-of-two buckets. Empty buckets are omitted.
    pub histogram: Vec<Bucket>,
}

/// A bucket of the histogram.
#[derive(Debug, Serialize)]
pub struct Bucket {
    /// Exclusive upper bound in microseconds.
    pub below_us: u64,
    /// Number of measurements in the bucket.
    pub count: u64,
}

impl Latency {
    /// Creates an empty histogram.
    pub fn new() -> Latency {
        let histogram =
            Histogram::new_with_bounds(1, MAX_US, 3).expect("histogram bounds are valid");
        Latency { histogram }
    }

    /// Records one latency measurement.
    pub fn record(&mut self, latency_us: u64) {
        self.histogram.saturating_record(latency_us.max(1));
    }

    /// Returns the statistics for the report, or `None` if nothing was measured.
    pub fn summary(&self) -> Option<Summary> {
        let histogram = &self.histogram;
        if histogram.is_empty() {
            return None;
        }
        let mut buckets: Vec<Bucket> = Vec::new();
        for step in histogram.iter_recorded() {
            let below_us = (step.value_iterated_to() + 1).next_power_of_two();
            match buckets.last_mut() {
                Some(last) if last.below_us == below_us => last.count += step.count_at_value(),
                _ => buckets.push(Bucket { below_us, count: step.count_at_value() }),
            }
        }
        Some(Summary {
            count: histogram.len(),
            min: histogram.min(),
            mean: histogram.mean(),
            p50: histogram.value_at_quantile(0.5),
            p90: histogram.value_at_quantile(0.9),
            p99: histogram.value_at_quantile(0.99),
            p99_9: histogram.value_at_quantile(0.999),
            max: histogram.max(),
            histogram: buckets,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_measurement_falls_into_one_bucket() {
        let mut latency = Latency::new();
        assert!(latency.summary().is_none());
        for value in [0, 1, 3, 100, 127, 128, 1_000_000_000] {
            latency.record(value);
        }
        let summary = latency.summary().unwrap();
        assert_eq!(summary.histogram.iter().map(|bucket| bucket.count).sum::<u64>(), 7);
        let below_128 = summary.histogram.iter().find(|bucket| bucket.below_us == 128).unwrap();
        assert_eq!(below_128.count, 2);
        assert!(summary.max >= MAX_US);
    }
}
