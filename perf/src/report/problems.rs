//! The facts that make figures invalid or untypical. Every format prints them with the figures.

use super::group::label_of;
use crate::result::RunResult;

/// Returns the failures and the caveats of labeled results.
pub fn of(results: &[RunResult]) -> Vec<String> {
    let named = Vec::from_iter(results.iter().map(|run| (label_of(run), run)));
    [failures(&named), caveats(&named)].concat()
}

/// Returns one line for each kind of failure in each run.
pub fn failures(runs: &[(String, &RunResult)]) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, run) in runs {
        for failure in &run.failures {
            lines.push(format!("FAILED: {name}: {} x {}", failure.count, failure.text));
        }
    }
    lines
}

/// Returns the warnings about figures that do not describe a replicating cluster at full speed.
pub fn caveats(runs: &[(String, &RunResult)]) -> Vec<String> {
    let mut caveats = Vec::new();
    let mut nodes = runs.iter().flat_map(|(_, run)| &run.nodes);
    if nodes.any(|node| node.build.as_deref() == Some("debug")) {
        caveats.push("WARNING: A node is a debug build, which is several times slower.".into());
    }

    let is_unprotected =
        |run: &RunResult| run.nodes.iter().any(|node| node.stayed_in_sync == Some(false));
    let unprotected = runs.iter().filter(|(_, run)| is_unprotected(run));
    let names = Vec::from_iter(unprotected.map(|(name, _)| name.as_str()));
    if !names.is_empty() {
        caveats.push(format!(
            "WARNING: No backup was in sync, or the roles changed, during: {}. On busy cores, \
             raise the detection timeout.",
            names.join(", ")
        ));
    }
    caveats
}
