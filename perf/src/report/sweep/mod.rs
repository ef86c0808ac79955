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

/// The outcome of `holdfast-perf sweep`.
#[derive(Debug, Default)]
pub struct Sweep {
    pub label: Option<String>,
    /// The user's remarks about the setup.
    pub remarks: Vec<String>,
    /// Whether a kill command was given.
    pub has_kill: bool,
    pub takeover: Takeover,
    pub runs: Vec<Run>,
    /// An error that ended the sweep and is not among the failures of a run.
    pub error: Option<String>,
    pub interrupted: bool,
}

/// Whether the kill command changed the primary.
#[derive(Debug, Default)]
pub enum Takeover {
    #[default]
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
    pub result: RunResult,
    pub warnings: Vec<String>,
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
        self.error.is_some() || self.runs.iter().any(|run| !run.result.failures.is_empty())
    }

    /// Returns all results. Those of further services come last, so that they do not shift the others' indices.
    pub fn results(&self) -> Vec<RunResult> {
        let rates = self.runs.iter().filter(|run| run.stage.is_rate());
        self.target_runs().chain(rates).map(|run| run.result.clone()).collect()
    }

    /// Returns the closed-loop run, the steps and the failover run.
    fn target_runs(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(|run| !run.stage.is_rate())
    }

    /// Returns each open-loop step with its offered load.
    fn steps(&self) -> impl Iterator<Item = (f64, &Run)> {
        let steps = self.runs.iter().filter(|run| !run.stage.is_failover());
        steps.filter_map(|run| Some((run.stage.offered()?, run)))
    }

    fn failover(&self) -> Option<&Run> {
        self.runs.last().filter(|run| run.stage.is_failover())
    }
}

impl Run {
    /// Returns whether the run achieved its offered load, if it has one.
    pub fn is_sustained(&self) -> Option<bool> {
        let is_achieved = self.result.requests_per_second >= self.stage.offered()? * SUSTAINED;
        Some(is_achieved && self.lost() == 0)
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
