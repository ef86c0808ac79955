//! Checks the references between the pages of the manual.

use std::{path::Path, process::Command};

use harness::stdout_of;

use crate::markdown::{manual, prose};
use crate::page::read;
use crate::source::files;

/// Returns the anchors that GitHub derives from the headings of a page.
fn anchors(page: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    for heading in prose(page).filter(|line| line.starts_with('#')) {
        let mut base = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        base.retain(|letter| letter.is_alphanumeric() || "-_".contains(letter));
        let mut names = [base.clone()].into_iter().chain((1..).map(|n| format!("{base}-{n}")));
        anchors.extend(names.find(|name| !anchors.contains(name)));
    }
    anchors
}

/// Returns whether `link` on the page at `path` leads to an existing file, and to an existing heading if it has an
/// anchor.
fn resolves(path: &str, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let page = Path::new(path);
    let target = if file.is_empty() { page.into() } else { page.with_file_name(file) };
    crate::page::in_repo(&target).exists()
        && (anchor.is_empty() || anchors(&read(&target.to_string_lossy())).contains(&anchor.into()))
}

#[track_caller]
fn assert_links_resolve(pages: Vec<String>) {
    let mut broken = Vec::new();
    for path in pages {
        // Every second part is a code span.
        let text = prose(&read(&path)).collect::<Vec<_>>().join("\n");
        let text: String = text.split('`').step_by(2).collect();
        let links = text.split("](").skip(1).filter_map(|rest| rest.split([')', ' ']).next());
        let links = links.filter(|link| !link.contains(':') && !resolves(&path, link));
        broken.extend(links.map(|link| format!("{path}: {link}")));
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn relative_links_resolve() {
    assert_links_resolve([manual(), vec!["CHANGELOG.md".into()]].concat());
}

#[test]
fn links_resolve_in_the_packaged_manual() {
    let directory = tempfile::tempdir().unwrap();
    let manual = directory.path().join("manual").display().to_string();
    stdout_of(
        Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/manual"))
            .args(["--markdown", &manual]),
    );

    let pages = files(&manual, ".md");
    assert!(pages.len() > files("docs", ".md").len(), "pages are missing: {pages:?}");
    assert_links_resolve(pages);
}

#[test]
fn every_page_is_in_the_table_of_contents() {
    let contents = read("docs/SUMMARY.md");
    for path in files("docs", ".md").iter().filter(|path| *path != "docs/SUMMARY.md") {
        let link = format!("]({})", path.trim_start_matches("docs/"));
        assert!(contents.contains(&link), "docs/SUMMARY.md lacks {path}");
    }
}

#[test]
fn every_script_is_in_the_index() {
    let index = read("scripts/README.md");
    for path in files("scripts", "").iter().filter(|path| *path != "scripts/README.md") {
        let name = path.trim_start_matches("scripts/");
        let is_listed =
            [format!("`{path}`"), format!("`{name}`")].iter().any(|entry| index.contains(entry));
        assert!(is_listed || name.contains(".d/"), "scripts/README.md lacks {name}");
    }
}

#[test]
fn every_alert_has_an_action() {
    let rules = read("docs/monitoring/alerts.yml");
    let alerts: Vec<&str> = rules.split("- alert: ").skip(1).collect();
    assert!(!alerts.is_empty(), "found no alerts in docs/monitoring/alerts.yml");
    for alert in alerts {
        assert!(alert.contains(" description: "), "an alert has no description: {alert}");
    }

    for word in rules.split_whitespace().filter(|word| word.contains(".md")) {
        let link = word.trim_end_matches('.');
        assert!(resolves("docs/monitoring.md", link), "an alert refers to the missing {link}");
    }
}
