//! Collects what is wrong with a file, so that one run reports all of it.

use std::{fmt::Display, str::FromStr};

use hw_profiles::strict::{MAX_MESSAGES, unit_of};

use super::error::Problem;

/// Problems found so far.
#[derive(Debug, Default)]
pub struct Checker {
    pub problems: Vec<Problem>,
    /// What a node starts with, although it can't work.
    pub nonfatal: Vec<Problem>,
}

impl Checker {
    /// Notes a problem with `key`.
    pub fn fail(&mut self, key: &str, message: impl Into<String>, hint: impl Into<String>) {
        push(&mut self.problems, Problem::new(key, message, hint));
    }

    /// Notes something that can't work, and that files of running nodes may have.
    pub fn fail_nonfatal(
        &mut self,
        key: &str,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) {
        push(&mut self.nonfatal, Problem::new(key, message, hint));
    }

    /// All that was noted, for a file that is refused.
    pub fn all(mut self) -> Vec<Problem> {
        self.problems.append(&mut self.nonfatal);
        self.problems
    }

    /// Notes a problem unless `condition`.
    pub fn require(&mut self, condition: bool, key: &str, message: impl Into<String>, hint: &str) {
        if !condition {
            self.fail(key, message, hint);
        }
    }

    /// A value with a text form; `expected` describes that form, with an example.
    pub fn parse<T: FromStr>(&mut self, key: &str, text: &str, expected: &str) -> Option<T> {
        let value = text.parse().ok();
        if value.is_none() {
            self.fail(key, format!("\"{text}\" does not fit"), format!("expected {expected}"));
        }
        value
    }

    /// A number of `min` to `max`; a wrong one comes back as the nearest good one.
    pub fn range<T: Ord + Display + Copy>(&mut self, key: &str, value: T, min: T, max: T) -> T {
        if value < min || value > max {
            let unit = unit_of(key).map_or(String::new(), |unit| format!(" {unit}"));
            let hint = format!("expected {min} to {max}{unit}");
            self.fail(key, format!("{value} is out of range"), hint);
        }
        value.clamp(min, max)
    }

    /// A name that is safe in file names, logs and labels. An overlong name is truncated, because
    /// many later messages may quote it.
    pub fn name(&mut self, key: &str, text: &str) -> String {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_' || c == '.';
        let good = (1..=32).contains(&text.len()) && text.chars().all(is_allowed);
        let message = format!("\"{text}\" is not a usable name");
        self.require(good, key, message, "expected 1 to 32 letters, digits, `-`, `_` or `.`");
        text.chars().take(64).collect()
    }

    /// One word out of a list. `roundrobin` and `Round-Robin` are `round_robin`, too.
    pub fn choice<T: Copy>(&mut self, key: &str, word: &str, choices: &[(&str, T)]) -> Option<T> {
        let normalize = |word: &str| word.replace(['-', '_', ' '], "").to_ascii_lowercase();
        let is_match = |(name, _): &&(&str, T)| normalize(name) == normalize(word);
        let found = choices.iter().find(is_match).map(|(_, value)| *value);
        if found.is_none() {
            let names: Vec<String> =
                choices.iter().map(|(name, _)| format!("\"{name}\"")).collect();
            let hint = format!("expected {}", names.join(", "));
            self.fail(key, format!("\"{word}\" is unknown"), hint);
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
