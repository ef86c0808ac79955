//! Reads and decodes configuration files, up to a size limit.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Maximum size of a configuration file, in bytes. Parsing needs several times the file size in memory.
pub const MAX_FILE_BYTES: usize = 4 << 20;

/// The first line of a file that is not text in a supported encoding.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct EncodingError {
    pub line: usize,
    /// The cause and the remedy.
    pub problem: String,
}

/// Reads a file of at most [`MAX_FILE_BYTES`]. The file may be a pipe or a device.
///
/// # Errors
/// Fails if the file cannot be read or exceeds the limit ([`io::ErrorKind::FileTooLarge`]).
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    read_limited(File::open(path)?)
}

fn read_limited(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > MAX_FILE_BYTES {
        let message = format!(
            "the file exceeds the limit of {} MiB; check the path, or make the file smaller",
            MAX_FILE_BYTES >> 20
        );
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Reads a text file in UTF-8, or in UTF-16 with a byte order mark. Strips the mark.
///
/// # Errors
/// Fails if [`read_bytes`] fails, or with an [`EncodingError`] inside the I/O error.
pub fn read_text(path: &Path) -> io::Result<String> {
    read_stream(File::open(path)?)
}

/// Like [`read_text`], for an open source such as the standard input.
pub fn read_stream(source: impl Read) -> io::Result<String> {
    decode(&read_limited(source)?)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

fn decode(bytes: &[u8]) -> Result<String, EncodingError> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);

    // UTF-16 without a mark is often valid UTF-8, with a NUL beside each character.
    let is_invalid = |ch| ch == '\0' || is_malformed && ch == char::REPLACEMENT_CHARACTER;
    let Some(offset) = text.find(is_invalid) else { return Ok(text.into_owned()) };

    let problem = if text[offset..].starts_with('\0') {
        "NUL character, as in UTF-16 without a byte order mark; save the file as UTF-8".into()
    } else {
        format!("bytes that are not valid {}; save the file as UTF-8", encoding.name())
    };
    Err(EncodingError { line: text[..offset].matches('\n').count() + 1, problem })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn byte_order_mark_selects_the_encoding() {
        let text = "a = 'ü\u{fffd}'\r\n";
        let marked = format!("\u{feff}{text}");
        for bytes in [
            text.into(),
            marked.clone().into_bytes(),
            utf16(&marked, u16::to_le_bytes),
            utf16(&marked, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).unwrap(), text);
        }
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn undecodable_bytes_are_reported_with_their_line() {
        for (bytes, expected) in [
            (&b"a = 1\nb = '\xfc'"[..], "line 2: bytes that are not valid UTF-8; "),
            (b"\xff\xfea\0\n\0b", "line 2: bytes that are not valid UTF-16LE; "),
            (b"\xfe\xff\xd8\0\0a", "line 1: bytes that are not valid UTF-16BE; "),
            (&utf16("a = 'ü'", u16::to_le_bytes), "line 1: NUL character, as in UTF-16 without"),
            (&utf16("a = 1", u16::to_be_bytes), "line 1: NUL character"),
        ] {
            let message = decode(bytes).unwrap_err().to_string();
            assert!(message.starts_with(expected), "{message}");
        }
    }
}
