//! A strict TOML reader. An unknown key is an error, reported with the closest known key. Every error includes the
//! source name, the line number and the key's path.
//!
//! The reader accepts any unambiguous form of a value: `"5432"` for a number, `"2s"` for a key that ends in `_ms`, or a
//! single value for a list. It never repairs or skips text that is not TOML.
//!
//! The known keys are the field names that the type passes to serde, so there is no separate list to maintain. Serde
//! does not expose them for flattened structs or for untagged or internally tagged enums, so use only ordinary structs
//! with this reader.

mod characters;
mod file;
mod line_index;
mod lines;
mod node;
mod number;
mod one_or_more;
mod problem;
mod syntax;

use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeTable, DeValue};
use toml_parser::Source;
use toml_parser::lexer::TokenKind;

use node::Table;
use problem::Problems;

pub use file::{EncodingError, MAX_FILE_BYTES, read_bytes, read_stream, read_text};
pub use lines::Lines;
pub use number::unit_of;
pub use one_or_more::OneOrMore;
pub use problem::MAX_MESSAGES;

/// Maximum number of keys, tables and lists in a document. The parser needs about 1 KiB per table, and a table may take
/// only two bytes of input.
const MAX_ITEMS: usize = 500_000;
/// Size limit for error recovery, which stores every error. Larger documents report only their first syntax error.
const MAX_RECOVERED_BYTES: usize = 256 << 10;

/// The errors found in a TOML document, up to about [`MAX_MESSAGES`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", problems.join("\n"))]
pub struct StrictError {
    /// One message per error, in document order.
    pub problems: Vec<String>,
}

/// Returns a hint for a key, given its path without indices (`cluster.pool.backend`): the replacement for an unknown
/// key, or the expected value of a known one.
pub type Advice = fn(path: &str) -> Option<&'static str>;

/// Deserializes a `T` from TOML. `source_name`, usually a path, identifies the document in error messages.
pub fn from_toml<T: DeserializeOwned>(text: &str, source_name: &str) -> Result<T, StrictError> {
    from_toml_with(text, source_name, |_| None).map(|(value, _)| value)
}

/// Like [`from_toml`], with hints for individual keys. Also returns the line number of each key.
pub fn from_toml_with<T: DeserializeOwned>(
    text: &str,
    source_name: &str,
    advice: Advice,
) -> Result<(T, Lines), StrictError> {
    let table = parse(text, source_name, advice)?;
    let value = read(&table, text, source_name, advice)?;
    Ok((value, Lines::new(table.get_ref(), text)))
}

/// Returns the string value of `key` in `table`, without validating the other keys.
pub fn lookup(
    text: &str,
    source_name: &str,
    table: &str,
    key: &str,
) -> Result<Option<String>, StrictError> {
    let root = parse(text, source_name, |_| None)?;
    let value = root.get_ref().get(table).and_then(|table| table.get_ref().get(key));
    Ok(value.and_then(|value| value.get_ref().as_str()).map(str::to_owned))
}

/// Returns the document as a table that yields the same values when it is written out and read again.
pub fn to_table(text: &str) -> Result<toml::Table, StrictError> {
    fn table(from: &DeTable<'_>) -> toml::Table {
        from.iter().map(|(key, it)| (key.get_ref().to_string(), value(it.get_ref()))).collect()
    }
    fn value(from: &DeValue<'_>) -> toml::Value {
        match from {
            DeValue::String(text) => text.as_ref().into(),
            // The reader also accepts a number as a string, which can exceed the range of a TOML integer.
            DeValue::Integer(it) => match i128::from_str_radix(it.as_str(), it.radix()) {
                Ok(number) => i64::try_from(number).map_or(number.to_string().into(), Into::into),
                Err(_) => it.to_string().into(),
            },
            DeValue::Float(it) => it.as_str().parse().unwrap_or(f64::NAN).into(),
            DeValue::Boolean(it) => (*it).into(),
            DeValue::Datetime(it) => (*it).into(),
            DeValue::Array(items) => {
                Vec::from_iter(items.iter().map(|it| value(it.get_ref()))).into()
            }
            DeValue::Table(it) => table(it).into(),
        }
    }
    Ok(table(parse(text, "the configuration", |_| None)?.get_ref()))
}

/// Deserializes a `T` from `base` with the keys in `overrides` replaced. Tables are merged key by key. Error messages
/// refer to lines of `overrides`, so `base` must be valid on its own.
pub fn from_toml_over<T: DeserializeOwned>(
    base: &str,
    overrides: &str,
    source_name: &str,
) -> Result<T, StrictError> {
    from_toml_over_all(&[base], overrides, source_name)
}

/// Like [`from_toml_over`], but the base consists of several texts, each of which overrides the ones before it.
pub fn from_toml_over_all<T: DeserializeOwned>(
    bases: &[&str],
    overrides: &str,
    source_name: &str,
) -> Result<T, StrictError> {
    let mut merged = Spanned::new(0..0, DeTable::new());
    for base in bases {
        merge(merged.get_mut(), parse(base, "base", |_| None)?.into_inner());
    }
    merge(merged.get_mut(), parse(overrides, source_name, |_| None)?.into_inner());
    read(&merged, overrides, source_name, |_| None)
}

/// Returns a "did you mean" suffix with the closest known name, or an empty string if none is similar.
pub fn did_you_mean<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    known
        .into_iter()
        .map(|candidate| (strsim::jaro_winkler(name, candidate), candidate))
        .filter(|(similarity, _)| *similarity > 0.7)
        .max_by(|(a, _), (b, _)| a.total_cmp(b))
        .map(|(_, nearest)| format!("; did you mean `{nearest}`?"))
        .unwrap_or_default()
}

fn parse<'t>(
    text: &'t str,
    source_name: &str,
    advice: Advice,
) -> Result<Spanned<DeTable<'t>>, StrictError> {
    if count_items(text) > MAX_ITEMS {
        let message = format!(
            "the file exceeds the limit of {MAX_ITEMS} keys, tables and lists; make it smaller"
        );
        return Err(problem::report(vec![(0, message)], text, source_name));
    }
    let (table, errors) = if text.len() <= MAX_RECOVERED_BYTES {
        DeTable::parse_recoverable(text)
    } else {
        match DeTable::parse(text) {
            Ok(table) => (table, Vec::new()),
            Err(error) => (Spanned::new(0..0, DeTable::new()), vec![error]),
        }
    };
    let problems = syntax::problems(text, table.get_ref(), &errors, advice);
    if problems.is_empty() { Ok(table) } else { Err(problem::report(problems, text, source_name)) }
}

/// Returns an upper bound on the number of keys, tables and lists.
fn count_items(text: &str) -> usize {
    use TokenKind::{Dot, Equals, LeftCurlyBracket, LeftSquareBracket};

    let kinds = Source::new(text).lex().map(|token| token.kind());
    kinds.filter(|kind| matches!(kind, Equals | Dot | LeftCurlyBracket | LeftSquareBracket)).count()
}

fn merge<'t>(base: &mut DeTable<'t>, overrides: DeTable<'t>) {
    for (key, value) in overrides {
        match (base.get_mut(key.get_ref().as_ref()), value) {
            (Some(old), new) if old.get_ref().is_table() && new.get_ref().is_table() => {
                if let (DeValue::Table(old), DeValue::Table(new)) =
                    (old.get_mut(), new.into_inner())
                {
                    merge(old, new);
                }
            }
            (_, new) => {
                // Replacing only the value would keep the old key, and with it the old source position.
                base.remove(key.get_ref().as_ref());
                base.insert(key, new);
            }
        }
    }
}

fn read<T: DeserializeOwned>(
    table: &Spanned<DeTable<'_>>,
    text: &str,
    source_name: &str,
    advice: Advice,
) -> Result<T, StrictError> {
    let problems = Problems::new(advice);
    let root = Table { table: table.get_ref(), span: table.span(), path: "", problems: &problems };
    let result = T::deserialize(root);
    problems.finish(result).map_err(|problems| problem::report(problems, text, source_name))
}

#[cfg(test)]
mod tests;
