//! The runs of a load sweep. `summary` evaluates them, `tables` lists them, `curves` plots them against the offered
//! load, and `page` assembles the HTML report. `nodes` presents the nodes' own histograms as `bars`.

mod bars;
mod curves;
mod nodes;
mod page;
mod setup;
mod summary;
mod tables;

use crate::load::workload::rpc::UNSENT;
use crate::result::RunResult;

/// A step is sustained if it achieves this fraction of its offered load.
const SUSTAINED: f64 = 0.98;
/// A median latency up to this never counts as a standing queue, however short the run is.
const MIN_QUEUE_NS: u64 = 50_000_000;
/// The name of a sweep's first run.
pub const CLOSED_LOOP: &str = "closed loop";

/// The outcome of `holdfast-perf sweep`.
#[derive(Debug, Default)]
pub struct Sweep {
    pub label: Option<String>,
    /// The user's remarks about the setup.
    pub remarks: Vec<String>,
    /// Whether a kill command was given.
    pub has_kill: bool,
    pub runs: Vec<Run>,
    pub interrupted: bool,
}

/// Whether the kill command changed the primary.
#[derive(Debug)]
pub enum Takeover {
    /// The clients saw a pause, but no node was queried.
    Unknown,
    /// Describes the change.
    Verified(String),
    Missing,
}

/// One run of a sweep.
#[derive(Debug)]
pub struct Run {
    pub stage: Stage,
    pub name: String,
    /// The name of the run's port, or `None` for that of the target.
    pub service: Option<String>,
    pub result: RunResult,
    pub warnings: Vec<String>,
    pub takeover: Takeover,
}

/// The closed loop, the steps and the failover run of one port, in that order. There is at least the first.
struct Series<'a> {
    runs: Vec<&'a Run>,
}

/// The purpose of a run, with its offered load in requests per second.
#[derive(Debug, Clone, Copy)]
pub enum Stage {
    Maximum,
    Step(f64),
    Failover(f64),
    /// The maximum rate of a further service.
    Rate(Workload),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    Requests,
    Connections,
    Download,
    Upload,
    Packets,
}

impl Workload {
    pub fn name(self) -> &'static str {
        match self {
            Workload::Requests => "requests",
            Workload::Connections => "connections",
            Workload::Download => "download",
            Workload::Upload => "upload",
            Workload::Packets => "packets",
        }
    }
}

impl Stage {
    pub fn offered(self) -> Option<f64> {
        match self {
            Stage::Maximum | Stage::Rate(_) => None,
            Stage::Step(rate) | Stage::Failover(rate) => Some(rate),
        }
    }

    pub fn is_failover(self) -> bool {
        matches!(self, Stage::Failover(_))
    }

    fn is_rate(self) -> bool {
        matches!(self, Stage::Rate(_))
    }
}

impl Sweep {
    pub fn has_failed(&self) -> bool {
        self.runs.iter().any(|run| !run.result.failures.is_empty())
    }

    /// Returns all results. Those of further services come last, so that they do not shift the others' indices.
    pub fn results(&self) -> Vec<RunResult> {
        let rates = self.runs.iter().filter(|run| run.stage.is_rate());
        let stepped = self.series().into_iter().flat_map(|series| series.runs);
        stepped.chain(rates).map(|run| run.result.clone()).collect()
    }

    fn series(&self) -> Vec<Series<'_>> {
        let series = |first: &Run| {
            let is_own = |run: &&Run| !run.stage.is_rate() && run.service == first.service;
            Series { runs: self.runs.iter().filter(is_own).collect() }
        };
        self.runs.iter().filter(|run| matches!(run.stage, Stage::Maximum)).map(series).collect()
    }
}

impl Series<'_> {
    /// Returns a title, followed by the name of the port if it has one.
    fn title(&self, title: &str) -> String {
        let name = self.runs[0].service.as_ref();
        name.map_or_else(|| title.to_owned(), |name| format!("{title} ({name})"))
    }

    /// Returns each open-loop step with its offered load.
    fn steps(&self) -> impl Iterator<Item = (f64, &Run)> {
        let steps = self.runs.iter().filter(|run| !run.stage.is_failover());
        steps.filter_map(|run| Some((run.stage.offered()?, *run)))
    }

    fn failover(&self) -> Option<&Run> {
        self.runs.last().copied().filter(|run| run.stage.is_failover())
    }
}

impl Run {
    /// Returns whether the run kept up with its offered load, if it has one. The rate alone would also pass a run that
    /// was far behind, and caught up just before its end.
    pub fn is_sustained(&self) -> Option<bool> {
        let result = &self.result;
        let is_achieved = result.requests_per_second >= self.stage.offered()? * SUSTAINED;
        let has_queue =
            result.latency_ns.as_ref().is_some_and(|latency| self.is_queued(latency.p50));
        let is_clean = self.lost() == 0 && result.failures.is_empty();
        Some(is_achieved && is_clean && !has_queue && !self.was_behind_at_kill())
    }

    /// Returns whether a median latency is so long that requests were waiting in the generator.
    fn is_queued(&self, p50_ns: u64) -> bool {
        let allowed_ns = (1.0 - SUSTAINED) * self.result.duration_us as f64 * 1e3;
        p50_ns > MIN_QUEUE_NS.max(allowed_ns as u64)
    }

    fn was_behind_at_kill(&self) -> bool {
        let last = self.result.before_fault().filter_map(|step| step.p50_ns).last();
        last.is_some_and(|p50_ns| self.is_queued(p50_ns))
    }

    fn notes(&self) -> impl Iterator<Item = String> {
        // A few requests are still waiting at the end of nearly every step.
        let is_noise = |text: &str| self.is_sustained() == Some(true) && text.contains(UNSENT);
        let warnings = self.warnings.iter().filter(move |text| !is_noise(text));
        warnings.map(|text| format!("{}: {text}", self.name))
    }

    fn lost(&self) -> u64 {
        let connections = &self.result.connections;
        match self.stage {
            // These connections are meant to close.
            Stage::Rate(Workload::Connections) => connections.resets + connections.errors,
            _ => connections.opened.saturating_sub(connections.alive),
        }
    }

    /// Returns the longest stall after the kill command started. There is no pause if no connection survived.
    fn pause_us(&self) -> Option<u64> {
        let is_measured = !self.result.marks.is_empty() && self.result.connections.alive > 0;
        self.result.stalls.as_ref().filter(|_| is_measured).map(|stalls| stalls.max_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::fixtures;

    fn failover(p50_us: u64) -> Run {
        let result = fixtures::run("", p50_us);
        Run {
            stage: Stage::Failover(result.requests_per_second),
            name: "failover".into(),
            service: None,
            result: RunResult { connections: Default::default(), ..result },
            warnings: Vec::new(),
            takeover: Takeover::Unknown,
        }
    }

    #[test]
    fn run_that_only_caught_up_at_its_end_is_not_sustained() {
        assert_eq!(failover(300).is_sustained(), Some(true));

        let mut queued = failover(1_500_000);
        queued.result.marks.clear();
        assert_eq!(queued.is_sustained(), Some(false));

        let mut behind = failover(300);
        behind.result.timeline[3].p50_ns = Some(1_000_000_000);
        assert_eq!(behind.is_sustained(), Some(false));
        let sweep = Sweep { runs: vec![behind], ..Sweep::default() };
        assert!(sweep.caveats().concat().contains("already behind"));
    }
}
