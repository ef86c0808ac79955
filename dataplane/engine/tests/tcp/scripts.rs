//! Packet script tests, in which the shard exchanges packets with a fully scripted peer. `../scripts/README.md` describes
//! the format, and `docs/development/conformance.md` lists our deviations from the RFCs.
//!
//! `SCRIPT=rfc9293/3.5 cargo test -p engine scripts::` runs only the scripts whose path contains that string.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::script::run::Mode;
use crate::script::syntax::Script;

/// The file name extension of scripts.
const EXTENSION: &str = "pkt";

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts")
}

/// Returns the sorted paths of all scripts, relative to the scripts directory and without the extension.
fn names() -> BTreeSet<String> {
    let (root, mut names) = (directory(), BTreeSet::new());
    let mut directories = vec![root.clone()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).expect("the scripts directory is readable") {
            let path = entry.expect("the directory entry is readable").path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == EXTENSION) {
                let name = path
                    .strip_prefix(&root)
                    .expect("the path is under the scripts directory")
                    .with_extension("");
                names.insert(name.to_string_lossy().into_owned());
            }
        }
    }
    names
}

fn load(name: &str) -> Result<(Script, String), String> {
    let file = directory().join(format!("{name}.{EXTENSION}"));
    let text = fs::read_to_string(&file).map_err(|error| format!("{name}: {error}"))?;
    let script = crate::script::parse::parse(&format!("{name}.{EXTENSION}"), &text)?;
    Ok((script, text))
}

/// Runs the scripts that match `SCRIPT`, or all scripts if it is unset, with each of their IP versions.
fn run_all(mode: Mode) {
    let filter = std::env::var("SCRIPT").unwrap_or_default();
    let mut failures = Vec::new();
    for name in names().iter().filter(|name| name.contains(&filter)) {
        let result = load(name).and_then(|(script, _)| crate::script::run::run(&script, mode));
        failures.extend(result.err());
    }
    let count = failures.len();
    assert!(failures.is_empty(), "{count} scripts failed\n\n{}\n", failures.join("\n\n"));
}

#[test]
fn every_script_passes() {
    run_all(Mode::Normal);
}

/// A node that joins between any two lines of a script must behave exactly like the original node.
#[test]
fn every_script_passes_with_restore_before_each_line() {
    run_all(Mode::Restored);
}

#[test]
fn every_script_cites_its_specification() {
    for name in names() {
        let (_, text) = load(&name).unwrap_or_else(|error| panic!("{error}"));
        let first = text.lines().next().unwrap_or_default();
        let topic = name.split('/').next().unwrap_or_default();
        let cited = match topic.strip_prefix("rfc") {
            Some(number) => first.starts_with(&format!("# RFC {number} ")),
            None => first.starts_with("# "),
        };
        assert!(
            cited,
            "{name}: the first line must cite what the script checks, as in \"# RFC 9293 3.5: ...\""
        );
    }
}

/// Checks the references in `docs/development/conformance.md`. `rfc9293/…` and `peers/…` are scripts,
/// `directory::name` is a test somewhere in that directory, and anything else that contains a slash is a path in the
/// repository.
#[test]
fn conformance_page_has_no_broken_references() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let page = fs::read_to_string(root.join("docs/development/conformance.md"))
        .expect("docs/development/conformance.md is readable");
    let is_name = |text: &&str| {
        text.contains('/') && !text.contains(|letter: char| letter.is_whitespace() || letter == '…')
    };
    let quoted = page.split('`').skip(1).step_by(2).filter(is_name);
    let (scripts, mut missing) = (names(), Vec::new());
    for name in quoted {
        let exists = match name.split_once("::") {
            Some((directory, test)) => has_test(&root.join(directory), test),
            None if name.starts_with("rfc") || name.starts_with("peers/") => scripts.contains(name),
            None => root.join(name).exists(),
        };
        missing.extend((!exists).then_some(name));
    }
    let links = page.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
    missing.extend(links.filter(|link| !root.join("docs/development").join(link).exists()));
    assert!(missing.is_empty(), "conformance.md has broken references: {missing:#?}");
}

/// Returns whether any Rust source file under `directory` defines a function called `name`.
fn has_test(directory: &Path, name: &str) -> bool {
    let Ok(entries) = fs::read_dir(directory) else { return false };
    let definition = format!("fn {name}(");
    entries.map(|entry| entry.expect("the directory entry is readable").path()).any(|path| {
        let is_source = path.extension().is_some_and(|extension| extension == "rs");
        has_test(&path, name)
            || is_source && fs::read_to_string(&path).is_ok_and(|text| text.contains(&definition))
    })
}
