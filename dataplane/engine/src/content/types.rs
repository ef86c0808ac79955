//! Media type detection. The type comes from the `mime_guess` table, and the charset from the file's contents.

use std::fmt;

/// Overrides and additions to the `mime_guess` table, sorted by lowercase extension.
const TYPES: &[(&str, &str)] = &[
    ("ico", "image/vnd.microsoft.icon"),
    ("m3u8", "application/vnd.apple.mpegurl"),
    ("m4a", "audio/mp4"),
    ("m4s", "video/iso.segment"),
    ("map", "application/json"),
    ("mjs", "text/javascript"),
    ("otf", "font/otf"),
    ("rpm", "application/x-rpm"),
    ("tgz", "application/gzip"),
    ("toml", "application/toml"),
    ("ts", "video/mp2t"),
    ("wav", "audio/vnd.wave"),
    ("woff", "font/woff"),
    ("xml", "application/xml"),
    ("yaml", "application/yaml"),
    ("yml", "application/yaml"),
    ("zst", "application/zstd"),
];
const UNKNOWN: &str = "application/octet-stream";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MediaType {
    name: &'static str,
    /// Whether the file is UTF-8 text. Text in other encodings must declare its own charset.
    utf8: bool,
}

impl MediaType {
    pub fn of(path: &str, bytes: &[u8]) -> MediaType {
        let name = name_of(path);
        // Charsets that use escape sequences consist only of ASCII bytes, so they would pass as valid UTF-8.
        let utf8 =
            name.starts_with("text/") && !bytes.contains(&0x1b) && str::from_utf8(bytes).is_ok();
        MediaType { name, utf8 }
    }
}

impl fmt::Display for MediaType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)?;
        if self.utf8 { f.write_str("; charset=utf-8") } else { Ok(()) }
    }
}

fn name_of(path: &str) -> &'static str {
    // Directory URLs serve HTML listings.
    if path.ends_with('/') {
        return "text/html";
    }
    let name = path.rsplit('/').next().unwrap_or(path);
    let Some((_, extension)) = name.rsplit_once('.') else { return UNKNOWN };
    let extension = extension.to_ascii_lowercase();
    match TYPES.binary_search_by(|(known, _)| (*known).cmp(&extension)) {
        Ok(index) => TYPES[index].1,
        Err(_) => mime_guess::from_ext(&extension).first_raw().unwrap_or(UNKNOWN),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(path: &str, bytes: &[u8]) -> String {
        MediaType::of(path, bytes).to_string()
    }

    #[test]
    fn overrides_are_sorted_and_differ_from_mime_guess() {
        assert!(TYPES.is_sorted_by(|a, b| a.0 < b.0));
        for (extension, name) in TYPES {
            assert_ne!(mime_guess::from_ext(extension).first_raw(), Some(*name), "{extension}");
        }
    }

    #[test]
    fn extension_match_is_case_insensitive() {
        assert_eq!(of("/a/b.HTML", b""), "text/html; charset=utf-8");
        assert_eq!(of("/a.b/c", b""), UNKNOWN);
        assert_eq!(of("/archive.tar.gz", b""), "application/gzip");
        assert_eq!(of("/folder/", b""), "text/html; charset=utf-8");
        assert_eq!(of("/x.unknown-and-long", b""), UNKNOWN);
        assert_eq!(of("/film.mov", b""), "video/quicktime");
        assert_eq!(of("/app.js", b""), "text/javascript; charset=utf-8");
    }

    #[test]
    fn charset_is_declared_only_for_utf8_text() {
        assert_eq!(of("/a.html", "caf\u{e9}".as_bytes()), "text/html; charset=utf-8");
        assert_eq!(of("/a.html", b"caf\xe9"), "text/html");
        assert_eq!(of("/a.txt", b"\x1b$B$3\x1b(B"), "text/plain");
        assert_eq!(of("/a.png", b"\xff"), "image/png");
    }
}
