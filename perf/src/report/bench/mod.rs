//! `holdfast-perf bench` computes and renders the results of `scripts/bench`, which only runs the loads.
//!
//! The script describes its session in a work directory:
//!
//! | file | content |
//! |---|---|
//! | `session.json` | the machine and the options; see [`results::Session`] |
//! | `comparisons.tsv`, `page.tsv` | the definitions of the comparisons, and their cells in the tables of the page |
//! | `found`, `errors` | the standard output and error of the latest measurement |
//! | `runs` | one line of JSON for each value or failure so far, appended by `record` |
//! | `results/NAME.ROUND[.COMPARISON].json` | the results of the load generator |

mod chart;
mod comparison;
mod number;
mod page;
mod record;
mod results;
mod tables;
#[cfg(test)]
mod tests;

use std::{
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};

use self::results::{Earlier, Results};
use super::{Outputs, save};
use crate::{result::RunResult, system};

/// Arguments of `bench`.
#[derive(Debug, Args)]
pub struct BenchArgs {
    /// Work directory of scripts/bench
    work: PathBuf,
    #[command(subcommand)]
    step: Step,
}

#[derive(Debug, Subcommand)]
enum Step {
    /// Verify the definitions and the earlier result, before anything is measured
    Check {
        #[arg(long)]
        compare: Option<PathBuf>,
    },
    /// Add the latest measurement to the runs, and show it
    Record(record::RecordArgs),
    /// Print the tables, and write the requested files
    Report(Files),
}

/// The options of the same names in `scripts/bench`.
#[derive(Debug, Args)]
struct Files {
    #[arg(long)]
    json: Option<PathBuf>,
    #[arg(long)]
    html: Option<PathBuf>,
    #[arg(long)]
    page: Option<PathBuf>,
    #[arg(long)]
    compare: Option<PathBuf>,
}

/// Runs `holdfast-perf bench`.
///
/// # Errors
/// Fails if a file is invalid, or cannot be read or written. A failed measurement is a result, not an error.
pub fn run(BenchArgs { work, step }: &BenchArgs) -> anyhow::Result<ExitCode> {
    match step {
        Step::Check { compare } => check(work, compare.as_deref())?,
        Step::Record(args) => record::run(work, args)?,
        Step::Report(files) => report(work, files)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn check(work: &Path, compare: Option<&Path>) -> anyhow::Result<()> {
    let results = Results::read(work)?;
    if let Some(path) = compare {
        Earlier::read(path, &results.session)?;
    }
    Ok(())
}

fn report(work: &Path, files: &Files) -> anyhow::Result<()> {
    let results = Results::read(work)?;
    system::print(tables::summary(&results).as_bytes())?;

    if let Some(path) = &files.compare {
        let earlier = Earlier::read(path, &results.session)?;
        system::print(tables::changes(&results, &earlier, path).as_bytes())?;
    }
    if let Some(path) = &files.json {
        save(path, (serde_json::to_string_pretty(&results)? + "\n").as_bytes())?;
    }
    if let Some(directory) = &files.page {
        page::write(&read(&work.join("page.tsv"))?, &results, directory)?;
    }
    if let Some(path) = &files.html {
        let medians = median_results(work, &results)?;
        ensure!(!medians.is_empty(), "cannot create the report: no holdfast-perf run completed");
        super::write(medians, results.problems(), &Outputs { html: Some(path), plot: None })?;
    }
    Ok(())
}

/// Reads the load generator's result for the median run of each measurement that has one.
fn median_results(work: &Path, results: &Results) -> anyhow::Result<Vec<RunResult>> {
    let mut medians = Vec::new();
    for run in results.median_runs() {
        let suffix = run.comparison.as_ref().map_or_else(String::new, |name| format!(".{name}"));
        let path = work.join(format!("results/{}.{}{suffix}.json", run.name, run.round));
        if path.metadata().is_ok_and(|file| file.len() > 0) {
            medians.extend(RunResult::read_file(&path)?);
        }
    }
    Ok(medians)
}

/// Reads a file as text. The messages of a failed measurement can contain any bytes.
fn read(path: &Path) -> anyhow::Result<String> {
    let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Splits a line at its tabs.
fn columns<const COUNT: usize>(line: &str) -> anyhow::Result<[&str; COUNT]> {
    let columns = Vec::from_iter(line.split('\t')).try_into().ok();
    columns.with_context(|| format!("invalid row {line:?}: expected {COUNT} columns"))
}
