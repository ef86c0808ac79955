//! Groups repeated runs and defines the metrics by which they are compared.

use crate::{
    report::{spread::Spread, table::Table, unit::Unit},
    result::{LatencySummary, RunResult},
};

/// Runs with the same command and label, which are repetitions of one measurement.
#[derive(Debug, Clone)]
pub struct Group<'a> {
    pub label: String,
    pub runs: Vec<&'a RunResult>,
}

/// Groups the results, in order of each group's first run.
pub fn groups(results: &[RunResult]) -> Vec<Group<'_>> {
    let mut groups: Vec<Group<'_>> = Vec::new();
    for run in results {
        let label = label_of(run);
        match groups.iter_mut().find(|g| g.label == label && g.runs[0].command == run.command) {
            Some(group) => group.runs.push(run),
            None => groups.push(Group { label, runs: vec![run] }),
        }
    }
    groups
}

/// Returns a run's label, or its command and backend if it has no label.
pub fn label_of(run: &RunResult) -> String {
    match run.label.trim() {
        "" => format!("{} over {}", run.command, run.backend),
        label => label.to_owned(),
    }
}

/// A metric that can be extracted from a run.
#[derive(Debug)]
pub struct Metric {
    pub name: &'static str,
    pub unit: Unit,
    /// `None` if neither direction is better.
    pub higher_is_better: Option<bool>,
    /// Returns the value for a run, or `None` if the run did not measure it.
    extract: Extract,
}

type Extract = fn(&RunResult) -> Option<f64>;

const fn rate(name: &'static str, unit: Unit, extract: Extract) -> Metric {
    Metric { name, unit, higher_is_better: Some(true), extract }
}

const fn delay(name: &'static str, extract: Extract) -> Metric {
    Metric { name, unit: Unit::Nanoseconds, higher_is_better: Some(false), extract }
}

pub const OFFERED: Metric = Metric {
    name: "offered",
    unit: Unit::PerSecond,
    higher_is_better: None,
    extract: |run| run.parameters["rate"].as_f64(),
};

/// All metrics that are compared, in column order.
const METRICS: [Metric; 15] = [
    rate("requests", Unit::PerSecond, |run| {
        (run.command != "bulk").then_some(run.requests_per_second)
    }),
    rate("throughput", Unit::BitsPerSecond, |run| Some(run.throughput_bps)),
    delay("mean", |run| Some(run.latency_ns.as_ref()?.mean)),
    delay("p50", |run| Some(run.latency_ns.as_ref()?.p50 as f64)),
    delay("p90", |run| Some(run.latency_ns.as_ref()?.p90 as f64)),
    delay("p99", |run| Some(run.latency_ns.as_ref()?.p99 as f64)),
    delay("p99.9", |run| Some(run.latency_ns.as_ref()?.p99_9 as f64)),
    delay("p99.99", |run| Some(run.latency_ns.as_ref()?.p99_99 as f64)),
    delay("max", |run| Some(run.latency_ns.as_ref()?.max as f64)),
    delay("median stall", |run| Some(run.stalls.as_ref()?.p50_us as f64 * 1e3)),
    delay("longest stall", |run| Some(run.stalls.as_ref()?.max_us as f64 * 1e3)),
    delay("rx to tx p50", |run| Some(of_primary(run, "rx_to_tx_ns")?.p50 as f64)),
    delay("rx to tx p99", |run| Some(of_primary(run, "rx_to_tx_ns")?.p99 as f64)),
    delay("in the gate p50", |run| Some(of_primary(run, "gate_ns")?.p50 as f64)),
    Metric {
        name: "segments per poll",
        unit: Unit::Count,
        higher_is_better: None,
        extract: |run| Some(of_primary(run, "batch_segments")?.mean),
    },
];

/// The metrics for tables of many runs, such as the steps of a sweep.
const BRIEF: [&str; 6] =
    ["requests", "throughput", "p50", "p99", "longest stall", "segments per poll"];
/// A summary of more groups has a row for each of them instead of a column.
const MAX_COLUMNS: usize = 5;

fn of_primary<'a>(run: &'a RunResult, histogram: &str) -> Option<&'a LatencySummary> {
    run.nodes.iter().find(|node| node.is_primary())?.histograms.get(histogram)
}

pub fn metrics(is_brief: bool) -> impl Iterator<Item = &'static Metric> {
    METRICS.iter().filter(move |metric| !is_brief || BRIEF.contains(&metric.name))
}

impl Group<'_> {
    /// Returns `metric` for each run that measured it.
    pub fn values(&self, metric: &Metric) -> Vec<f64> {
        self.runs.iter().filter_map(|run| (metric.extract)(run)).collect()
    }

    /// Returns the spread of `metric`, or `None` if no run in the group measured it.
    pub fn spread(&self, metric: &Metric) -> Option<Spread> {
        Spread::of(self.values(metric))
    }

    pub fn failures(&self) -> u64 {
        failures(self.runs.iter().copied())
    }

    /// Returns the label for a plot, which cannot show the failures elsewhere.
    pub fn legend(&self) -> String {
        match self.failures() {
            0 => self.label.clone(),
            count => format!("FAILED ({count}): {}", self.label),
        }
    }
}

pub fn failures<'a>(runs: impl IntoIterator<Item = &'a RunResult>) -> u64 {
    runs.into_iter().fold(0, |sum, run| sum.saturating_add(run.failure_count()))
}

/// Builds a table of the groups' failures, and of each metric that any group measured.
pub fn table(groups: &[Group<'_>]) -> Table {
    let is_brief = groups.len() > MAX_COLUMNS;
    let names = metrics(is_brief).map(|metric| metric.name);
    let mut table = Table::new(["run", "runs", "failures"].into_iter().chain(names));
    for group in groups {
        let cells = metrics(is_brief).map(|metric| {
            group.spread(metric).map_or_else(String::new, |spread| spread.format(metric.unit))
        });
        let head =
            [group.label.clone(), group.runs.len().to_string(), group.failures().to_string()];
        table.rows.push(head.into_iter().chain(cells).collect());
    }

    let table = table.without_empty_columns();
    if is_brief { table } else { table.transposed() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::fixtures;

    #[test]
    fn runs_are_grouped_by_label_and_command() {
        let mut results =
            ["solo", "pair", "solo", ""].map(|label| fixtures::run(label, 10)).to_vec();
        results[2].command = "crr".into();
        let labels: Vec<_> =
            groups(&results).into_iter().map(|g| (g.label, g.runs.len())).collect();
        let expected = [("solo", 1), ("pair", 1), ("solo", 1), ("rpc over memif", 1)];
        assert_eq!(labels, expected.map(|(label, runs)| (label.to_owned(), runs)));
    }

    #[test]
    fn table_omits_unmeasured_columns() {
        let mut run = fixtures::run("flood", 10);
        run.command = "bulk".into();
        run.latency_ns = None;
        run.stalls = None;
        let results = [run];
        assert_eq!(
            table(&groups(&results)).transposed().header,
            ["run", "runs", "failures", "throughput"]
        );
    }

    #[test]
    fn unresponsive_target_shows_zero_requests() {
        let mut run = fixtures::run("dead", 10);
        run.requests_per_second = 0.0;
        let results = [run];
        assert_eq!(table(&groups(&results)).rows[2], ["requests", "0 /s"]);
    }
}
