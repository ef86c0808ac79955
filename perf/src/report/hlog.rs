//! Writes latencies as an `HdrHistogram` interval log, which standard tools can read.

use std::{
    collections::HashSet,
    io::Write,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::anyhow;
use hdrhistogram::{
    Histogram,
    serialization::{
        V2DeflateSerializer,
        interval_log::{IntervalLogWriterBuilder, Tag},
    },
};

use super::group;
use crate::result::RunResult;

/// The latencies of one time interval.
#[derive(Debug, Clone)]
pub struct Entry {
    /// The run's label, written as the tag.
    pub label: String,
    /// Start time, in microseconds since the Unix epoch.
    pub started_unix_us: u64,
    pub span_us: u64,
    pub latency_ns: Histogram<u64>,
}

/// Writes a log of `entries`, sorted by time. Each line of `comments` is added to its header.
///
/// The third column, the maximum value, is in milliseconds, as standard tools expect. The histograms are in
/// nanoseconds.
///
/// # Errors
/// Fails if writing to `out` fails or there are no entries.
pub fn write(out: &mut impl Write, mut entries: Vec<Entry>, comments: &str) -> anyhow::Result<()> {
    entries.sort_by_key(|entry| entry.started_unix_us);
    let Some(first) = entries.first() else {
        return Err(anyhow!("cannot write the histogram log: no latency was measured"));
    };
    let base_us = first.started_unix_us;
    let start = UNIX_EPOCH.checked_add(Duration::from_micros(base_us)).ok_or_else(|| {
        anyhow!("start time of the run is out of range: {base_us} us since the Unix epoch")
    })?;
    let labels: HashSet<&str> = entries.iter().map(|entry| entry.label.as_str()).collect();
    let tagged = labels.len() > 1;
    let mut serializer = V2DeflateSerializer::new();
    let mut builder = IntervalLogWriterBuilder::new();
    builder
        .add_comment("[Logged with holdfast-perf; histograms in nanoseconds]")
        .add_comment("[Histogram log format version 1.3]");
    for comment in comments.lines() {
        builder.add_comment(&format!("[{comment}]"));
    }
    let mut log = builder
        .with_start_time(start)
        .with_base_time(start)
        .with_max_value_divisor(1e6)
        .begin_log_with(out, &mut serializer)?;
    for entry in &entries {
        let tag = tag_of(&entry.label);
        let offset = Duration::from_micros(entry.started_unix_us - base_us);
        let span = Duration::from_micros(entry.span_us);
        let tag = if tagged { Tag::new(&tag) } else { None };
        log.write_histogram(&entry.latency_ns, offset, span, tag)
            .map_err(|error| anyhow!("cannot write the histogram log: {error}"))?;
    }
    Ok(())
}

/// Returns one entry, covering the whole run, for each result that has latencies.
///
/// # Errors
/// Fails if a histogram in the results is corrupt.
pub fn entries(results: &[RunResult]) -> anyhow::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for run in results {
        let Some(latency) = &run.latency_ns else { continue };
        entries.push(Entry {
            label: group::label_of(run),
            started_unix_us: run.started_unix_us,
            span_us: run.duration_us,
            latency_ns: latency.histogram()?,
        });
    }
    Ok(entries)
}

/// Converts a label to a tag by replacing the characters that the format forbids.
fn tag_of(label: &str) -> String {
    let allowed = |ch: char| ch != ',' && !ch.is_whitespace() && !ch.is_control();
    label.chars().map(|ch| if allowed(ch) { ch } else { '_' }).collect()
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    use hdrhistogram::serialization::{
        Deserializer,
        interval_log::{IntervalLogIterator, LogEntry},
    };

    use super::*;
    use crate::report::fixtures;

    #[test]
    fn log_round_trips_with_order_tags_and_counts() {
        let mut late = fixtures::run("two words, comma", 30);
        late.started_unix_us += 2_500_000;
        let early = fixtures::run("solo", 10);
        let mut log = Vec::new();
        write(&mut log, entries(&[late, early.clone()]).unwrap(), "FAILED\n").unwrap();

        let lines: Vec<_> = IntervalLogIterator::new(&log)
            .filter_map(|entry| match entry.unwrap() {
                LogEntry::Interval(line) => Some(line),
                _ => None,
            })
            .collect();
        let tags: Vec<_> = lines.iter().map(|line| line.tag().unwrap().as_str()).collect();
        assert_eq!(tags, ["solo", "two_words__comma"]);
        assert_eq!(lines[1].start_timestamp().as_millis(), 2_500);
        let packed = STANDARD.decode(lines[0].encoded_histogram()).unwrap();
        let read: Histogram<u64> = Deserializer::new().deserialize(&mut &packed[..]).unwrap();
        assert_eq!(read, early.latency_ns.unwrap().histogram().unwrap());
        assert!((lines[0].max() - read.max() as f64 / 1e6).abs() < 0.001);
    }

    #[test]
    fn missing_latency_is_an_error_and_writes_nothing() {
        let mut run = fixtures::run("bulk", 1);
        run.latency_ns = None;
        let mut log = Vec::new();
        let error = write(&mut log, entries(&[run]).unwrap(), "").unwrap_err();
        assert!(error.to_string().contains("no latency was measured"), "{error}");
        assert!(log.is_empty());
    }
}
