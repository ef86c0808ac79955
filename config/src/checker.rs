//! Collects validation errors, so that all of them can be reported together.

use std::{fmt::Display, str::FromStr};

use contract::credential::HIDDEN;
use strict_toml::{MAX_MESSAGES, unit_of};

use super::error::Problem;

#[derive(Debug, Default)]
pub struct Checker {
    pub problems: Vec<Problem>,
    /// Problems that break part of the configuration but do not prevent the node from starting.
    pub nonfatal: Vec<Problem>,
}

impl Checker {
    pub fn fail(&mut self, key: &str, message: impl Into<String>, hint: impl Into<String>) {
        push(&mut self.problems, Problem::new(key, message, hint));
    }

    /// Records a problem that must not prevent startup, because existing deployments may have it.
    pub fn fail_nonfatal(
        &mut self,
        key: &str,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) {
        push(&mut self.nonfatal, Problem::new(key, message, hint));
    }

    /// Returns all problems, including the nonfatal ones, for a file that is rejected.
    pub fn all(mut self) -> Vec<Problem> {
        self.problems.append(&mut self.nonfatal);
        self.problems
    }

    pub fn require(&mut self, condition: bool, key: &str, message: impl Into<String>, hint: &str) {
        if !condition {
            self.fail(key, message, hint);
        }
    }

    /// Parses `text`, recording a problem on failure. `expected` describes the format and gives an example.
    pub fn parse<T: FromStr>(&mut self, key: &str, text: &str, expected: &str) -> Option<T> {
        let value = text.parse().ok();
        if value.is_none() {
            // A URL can start with a user and a password.
            let text =
                text.rsplit_once('@').map_or(text.into(), |(_, host)| format!("{HIDDEN}@{host}"));
            self.fail(key, format!("cannot parse \"{text}\""), format!("expected {expected}"));
        }
        value
    }

    /// Records a problem unless `value` is within `min..=max`. Returns the value clamped to that range.
    pub fn range<T: Ord + Display + Copy>(&mut self, key: &str, value: T, min: T, max: T) -> T {
        if value < min || value > max {
            let unit = unit_of(key).map_or(String::new(), |unit| format!(" {unit}"));
            let hint = format!("expected {min} to {max}{unit}");
            self.fail(key, format!("{value} is out of range"), hint);
        }
        value.clamp(min, max)
    }

    /// Checks that a name is safe to use in file names, logs and labels. Truncates an overlong name, because many later
    /// messages may quote it.
    pub fn name(&mut self, key: &str, text: &str) -> String {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_' || c == '.';
        let good = (1..=32).contains(&text.len()) && text.chars().all(is_allowed);
        let message = format!("invalid name \"{text}\"");
        self.require(good, key, message, "expected 1 to 32 letters, digits, `-`, `_` or `.`");
        text.chars().take(64).collect()
    }

    /// Looks up `word` in `choices`, ignoring case and separators: `roundrobin` and `Round-Robin` match `round_robin`.
    pub fn choice<T: Copy>(&mut self, key: &str, word: &str, choices: &[(&str, T)]) -> Option<T> {
        let normalize = |word: &str| word.replace(['-', '_', ' '], "").to_ascii_lowercase();
        let is_match = |(name, _): &&(&str, T)| normalize(name) == normalize(word);
        let found = choices.iter().find(is_match).map(|(_, value)| *value);
        if found.is_none() {
            let names: Vec<String> =
                choices.iter().map(|(name, _)| format!("\"{name}\"")).collect();
            let hint = format!("expected {}", names.join(", "));
            self.fail(key, format!("unknown value \"{word}\""), hint);
        }
        found
    }
}

fn push(problems: &mut Vec<Problem>, problem: Problem) {
    if problems.len() < MAX_MESSAGES {
        problems.push(problem);
    } else if problems.len() == MAX_MESSAGES {
        let hint = "fix the ones above to see the rest";
        problems.push(Problem::new(&problem.key, "too many errors", hint));
    }
}
