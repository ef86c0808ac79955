//! Keeps the generated part of a page up to date. The text outside the markers is edited directly.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

const BEGIN: &str = "<!-- generated from the sources by `UPDATE_DOCS=1 cargo test`: begin -->\n";
const END: &str = "<!-- generated: end -->\n";

/// Resolves a path that is relative to the root of the repository.
pub fn in_repo(path: impl AsRef<Path>) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Returns the contents of a file, given its path in the repository.
pub fn read(path: &str) -> String {
    fs::read_to_string(in_repo(path)).expect(path)
}

/// Formats a row of a Markdown table.
pub fn row(cells: &[&str]) -> String {
    let cells: Vec<_> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
    format!("| {} |\n", cells.join(" | "))
}

/// Formats the header of a Markdown table.
pub fn header(cells: &[&str]) -> String {
    format!("{}|{}\n", row(cells), "---|".repeat(cells.len()))
}

/// Asserts that the page at `path` has `generated` between its markers, or writes it there if `UPDATE_DOCS=1` is set.
pub fn check(path: &str, generated: &str) {
    let page = read(path);
    let (before, rest) = page.split_once(BEGIN).unwrap_or_else(|| panic!("{path} lacks {BEGIN}"));
    let (found, after) = rest.split_once(END).unwrap_or_else(|| panic!("{path} lacks {END}"));
    let expected = format!("\n{}\n\n", generated.trim());
    if found == expected {
        return;
    }
    if env::var_os("UPDATE_DOCS").is_some_and(|value| value == "1") {
        let file = in_repo(path);
        return fs::write(file, [before, BEGIN, &expected, END, after].concat()).expect(path);
    }
    let mut lines = found.lines().zip(expected.lines());
    let (found, expected) = lines.find(|(found, expected)| found != expected).unwrap_or_default();
    panic!(
        "{path} is out of date: edit the sources, not the page, and rerun this test with UPDATE_DOCS=1\n   \
         page: {found}\nsources: {expected}"
    );
}
