//! Settings that must match on all nodes, as human-readable lines of text.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use contract::credential::HIDDEN;
use serde_json::Value;

/// Maximum number of lines shown in a diff. Further lines are only counted.
const MAX_DIFF_LINES: usize = 40;

/// The prefix of the lines that [extend](Manifest::extended) a manifest.
pub const RESOLVED: &str = "resolved.";

/// A line-oriented text and its digest. Equal digests imply equal texts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    digest: [u8; 32],
    text: Arc<str>,
    base: Option<Arc<Manifest>>,
}

impl Manifest {
    /// Maximum size of a text sent to a peer for comparison, in bytes. Longer texts are still compared by digest, but
    /// no diff can be shown.
    pub const MAX_BYTES: usize = 4 << 20;
    /// Maximum size of a document that the nodes share, which suffices for revocation lists with millions of entries.
    pub const MAX_DOCUMENT_BYTES: usize = 256 << 20;

    #[must_use]
    pub fn new(text: impl Into<Arc<str>>) -> Manifest {
        let text = text.into();
        Manifest { digest: *blake3::hash(text.as_bytes()).as_bytes(), text, base: None }
    }

    /// Appends lines for the defaults that the last release resolves differently. Each starts with [`RESOLVED`].
    #[must_use]
    pub fn extended(self, lines: &str) -> Manifest {
        if lines.is_empty() {
            return self;
        }
        let full = Manifest::new([self.text(), lines].concat());
        Manifest { base: Some(Arc::new(self)), ..full }
    }

    /// Returns the manifest that the last release computes for the same file.
    #[must_use]
    pub fn base(&self) -> &Manifest {
        self.base.as_deref().unwrap_or(self)
    }

    /// Builds a manifest with one line per setting, such as `service[web].port = 80`, in a fixed order. Lists of tables
    /// are keyed by `name` where present, so inserting a table does not change the other lines.
    #[must_use]
    pub fn from_settings(settings: &Value) -> Manifest {
        let mut text = String::new();
        flatten(&mut String::new(), settings, &mut text);
        Manifest::new(text)
    }

    #[must_use]
    pub fn digest(&self) -> &[u8; 32] {
        &self.digest
    }

    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }
}

/// Appends the lines of `value` to `out`. `path` is its key, and is unchanged afterward.
fn flatten(path: &mut String, value: &Value, out: &mut String) {
    let path_len = path.len();
    match value {
        Value::Object(fields) => {
            for (key, field) in fields {
                path.push_str(if path_len == 0 { "" } else { "." });
                path.push_str(key);
                flatten(path, field, out);
                path.truncate(path_len);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                let _infallible = match item.get("name").and_then(Value::as_str) {
                    Some(name) => write!(path, "[{name}]"),
                    None => write!(path, "[{index}]"),
                };
                flatten(path, item, out);
                path.truncate(path_len);
            }
        }
        leaf => {
            let _infallible = writeln!(out, "{path} = {leaf}");
        }
    }
}

/// Replaces each credential in the lines of a manifest, or of a file, with what `substitute` returns for its line.
#[must_use]
pub fn hide_credentials(text: &str, substitute: impl Fn(&str) -> String) -> String {
    let hide = |line: &str| match credential_start(line) {
        Some(start) => format!("{}{}\n", &line[..start], substitute(line)),
        None => format!("{line}\n"),
    };
    text.lines().map(hide).collect()
}

/// Returns where a line's [`Credential`](contract::Credential) begins, if it has one.
fn credential_start(line: &str) -> Option<usize> {
    let (key, value) = line.split_once(" = ")?;
    let value_start = line.len() - value.len();

    // Binary data has a line for each byte.
    match key.rsplit('.').next()?.split('[').next()? {
        "send" | "check_send" => Some(value_start),
        "path" | "check_path" => Some(value_start + value.find('?')? + 1),
        _ => None,
    }
}

/// Returns up to 40 lines that occur in only one manifest, prefixed with `- ` (ours) or `+ ` (the peer's). Credentials
/// are hidden.
///
/// The manifests are compared as sets of lines. Each line contains its full key, so order is irrelevant, and this keeps
/// the comparison cheap for manifests of several megabytes.
#[must_use]
pub fn difference(ours: &str, theirs: &str) -> String {
    let mut count = BTreeMap::<&str, i64>::new();
    ours.lines().for_each(|line| *count.entry(line).or_default() -= 1);
    theirs.lines().for_each(|line| *count.entry(line).or_default() += 1);
    let mut changed: Vec<_> = count.into_iter().filter(|(_, n)| *n != 0).collect();
    // Sort by key so that both versions of a setting are adjacent.
    changed.sort_by_key(|(line, n)| (line.split(" = ").next().unwrap_or(line).to_owned(), *n));
    let hidden = changed.len().saturating_sub(MAX_DIFF_LINES);
    let mut out = String::new();
    for (line, n) in changed.into_iter().take(MAX_DIFF_LINES) {
        out.push_str(if n < 0 { "- " } else { "+ " });
        out.push_str(&hide_credentials(line, |_| HIDDEN.into()));
    }
    if hidden > 0 {
        out.push_str(&format!("… and {hidden} more lines\n"));
    }
    if out.is_empty() && ours != theirs {
        out.push_str("the same lines in a different order\n");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn flattens_settings_to_one_line_each() {
        let manifest = Manifest::from_settings(&json!({
            "shards": 4,
            "vip": ["10.77.0.100/24"],
            "service": [{"name": "web", "port": 80}, {"name": "echo", "port": 7}],
        }));
        assert_eq!(
            manifest.text(),
            "service[web].name = \"web\"\nservice[web].port = 80\n\
             service[echo].name = \"echo\"\nservice[echo].port = 7\n\
             shards = 4\nvip[0] = \"10.77.0.100/24\"\n"
        );
    }

    #[test]
    fn diff_lists_only_changed_lines_ours_first() {
        let diff = difference("a = 1\nb = 2\nc = 3\n", "a = 1\nb = 5\nd = 4\n");
        assert_eq!(diff, "- b = 2\n+ b = 5\n- c = 3\n+ d = 4\n");
        assert_eq!(difference("a\n", "a\n"), "");
        assert_eq!(difference("a\nb\n", "b\na\n"), "the same lines in a different order\n");
    }

    #[test]
    fn diff_shows_that_a_credential_has_changed_but_not_its_value() {
        let lines = |word| {
            format!("pool[a].check_path = \"/up?token={word}\"\npool[b].kind.send[0] = {word}\n")
        };
        assert_eq!(
            difference(&lines(1), &lines(2)),
            "- pool[a].check_path = \"/up?(hidden)\n+ pool[a].check_path = \"/up?(hidden)\n\
             - pool[b].kind.send[0] = (hidden)\n+ pool[b].kind.send[0] = (hidden)\n"
        );
    }

    #[test]
    fn large_diff_is_truncated() {
        let many: String = (0..100).map(|n| format!("{n:03}\n")).collect();
        let diff = difference(&many, "");
        assert_eq!(diff.lines().count(), MAX_DIFF_LINES + 1);
        assert!(diff.ends_with("… and 60 more lines\n"));
    }
}
