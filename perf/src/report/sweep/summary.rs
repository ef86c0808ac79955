//! The verdict and the findings of a sweep, which the terminal and the HTML report share.

use super::{Run, Series, Sweep, Takeover};
use crate::report::{problems, table::lines, unit::Unit};
use crate::result::RunResult;

impl Sweep {
    /// Returns the summary for the terminal, which ends with the most important parts.
    pub fn text(&self) -> String {
        // The notes of the other runs only repeat the overload that the tables show.
        let failed = self.runs.iter().filter(|run| !run.result.failures.is_empty());
        let notes = failed.flat_map(Run::notes).collect();
        let conclusion = [notes, self.findings(), self.caveats(), self.verdict()].concat();

        let mut parts = vec![lines(&self.setup()), self.load_table().to_text()];
        parts.extend(self.series().iter().map(|series| series.table().to_text()));
        parts.extend([self.rates_table().to_text(), lines(&conclusion)]);
        parts.join("\n")
    }

    fn named_results(&self) -> Vec<(String, &RunResult)> {
        self.runs.iter().map(|run| (run.name.clone(), &run.result)).collect()
    }

    pub(super) fn caveats(&self) -> Vec<String> {
        let mut caveats = problems::caveats(&self.named_results());
        caveats.extend(self.runs.iter().filter(|run| run.was_behind_at_kill()).map(|run| {
            format!(
                "WARNING: {}: The load was already behind before the kill, so the latencies are mostly time in \
                 the generator's queue. Lower the highest of --rates.",
                run.name
            )
        }));
        caveats
    }

    /// Returns the verdict, with one line per failure.
    pub(super) fn verdict(&self) -> Vec<String> {
        let mut lines = problems::failures(&self.named_results());
        if self.interrupted {
            lines.push("INCOMPLETE: The sweep was interrupted, so the results are partial.".into());
        } else if lines.is_empty() {
            lines.push("PASSED: No connection was lost, and every response was correct.".into());
        }
        lines
    }

    pub(super) fn findings(&self) -> Vec<String> {
        let mut findings = Vec::new();
        for series in self.series() {
            findings.extend(series.findings(self.has_kill));
        }
        let lost: u64 = self.runs.iter().map(Run::lost).sum();
        findings.push(format!("Connections lost: {lost}"));
        findings
    }
}

impl Series<'_> {
    fn findings(&self, has_kill: bool) -> [String; 3] {
        let rate = |rate| format!("{} requests/s", Unit::Count.format(rate));
        let sustained = self.steps().filter(|(_, run)| run.is_sustained() == Some(true));
        let sustained = sustained.last().and_then(|(offered, run)| {
            let p99 = Unit::Nanoseconds.format(run.result.latency_ns.as_ref()?.p99 as f64);
            Some(format!("{} with a p99 latency of {p99}", rate(offered)))
        });

        [
            ("Closed-loop maximum", rate(self.runs[0].result.requests_per_second)),
            ("Highest sustained step", sustained.unwrap_or_else(|| "none".to_owned())),
            ("Failover pause", self.pause(has_kill)),
        ]
        .map(|(title, finding)| format!("{}: {finding}", self.title(title)))
    }

    fn pause(&self, has_kill: bool) -> String {
        let Some(run) = self.failover().filter(|run| !run.result.marks.is_empty()) else {
            let reason = if has_kill { "the sweep ended early" } else { "--kill was not given" };
            return format!("not measured; the kill was skipped because {reason}");
        };
        let change = match &run.takeover {
            Takeover::Verified(change) => change,
            Takeover::Unknown => "no --node has verified a change of the primary",
            Takeover::Missing => {
                return "not measured, because no failover was observed".to_owned();
            }
        };
        let Some(pause_us) = run.pause_us() else {
            return "not measured, because no connection survived".to_owned();
        };

        let time = |us: u64| Unit::Nanoseconds.format(us as f64 * 1e3);
        let baseline = run.result.baseline_stall_us();
        let baseline = baseline.map(|us| format!(" (longest stall before the kill: {})", time(us)));
        format!("{}{}; {change}", time(pause_us), baseline.unwrap_or_default())
    }
}
