//! `holdfast-perf report`, and the report files that other subcommands also write.

use std::{
    collections::HashSet,
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, ensure};
use clap::Args;

use super::{
    compare::Comparison,
    group, hlog, html,
    panel::Panel,
    plot::{Figure, Plot},
    problems,
    sides::{self, File},
    table::lines,
};
use crate::{result::RunResult, system};

/// Arguments of `report`.
#[derive(Debug, Args)]
pub struct ReportArgs {
    /// Result files written with --json; runs or sweeps with the same label and settings are repetitions, and
    /// those without a label are named after their file
    #[arg(required = true, value_name = "RESULT.json")]
    pub results: Vec<PathBuf>,
    /// Write a self-contained HTML report
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// Plot all runs to one .svg or .png file
    #[arg(long, value_name = "FILE", value_parser = plot_path)]
    pub plot: Option<PathBuf>,
    /// Write the latencies as an HdrHistogram log, one line per run
    #[arg(long, value_name = "FILE")]
    pub hlog: Option<PathBuf>,
    /// Print only the comparisons, with the first file as the baseline
    #[arg(long)]
    pub compare: bool,
    /// Accept results from different machines
    #[arg(long)]
    pub force: bool,
}

/// Paths of the report files to write.
#[derive(Debug, Clone, Copy, Default)]
pub struct Outputs<'a> {
    pub html: Option<&'a Path>,
    pub plot: Option<&'a Path>,
}

/// Parses the path of a plot and checks that its extension is a supported format.
///
/// # Errors
/// Fails if the extension is not `.svg` or `.png`.
pub fn plot_path(path: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(path);
    match path.extension().and_then(|extension| extension.to_str()) {
        Some("svg" | "png") => Ok(path),
        _ => Err("expected a file name ending in .svg or .png".to_owned()),
    }
}

/// Results that are ready to be shown in any format.
#[derive(Default)]
pub struct Report {
    /// Each label names one side, and the step for a sweep.
    pub results: Vec<RunResult>,
    pub comparisons: Vec<Comparison>,
    /// The failures and the warnings.
    pub problems: Vec<String>,
}

/// Reads the results, prints their tables, and writes the requested files.
///
/// # Errors
/// Fails if a file cannot be read or written, if an input is not a valid result, or if the results come from different
/// machines and `--force` is not set.
pub fn run(args: &ReportArgs) -> anyhow::Result<ExitCode> {
    let report = Report::read(args)?;
    // Print the tables first, so that the numbers are shown even if writing a file fails.
    system::print(report.text(!args.compare).as_bytes())?;

    report.write(&Outputs { html: args.html.as_deref(), plot: args.plot.as_deref() })?;
    if let Some(path) = &args.hlog {
        write_hlog(path, hlog::entries(&report.results)?, &report.results)?;
    }
    Ok(ExitCode::SUCCESS)
}

impl Report {
    fn read(args: &ReportArgs) -> anyhow::Result<Report> {
        ensure!(
            !args.compare || args.results.len() > 1,
            "--compare requires a second file to compare against the first"
        );
        let mut files = Vec::new();
        let mut seen = HashSet::new();
        for path in &args.results {
            let is_new = seen.insert(path.canonicalize().unwrap_or_else(|_| path.clone()));
            ensure!(is_new, "{} is listed twice, but is only one run; remove one", path.display());

            let name = path.display().to_string();
            let name = name.strip_suffix(".json").unwrap_or(&name).to_owned();
            files.push(File { name, runs: RunResult::read_file(path)? });
        }

        let mut report = Report::new(&files, args.compare);
        let machines = different_machines(&report.results);
        ensure!(
            machines.is_empty() || args.force,
            "cannot compare results from different machines:\n  {}\nuse --force to combine them anyway",
            machines.join("\n  ")
        );
        ensure!(
            !args.compare || !report.comparisons.is_empty(),
            "nothing to compare: no other file has results of the same subcommand as {}",
            args.results[0].display()
        );
        report.problems.extend(machines.iter().map(|machines| format!("WARNING: {machines}")));
        Ok(report)
    }

    fn new(files: &[File], against_first_file: bool) -> Report {
        let sides = sides::of(files, against_first_file);
        let pairs = sides::pairs(&sides, against_first_file);
        let comparisons = pairs.into_iter().map(|(base, new)| Comparison::new(base, new)).collect();

        let results = Vec::from_iter(sides.into_iter().flat_map(|side| side.runs));
        Report { problems: problems::of(&results), results, comparisons }
    }

    fn text(&self, with_summary: bool) -> String {
        let summary = with_summary.then(|| group::table(&group::groups(&self.results)).to_text());
        let mut parts = Vec::from_iter(summary);
        parts.extend(self.comparisons.iter().map(Comparison::text));
        parts.extend((!self.problems.is_empty()).then(|| lines(&self.problems)));
        parts.join("\n")
    }

    fn write(&self, outputs: &Outputs<'_>) -> anyhow::Result<()> {
        if let Some(path) = outputs.html {
            save(path, html::html(self)?.as_bytes())?;
        }
        if let Some(path) = outputs.plot {
            let groups = group::groups(&self.results);
            let panels = Panel::of(&groups);
            let title = match &groups[..] {
                [one] => one.runs[0].command.clone(),
                _ => String::new(),
            };
            Plot { title: &title, groups: &groups, panels }.save(path)?;
        }
        Ok(())
    }
}

fn different_machines(results: &[RunResult]) -> Vec<String> {
    let Some(first) = results.first() else { return Vec::new() };
    let mut warnings = Vec::new();
    for run in results {
        let differences = first.machine.differences(&run.machine);
        if differences.is_empty() {
            continue;
        }
        let (one, other) = (group::label_of(first), group::label_of(run));
        let warning = format!("{one} / {other}: {}", differences.join(", "));
        if !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }
    warnings
}

/// Writes the HTML report and the plot of unrelated runs, if requested. `problems` adds to their own.
///
/// # Errors
/// Fails if a file cannot be written or a histogram in the results is corrupt.
pub fn write(
    results: Vec<RunResult>,
    mut problems: Vec<String>,
    outputs: &Outputs<'_>,
) -> anyhow::Result<()> {
    problems.extend(problems::of(&results));
    Report { results, comparisons: Vec::new(), problems }.write(outputs)
}

/// Writes an `HdrHistogram` log, with the problems of `results` as comments.
///
/// # Errors
/// Fails if there are no entries or the file cannot be written.
pub fn write_hlog(
    path: &Path,
    entries: Vec<hlog::Entry>,
    results: &[RunResult],
) -> anyhow::Result<()> {
    let mut log = Vec::new();
    hlog::write(&mut log, entries, &lines(&problems::of(results)))?;
    save(path, &log)
}

/// # Errors
/// Fails if the file cannot be written.
pub fn save(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    fs::write(path, bytes).with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests;
