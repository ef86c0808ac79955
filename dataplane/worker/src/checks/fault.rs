//! Reasons for a failed health check, as shown to operators.

use std::fmt::{self, Write as _};

/// Maximum number of response bytes kept for display. This is enough for database error messages.
const EXCERPT: usize = 120;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The backend responded to the SYN with a RST.
    #[error("refused")]
    Refused,
    #[error("timed out")]
    NoResponse,
    #[error("connection reset")]
    Reset,
    /// The backend closed the connection without responding.
    #[error("closed without a response")]
    Closed,
    /// The backend returned an HTTP status code that is not accepted.
    #[error("HTTP {0}")]
    Status(u16),
    /// The backend sent a TLS alert with this code.
    #[error("TLS alert {0}")]
    Alert(u8),
    /// TLS failed locally, because the certificate is invalid or the backend does not use TLS.
    #[error("TLS: {0}")]
    Tls(Excerpt),
    /// The backend rejected the request with this error message.
    #[error("error response \"{0}\"")]
    Rejected(Excerpt),
    /// The backend sent an unexpected response that starts with these bytes.
    #[error("unexpected response \"{0}\"")]
    Unexpected(Excerpt),
    /// The command failed or could not be started. The text has the cause, and the start of any output.
    #[error("{0}")]
    Command(Excerpt),
}

/// The start of a backend's response. It has a fixed size because it is passed between threads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Excerpt {
    len: u8,
    bytes: [u8; EXCERPT],
}

impl Default for Excerpt {
    fn default() -> Excerpt {
        Excerpt { len: 0, bytes: [0; EXCERPT] }
    }
}

impl Excerpt {
    /// Creates an excerpt from the start of `bytes`, without trailing whitespace.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Excerpt {
        let mut excerpt = Excerpt::default();
        let bytes = &bytes[..bytes.len().min(EXCERPT)];
        let bytes = bytes.trim_ascii_end();
        excerpt.bytes[..bytes.len()].copy_from_slice(bytes);
        excerpt.len = bytes.len() as u8;
        excerpt
    }
}

/// Escapes control characters, so the output is safe to print to a terminal or a log.
impl fmt::Display for Excerpt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for part in self.bytes[..usize::from(self.len)].utf8_chunks() {
            for character in part.valid().chars() {
                match character {
                    '\'' => f.write_char('\'')?,
                    _ => write!(f, "{}", character.escape_debug())?,
                }
            }
            write!(f, "{}", part.invalid().escape_ascii())?;
        }
        Ok(())
    }
}

impl fmt::Debug for Excerpt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_is_truncated_and_escaped() {
        let text = |bytes: &[u8]| Excerpt::new(bytes).to_string();
        assert_eq!(text(b"-ERR it's full\r\n"), "-ERR it's full");
        assert_eq!(text(b"a\x1b[2J\0\"\xff\n."), r#"a\u{1b}[2J\0\"\xff\n."#);
        assert_eq!(text("für".as_bytes()), "für");
        assert_eq!(text(&[b'x'; 5000]).len(), EXCERPT);
        assert_eq!(
            Fault::Unexpected(Excerpt::new(b"SSH-2.0")).to_string(),
            "unexpected response \"SSH-2.0\""
        );
    }
}
