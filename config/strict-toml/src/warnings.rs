//! Warnings about input that the reader ignores.

use std::cell::LazyCell;

use serde::de::DeserializeOwned;

use super::clean::{Ignored, clean_with};
use super::known_keys::{Key, Kind, Shape, known_keys};
use super::problem::escape;
use super::{Advice, MAX_MESSAGES};

/// Maximum number of characters that a warning quotes from a line.
const MAX_QUOTED: usize = 60;
/// Replaces text that is unknown, too long or secret.
const ELLIPSIS: &str = "…";

/// Returns a warning for each line of `text` that the reader ignores in whole or in part. If the line starts with a key
/// of `T`, the warning suggests the TOML form. Lines beyond [`MAX_MESSAGES`] are summarized in a final warning.
///
/// Each message is a single line that starts with `source_name` and the line number, and is safe
/// to print on a terminal.
#[must_use]
pub fn warnings<T: DeserializeOwned>(text: &str, source_name: &str, advice: Advice) -> Vec<String> {
    let keys = LazyCell::new(known_keys::<T>);
    let warning = |line: usize, message: &str| escape(&format!("{source_name}:{line}: {message}"));
    let mut warnings = Vec::new();
    // The first and last line beyond the limit, and the number of such lines.
    let mut unlisted = None;
    clean_with(text, |line, ignored| {
        if warnings.len() < MAX_MESSAGES {
            warnings.push(warning(line, &describe(&ignored, &keys, advice)));
        } else {
            let (first, _, count) = unlisted.unwrap_or((line, line, 0));
            unlisted = Some((first, line, count + 1));
        }
    });
    warnings.extend(unlisted.map(|(first, last, count)| {
        warning(first, &format!("ignored input on {count} more lines, up to line {last}"))
    }));
    warnings
}

fn describe(ignored: &Ignored<'_>, keys: &[Key], advice: Advice) -> String {
    let line = match ignored {
        Ignored::Line(line) => excerpt(line.trim()),
        Ignored::Character { column } => {
            return format!(
                "ignored a control, invisible or incomplete character in column {column}; remove it"
            );
        }
    };
    let setting = line.trim_matches(['`', '~', ' ']);
    let is_separator = |ch: char| ch.is_whitespace() || ":=".contains(ch);
    let (name, value) = setting.split_once(is_separator).unwrap_or((setting, ""));
    let name = name.to_ascii_lowercase();
    let value = value.split('#').next().unwrap_or_default();
    let value = value.trim_matches(|ch| is_separator(ch) || ";\"'".contains(ch));
    let remedy = suggestion(&name, value, keys);
    let remedy = remedy.as_deref().or_else(|| advice(&name));
    let remedy = remedy.unwrap_or("remove it, or start it with #");
    format!("ignored the line \"{line}\", which is not valid TOML; {remedy}")
}

/// Returns the start of a line, truncated before anything that may be a secret.
fn excerpt(line: &str) -> String {
    let start = &line[..line.char_indices().nth(MAX_QUOTED).map_or(line.len(), |(at, _)| at)];
    let lowercase = start.to_ascii_lowercase();
    let secret = ["secret", "pass"].iter().filter_map(|word| lowercase.find(word)).min();
    let is_name_char = |ch: char| ch.is_ascii_alphabetic() || ch == '_';
    let end = secret.and_then(|at| Some(at + start[at..].find(|ch| !is_name_char(ch))?));
    match end {
        Some(end) => format!("{} {ELLIPSIS}", &start[..end]),
        None if start.len() < line.len() => format!("{start}{ELLIPSIS}"),
        None => line.to_owned(),
    }
}

/// Suggests the TOML form of every key that matches `name`, which may be a dotted path such as `tcp.ecn`.
fn suggestion(name: &str, value: &str, keys: &[Key]) -> Option<String> {
    let suffix = format!(".{name}");
    // Group the tables by suggested form.
    let mut forms: Vec<(String, Vec<String>)> = Vec::new();
    for key in keys.iter().filter(|key| key.path == name || key.path.ends_with(&suffix)) {
        if let Some(header) = key.header() {
            forms.push((header, Vec::new()));
            continue;
        }
        let name = name.rsplit('.').next().unwrap_or_default();
        let form = format!("{name} = {}", toml_value(value, key.shape));
        let table = key.table.as_ref().map(|table| format!("in {table}"));
        let table = table.unwrap_or_else(|| "above the first table".into());
        match forms.iter_mut().find(|(other, _)| *other == form) {
            Some((_, tables)) => tables.push(table),
            None => forms.push((form, vec![table])),
        }
    }
    let forms = forms.iter().map(|(form, tables)| format!("{form} {}", tables.join(" or ")));
    let forms: Vec<String> = forms.map(|form| form.trim_end().to_owned()).collect();
    (!forms.is_empty()).then(|| format!("write {}", forms.join(", or ")))
}

fn toml_value(value: &str, shape: Shape) -> String {
    let is_simple = |ch: char| ch.is_ascii_alphanumeric() || "-_./:".contains(ch);
    let value = if !value.is_empty() && value.chars().all(is_simple) { value } else { ELLIPSIS };
    let value = match (shape.kind, value.to_ascii_lowercase().as_str()) {
        (Kind::Boolean, "true" | "on" | "yes" | "enable" | "enabled") => "true".to_owned(),
        (Kind::Boolean, "false" | "off" | "no" | "disable" | "disabled") => "false".into(),
        (Kind::Boolean, _) => "true or false".into(),
        (Kind::Number, _) if value.parse::<i64>().is_ok() => value.into(),
        (Kind::Text, _) => format!("\"{value}\""),
        _ => ELLIPSIS.into(),
    };
    if shape.is_list { format!("[{value}]") } else { value }
}
