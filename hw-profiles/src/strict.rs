//! A strict TOML reader. An unknown key is an error that suggests the nearest known one. Every
//! error names the source, the line and the path of the key.
//!
//! The reader accepts any unambiguous spelling: `"5432"` for a number, `"2s"` for a key that ends
//! in `_ms`, a single value for a list. It also cleans up text from editors and web pages;
//! show the user the [`warnings`] about input that this ignores.
//!
//! The known keys are the fields that the type itself hands to serde, so there is no list to keep.
//! Serde does not show them for flattened structs and for untagged or internally tagged enums: give
//! a type that is read here plain structs.

mod clean;
mod file;
mod known_keys;
mod line_index;
mod lines;
mod node;
mod number;
mod one_or_more;
mod problem;
mod syntax;
mod warnings;

use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use clean::{Cleaned, clean};
use node::Table;
use problem::Problems;

pub use file::{MAX_FILE_BYTES, read_bytes, read_text};
pub use lines::Lines;
pub use number::unit_of;
pub use one_or_more::OneOrMore;
pub use problem::MAX_MESSAGES;
pub use warnings::warnings;

/// The limit on keys, tables and lists in a text. The parser needs about 1 KiB for each table, which
/// may be only two bytes of text.
const MAX_ITEMS: usize = 500_000;
/// A longer text reports only its first syntax error, because the parser would store all of them.
const MAX_RECOVERED_BYTES: usize = 256 << 10;

/// The problems found in a TOML text, up to about [`MAX_MESSAGES`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", problems.join("\n"))]
pub struct StrictError {
    /// One sentence each, in the order of the text.
    pub problems: Vec<String>,
}

/// Advice for a key, by its path without indices (`cluster.pool.backend`): the replacement for an
/// unknown key, or the expected value of a known one.
pub type Advice = fn(path: &str) -> Option<&'static str>;

/// Reads a `T` from TOML. `source_name` (a path) is what messages call the text.
pub fn from_toml<T: DeserializeOwned>(text: &str, source_name: &str) -> Result<T, StrictError> {
    from_toml_with(text, source_name, |_| None).map(|(value, _)| value)
}

/// [`from_toml`] with advice for single keys. Also returns the line of each key.
pub fn from_toml_with<T: DeserializeOwned>(
    text: &str,
    source_name: &str,
    advice: Advice,
) -> Result<(T, Lines), StrictError> {
    let cleaned = clean(text);
    let table = parse(&cleaned, source_name, advice)?;
    let value = read(&table, &cleaned.text, source_name, advice)?;
    Ok((value, Lines::new(table.get_ref(), &cleaned.text)))
}

/// The string value of `key` in `table`, without validating the other keys.
pub fn lookup(
    text: &str,
    source_name: &str,
    table: &str,
    key: &str,
) -> Result<Option<String>, StrictError> {
    let cleaned = clean(text);
    let root = parse(&cleaned, source_name, |_| None)?;
    let value = root.get_ref().get(table).and_then(|table| table.get_ref().get(key));
    Ok(value.and_then(|value| value.get_ref().as_str()).map(str::to_owned))
}

/// Reads a `T` from `base` with each key that `overrides` holds replaced, tables one key at a time.
/// Messages speak of `overrides`, so `base` must be valid by itself.
pub fn from_toml_over<T: DeserializeOwned>(
    base: &str,
    overrides: &str,
    source_name: &str,
) -> Result<T, StrictError> {
    let (base, overrides) = (clean(base), clean(overrides));
    let mut merged = parse(&base, "base", |_| None)?;
    merge(merged.get_mut(), parse(&overrides, source_name, |_| None)?.into_inner());
    read(&merged, &overrides.text, source_name, |_| None)
}

/// `"; did you mean `x`?"` for the nearest of the known names, or nothing if none is near.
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
    Cleaned { text, items }: &'t Cleaned,
    source_name: &str,
    advice: Advice,
) -> Result<Spanned<DeTable<'t>>, StrictError> {
    if *items > MAX_ITEMS {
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
                // A map keeps the old key with its old position when only the value is replaced.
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
