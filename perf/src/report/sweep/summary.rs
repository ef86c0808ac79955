//! The verdict and the findings of a sweep, which the terminal and the HTML report share.

use super::{Run, Sweep, Takeover};
use crate::report::unit::Unit;

impl Sweep {
    /// Returns the summary for the terminal, which ends with the most important parts.
    pub fn text(&self) -> String {
        // The notes of the other runs only repeat the overload that the tables show.
        let failed = self.runs.iter().filter(|run| !run.result.failures.is_empty());
        let notes = failed.flat_map(Run::notes).collect();
        let lines = [notes, self.findings(), self.caveats(), self.verdict()].concat();

        let tables = [self.load_table(), self.steps_table(), self.rates_table()];
        let tables = tables.map(|table| table.to_text()).join("\n");
        format!("{}\n\n{tables}\n{}\n", self.setup().join("\n"), lines.join("\n"))
    }

    /// Returns the warnings about figures that do not describe a replicating cluster at full speed.
    pub(super) fn caveats(&self) -> Vec<String> {
        let mut caveats = Vec::new();
        let mut nodes = self.runs.iter().flat_map(|run| &run.result.nodes);
        if nodes.any(|node| node.build.as_deref() == Some("debug")) {
            caveats.push("WARNING: A node is a debug build, which is several times slower.".into());
        }

        let is_unprotected =
            |run: &&Run| run.result.nodes.iter().any(|node| node.stayed_in_sync == Some(false));
        let names: Vec<&str> =
            self.runs.iter().filter(is_unprotected).map(|run| &*run.name).collect();
        if !names.is_empty() {
            caveats.push(format!(
                "WARNING: No backup was in sync, or the roles changed, during: {}. On busy cores, \
                 raise the detection timeout.",
                names.join(", ")
            ));
        }
        caveats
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
        let rate = |rate| format!("{} requests/s", Unit::Count.format(rate));
        let maximum = self.runs.first().map_or(0.0, |run| run.result.requests_per_second);
        let sustained = self
            .steps()
            .filter(|(_, run)| run.result.failures.is_empty() && run.is_sustained() == Some(true));
        let sustained = sustained.last().and_then(|(offered, run)| {
            let p99 = Unit::Nanoseconds.format(run.result.latency_ns.as_ref()?.p99 as f64);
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
        let change = match &self.takeover {
            Takeover::Verified(change) => change,
            Takeover::Unknown => "no --node has verified a change of the primary",
            Takeover::Missing => {
                return "not measured, because no new primary was found".to_owned();
            }
        };
        let Some(pause_us) = run.pause_us() else {
            return "not measured, because no connection survived".to_owned();
        };

        // The baseline shows whether the pause stands out from ordinary jitter.
        let before =
            run.result.timeline.iter().filter(|step| step.at_us + step.span_us <= kill.at_us);
        let time = |us: u64| Unit::Nanoseconds.format(us as f64 * 1e3);
        let baseline = before.filter_map(|step| step.longest_stall_us).max();
        let baseline = baseline.map(|us| format!(" (longest stall before the kill: {})", time(us)));
        format!("{}{}; {change}", time(pause_us), baseline.unwrap_or_default())
    }
}
