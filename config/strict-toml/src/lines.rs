//! Line numbers of the keys in a TOML document.

use std::collections::BTreeMap;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::line_index::LineIndex;

/// A tree that maps key paths to line numbers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lines {
    line: usize,
    keys: BTreeMap<String, Lines>,
    elements: Vec<Lines>,
}

impl Lines {
    pub(super) fn new(table: &DeTable<'_>, text: &str) -> Self {
        Self { line: 1, keys: keys(table, &LineIndex::new(text)), elements: Vec::new() }
    }

    /// Returns the line of a key such as `cluster.pool[0].name`, or of the nearest enclosing table if the key is
    /// absent. A single table is treated as index 0.
    #[must_use]
    pub fn of(&self, key: &str) -> usize {
        let mut node = self;
        for name in key.split('.') {
            let (name, indices) = name.split_once('[').unwrap_or((name, ""));
            // The index may be omitted for a single-element list.
            if let [only] = node.elements.as_slice() {
                node = only;
            }
            let Some(named) = node.keys.get(name) else { return node.line };
            node = named;
            for index in
                indices.split('[').filter_map(|index| index.trim_end_matches(']').parse().ok())
            {
                let index: usize = index;
                node = node.elements.get(index).unwrap_or(node);
            }
        }
        node.line
    }
}

fn keys(table: &DeTable<'_>, index: &LineIndex<'_>) -> BTreeMap<String, Lines> {
    let entry = |(key, value): (&Spanned<_>, _)| {
        let key: &Spanned<std::borrow::Cow<'_, str>> = key;
        let line = index.number(key.span().start);
        (key.get_ref().to_string(), value_lines(value, line, index))
    };
    table.iter().map(entry).collect()
}

fn value_lines(value: &Spanned<DeValue<'_>>, line: usize, index: &LineIndex<'_>) -> Lines {
    match value.get_ref() {
        DeValue::Table(table) => Lines { line, keys: keys(table, index), elements: Vec::new() },
        DeValue::Array(array) => {
            let element = |value: &Spanned<DeValue<'_>>| {
                value_lines(value, index.number(value.span().start), index)
            };
            Lines { line, keys: BTreeMap::new(), elements: array.iter().map(element).collect() }
        }
        _ => Lines { line, ..Lines::default() },
    }
}
