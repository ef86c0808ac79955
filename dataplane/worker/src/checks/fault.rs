//! Why a server did not pass a check, as operators read it.

use std::fmt::{self, Write as _};

/// Bytes of an answer that are kept for the operator: the error texts of databases fit.
const EXCERPT: usize = 120;

/// Why a server did not pass a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// It answered our SYN with a RST.
    #[error("refused")]
    Refused,
    /// It said nothing in time.
    #[error("no answer")]
    NoResponse,
    /// It reset the connection.
    #[error("connection reset")]
    Reset,
    /// It closed the connection before it had answered.
    #[error("closed without an answer")]
    Closed,
    /// It answered with another HTTP status than a good one.
    #[error("HTTP {0}")]
    Status(u16),
    /// It answered with a TLS alert of this number.
    #[error("TLS alert {0}")]
    Alert(u8),
    /// TLS failed here: its certificate is not good, or it does not speak TLS.
    #[error("TLS: {0}")]
    Tls(Excerpt),
    /// It refuses, and says why.
    #[error("it says \"{0}\"")]
    Rejected(Excerpt),
    /// It said something else. This is how that begins.
    #[error("unexpected answer \"{0}\"")]
    Unexpected(Excerpt),
}

/// The start of a server's answer. Its size is fixed, since it travels between threads.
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
    /// The beginning of `bytes`, without the end of a line behind it.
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

/// Safe to print to a terminal or a log.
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
            "unexpected answer \"SSH-2.0\""
        );
    }
}
