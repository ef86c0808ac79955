//! Formats a node's latencies as percentiles and as bar charts on a 1, 2, 5, 10, … scale.

use std::fmt::Write;

use admin::{Bucket, Distribution, Distributions, LatencyReport};

use crate::output::text::{self, Table};

/// Length in characters of a bar that represents 100%.
const BAR_CHARS: f64 = 50.0;

/// The name, title and sample description of each histogram, in the order of the packet path.
const TITLES: [(&str, &str, &str); 6] = [
    ("rx_to_tx_ns", "rx to tx", "packets"),
    ("gate_ns", "in the gate", "packets"),
    ("link_rtt_ns", "link round trip", "batches"),
    ("poll_ns", "poll", "busy polls"),
    ("stall_ns", "stalls", "late polls"),
    ("batch_segments", "segments per poll", "polls with segments"),
];

/// Renders the totals of all workers and, if `per_core` is set, each worker separately.
pub fn render(report: &LatencyReport, per_core: bool) -> String {
    let age = text::duration_us(report.now_us.saturating_sub(report.since_us));
    let begin = if report.since_us == 0 { "node startup" } else { "the last reset" };
    let mut text = format!("recorded since {begin}, {age} ago\n");
    if report.untimed_packets > 0 {
        let count = text::count(report.untimed_packets);
        let _ = writeln!(
            text,
            "not included: {count} packets that the kernel forwarded, which the node cannot time"
        );
    }

    let workers = report.workers.len();
    let _ = match workers {
        1 => writeln!(text, "\n{}", render_all(&report.all)),
        _ => writeln!(text, "\ntotal of {workers} workers\n\n{}", render_all(&report.all)),
    };
    for worker in report.workers.iter().filter(|_| per_core) {
        let core = worker.core.map_or_else(String::new, |core| format!(" on core {core}"));
        let histograms = render_all(&worker.distributions);
        let _ = writeln!(text, "worker {}{core}\n\n{}", worker.index, histograms);
    }
    text.truncate(text.trim_end().len());
    text + "\n"
}

fn render_all(distributions: &Distributions) -> String {
    let known = TITLES.iter().filter_map(|(name, title, counted)| {
        let distribution = distributions.get(*name)?;
        Some(render_distribution(title, counted, unit_of(name), distribution))
    });
    known.collect::<Vec<_>>().join("\n")
}

/// Returns the value formatter for the unit suffix of a histogram's name.
fn unit_of(name: &str) -> fn(u64) -> String {
    if name.ends_with("_ns") { text::duration_ns } else { text::count }
}

fn render_distribution(
    title: &str,
    counted: &str,
    write: fn(u64) -> String,
    distribution: &Distribution,
) -> String {
    let Distribution { count, min, mean, max, p50, p90, p99, p99_9, p99_99, buckets } =
        distribution;
    if *count == 0 {
        return format!("{title}: no {counted}\n");
    }
    let mut text = format!("{title}: {} {counted}\n", text::count(*count));
    let mut table =
        Table::with_headings(&["min", "mean", "p50", "p90", "p99", "p99.9", "p99.99", "max"]);
    table.row([min, mean, p50, p90, p99, p99_9, p99_99, max].map(|value| write(*value)));
    text += &table.render(2);
    text += &bars(buckets, *count, write);
    text
}

fn bars(buckets: &[Bucket], total: u64, write: fn(u64) -> String) -> String {
    let mut table = Table::default();
    for (from, count) in steps(buckets) {
        let share = count as f64 / total as f64;
        // Round up so that rare values, which matter most, remain visible.
        let bar = "#".repeat((share * BAR_CHARS).ceil() as usize);
        let percent = format!("{:.3} %", share * 100.0);
        table.row([format!("from {}", write(from)), format!("{percent:>9}"), bar]);
    }
    table.render(2)
}

/// Regroups the buckets into steps of 1, 2, 5, 10, … Returns the lower bound and count of each step, including empty
/// steps between the first and the last.
fn steps(buckets: &[Bucket]) -> Vec<(u64, u64)> {
    let mut steps: Vec<(u64, u64)> = Vec::new();
    for bucket in buckets {
        let begin = step_of(bucket.from);
        while steps.last().is_some_and(|(last, _)| *last < begin) {
            let (last, _) = steps[steps.len() - 1];
            steps.push((step_after(last), 0));
        }
        match steps.last_mut() {
            Some((_, count)) => *count += bucket.count,
            None => steps.push((begin, bucket.count)),
        }
    }
    steps
}

/// Returns the largest step of the scale that does not exceed `value`.
fn step_of(value: u64) -> u64 {
    let Some(digits) = value.checked_ilog10() else { return 0 };
    let decade = 10_u64.pow(digits);
    match value / decade {
        1 => decade,
        2..5 => 2 * decade,
        _ => 5 * decade,
    }
}

/// Returns the next step of the scale.
fn step_after(step: u64) -> u64 {
    match step.checked_ilog10().map(|digits| (step, 10_u64.pow(digits))) {
        None => 1,
        Some((step, decade)) if step == 2 * decade => 5 * decade,
        Some((step, _)) => step.saturating_mul(2),
    }
}

#[cfg(test)]
mod tests {
    use admin::WorkerLatency;

    use super::*;

    fn bucket(from: u64, count: u64) -> Bucket {
        Bucket { from, to: from, count }
    }

    fn report() -> LatencyReport {
        let gate = Distribution {
            count: 1_000,
            min: 700,
            mean: 1_500,
            max: 12_000,
            p50: 1_250,
            p90: 1_900,
            p99: 1_990,
            p99_9: 12_000,
            p99_99: 12_000,
            buckets: vec![bucket(700, 9), bucket(1_250, 990), bucket(12_000, 1)],
        };
        let distributions: Distributions =
            [("gate_ns".to_owned(), gate), ("poll_ns".to_owned(), Distribution::default())].into();
        let worker =
            WorkerLatency { index: 0, core: Some(3), distributions: distributions.clone() };
        LatencyReport {
            untimed_packets: 0,
            now_us: 5_000_000,
            since_us: 0,
            all: distributions,
            workers: vec![worker],
        }
    }

    #[test]
    fn shows_percentiles_and_bars_for_rare_values() {
        let expected = "\
recorded since node startup, 5.0 s ago

in the gate: 1,000 packets
  min     mean     p50      p90      p99      p99.9    p99.99   max
  700 ns  1.50 us  1.25 us  1.90 us  1.99 us  12.0 us  12.0 us  12.0 us
  from 500 ns     0.900 %  #
  from 1.00 us   99.000 %  ##################################################
  from 2.00 us    0.000 %
  from 5.00 us    0.000 %
  from 10.0 us    0.100 %  #

poll: no busy polls
";
        assert_eq!(render(&report(), false), expected);
    }

    #[test]
    fn shows_each_core_on_request() {
        let text = render(&report(), true);
        assert!(text.contains("\nworker 0 on core 3\n\nin the gate: 1,000 packets\n"), "{text}");
        assert_eq!(text.matches("in the gate").count(), 2);
    }

    #[test]
    fn scale_covers_every_value() {
        assert_eq!([0, 1, 4, 5, 9, 10, 49, 99].map(step_of), [0, 1, 2, 5, 5, 10, 20, 50]);
        assert_eq!([0, 1, 2, 5, 10, 50].map(step_after), [1, 2, 5, 10, 20, 100]);
        assert_eq!(steps(&[bucket(0, 1), bucket(3, 2), bucket(4, 5)]), [(0, 1), (1, 0), (2, 7)]);
        assert_eq!(step_of(u64::MAX), 10_000_000_000_000_000_000);
    }
}
