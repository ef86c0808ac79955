//! Reads doc comments from Rust sources. This relies on the layout that `rustfmt` produces.

use std::fs;

use crate::page::in_repo;

/// A function, struct, field or enum variant.
pub struct Item<'a> {
    /// The doc comment, joined into one line.
    pub doc: String,
    pub attributes: String,
    /// The first line of the definition, without indentation.
    pub line: &'a str,
}

impl Item<'_> {
    /// Returns the name of a field or variant.
    pub fn name(&self) -> &str {
        identifier(self.line.trim_start_matches("pub "))
    }
}

/// Returns the identifier at the start of `text`.
pub fn identifier(text: &str) -> &str {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next().unwrap_or_default()
}

/// Returns the text between the first `start` and the next `end`.
pub fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    Some(text.split_once(start)?.1.split_once(end)?.0)
}

/// Returns the items of `text` that are indented by exactly `indent`.
fn items<'a>(text: &'a str, indent: &str) -> Vec<Item<'a>> {
    let (mut items, mut doc, mut attributes) = (Vec::new(), Vec::new(), String::new());
    for line in text.lines().filter_map(|line| line.strip_prefix(indent)) {
        if let Some(text) = line.strip_prefix("///") {
            doc.extend(text.split_whitespace());
        } else if line.starts_with("#[") {
            attributes += line;
        } else if line.starts_with(char::is_alphabetic) {
            items.push(Item { doc: doc.join(" "), attributes, line });
            (doc, attributes) = (Vec::new(), String::new());
        }
    }
    items
}

/// Returns the top-level item whose first line contains `declaration`, such as `fn status<`.
pub fn item<'a>(source: &'a str, declaration: &str) -> Item<'a> {
    items(source, "").into_iter().find(|item| item.line.contains(declaration)).expect(declaration)
}

/// Returns the fields or variants of a type, given a `declaration` such as `enum Event`.
pub fn members<'a>(source: &'a str, declaration: &str) -> Vec<Item<'a>> {
    items(between(source, &format!("{declaration} {{"), "\n}").expect(declaration), "    ")
}

/// Returns the paths of the files below `directory` that end with `suffix`, relative to the repository.
pub fn files(directory: &str, suffix: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(in_repo(directory)).expect(directory) {
        let path = format!("{directory}/{}", entry.expect(directory).file_name().display());
        if in_repo(&path).is_dir() {
            paths.extend(files(&path, suffix));
        } else if path.ends_with(suffix) {
            paths.push(path);
        }
    }
    paths.sort();
    paths
}
