//! Configuration errors, each with a hint at the fix.

use std::{
    fmt, io,
    path::{Path, PathBuf},
};

use hw_profiles::strict::Lines;

use crate::text;

/// One wrong value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The line of the key, or the nearest table around it.
    pub line: usize,
    /// Dotted path of the key, e.g. `cluster.service[2].port`.
    pub key: String,
    /// What is wrong with it.
    pub message: String,
    /// What was expected, or what to do.
    pub hint: String,
}

impl Problem {
    /// One whose line is looked up later.
    pub fn new(key: &str, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { line: 1, key: key.into(), message: message.into(), hint: hint.into() }
    }

    /// The problem with its line.
    pub fn located(self, lines: &Lines) -> Self {
        Self { line: lines.of(&self.key), ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Both may quote the file.
        let (message, hint) = (text::printable(&self.message), text::printable(&self.hint));
        write!(f, "{}: {}: {message}; {hint}", self.line, self.key)
    }
}

/// Why a configuration can't be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{}: cannot be read: {source}; give a node.toml with -c FILE", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{}: {source}", path.display())]
    TooLarge { path: PathBuf, source: io::Error },
    /// No TOML, or keys that don't belong there; the message names file and line.
    #[error(transparent)]
    Parse(#[from] hw_profiles::strict::StrictError),
    #[error("{}", list(path, problems))]
    Invalid { path: PathBuf, problems: Vec<Problem> },
}

impl ConfigError {
    /// Wrong values of a file whose keys are at `lines`.
    pub fn invalid(path: &Path, lines: &Lines, problems: Vec<Problem>) -> Self {
        let problems = problems.into_iter().map(|problem| problem.located(lines)).collect();
        Self::Invalid { path: path.into(), problems }
    }
}

fn list(path: &Path, problems: &[Problem]) -> String {
    let lines: Vec<String> =
        problems.iter().map(|problem| format!("{}:{problem}", path.display())).collect();
    lines.join("\n")
}
