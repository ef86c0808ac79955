//! User-facing messages for TOML syntax errors.

use toml::Spanned;
use toml::de::{DeTable, DeValue, Error};

use super::{Advice, file::UNREADABLE, line_index::LineIndex};

/// Maximum number of invalid lines to report. A file with more is probably not TOML.
const MAX_REPORTED: usize = 10;

/// Returns a message and a byte offset for each parser error. Messages never quote values, which may be secret.
pub(super) fn problems(
    text: &str,
    table: &DeTable<'_>,
    errors: &[Error],
    advice: Advice,
) -> Vec<(usize, String)> {
    if let Some(at) = text.find(UNREADABLE) {
        let message = "invalid character encoding; save the file as UTF-8".to_owned();
        return vec![(at, message)];
    }
    let mut errors: Vec<(usize, &str)> = errors
        .iter()
        .map(|error| (error.span().map_or(0, |span| span.start), error.message()))
        .collect();
    errors.sort_unstable();
    // The parser treats the rest of the text as part of the list.
    if errors.iter().any(|(_, message)| message.starts_with("unclosed array"))
        && let Some(begin) = last_array(table, text)
    {
        return vec![(begin, "unclosed list; add the closing ]".to_owned())];
    }
    let index = LineIndex::new(text);
    // Report only the first error on each line.
    let mut line_errors: Vec<(usize, &str)> = Vec::new();
    let mut duplicate_table = false;
    for errors in errors.chunk_by(|(a, _), (b, _)| index.number(*a) == index.number(*b)) {
        let is_header = index.line(errors[0].0).trim_start().starts_with('[');
        let is_duplicate = |(_, message): &(usize, &str)| *message == "duplicate key";
        // Duplicate keys below a duplicate table header are only a consequence of that error.
        let is_consequence = |error| duplicate_table && !is_header && is_duplicate(error);
        line_errors.extend(errors.iter().find(|error| !is_consequence(error)));
        duplicate_table |= is_header && errors.iter().any(is_duplicate);
    }
    let more = line_errors.len().saturating_sub(MAX_REPORTED);
    let explained = |&(at, message): &(usize, &str)| {
        (at, explain(message, index.line(at), &text[text.floor_char_boundary(at)..], advice))
    };
    let mut problems: Vec<_> = line_errors.iter().take(MAX_REPORTED).map(explained).collect();
    if let Some((_, last)) = problems.last_mut().filter(|_| more > 0) {
        last.push_str(&format!("; {more} more lines have errors"));
    }
    problems
}

/// Rewords a parser error. `rest` is the text from the error position onward.
fn explain(message: &str, line: &str, rest: &str, advice: Advice) -> String {
    let line = line.trim();
    let setting = line.split_once('=').map(|(key, value)| (key.trim(), value.trim()));
    let example = |value: &str| match setting {
        Some((key, _)) if is_key(key) => format!(", e.g. {key} = {value}"),
        _ => String::new(),
    };
    let begins = |starts: &[&str]| starts.iter().any(|start| message.starts_with(start));
    // The parser reports any word that starts like `true` or `false` as an invalid boolean.
    let word = rest.split(|ch: char| !is_key_char(ch)).next().unwrap_or_default();
    let is_boolean = ["true", "false"].iter().any(|literal| word.eq_ignore_ascii_case(literal));
    if begins(&["invalid boolean"]) && is_boolean {
        return format!("write true or false in lowercase{}", example("true"));
    }
    if begins(&["string values must be quoted", "invalid boolean"]) {
        return match setting {
            Some((_, "")) => "missing value after =".to_owned(),
            _ => format!("strings must be quoted{}", example("\"…\"")),
        };
    }
    if begins(&["invalid float", "invalid integer", "unexpected leading zero"]) {
        return format!("invalid number; strings must be quoted{}", example("\"…\""));
    }
    if message == "duplicate key" {
        let header = line.trim_start_matches('[').split(']').next().unwrap_or_default().trim();
        return match line.starts_with('[') {
            true => format!(
                "duplicate table [{header}]; merge the two, or write [[{header}]] for each if the table can be \
                 repeated"
            ),
            false => format!("duplicate key `{word}`; remove one"),
        };
    }
    let stray =
        ["key with no value", "invalid unquoted key", "unquoted keys", "missing value for key"];
    if begins(&stray) {
        return match line.split_once(':').filter(|(key, value)| is_key(key) && !value.is_empty()) {
            Some((key, _)) => format!("use = instead of a colon: {key} = …"),
            None => {
                let word = line.split_whitespace().next().unwrap_or_default();
                let advice = advice(word).unwrap_or("remove the line, or comment it out with #");
                format!("expected `key = value` or a [table] header; {advice}")
            }
        };
    }
    if begins(&["unexpected key or value"]) {
        return match rest.trim_start().starts_with([',', ';']) {
            true => "unexpected text after the value; remove it".to_owned(),
            false => "more than one value; remove the rest, or write a list: [ … , … ]".into(),
        };
    }
    if begins(&["missing escaped value", "invalid escape"]) {
        return "invalid escape in a \"…\" string; double the backslash, or use '…' quotes".into();
    }
    if begins(&["invalid basic string", "invalid literal string"]) {
        return "unterminated string; add the closing quote".into();
    }
    message.trim_end_matches(", expected nothing").to_owned()
}

/// Returns whether `text` could be a key name, and is therefore safe to quote in a message.
fn is_key(text: &str) -> bool {
    (1..=32).contains(&text.len()) && text.chars().all(is_key_char)
}

fn is_key_char(ch: char) -> bool {
    ch.is_ascii_alphanumeric() || "-_.".contains(ch)
}

/// Returns the offset of the last array in the document, excluding `[[...]]` arrays of tables.
fn last_array(table: &DeTable<'_>, text: &str) -> Option<usize> {
    fn last_array_in(value: &Spanned<DeValue<'_>>, text: &str) -> Option<usize> {
        let begin = value.span().start;
        match value.get_ref() {
            DeValue::Array(tables) if text[text.floor_char_boundary(begin)..].starts_with("[[") => {
                tables.iter().filter_map(|value| last_array_in(value, text)).max()
            }
            DeValue::Array(_) => Some(begin),
            DeValue::Table(table) => last_array(table, text),
            _ => None,
        }
    }
    table.values().filter_map(|value| last_array_in(value, text)).max()
}
