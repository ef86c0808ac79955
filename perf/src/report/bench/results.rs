//! The file that `scripts/bench --json` writes, and that `--compare` reads in every later release.

use std::{collections::BTreeMap, fmt, path::Path};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{
    comparison::{Comparison, Definition},
    read,
    record::Run,
};
use crate::report::spread::Spread;

const SCHEMA: u32 = 1;

/// The circumstances of the measurements.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Session {
    machine: Machine,
    commit: String,
    finished: String,
    quick: bool,
    runs_each: u32,
    seconds_each: f64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    interrupted: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Machine {
    fingerprint: String,
    #[serde(flatten)]
    details: Map<String, Value>,
}

impl fmt::Display for Session {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { machine, runs_each, seconds_each, commit, .. } = self;
        let machine = &machine.fingerprint;
        write!(formatter, "{machine}; {runs_each} rounds of {seconds_each} s; commit {commit}")
    }
}

#[derive(Debug, Serialize)]
pub struct Results {
    schema: u32,
    #[serde(flatten)]
    pub session: Session,
    pub comparisons: Vec<Comparison>,
    pub measurements: BTreeMap<String, Measurement>,
    pub runs: Vec<Run>,
}

impl Results {
    pub fn read(work: &Path) -> anyhow::Result<Self> {
        let lines = read(&work.join("runs"))?;
        let runs = lines.lines().map(serde_json::from_str).collect::<Result<_, _>>();
        let runs = runs.context("invalid line in the file of runs")?;
        let session = serde_json::from_str(&read(&work.join("session.json"))?);
        Self::new(
            session.context("invalid session.json")?,
            &read(&work.join("comparisons.tsv"))?,
            runs,
        )
    }

    pub fn new(session: Session, definitions: &str, runs: Vec<Run>) -> anyhow::Result<Self> {
        let mut comparisons = Vec::new();
        for row in definitions.lines() {
            comparisons.extend(Definition::parse(row)?.evaluate(&runs));
        }

        let mut measurements = BTreeMap::new();
        for run in &runs {
            measurements.entry(run.name.clone()).or_insert_with(|| Measurement::of(run, &runs));
        }
        Ok(Self { schema: SCHEMA, session, comparisons, measurements, runs })
    }

    /// Returns the measurements in the order of their first runs.
    pub fn measurements_in_order(&self) -> Vec<(&String, &Measurement)> {
        let mut measurements = Vec::from_iter(&self.measurements);
        measurements.sort_by_key(|(name, _)| self.runs.iter().position(|run| run.name == **name));
        measurements
    }

    /// Returns a line for each failed run, and one if the session was interrupted.
    pub fn problems(&self) -> Vec<String> {
        let failure = |run: &Run| {
            Some(format!("FAILED: {} in round {}: {}", run.name, run.round, run.error.as_ref()?))
        };
        let mut lines = Vec::from_iter(self.runs.iter().filter_map(failure));
        if self.session.interrupted {
            lines.push(
                "INCOMPLETE: The benchmark was interrupted, so the results are partial.".into(),
            );
        }
        lines
    }

    /// Returns whether any measurement was selected with `--measure`.
    pub fn has_selected_measurements(&self) -> bool {
        self.runs.iter().any(|run| run.comparison.is_none())
    }

    /// Returns the run of each measurement that is closest to its median.
    pub fn median_runs(&self) -> impl Iterator<Item = &Run> {
        self.measurements_in_order().into_iter().filter_map(|(name, measurement)| {
            let runs = self.runs.iter().filter(|run| run.name == *name);
            let distances =
                runs.filter_map(|run| Some((run, (run.value? - measurement.median?).abs())));
            distances.min_by(|left, right| left.1.total_cmp(&right.1)).map(|(run, _)| run)
        })
    }
}

/// The statistics of all runs with one name. Failed runs have no value.
#[derive(Debug, Serialize, Deserialize)]
pub struct Measurement {
    pub description: String,
    pub unit: Option<String>,
    pub median: Option<f64>,
    pub min: Option<f64>,
    pub max: Option<f64>,
    pub values: Vec<f64>,
    pub errors: Vec<String>,
}

impl Measurement {
    fn of(first: &Run, all_runs: &[Run]) -> Self {
        let runs = || all_runs.iter().filter(|run| run.name == first.name);
        let values: Vec<f64> = runs().filter_map(|run| run.value).collect();
        let spread = Spread::of(values.clone());
        Self {
            description: first.description.clone(),
            unit: runs().find_map(|run| run.unit.clone()),
            median: spread.map(|spread| spread.median),
            min: spread.map(|spread| spread.min),
            max: spread.map(|spread| spread.max),
            values,
            errors: runs().filter_map(|run| run.error.clone()).collect(),
        }
    }
}

/// The parts of a stored result that `--compare` needs.
#[derive(Debug, Deserialize)]
pub struct Earlier {
    schema: u32,
    machine: Machine,
    /// The first releases had no comparisons.
    #[serde(default)]
    pub comparisons: Vec<Comparison>,
    pub measurements: BTreeMap<String, Measurement>,
}

impl Earlier {
    /// Fails unless the file comes from the machine of `session`.
    pub fn read(path: &Path, session: &Session) -> anyhow::Result<Self> {
        let file = path.display();
        let earlier: Self = serde_json::from_str(&read(path)?).with_context(|| {
            format!("invalid file {file}: expected the output of 'bench --json'")
        })?;
        ensure!(
            earlier.schema == SCHEMA,
            "unsupported schema {} in {file}: expected {SCHEMA}; use the release that wrote the file",
            earlier.schema
        );

        let theirs = &earlier.machine.fingerprint;
        let ours = &session.machine.fingerprint;
        ensure!(
            theirs == ours,
            "cannot compare: {file} was recorded on a different machine\n  recorded on:  {theirs}\n  \
             this machine: {ours}"
        );
        Ok(earlier)
    }
}
