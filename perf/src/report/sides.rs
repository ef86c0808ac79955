//! Sorts results into sides. A side has the repetitions of one run or sweep: those with the same name and setup.
//!
//! The name is the label, or else the file's name. Runs are never merged only because neither has a label.

use super::{
    group::{self, Group},
    setup::Setup,
    sweep::CLOSED_LOOP,
};
use crate::result::RunResult;

const SWEEP: &str = "sweep";

/// The results in one file.
pub struct File {
    pub name: String,
    pub runs: Vec<RunResult>,
}

#[derive(Debug)]
pub struct Side {
    /// Unique among the sides of one kind.
    pub name: String,
    label: String,
    /// The subcommand.
    pub kind: String,
    pub setup: Setup,
    pub repetitions: usize,
    /// The index of the file that has the first repetition.
    file: usize,
    /// Each label is the side's name, followed by the step for a sweep.
    pub runs: Vec<RunResult>,
}

impl Side {
    pub fn is_sweep(&self) -> bool {
        self.kind == SWEEP
    }

    /// Returns the repetitions of each step, with the step's name. That is empty except in a sweep.
    pub fn steps(&self) -> Vec<(&str, Group<'_>)> {
        let steps = group::groups(&self.runs).into_iter().map(|group| {
            let step = group.runs[0].label.strip_prefix(&self.name).unwrap_or_default();
            (step.strip_prefix(": ").unwrap_or(step), group)
        });
        steps.collect()
    }

    fn is_namesake(&self, other: &Side) -> bool {
        self.name == other.name && self.kind == other.kind
    }
}

/// Returns the sides in the order of their first runs. With `must_compare`, the first file is kept apart if the
/// others would only repeat it.
pub fn of(files: &[File], must_compare: bool) -> Vec<Side> {
    let mut sides = merge(files, false);
    if must_compare && sides.iter().all(|side| side.file == 0) {
        sides = merge(files, true);
    }

    disambiguate(&mut sides, |side, _| format!("({})", files[side.file].name));
    disambiguate(&mut sides, |_, index| format!("#{}", index + 1));
    for Side { name, runs, .. } in &mut sides {
        for run in runs {
            let separator = if name.is_empty() || run.label.is_empty() { "" } else { ": " };
            run.label = format!("{name}{separator}{}", run.label);
        }
    }
    sides
}

/// Pairs each side with its baseline, which is the first side of its kind. With `against_first_file`, only the sides of
/// the first file are baselines, and one with the same label is preferred.
pub fn pairs(sides: &[Side], against_first_file: bool) -> Vec<(&Side, &Side)> {
    let mut pairs = Vec::new();
    for (index, side) in
        sides.iter().enumerate().filter(|(_, side)| !against_first_file || side.file > 0)
    {
        let is_baseline =
            |base: &&Side| base.kind == side.kind && (!against_first_file || base.file == 0);
        let mut baselines = sides[..index].iter().filter(is_baseline);
        let namesake = baselines.clone().find(|base| base.label == side.label);
        pairs.extend(namesake.or_else(|| baselines.next()).map(|base| (base, side)));
    }
    pairs
}

fn merge(files: &[File], isolates_first: bool) -> Vec<Side> {
    let mut sides: Vec<Side> = Vec::new();
    for (index, file) in files.iter().enumerate() {
        for mut trial in trials(index, &file.runs) {
            if trial.name.is_empty() && files.len() > 1 {
                trial.name.clone_from(&file.name);
            }

            let is_repeated = |side: &&mut Side| {
                let is_isolated = isolates_first && side.file == 0 && index > 0;
                side.is_namesake(&trial) && side.setup == trial.setup && !is_isolated
            };
            match sides.iter_mut().find(is_repeated) {
                Some(side) => {
                    side.repetitions += 1;
                    side.runs.extend(trial.runs);
                }
                None => sides.push(trial),
            }
        }
    }
    sides
}

/// Returns a side for each run or sweep in a file, in which the runs' labels are only their steps. A sweep labels its
/// runs `LABEL: STEP`, or only `STEP`.
fn trials(file: usize, runs: &[RunResult]) -> Vec<Side> {
    let mut trials: Vec<Side> = Vec::new();
    for run in runs {
        let labeled = |step: &str| RunResult { label: step.to_owned(), ..run.clone() };
        let begin = |label: &str, kind: &str, step: &str| Side {
            name: label.trim().to_owned(),
            label: label.to_owned(),
            kind: kind.to_owned(),
            setup: Setup::of(run),
            repetitions: 1,
            file,
            runs: vec![labeled(step)],
        };

        if let Some(label) = sweep_label(run) {
            trials.push(begin(label, SWEEP, CLOSED_LOOP));
        } else if let Some(sweep) = trials.last_mut().filter(|last| last.is_sweep())
            && let Some(step) = step_of(run, &sweep.label)
        {
            sweep.runs.push(labeled(step));
        } else {
            trials.push(begin(&run.label, &run.command, ""));
        }
    }
    trials
}

/// Returns the label of the sweep that begins with `run`, if one does.
fn sweep_label(run: &RunResult) -> Option<&str> {
    let prefix = run.label.strip_suffix(CLOSED_LOOP)?;
    if prefix.is_empty() { Some(prefix) } else { prefix.strip_suffix(": ") }
}

fn step_of<'a>(run: &'a RunResult, sweep_label: &str) -> Option<&'a str> {
    let rest = run.label.strip_prefix(sweep_label).filter(|rest| !rest.is_empty())?;
    rest.strip_prefix(": ").or(sweep_label.is_empty().then_some(rest))
}

/// Appends a suffix to the name of each side that has a namesake.
fn disambiguate(sides: &mut [Side], suffix: impl Fn(&Side, usize) -> String) {
    let has_namesake = |side| sides.iter().filter(|other| other.is_namesake(side)).count() > 1;
    let ambiguous = Vec::from_iter(sides.iter().map(has_namesake));
    for (index, side) in sides.iter_mut().enumerate().filter(|(index, _)| ambiguous[*index]) {
        side.name = format!("{} {}", side.name, suffix(side, index)).trim().to_owned();
    }
}
