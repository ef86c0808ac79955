//! Checks and writes the outputs of a sweep.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, ensure};

use crate::cli::sweep::SweepArgs;
use crate::load::run::is_standard_output;
use crate::report::{save, sweep::Sweep};
use crate::system;

/// Checks that the files can be written, because a sweep that has killed a node cannot simply be repeated.
pub fn check(args: &SweepArgs) -> anyhow::Result<()> {
    ensure!(!is_standard_output(&args.html), "invalid --html: expected a file name");
    let json = args.json.as_deref().filter(|path| !is_standard_output(path));
    let paths = || [args.html.as_path()].into_iter().chain(json);
    let new: Vec<&Path> = paths().filter(|path| path.symlink_metadata().is_err()).collect();
    let identities: anyhow::Result<Vec<_>> = paths().map(identify).collect();
    for path in new {
        // The file does not exist if it could not be created.
        let _ = fs::remove_file(path);
    }
    let is_shared = matches!(identities?[..], [html, json] if html == json);
    ensure!(!is_shared, "invalid --json: expected a different file than --html");
    Ok(())
}

/// Opens a file for writing without changing its contents, and returns its device and inode numbers.
fn identify(path: &Path) -> anyhow::Result<(u64, u64)> {
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(path);
    let metadata = file.and_then(|file| file.metadata());
    let metadata = metadata.with_context(|| format!("cannot write {}", path.display()))?;
    Ok((metadata.dev(), metadata.ino()))
}

/// Prints the summary and writes the files. Every output is attempted even if another one fails.
pub fn write(args: &SweepArgs, sweep: &Sweep) -> anyhow::Result<()> {
    let printed = sweep.nodes_text().and_then(|nodes| {
        let text = nodes + &sweep.text();
        if args.json.as_deref().is_some_and(is_standard_output) {
            probe::output::log(text.trim_end());
            return Ok(());
        }
        system::print(text.as_bytes())
    });

    let html = sweep.html().and_then(|page| save(&args.html, page.as_bytes()));
    if html.is_ok() {
        system::notify(format!("wrote {}", args.html.display()));
    }

    if let Some(path) = &args.json {
        let json = serde_json::to_string_pretty(&sweep.results())? + "\n";
        match is_standard_output(path) {
            true => system::print(json.as_bytes())?,
            false => save(path, json.as_bytes())?,
        }
    }
    html.and(printed)
}
