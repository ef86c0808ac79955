//! Ratios between measurements.
//!
//! The speed of a shared machine changes within seconds, so each round yields its own ratio, and the result is the
//! median of those.

use std::collections::BTreeMap;

use anyhow::Context;
use serde::{Deserialize, Serialize};

use super::{columns, record::Run};
use crate::report::spread::Spread;

/// The result of a comparison. Its figures are `None` if no round was complete.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Comparison {
    pub name: String,
    description: String,
    pub unit: Option<String>,
    pub subject: Side,
    pub baseline: Side,
    pub ratio: Option<f64>,
    pub min: Option<f64>,
    pub max: Option<f64>,
    pub ratios: Vec<f64>,
    pub rounds: Vec<u32>,
    pub target: Option<f64>,
    /// `<=` or `>=`.
    pub relation: Option<String>,
    pub met: Option<bool>,
    pub errors: Vec<String>,
}

impl Comparison {
    pub fn is_lower_better(&self) -> bool {
        self.unit.as_deref() == Some("us")
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Side {
    pub measurement: String,
    pub median: Option<f64>,
    pub values: Vec<f64>,
}

impl Side {
    fn of(side: &str, rounds: &Rounds<'_>) -> Self {
        let rates = rounds.values().filter_map(|runs| rate_of(side, runs));
        let values: Vec<f64> = rates.map(|(value, _)| value).collect();
        Self {
            measurement: side
                .split_once(':')
                .map_or(side, |(measurement, _)| measurement)
                .to_owned(),
            median: Spread::of(values.clone()).map(|spread| spread.median),
            values,
        }
    }
}

type Rounds<'a> = BTreeMap<u32, Vec<&'a Run>>;

/// Returns the value and the unit of a side in one round. CPU times are converted to rates.
fn rate_of<'a>(side: &str, runs: &[&'a Run]) -> Option<(f64, &'a str)> {
    if side == "-" {
        return Some((100.0, "%"));
    }

    let name = side.split_once(':').map_or(side, |(_, name)| name);
    let run = runs.iter().find(|run| run.name == name)?;
    Some(match run.unit.as_deref()? {
        "ns/request" => (1e9 / run.value?, "requests/core-s"),
        "ns/kB" => (8000.0 / run.value?, "Gbit/core-s"),
        unit => (run.value?, unit),
    })
}

/// A row of `scripts/bench.d/comparisons.sh`, which explains the columns.
pub struct Definition<'a> {
    name: &'a str,
    subject: &'a str,
    baselines: Vec<&'a str>,
    target: Option<f64>,
    is_target_maximum: bool,
    description: &'a str,
}

impl<'a> Definition<'a> {
    pub fn parse(row: &'a str) -> anyhow::Result<Self> {
        let [name, subject, baselines, target, description] = columns(row)?;
        let number = (target != "-").then(|| target.trim_start_matches("<=").parse()).transpose();
        Ok(Self {
            name,
            subject,
            baselines: baselines.split(' ').collect(),
            target: number.with_context(|| format!("invalid target {target:?} of {name}"))?,
            is_target_maximum: target.starts_with("<="),
            description,
        })
    }

    /// Returns `None` if no run belongs to this comparison.
    pub fn evaluate(&self, all_runs: &[Run]) -> Option<Comparison> {
        let mut rounds = Rounds::new();
        for run in all_runs {
            if run.comparison.iter().chain(&run.shared_with).any(|name| name == self.name) {
                rounds.entry(run.round).or_default().push(run);
            }
        }
        if rounds.is_empty() {
            return None;
        }

        let errors = rounds.values().flatten().filter_map(|run| run.error.clone()).collect();
        rounds.retain(|_, runs| self.is_complete(runs));

        // The better baseline is chosen once for all rounds. The best of each round would mostly select noise.
        let candidates = self.baselines.iter().map(|baseline| self.against(baseline, &rounds));
        let hardest = candidates.reduce(|first, second| {
            let is_second_better = match first.is_lower_better() {
                true => second.ratio > first.ratio,
                false => second.ratio < first.ratio,
            };
            if is_second_better { second } else { first }
        })?;
        Some(Comparison { errors, ..hardest })
    }

    fn is_complete(&self, runs: &[&Run]) -> bool {
        let mut sides = self.baselines.iter().chain([&self.subject]);
        runs.iter().all(|run| run.error.is_none())
            && sides.all(|side| rate_of(side, runs).is_some())
    }

    fn against(&self, baseline: &str, rounds: &Rounds<'_>) -> Comparison {
        let subject = Side::of(self.subject, rounds);
        let baseline = Side::of(baseline, rounds);
        let pairs = subject.values.iter().zip(&baseline.values);
        let ratios: Vec<f64> = pairs.map(|(subject, baseline)| subject / baseline).collect();

        let spread = Spread::of(ratios.clone());
        let ratio = spread.map(|spread| spread.median);
        let first_rate = rounds.values().find_map(|runs| rate_of(self.subject, runs));
        let relation = if self.is_target_maximum { "<=" } else { ">=" };
        let meets = |(ratio, target): (f64, f64)| {
            if self.is_target_maximum { ratio <= target } else { ratio >= target }
        };

        Comparison {
            name: self.name.to_owned(),
            description: self.description.to_owned(),
            unit: first_rate.map(|(_, unit)| unit.to_owned()),
            subject,
            baseline,
            ratio,
            min: spread.map(|spread| spread.min),
            max: spread.map(|spread| spread.max),
            ratios,
            rounds: rounds.keys().copied().collect(),
            target: self.target,
            relation: self.target.map(|_| relation.to_owned()),
            met: ratio.zip(self.target).map(meets),
            errors: Vec::new(),
        }
    }
}
