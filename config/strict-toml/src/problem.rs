//! Collects and formats user-facing errors for a TOML document.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::ops::Range;

use serde::de::{Expected, Unexpected};

use super::{Advice, StrictError, line_index::LineIndex};

/// Maximum number of errors listed for one file.
pub const MAX_MESSAGES: usize = 1000;

/// The errors found so far with their byte offsets, and the source of per-key hints.
pub(super) struct Problems {
    list: RefCell<Vec<(usize, String)>>,
    /// Whether an unknown key was seen. It may be a misspelling of a key that is reported as missing.
    unknown_key: Cell<bool>,
    advice: Advice,
}

impl Problems {
    pub(super) fn new(advice: Advice) -> Self {
        Self { list: RefCell::default(), unknown_key: Cell::new(false), advice }
    }

    /// Records an invalid value. Parsing continues so that all errors are found.
    pub(super) fn value(&self, path: &str, at: usize, message: &str) {
        let advice = self.advice(path).map_or(String::new(), |advice| format!("; {advice}"));
        self.push(at, format!("`{path}`: {message}{advice}"));
    }

    pub(super) fn unknown_key(&self, path: &str, at: usize, hint: &str) {
        self.unknown_key.set(true);
        self.push(at, format!("unknown key `{path}`{hint}"));
    }

    fn push(&self, at: usize, message: String) {
        let mut list = self.list.borrow_mut();
        if list.len() < MAX_MESSAGES {
            list.push((at, message));
        } else if list.len() == MAX_MESSAGES {
            // The maximum offset sorts this message last.
            list.push((usize::MAX, "too many errors; fix the ones above to see the rest".into()));
        }
    }

    /// Returns the hint for a key path, ignoring any indices.
    pub(super) fn advice(&self, path: &str) -> Option<&'static str> {
        let names = path.split('.').map(|name| name.split('[').next().unwrap_or_default());
        (self.advice)(&names.collect::<Vec<_>>().join("."))
    }

    /// Returns the value if there were no errors, or else the errors sorted by offset.
    pub(super) fn finish<T>(self, result: Result<T, Error>) -> Result<T, Vec<(usize, String)>> {
        let mut list = self.list.take();
        match result {
            Ok(value) if list.is_empty() => return Ok(value),
            Err(error) => {
                let at = error.offset.unwrap_or(0);
                let is_redundant = error.missing.is_some() && self.unknown_key.get()
                    || list.iter().any(|(earlier, _)| *earlier == at);
                if !is_redundant || list.is_empty() {
                    list.push((at, error.message));
                }
            }
            Ok(_) => {}
        }
        list.sort();
        Err(list)
    }
}

/// Prefixes each error with its source name and line number, and escapes control characters.
pub(super) fn report(problems: Vec<(usize, String)>, text: &str, source_name: &str) -> StrictError {
    let index = LineIndex::new(text);
    let line = |(at, message): (usize, String)| {
        format!("{source_name}:{}: {}", index.number(at), escape(&message))
    };
    StrictError { problems: problems.into_iter().map(line).collect() }
}

/// Escapes control and invisible characters, so that a terminal displays them as text.
fn escape(text: &str) -> String {
    let escape = |ch: char| match ch {
        '"' | '\'' | '\\' => ch.to_string(),
        _ => ch.escape_debug().to_string(),
    };
    text.chars().map(escape).collect()
}

/// A deserialization error. The innermost node adds its position as the error propagates.
#[derive(Debug)]
pub(super) struct Error {
    message: String,
    offset: Option<usize>,
    /// The name of the missing key, if that is the cause.
    missing: Option<&'static str>,
}

impl Error {
    pub(super) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), offset: None, missing: None }
    }

    pub(super) fn at(self, path: &str, span: &Range<usize>, problems: &Problems) -> Self {
        if self.offset.is_some() {
            return self;
        }
        let key = match self.missing {
            Some(name) => super::node::child_path(path, name),
            None => path.to_owned(),
        };
        let advice = problems.advice(&key).map_or(String::new(), |advice| format!("; {advice}"));
        let message = match (self.missing, key.as_str()) {
            (Some(_), key) => format!("`{key}` is missing{advice}"),
            (None, "") => self.message,
            (None, key) => format!("`{key}`: {}{advice}", self.message),
        };
        Self { message, offset: Some(span.start), ..self }
    }
}

impl std::error::Error for Error {}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Replaces serde's messages, which are written for programmers.
impl serde::de::Error for Error {
    fn custom<M: fmt::Display>(message: M) -> Self {
        Self::new(message.to_string())
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        let found = match found {
            Unexpected::Bool(value) => value.to_string(),
            Unexpected::Unsigned(value) => value.to_string(),
            Unexpected::Signed(value) => value.to_string(),
            Unexpected::Float(value) => value.to_string(),
            Unexpected::Str(value) => format!("\"{value}\""),
            Unexpected::Seq => "a list".into(),
            Unexpected::Map => "a table".into(),
            _ => "another type".into(),
        };
        let expected = match expected.to_string().as_str() {
            "f32" | "f64" => "a number".to_owned(),
            "a string" => "a quoted string".into(),
            "a map" => "a table".into(),
            "a sequence" => "a list".into(),
            words if words.starts_with("struct ") => "a table".into(),
            words => words.to_owned(),
        };
        Self::new(format!("expected {expected}, found {found}"))
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::invalid_type(found, expected)
    }

    fn missing_field(field: &'static str) -> Self {
        Self { missing: Some(field), ..Self::new(format!("`{field}` is missing")) }
    }
}
