//! Latency statistics of the admin API.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Distributions by name. Each name ends with the unit of its values. Any release may add new ones.
pub type Distributions = BTreeMap<String, Distribution>;

/// The period that a [`LatencyReport`] covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LatencyPeriod {
    SinceStart,
    SinceReset,
    /// Like `SinceReset`, and the next period begins now.
    UntilReset,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencyReport {
    /// Current time on the node's monotonic clock.
    pub now_us: u64,
    /// Start of the recording on the same clock, or 0 if it began at node startup.
    pub since_us: u64,
    /// The distributions aggregated over all workers.
    pub all: Distributions,
    pub workers: Vec<WorkerLatency>,
    /// The packets that the kernel's fast path has forwarded. No histogram includes them.
    #[serde(default)]
    pub untimed_packets: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLatency {
    pub index: u16,
    pub core: Option<u32>,
    pub distributions: Distributions,
}

/// A histogram. Values are accurate to 1%, and are all 0 if `count` is 0.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Distribution {
    pub count: u64,
    pub min: u64,
    pub mean: u64,
    pub max: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
    pub p99_99: u64,
    /// The non-empty buckets, in ascending order.
    pub buckets: Vec<Bucket>,
}

/// A histogram bucket for the values from `from` to `to`, inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bucket {
    pub from: u64,
    pub to: u64,
    pub count: u64,
}
