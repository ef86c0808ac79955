//! The keys that a node shares with its peer: of the key file, or the cluster's secret.

use std::{
    io,
    path::{Path, PathBuf},
};

use hw_profiles::strict::read_text;
use replication::{KeyRing, KeyRingError};

use super::types::Secret;

/// Where a node's keys come from. They may be read again while it runs.
#[derive(Debug, Clone)]
pub struct KeySource {
    pub cluster: String,
    pub secret: Secret,
    /// One secret on each line; without a file it is the cluster's.
    pub file: Option<PathBuf>,
}

/// Why the keys cannot be loaded. Never shows a secret, not even a mistyped one.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("{}: cannot be read: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error(
        "{}, line {line}: {characters} characters are no key; expected 64 hexadecimal digits, as \
         from: openssl rand -hex 32",
        path.display()
    )]
    Line { path: PathBuf, line: usize, characters: usize },
    #[error("{}: {source}; one on each line", path.display())]
    Ring { path: PathBuf, source: KeyRingError },
}

impl KeySource {
    /// Reads the keys as they are now. The first one seals, each of them opens.
    ///
    /// # Errors
    /// The file can't be read, or does not hold one to four keys.
    pub fn read(&self) -> Result<KeyRing, KeyError> {
        let Some(path) = &self.file else {
            return Ok(KeyRing::single(&self.cluster, &link_key(&self.secret)));
        };
        let text =
            read_text(path).map_err(|source| KeyError::Read { path: path.clone(), source })?;
        self.parse_ring(&text, path)
    }

    /// The keys of a file's text.
    fn parse_ring(&self, text: &str, path: &Path) -> Result<KeyRing, KeyError> {
        let secrets = secrets(text, path)?;
        let secrets: Vec<&[u8]> = secrets.iter().map(<[u8; 32]>::as_slice).collect();
        KeyRing::new(&self.cluster, &secrets)
            .map_err(|source| KeyError::Ring { path: path.to_owned(), source })
    }
}

/// A file whose only line is the cluster's secret means the same as none.
fn link_key(secret: &Secret) -> [u8; 32] {
    secret.derive("link and control messages")
}

fn secrets(text: &str, path: &Path) -> Result<Vec<[u8; 32]>, KeyError> {
    // Editors and web pages leave spaces there, visible and invisible ones.
    let space = |ch: char| ch.is_whitespace() || matches!(ch, '\u{200b}' | '\u{feff}');
    let before_comment = |line| str::split(line, '#').next().unwrap_or_default();
    let lines = text.lines().map(|line| before_comment(line).trim_matches(space));
    let keys = lines.enumerate().filter(|(_, line)| !line.is_empty());
    keys.map(|(index, line)| {
        let (path, characters) = (path.to_owned(), line.chars().count());
        let invalid_line = |()| KeyError::Line { path, line: index + 1, characters };
        line.parse::<Secret>().map(|secret| link_key(&secret)).map_err(invalid_line)
    })
    .collect()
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
        assert!(parse_file(&twice).unwrap_err().to_string().contains("twice"));
        assert!(parse_file("# nothing\n").unwrap_err().to_string().contains("no key"));
        let missing = source(Some("/nowhere/link.keys".into())).read().unwrap_err();
        assert!(missing.to_string().contains("/nowhere/link.keys"));
    }
}
