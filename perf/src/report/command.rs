//! `holdfast-perf report`, and the report files that other subcommands also write.

use std::{
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, bail};
use clap::Args;

use super::{
    compare,
    group::{self, Group},
    hlog, html,
    panel::Panel,
    plot::{Figure, Plot},
};
use crate::{result::RunResult, system};

/// Arguments of `report`.
#[derive(Debug, Args)]
pub struct ReportArgs {
    /// Result files written with --json; runs with the same label are treated as repetitions of one measurement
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
    /// Compare the other results against those in the first file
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

/// Reads the results, prints them as a table, and writes the requested files.
///
/// # Errors
/// Fails if a file cannot be read or written, if an input is not a valid result, or if the results come from different
/// machines and `--force` is not set.
pub fn run(args: &ReportArgs) -> anyhow::Result<ExitCode> {
    let files: Vec<Vec<RunResult>> =
        args.results.iter().map(|path| RunResult::read_file(path)).collect::<Result<_, _>>()?;
    let results = files.concat();
    let warnings = different_machines(&results);
    if !warnings.is_empty() && !args.force {
        bail!(
            "cannot compare results from different machines:\n  {}\nuse --force to combine them anyway",
            warnings.join("\n  ")
        );
    }
    let mut text: String = warnings.iter().map(|warning| format!("warning: {warning}\n")).collect();
    if args.compare {
        let Some((base, rest)) = files.split_first().filter(|(_, rest)| !rest.is_empty()) else {
            bail!("--compare requires a second file to compare against the first");
        };
        text.push_str(&comparison(base, &rest.concat())?);
    } else {
        text.push_str(&group::table(&group::groups(&results)).transposed().to_text());
    }
    // Print the table first, so that the numbers are shown even if writing a file fails.
    system::print(text.as_bytes())?;
    write(
        &results,
        &warnings,
        &Outputs { html: args.html.as_deref(), plot: args.plot.as_deref() },
    )?;
    if let Some(path) = &args.hlog {
        write_hlog(path, hlog::entries(&results)?)?;
    }
    Ok(ExitCode::SUCCESS)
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

fn comparison(base: &[RunResult], new: &[RunResult]) -> anyhow::Result<String> {
    let (base, new) = (group::groups(base), group::groups(new));
    let pairs = compare::pairs(&base, &new);
    if pairs.is_empty() {
        let labels = |groups: &[Group<'_>]| {
            let names =
                groups.iter().map(|group| format!("{} ({})", group.label, group.runs[0].command));
            names.collect::<Vec<_>>().join(", ")
        };
        bail!(
            "nothing to compare: the first file ({}) and the other files ({}) have no runs with the same label and \
             command",
            labels(&base),
            labels(&new)
        );
    }
    let tables: Vec<String> =
        pairs.iter().map(|(base, new)| compare::ratios(base, new).to_text()).collect();
    Ok(tables.join("\n"))
}

/// Writes the HTML report and the plot, if requested.
///
/// # Errors
/// Fails if a file cannot be written or a histogram in the results is corrupt.
pub fn write(
    results: &[RunResult],
    warnings: &[String],
    outputs: &Outputs<'_>,
) -> anyhow::Result<()> {
    if let Some(path) = outputs.html {
        save(path, html::html(results, warnings)?.as_bytes())?;
    }
    if let Some(path) = outputs.plot {
        let groups = group::groups(results);
        let panels = Panel::of(&groups);
        let title = match &groups[..] {
            [one] => one.runs[0].command.clone(),
            _ => String::new(),
        };
        Plot { title: &title, groups: &groups, panels }.save(path)?;
    }
    Ok(())
}

/// Writes an `HdrHistogram` log.
///
/// # Errors
/// Fails if there are no entries or the file cannot be written.
pub fn write_hlog(path: &Path, entries: Vec<hlog::Entry>) -> anyhow::Result<()> {
    let mut log = Vec::new();
    hlog::write(&mut log, entries)?;
    save(path, &log)
}

/// # Errors
/// Fails if the file cannot be written.
pub fn save(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    fs::write(path, bytes).with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests;
