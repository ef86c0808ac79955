//! The verdict, findings and table of a sweep, which the terminal and the HTML report share.

use super::{Run, Sweep};
use crate::report::{table::Table, unit::Unit};

/// A step is sustained if it achieves this fraction of its offered load.
const SUSTAINED: f64 = 0.98;

impl Sweep {
    /// Returns the summary for the terminal.
    pub fn text(&self) -> String {
        // The notes of the other runs only repeat the overload that the table shows.
        let failed = self.runs.iter().filter(|run| !run.result.failures.is_empty());
        let lines =
            [failed.flat_map(Run::notes).collect(), self.findings(), self.verdict()].concat();
        format!("{}\n{}\n", self.table().to_text(), lines.join("\n"))
    }

    /// Returns the verdict, with one line per failure.
    pub(super) fn verdict(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for run in &self.runs {
            let failures = run.result.failures.iter();
            lines.extend(
                failures.map(|f| format!("FAILED: {}: {} x {}", run.name, f.count, f.text)),
            );
        }
        lines.extend(self.error.iter().map(|error| format!("FAILED: {error}")));
        if self.interrupted {
            lines.push("INCOMPLETE: The sweep was interrupted, so the results are partial.".into());
        } else if lines.is_empty() {
            lines.push("PASSED: No connection was lost, and every response was correct.".into());
        }
        lines
    }

    pub(super) fn findings(&self) -> Vec<String> {
        let rate = |rate| Unit::PerSecond.format(rate);
        let maximum = self.runs.first().map_or(0.0, |run| run.result.requests_per_second);
        let sustained = self.steps().filter(|(offered, run)| {
            run.failures.is_empty() && run.requests_per_second >= offered * SUSTAINED
        });
        let sustained = sustained.last().and_then(|(offered, run)| {
            let p99 = Unit::Nanoseconds.format(run.latency_ns.as_ref()?.p99 as f64);
            Some(format!("{} with a p99 latency of {p99}", rate(offered)))
        });
        let lost: u64 = self.runs.iter().map(Run::lost).sum();
        vec![
            format!("Closed-loop maximum: {}", rate(maximum)),
            format!("Highest sustained step: {}", sustained.as_deref().unwrap_or("none")),
            format!("Failover pause: {}", self.pause()),
            format!("Connections lost: {lost}"),
        ]
    }

    fn pause(&self) -> String {
        let killed = self.failover().and_then(|run| Some((run, run.result.marks.first()?)));
        let Some((run, kill)) = killed else {
            let reason =
                if self.has_kill { "the sweep ended early" } else { "--kill was not given" };
            return format!("not measured; the kill was skipped because {reason}");
        };
        let Some(pause_us) = run.pause_us() else {
            return "not measured, because no connection survived".to_owned();
        };
        // The baseline shows whether the pause stands out from ordinary jitter.
        let before =
            run.result.timeline.iter().filter(|step| step.at_us + step.span_us <= kill.at_us);
        let time = |us: u64| Unit::Nanoseconds.format(us as f64 * 1e3);
        match before.filter_map(|step| step.longest_stall_us).max() {
            Some(us) => format!("{} (longest stall before the kill: {})", time(pause_us), time(us)),
            None => time(pause_us),
        }
    }

    pub(super) fn table(&self) -> Table {
        let mut table =
            Table::new(["run", "offered", "achieved", "p50", "p99", "p99.9", "max", "lost"]);
        for run in &self.runs {
            let cell =
                |unit: Unit, value: Option<f64>| value.map_or("-".into(), |v| unit.format(v));
            let rates = [run.stage.offered(), Some(run.result.requests_per_second)];
            let latencies = run.result.latency_ns.as_ref().map(|l| [l.p50, l.p99, l.p99_9, l.max]);
            let mut row = vec![run.name.clone()];
            row.extend(rates.map(|rate| cell(Unit::PerSecond, rate)));
            row.extend((0..4).map(|at| cell(Unit::Nanoseconds, latencies.map(|l| l[at] as f64))));
            row.push(run.lost().to_string());
            table.rows.push(row);
        }
        table
    }
}
