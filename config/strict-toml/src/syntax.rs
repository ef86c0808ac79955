//! User-facing messages for TOML syntax errors.

use toml::Spanned;
use toml::de::{DeTable, DeValue, Error};

use super::{Advice, characters, line_index::LineIndex};

/// Maximum number of invalid lines to report. A file with more is probably not TOML.
const MAX_REPORTED: usize = 10;

/// Returns a message and a byte offset for each parser error. Messages never quote values, which may be secret.
pub(super) fn problems(
    text: &str,
    table: &DeTable<'_>,
    errors: &[Error],
    advice: Advice,
) -> Vec<(usize, String)> {
    let mut found = Vec::from_iter(characters::find_in_comments(text));
    if errors.is_empty() && found.is_empty() {
        return Vec::new();
    }

    // Such characters derail the parser, so its own errors would be misleading.
    let index = LineIndex::new(text);
    found.extend(characters::find(text));
    found.sort_unstable();
    found.dedup_by_key(|(offset, _)| index.number(*offset));
    if !found.is_empty() {
        return explain_first(&found, |&(offset, ch)| {
            (offset, characters::explain(ch, index.column(offset)))
        });
    }

    let mut errors: Vec<_> = errors.iter().map(ParserError::new).collect();
    errors.sort_unstable();

    // The parser treats the rest of the text as part of the list.
    if errors.iter().any(|error| error.message.starts_with("unclosed array"))
        && let Some(begin) = last_array(table, text)
    {
        return vec![(begin, "unclosed list; add the closing ]".to_owned())];
    }

    explain_first(&first_on_each_line(&errors, &index), |&ParserError { offset, message }| {
        let rest = &text[text.floor_char_boundary(offset)..];
        (offset, explain(message, index.line(offset), rest, advice))
    })
}

/// Explains the first [`MAX_REPORTED`] errors, each of which is on its own line, and counts the others.
fn explain_first<E>(errors: &[E], explain: impl Fn(&E) -> (usize, String)) -> Vec<(usize, String)> {
    let mut problems = Vec::from_iter(errors.iter().take(MAX_REPORTED).map(explain));

    let omitted = errors.len().saturating_sub(MAX_REPORTED);
    if omitted > 0
        && let Some((_, last)) = problems.last_mut()
    {
        last.push_str(&format!("; {omitted} more lines have errors"));
    }
    problems
}

/// An error in the parser's own words. Errors are ordered by their position.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ParserError<'a> {
    offset: usize,
    message: &'a str,
}

impl<'a> ParserError<'a> {
    fn new(error: &'a Error) -> Self {
        Self { offset: error.span().map_or(0, |span| span.start), message: error.message() }
    }

    fn is_duplicate(&self) -> bool {
        self.message == "duplicate key"
    }
}

/// Returns at most one error for each line. `errors` must be sorted.
fn first_on_each_line<'a>(
    errors: &[ParserError<'a>],
    index: &LineIndex<'_>,
) -> Vec<ParserError<'a>> {
    let mut selected = Vec::new();
    let mut saw_duplicate_table = false;
    for on_line in errors.chunk_by(|a, b| index.number(a.offset) == index.number(b.offset)) {
        let is_header = index.line(on_line[0].offset).trim_start().starts_with('[');

        // Duplicate keys below a duplicate table header are only a consequence of that error.
        let skips_duplicates = saw_duplicate_table && !is_header;
        selected.extend(on_line.iter().find(|error| !(skips_duplicates && error.is_duplicate())));
        saw_duplicate_table |= is_header && on_line.iter().any(ParserError::is_duplicate);
    }
    selected
}

/// Rewords a parser error. `rest` is the text from the error position onward.
fn explain(message: &str, line: &str, rest: &str, advice: Advice) -> String {
    let line = line.trim();
    if let Some(explanation) = explain_markup(line) {
        return explanation.into();
    }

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
        return explain_duplicate(line, word);
    }
    let stray =
        ["key with no value", "invalid unquoted key", "unquoted keys", "missing value for key"];
    if begins(&stray) {
        return explain_stray_line(line, advice);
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

/// Recognizes text that was copied together with a document, from a web page, a viewer or a terminal.
fn explain_markup(line: &str) -> Option<&'static str> {
    if line.starts_with("```") || line.starts_with("~~~") {
        return Some("Markdown code fence; remove the line");
    }
    if line.starts_with(['$', '>']) {
        return Some("shell prompt or quotation marker; keep only the contents of the file");
    }

    let after_number = line.trim_start_matches(|ch: char| ch.is_ascii_digit());
    let is_numbered = after_number.len() < line.len()
        && (after_number.is_empty() || after_number.starts_with([' ', '\t', ':', '|']))
        && !after_number.trim_start().starts_with('=');
    is_numbered.then_some("the line starts with a number; remove any copied line numbers")
}

fn explain_duplicate(line: &str, key: &str) -> String {
    if !line.starts_with('[') {
        return format!("duplicate key `{key}`; remove one");
    }

    let header = line.trim_start_matches('[').split(']').next().unwrap_or_default().trim();
    format!(
        "duplicate table [{header}]; merge the two, or write [[{header}]] for each if the table \
         can be repeated"
    )
}

/// Explains a line that is neither a setting nor a table header.
fn explain_stray_line(line: &str, advice: Advice) -> String {
    if let Some((key, value)) = line.split_once(':')
        && is_key(key)
        && !value.is_empty()
    {
        return format!("use = instead of a colon: {key} = …");
    }

    let word = line.split_whitespace().next().unwrap_or_default();
    let advice = advice(word).unwrap_or("remove the line, or comment it out with #");
    format!("expected `key = value` or a [table] header; {advice}")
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
