//! Directory listings, generated once when the content is built. They are ordinary files with a hash and a modification
//! time, and are identical on all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use super::SourceFile;

#[derive(Default)]
struct Directory<'a> {
    /// The names of files and subdirectories. Subdirectory names end with `/`.
    names: BTreeSet<&'a str>,
    /// The modification time of the newest file under this directory.
    modified_unix_s: u64,
}

/// Returns a listing page for each directory that contains any of `files`, at its URL path (`/`, `/a/`, …).
#[must_use]
pub fn listings<'a>(
    root: &str,
    files: impl IntoIterator<Item = &'a SourceFile>,
) -> Vec<SourceFile> {
    let mut directories: BTreeMap<&str, Directory<'_>> = BTreeMap::new();
    for file in files {
        let path = file.path.as_str();
        for (slash, _) in path.match_indices('/') {
            let next = path[slash + 1..].find('/').map_or(path.len(), |at| slash + 1 + at + 1);
            let directory = directories.entry(&path[..=slash]).or_default();
            directory.names.insert(&path[slash + 1..next]);
            directory.modified_unix_s = directory.modified_unix_s.max(file.modified_unix_s);
        }
    }
    let page = |(path, directory): (&str, Directory<'_>)| {
        let bytes = page(path, &directory).into_bytes().into_boxed_slice();
        SourceFile::new(root, path, bytes, directory.modified_unix_s)
    };
    directories.into_iter().map(page).collect()
}

fn page(path: &str, directory: &Directory<'_>) -> String {
    let title = escape(path);
    let mut page = format!("<!doctype html>\n<meta charset=\"utf-8\">\n<title>{title}</title>\n");
    let _ = writeln!(page, "<h1>{title}</h1>\n<ul>");
    for name in &directory.names {
        let _ = writeln!(page, "<li><a href=\"./{}\">{}</a>", encode(name), escape(name));
    }
    page.push_str("</ul>\n");
    page
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// Percent-encodes everything in a path except unreserved characters and `/` (RFC 3986 2.1).
fn encode(name: &str) -> String {
    name.bytes().fold(String::new(), |mut url, byte| {
        if byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte) {
            url.push(char::from(byte));
        } else {
            let _ = write!(url, "%{byte:02X}");
        }
        url
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, modified_unix_s: u64) -> SourceFile {
        SourceFile::new("www", path, Box::default(), modified_unix_s)
    }

    #[test]
    fn each_directory_lists_only_its_own_entries() {
        let pages = listings("www", &[file("/a/b/c.txt", 5), file("/a/<d> &", 9), file("/e", 2)]);
        let paths: Vec<_> = pages.iter().map(SourceFile::path).collect();
        assert_eq!(paths, ["/", "/a/", "/a/b/"]);
        let text = |index: usize| str::from_utf8(&pages[index].bytes).unwrap();
        assert!(text(0).contains("<a href=\"./a/\">a/</a>"), "{}", text(0));
        assert!(text(0).contains("<a href=\"./e\">e</a>") && !text(0).contains("c.txt"));
        assert!(text(1).contains("<a href=\"./%3Cd%3E%20%26\">&lt;d&gt; &amp;</a>"));
        assert_eq!(pages[0].modified_unix_s, 9);
        assert_eq!(pages[2].modified_unix_s, 5);
    }
}
