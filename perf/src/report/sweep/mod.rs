//! The runs of a load sweep. `summary` evaluates them, `curves` plots them against the offered load, and `page`
//! assembles the HTML report. `nodes` presents the nodes' own histograms as `bars`.

mod bars;
mod curves;
mod nodes;
mod page;
mod summary;

use crate::result::RunResult;

/// The outcome of `holdfast-perf sweep`.
#[derive(Debug, Default)]
pub struct Sweep {
    pub label: Option<String>,
    /// Whether a kill command was given.
    pub has_kill: bool,
    pub runs: Vec<Run>,
    /// An error that ended the sweep and is not among the failures of a run.
    pub error: Option<String>,
    pub interrupted: bool,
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
}

impl Stage {
    pub fn offered(self) -> Option<f64> {
        match self {
            Stage::Maximum => None,
            Stage::Step(rate) | Stage::Failover(rate) => Some(rate),
        }
    }

    pub fn is_failover(self) -> bool {
        matches!(self, Stage::Failover(_))
    }
}

impl Sweep {
    pub fn has_failed(&self) -> bool {
        self.error.is_some() || self.runs.iter().any(|run| !run.result.failures.is_empty())
    }

    pub fn results(&self) -> Vec<RunResult> {
        self.runs.iter().map(|run| run.result.clone()).collect()
    }

    /// Returns the offered load and the result of each open-loop step.
    fn steps(&self) -> impl Iterator<Item = (f64, &RunResult)> {
        let steps = self.runs.iter().filter(|run| !run.stage.is_failover());
        steps.filter_map(|run| Some((run.stage.offered()?, &run.result)))
    }

    fn failover(&self) -> Option<&Run> {
        self.runs.last().filter(|run| run.stage.is_failover())
    }
}

impl Run {
    fn notes(&self) -> impl Iterator<Item = String> {
        self.warnings.iter().map(|text| format!("{}: {text}", self.name))
    }

    fn lost(&self) -> u64 {
        self.result.connections.opened.saturating_sub(self.result.connections.alive)
    }

    /// Returns the longest stall after the kill command started. There is no pause if no connection survived.
    fn pause_us(&self) -> Option<u64> {
        let is_measured = !self.result.marks.is_empty() && self.result.connections.alive > 0;
        self.result.stalls.as_ref().filter(|_| is_measured).map(|stalls| stalls.max_us)
    }
}
