//! Configuration errors, each with a hint on how to fix it.

use std::{
    fmt, io,
    path::{Path, PathBuf},
};

use strict_toml::{EncodingError, Lines};

/// An invalid value in a configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Line number of the key, or of the nearest enclosing table.
    pub line: usize,
    /// Dotted path of the key, e.g. `cluster.service[2].port`.
    pub key: String,
    pub message: String,
    /// The expected value or a remedy.
    pub hint: String,
}

impl Problem {
    /// Creates a problem without a line number; [`located`](Self::located) fills it in.
    pub fn new(key: &str, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { line: 1, key: key.into(), message: message.into(), hint: hint.into() }
    }

    /// Adds the line number of the offending key to the problem.
    pub fn located(self, lines: &Lines) -> Self {
        Self { line: lines.of(&self.key), ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Both strings may quote the file, so escape control characters.
        let (message, hint) = (printable(&self.message), printable(&self.hint));
        write!(f, "{}: {}: {message}; {hint}", self.line, self.key)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read {}: {source}; specify a node.toml with -c FILE", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{}: {source}", path.display())]
    TooLarge { path: PathBuf, source: io::Error },
    #[error("{}:{}: {}", path.display(), error.line, error.problem)]
    Encoding { path: PathBuf, error: EncodingError },
    /// Invalid TOML or unknown keys. The message includes the file and line.
    #[error(transparent)]
    Parse(#[from] strict_toml::StrictError),
    #[error("{}", list(path, problems))]
    Invalid { path: PathBuf, problems: Vec<Problem> },
}

impl ConfigError {
    /// Creates an error for invalid values, looking up their line numbers in `lines`.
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

/// Escapes control and other non-printable characters, so that `text` is safe to print on one terminal line.
pub fn printable(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '"' | '\'' | '\\' => line.push(character),
            _ => line.extend(character.escape_debug()),
        }
    }
    line
}
