//! The result of a run. This is the schema that `--json` writes and `report` reads.
//!
//! Field names include their units. A value that was not measured is `null`, never zero. Fields may be added without
//! changing [`SCHEMA`], but removing a field or changing its meaning requires a new version.

pub mod limit;
pub mod machine;

use std::{collections::BTreeMap, fs, path::Path, str};

use anyhow::{Context, bail};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use hdrhistogram::{
    Histogram,
    serialization::{Deserializer, Serializer, V2DeflateSerializer},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use crate::result::limit::Limit;
pub use crate::result::machine::Machine;

/// Version of the result format that this program writes and reads.
pub const SCHEMA: u32 = 1;

/// The result of running one workload against one target.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RunResult {
    /// [`SCHEMA`] version of the program that wrote the result.
    pub schema: u32,
    /// Version of the program that wrote the result.
    pub version: String,
    /// The machine on which the generator ran.
    pub machine: Machine,
    /// The user's name for the run, shown in legends and tables.
    pub label: String,
    /// Name of the subcommand: `rpc`, `bulk`, `crr` or `idle`. A sweep also has `packets`.
    pub command: String,
    /// Either `kernel` or the name of the hardware profile, such as `memif` or `af_packet`.
    pub backend: String,
    /// The options of the run, with one JSON field per option.
    pub parameters: Value,
    /// Start time, in microseconds since the Unix epoch.
    pub started_unix_us: u64,
    /// Duration of the measurement, excluding ramp-up.
    pub duration_us: u64,
    pub connections: Connections,
    /// Number of completed requests. Counts complete cycles for `crr`, and is zero for `bulk`.
    pub requests: u64,
    /// Payload bytes sent.
    pub bytes_up: u64,
    /// Payload bytes received.
    pub bytes_down: u64,
    pub requests_per_second: f64,
    /// Combined payload throughput of both directions, in bits per second.
    pub throughput_bps: f64,
    pub latency_ns: Option<LatencySummary>,
    /// Steps of equal length in chronological order. The last step may be shorter.
    pub timeline: Vec<Interval>,
    /// Longest time without progress per connection. Only `failover` measures this.
    pub stalls: Option<StallSummary>,
    /// Events that affected the target during the run, in chronological order.
    pub marks: Vec<Mark>,
    /// Failures, with one entry per kind. Empty if the run had no errors.
    pub failures: Vec<Failures>,
    /// Only `--node` measures this. The nodes record nothing for a failover.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeResult>,
    #[serde(default)]
    pub generator: Option<GeneratorLoad>,
    /// What kept the rate from being higher. Only `sweep` sets this, unless a run sustains its offered load.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limited_by: Option<Limit>,
}

/// The load of the generator during a run.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct GeneratorLoad {
    pub threads: u16,
    /// The time in which the busiest thread was not waiting.
    pub busy_ns: u64,
    /// The most by which any thread missed a deadline.
    pub late_ns: u64,
    /// The fraction of the time in which the cores of the generator's machine were busy with any program.
    pub machine_busy: Option<f64>,
}

/// What a Holdfast node recorded during a run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeResult {
    pub name: String,
    /// The role at the end of the run.
    pub role: String,
    /// The driver of the LAN port, if the node reports it.
    pub driver: Option<String>,
    /// The histograms that have samples. Each name ends with the unit of its values.
    pub histograms: BTreeMap<String, LatencySummary>,
    /// The packets that the kernel forwarded, which no histogram includes.
    pub untimed_packets: u64,
    pub version: Option<String>,
    /// How the node was compiled: `debug`, `release` or `pgo`.
    pub build: Option<String>,
    pub detection_timeout_ms: Option<u64>,
    /// Whether the cluster was in sync, and kept its roles, during the whole run.
    pub stayed_in_sync: Option<bool>,
    /// The total duration of each worker's busy polls.
    pub busy_ns: Vec<u64>,
    /// The packets that the node received on the service LAN. A GSO segment counts as one.
    pub packets: Option<u64>,
    /// The output of `holdfast status --settings`, which has no credentials. Only a sweep's first run has it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
}

/// Connection outcomes of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connections {
    /// Number of connections requested. For `crr`, the number attempted.
    pub asked: u64,
    /// Number of connections established.
    pub opened: u64,
    /// Number of connections still established at the end of the run.
    pub alive: u64,
    /// Number of connections reset by the peer.
    pub resets: u64,
    /// Number of connections that failed for any other reason, such as a refusal, a timeout or corrupted data.
    pub errors: u64,
}

/// Request latencies in nanoseconds. In an open loop, they are measured from the intended send time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LatencySummary {
    pub count: u64,
    pub min: u64,
    pub mean: f64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
    pub p99_99: u64,
    pub max: u64,
    /// The full histogram in compressed `HdrHistogram` V2 format, encoded as base64.
    pub hdr: String,
}

impl LatencySummary {
    /// Summarizes a histogram of nanosecond values. Returns `None` if it is empty.
    ///
    /// # Errors
    /// Fails if the histogram cannot be encoded, because memory runs out or a count exceeds 2^63.
    pub fn of(histogram: &Histogram<u64>) -> anyhow::Result<Option<Self>> {
        if histogram.is_empty() {
            return Ok(None);
        }
        let mut packed = Vec::new();
        V2DeflateSerializer::new()
            .serialize(histogram, &mut packed)
            .context("cannot encode the latency histogram")?;
        Ok(Some(Self {
            count: histogram.len(),
            min: histogram.min(),
            mean: histogram.mean(),
            p50: histogram.value_at_quantile(0.5),
            p90: histogram.value_at_quantile(0.9),
            p99: histogram.value_at_quantile(0.99),
            p99_9: histogram.value_at_quantile(0.999),
            p99_99: histogram.value_at_quantile(0.9999),
            max: histogram.max(),
            hdr: BASE64.encode(packed),
        }))
    }

    /// Decodes the histogram from which this summary was computed.
    ///
    /// # Errors
    /// Fails if `hdr` is not a base64-encoded V2 histogram.
    pub fn histogram(&self) -> anyhow::Result<Histogram<u64>> {
        let packed = BASE64.decode(&self.hdr).context("invalid latency_ns.hdr: expected base64")?;
        Deserializer::new()
            .deserialize(&mut packed.as_slice())
            .context("invalid latency_ns.hdr: expected an HdrHistogram in V2 format")
    }
}

/// One step of the timeline.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interval {
    /// Start of the step, relative to the start of the run.
    pub at_us: u64,
    /// Length of the step.
    pub span_us: u64,
    /// Number of requests completed during the step.
    pub requests: u64,
    /// Payload bytes in both directions.
    pub bytes: u64,
    /// Median latency of the requests completed during the step, or `None` if there were none.
    pub p50_ns: Option<u64>,
    pub p99_ns: Option<u64>,
    pub max_ns: Option<u64>,
    /// Longest time without progress observed during the step on any connection with pending work.
    pub longest_stall_us: Option<u64>,
}

/// Distribution of each connection's longest time without progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StallSummary {
    /// Number of connections included.
    pub count: u64,
    pub p50_us: u64,
    pub p90_us: u64,
    pub p99_us: u64,
    pub max_us: u64,
    /// The non-empty buckets, in ascending order.
    pub buckets: Vec<Bucket>,
}

/// The number of connections whose longest stall exceeds the previous bucket's bound and is at most `up_to_us`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bucket {
    pub up_to_us: u64,
    pub count: u64,
}

impl StallSummary {
    /// Summarizes a histogram with one value per connection, in microseconds. Bucket bounds start at 1 ms and double.
    /// Returns `None` if the histogram is empty.
    pub fn of(histogram: &Histogram<u64>) -> Option<Self> {
        if histogram.is_empty() {
            return None;
        }
        let mut buckets: Vec<Bucket> = Vec::new();
        let mut up_to_us = 1_000;
        for step in histogram.iter_recorded() {
            while step.value_iterated_to() > up_to_us {
                up_to_us *= 2;
            }
            match buckets.last_mut() {
                Some(last) if last.up_to_us == up_to_us => last.count += step.count_at_value(),
                _ => buckets.push(Bucket { up_to_us, count: step.count_at_value() }),
            }
        }
        Some(Self {
            count: histogram.len(),
            p50_us: histogram.value_at_quantile(0.5),
            p90_us: histogram.value_at_quantile(0.9),
            p99_us: histogram.value_at_quantile(0.99),
            max_us: histogram.max(),
            buckets,
        })
    }
}

/// An event that affected the target, such as the `failover` command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Time of the event, relative to the start of the run.
    pub at_us: u64,
    pub label: String,
}

/// The description and count of one kind of failure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failures {
    pub text: String,
    pub count: u64,
}

impl NodeResult {
    pub fn is_primary(&self) -> bool {
        self.role == "primary"
    }
}

impl RunResult {
    /// Creates the result of a run on this machine that has measured nothing.
    ///
    /// # Errors
    /// Fails if the machine cannot be identified.
    pub fn new(
        label: String,
        command: &str,
        backend: &str,
        parameters: Value,
    ) -> anyhow::Result<Self> {
        Ok(RunResult {
            schema: SCHEMA,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            machine: Machine::read()?,
            label,
            command: command.to_owned(),
            backend: backend.to_owned(),
            parameters,
            started_unix_us: 0,
            duration_us: 0,
            connections: Connections::default(),
            requests: 0,
            bytes_up: 0,
            bytes_down: 0,
            requests_per_second: 0.0,
            throughput_bps: 0.0,
            latency_ns: None,
            timeline: Vec::new(),
            stalls: None,
            marks: Vec::new(),
            failures: Vec::new(),
            nodes: Vec::new(),
            generator: None,
            limited_by: None,
        })
    }

    /// Records a failure of the run as a whole.
    pub fn fail(&mut self, text: impl Into<String>) {
        self.failures.push(Failures { text: text.into(), count: 1 });
    }

    pub fn failure_count(&self) -> u64 {
        self.failures.iter().fold(0, |sum, failure| sum.saturating_add(failure.count))
    }

    /// Returns the steps of the timeline that ended before the fault command started.
    pub fn before_fault(&self) -> impl Iterator<Item = &Interval> {
        let fault_us = self.marks.first().map_or(0, |mark| mark.at_us);
        self.timeline.iter().filter(move |step| step.at_us + step.span_us <= fault_us)
    }

    /// Returns the longest stall before the fault command, which shows whether a pause stands out from ordinary jitter.
    pub fn baseline_stall_us(&self) -> Option<u64> {
        self.before_fault().filter_map(|step| step.longest_stall_us).max()
    }

    /// Reads a file that contains one result or an array of results.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is not JSON, contains no result, or has a different [`SCHEMA`] version.
    pub fn read_file(path: &Path) -> anyhow::Result<Vec<Self>> {
        let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        Self::read(&bytes).with_context(|| format!("invalid result file {}", path.display()))
    }

    fn read(bytes: &[u8]) -> anyhow::Result<Vec<Self>> {
        let text = str::from_utf8(bytes).context("invalid UTF-8")?;
        let json: Value = serde_json::from_str(text).context("invalid JSON")?;
        let items = match json {
            Value::Array(items) => items,
            one => vec![one],
        };
        if items.is_empty() {
            bail!("empty list: expected at least one result");
        }
        items.into_iter().map(Self::from_json).collect()
    }

    fn from_json(json: Value) -> anyhow::Result<Self> {
        match json.get("schema") {
            Some(schema) if *schema == SCHEMA => {}
            Some(schema) => bail!(
                "unsupported schema {schema}: expected {SCHEMA}; use the version of holdfast-perf that wrote the \
                 file, or repeat the run"
            ),
            None => {
                bail!("missing field `schema`: expected a file written by `holdfast-perf --json`")
            }
        }
        serde_json::from_value(json).context("a field is missing or has the wrong type")
    }
}

#[cfg(test)]
mod tests;
