//! The verdict of a run, as text or JSON.

use std::fmt::Write as _;
use std::process::ExitCode;

use serde::Serialize;

use crate::cli::EXIT_FAILURE;
use crate::clock::Clock;
use crate::connection::{Failure, Record};
use crate::latency::{Bucket, Summary};
use crate::stall::Gap;

/// If a run has more connections than this, only the failed ones are listed.
const MAX_LISTED: usize = 1000;

/// The result of a probe run. Durations are in microseconds, and timestamps are in Unix time.
#[derive(Debug, Serialize)]
pub struct Verdict {
    /// Name of the subcommand.
    pub command: &'static str,
    /// Whether all data was correct and no connection was reset or left unfinished.
    pub ok: bool,
    /// Address and port of the service, or a description of the data source.
    pub target: String,
    /// Start time of the run.
    pub started_unix_us: u64,
    /// Duration of the run.
    pub duration_us: u64,
    /// Total number of connections.
    pub connections: usize,
    /// Number of connections that completed successfully.
    pub alive: usize,
    /// Number of connections that the peer reset.
    pub resets: usize,
    /// Number of connections that failed for any other reason.
    pub errors: usize,
    /// Number of bytes verified, or acknowledged by the peer.
    pub bytes: u64,
    /// Average rate of `bytes` over the whole run, in bit/s.
    pub throughput_bps: f64,
    /// The longest stall of any connection.
    pub longest_gap_us: u64,
    /// Start time of the longest stall.
    pub longest_gap_at_unix_us: u64,
    /// Latencies, if the command measures any.
    pub latency_us: Option<Summary>,
    /// Per-connection results. With more than 1000 connections, only the failed ones are included.
    pub per_connection: Vec<ConnectionVerdict>,
}

/// The outcome of one connection.
#[derive(Debug, Serialize)]
pub struct ConnectionVerdict {
    /// Local address and port.
    pub local: Option<String>,
    /// Number of bytes verified, or acknowledged by the peer.
    pub bytes: u64,
    /// 1 if the peer reset the connection, otherwise 0.
    pub resets: u32,
    /// 1 if the connection failed for any other reason, otherwise 0.
    pub errors: u32,
    /// Length of the connection's longest stall.
    pub longest_gap_us: u64,
    /// Start time of the longest stall.
    pub longest_gap_at_unix_us: u64,
    /// Start time and length of each stall selected by `--list-gaps`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gaps_us: Vec<(u64, u64)>,
    /// Time at which the connection was opened.
    pub opened_unix_us: Option<u64>,
    /// Time at which the connection ended.
    pub ended_unix_us: Option<u64>,
    /// The reason for the failure, if any.
    pub failure: Option<String>,
}

impl Verdict {
    /// Summarizes the records of a completed run.
    pub fn of(
        command: &'static str,
        target: String,
        clock: Clock,
        records: &[&Record],
        latency_us: Option<Summary>,
    ) -> Verdict {
        let now_us = clock.now_us();
        let failures = || records.iter().filter_map(|record| record.failure.as_ref());
        let failed = failures().count();
        let resets = failures().filter(|failure| **failure == Failure::Reset).count();
        let bytes = records.iter().map(|record| record.bytes).sum();
        let gap = records.iter().map(|record| longest(record, now_us));
        let gap = gap.max_by_key(|gap| gap.length_us).unwrap_or_default();
        let listed =
            records.iter().filter(|record| records.len() <= MAX_LISTED || record.failure.is_some());
        Verdict {
            command,
            ok: failed == 0,
            target,
            started_unix_us: clock.unix_us(0),
            duration_us: now_us,
            connections: records.len(),
            alive: records.len() - failed,
            resets,
            errors: failed - resets,
            bytes,
            throughput_bps: bytes as f64 * 8e6 / now_us.max(1) as f64,
            longest_gap_us: gap.length_us,
            longest_gap_at_unix_us: clock.unix_us(gap.start_us),
            latency_us,
            per_connection: listed.map(|r| ConnectionVerdict::of(r, clock, now_us)).collect(),
        }
    }

    /// Prints the verdict to standard output and returns the corresponding exit code.
    ///
    /// # Errors
    /// Fails if standard output cannot be written.
    pub fn report(&self, json: bool) -> anyhow::Result<ExitCode> {
        let text = if json { serde_json::to_string(self)? + "\n" } else { self.text() };
        crate::output::print(text.as_bytes())?;
        Ok(if self.ok { ExitCode::SUCCESS } else { ExitCode::from(EXIT_FAILURE) })
    }

    fn text(&self) -> String {
        let mut text = String::new();
        let verdict = if self.ok { "OK" } else { "FAILED" };
        let _ = writeln!(
            text,
            "{} {}: {verdict}; {} connections, {} failed ({} reset)",
            self.command,
            self.target,
            self.connections,
            self.resets + self.errors,
            self.resets,
        );
        let _ = writeln!(
            text,
            "{} bytes in {:.2} s, {:.2} Mbit/s; longest stall {:.1} ms",
            self.bytes,
            self.duration_us as f64 / 1e6,
            self.throughput_bps / 1e6,
            self.longest_gap_us as f64 / 1e3,
        );
        if let Some(latency) = &self.latency_us {
            write_latency(&mut text, latency);
        }
        for connection in self.per_connection.iter().filter(|c| c.failure.is_some()).take(10) {
            let local = connection.local.as_deref().unwrap_or("never connected");
            let failure = connection.failure.as_deref().unwrap_or_default();
            let _ = writeln!(text, "failed: {local} after {} bytes: {failure}", connection.bytes);
        }
        text
    }
}

impl ConnectionVerdict {
    fn of(record: &Record, clock: Clock, now_us: u64) -> ConnectionVerdict {
        let gap = longest(record, now_us);
        let reset = record.failure == Some(Failure::Reset);
        let unix = |at_us: Option<u64>| at_us.map(|at_us| clock.unix_us(at_us));
        let listed = record.stall.listed.iter();
        ConnectionVerdict {
            local: record.local.map(|local| local.to_string()),
            bytes: record.bytes,
            resets: reset.into(),
            errors: (record.failure.is_some() && !reset).into(),
            longest_gap_us: gap.length_us,
            longest_gap_at_unix_us: clock.unix_us(gap.start_us),
            gaps_us: listed.map(|gap| (clock.unix_us(gap.start_us), gap.length_us)).collect(),
            opened_unix_us: unix(record.opened_us),
            ended_unix_us: unix(record.ended_us),
            failure: record.failure.as_ref().map(ToString::to_string),
        }
    }
}

/// Returns a connection's longest stall. A failed connection's stall ends at the time of the failure.
fn longest(record: &Record, now_us: u64) -> Gap {
    record.stall.longest(record.ended_us.unwrap_or(now_us))
}

fn write_latency(text: &mut String, latency: &Summary) {
    let Summary { count, min, p50, p90, p99, p99_9, max, .. } = latency;
    let _ = writeln!(
        text,
        "latency ({count} samples): min {min} us, p50 {p50} us, p90 {p90} us, p99 {p99} us, p99.9 {p99_9} us, max \
         {max} us",
    );
    let max_count = latency.histogram.iter().map(|bucket| bucket.count).max().unwrap_or(1);
    for Bucket { below_us, count } in &latency.histogram {
        // Draw at least one character, since the rare high latencies matter most.
        let width = usize::try_from(count * 50 / max_count).unwrap_or(0).max(1);
        let _ = writeln!(text, "  < {below_us:>10} us {count:>9}  {}", "#".repeat(width));
    }
}
