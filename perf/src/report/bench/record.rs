//! Turns the output of one measurement into runs.

use std::{fs::File, io::Write, path::Path};

use anyhow::Context;
use clap::Args;
use probe::output::log;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{number::rounded, read};

/// One value of a measurement in one round, or its failure. A measurement may omit the fields that `record` knows.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    pub name: String,
    #[serde(rename = "run")]
    pub round: u32,
    pub description: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The first comparison that uses this run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub comparison: Option<String>,
    /// The other comparisons that use it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shared_with: Vec<String>,
    /// Anything else that the measurement reported.
    #[serde(flatten)]
    pub details: Map<String, Value>,
}

/// Arguments of `bench record`.
#[derive(Debug, Args)]
pub struct RecordArgs {
    pub round: u32,
    pub name: String,
    pub description: String,
    pub exit_code: u8,
    /// Comparisons that use this measurement
    #[arg(value_delimiter = ',')]
    pub comparisons: Vec<String>,
}

pub fn run(work: &Path, args: &RecordArgs) -> anyhow::Result<()> {
    let errors = read(&work.join("errors"))?;
    let runs = args.runs(&read(&work.join("found"))?, &errors);

    let suffix = args.comparisons.first().map_or_else(String::new, |name| format!(", {name}"));
    let mut lines = String::new();
    for run in &runs {
        let label = format!("run {}{suffix}: {}", run.round, run.description);
        if let Some(error) = &run.error {
            log(format!("{label}: FAILED, {error}"));
            for line in errors.lines() {
                log(format!("    {line}"));
            }
        } else {
            let unit = run.unit.as_deref().unwrap_or("-");
            log(format!("{label} [{}]: {} {unit}", run.name, rounded(run.value)));
        }
        lines += &(serde_json::to_string(run)? + "\n");
    }

    let path = work.join("runs");
    let file = File::options().append(true).open(&path);
    file.and_then(|mut file| file.write_all(lines.as_bytes()))
        .with_context(|| format!("cannot write {}", path.display()))
}

impl RecordArgs {
    /// Returns a run for each valid value in `found`, followed by one for the failure, if any.
    pub fn runs(&self, found: &str, errors: &str) -> Vec<Run> {
        let mut error = (self.exit_code != 0).then(|| match errors.lines().last() {
            None | Some("") => format!("the measurement exited with code {}", self.exit_code),
            Some(line) => line.to_owned(),
        });

        let mut runs = Vec::new();
        for parsed in serde_json::Deserializer::from_str(found).into_iter::<Run>() {
            match parsed {
                Ok(Run { value: None, .. }) => {}
                Ok(run) if run.value > Some(0.0) => runs.push(self.complete(run)),
                Ok(_) => error = error.or(Some("the result was zero or negative".to_owned())),
                Err(cause) => {
                    error = error.or(Some(format!("the result is not valid JSON: {cause}")));
                    break;
                }
            }
        }

        if error.is_some() {
            runs.push(self.complete(Run { error, ..Run::default() }));
        }
        runs
    }

    fn complete(&self, run: Run) -> Run {
        let or_default =
            |own: String, default: &str| if own.is_empty() { default.into() } else { own };
        Run {
            name: or_default(run.name, &self.name),
            round: self.round,
            description: or_default(run.description, &self.description),
            comparison: self.comparisons.first().cloned(),
            shared_with: self.comparisons.iter().skip(1).cloned().collect(),
            ..run
        }
    }
}
