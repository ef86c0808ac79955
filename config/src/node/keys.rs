//! Loads the keys that a node shares with its peers, from the key file or the cluster secret.

use std::{
    io,
    path::{Path, PathBuf},
};

use contract::{KeyRing, KeyRingError};
use strict_toml::read_bytes;

use crate::types::Secret;

/// The source of a node's keys. The keys can be reloaded while the node is running.
#[derive(Debug, Clone)]
pub struct KeySource {
    pub cluster: String,
    pub secret: Secret,
    /// A file with one secret per line. If `None`, the cluster secret is used.
    pub file: Option<PathBuf>,
}

/// An error loading the keys. The message never includes a secret, not even a mistyped one.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error(
        "{}, line {line}: invalid key of {characters} characters; expected 64 hexadecimal digits, generated with: \
         openssl rand -hex 32",
        path.display()
    )]
    Line { path: PathBuf, line: usize, characters: usize },
    #[error(
        "{}, line {line}: unexpected character U+{code:04X}; remove it, and save the file as UTF-8",
        path.display()
    )]
    Character { path: PathBuf, line: usize, code: u32 },
    #[error("{}: {source}; write one key per line", path.display())]
    Ring { path: PathBuf, source: KeyRingError },
}

impl KeySource {
    /// Reads the current keys. The first key is used for encryption, and all of them for decryption.
    ///
    /// # Errors
    /// Fails if the file cannot be read or does not contain one to four valid keys.
    pub fn read(&self) -> Result<KeyRing, KeyError> {
        let Some(path) = &self.file else {
            return Ok(KeyRing::single(&self.cluster, &link_key(&self.secret)));
        };
        let bytes =
            read_bytes(path).map_err(|source| KeyError::Read { path: path.clone(), source })?;
        // A comment may be in any encoding. In a key, the replacement for an undecodable byte is an error.
        let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
        self.parse_ring(&text, path)
    }

    fn parse_ring(&self, text: &str, path: &Path) -> Result<KeyRing, KeyError> {
        let secrets = secrets(text, path)?;
        let secrets: Vec<&[u8]> = secrets.iter().map(<[u8; 32]>::as_slice).collect();
        KeyRing::new(&self.cluster, &secrets)
            .map_err(|source| KeyError::Ring { path: path.to_owned(), source })
    }
}

/// Derives the link key. A key file that contains only the cluster secret is equivalent to having no key file.
fn link_key(secret: &Secret) -> [u8; 32] {
    secret.derive("link and control messages")
}

fn secrets(text: &str, path: &Path) -> Result<Vec<[u8; 32]>, KeyError> {
    // Editors and web pages may add visible or invisible spaces around a key.
    let space = |ch: char| ch.is_whitespace() || matches!(ch, '\u{200b}' | '\u{feff}');
    let before_comment = |line| str::split(line, '#').next().unwrap_or_default();
    // If a carriage return did not end a comment, the keys after it would be lost silently.
    let lines = text.lines().flat_map(|line| line.split('\r'));
    let lines = lines.map(|line| before_comment(line).trim_matches(space));

    let keys = (1..).zip(lines).filter(|(_, key)| !key.is_empty());
    keys.map(|(line, key)| parse_key(key, path, line)).collect()
}

fn parse_key(key: &str, path: &Path, line: usize) -> Result<[u8; 32], KeyError> {
    if let Some(ch) = key.chars().find(|ch| !ch.is_ascii() || ch.is_control()) {
        return Err(KeyError::Character { path: path.into(), line, code: ch.into() });
    }

    let invalid = |()| KeyError::Line { path: path.into(), line, characters: key.len() };
    key.parse::<Secret>().map(|secret| link_key(&secret)).map_err(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(file: Option<PathBuf>) -> KeySource {
        let secret = "ab".repeat(32).parse().unwrap();
        KeySource { cluster: "lab".into(), secret, file }
    }

    fn parse_file(text: &str) -> Result<KeyRing, KeyError> {
        source(None).parse_ring(text, Path::new("link.keys"))
    }

    #[test]
    fn file_with_cluster_secret_equals_no_file() {
        let default_ring = source(None).read().unwrap();
        assert_eq!(parse_file(&"ab".repeat(32)).unwrap(), default_ring);
        let text = format!("# new\n{}  # since May\n\n{}\n", "cd".repeat(32), "AB".repeat(32));
        let both = parse_file(&text).unwrap();
        assert_eq!(parse_file(&format!("\u{feff}{text}")).unwrap(), both);
        assert_eq!(both.ids().count(), 2);
        assert_ne!(both.sealing_id(), default_ring.sealing_id());
        assert_eq!(both.ids().last(), Some(default_ring.sealing_id()));
    }

    #[test]
    fn invalid_file_reports_line_but_not_contents() {
        let text = format!("{}\nnot-hex-but-secret\n", "cd".repeat(32));
        let message = parse_file(&text).unwrap_err().to_string();
        assert!(message.contains("line 2") && message.contains("openssl"), "{message}");
        assert!(!message.contains("not-hex"), "{message}");
        let twice = format!("{0}\n{0}\n", "cd".repeat(32));
        assert!(parse_file(&twice).unwrap_err().to_string().contains("duplicate"));
        assert!(parse_file("# nothing\n").unwrap_err().to_string().contains("no key"));
        let missing = source(Some("/nowhere/link.keys".into())).read().unwrap_err();
        assert!(missing.to_string().contains("/nowhere/link.keys"));
    }
}
