//! Reads and decodes configuration files, up to a size limit.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// Maximum size of a configuration file, in bytes. Parsing needs several times the file size in memory.
pub const MAX_FILE_BYTES: usize = 4 << 20;

/// Placeholder for bytes that cannot be decoded. It is a Unicode noncharacter, so valid text never contains it.
pub(super) const UNREADABLE: char = '\u{ffff}';

/// Placeholder for an odd trailing byte in UTF-16. It is an invisible character, so it causes only a warning.
const INCOMPLETE: char = '\u{feff}';

/// Reads a file of at most [`MAX_FILE_BYTES`]. The file may be a pipe or a device.
///
/// # Errors
/// Fails if the file cannot be read or exceeds the limit ([`io::ErrorKind::FileTooLarge`]).
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > MAX_FILE_BYTES {
        let message = format!(
            "the file exceeds the limit of {} MiB; check the path, or make the file smaller",
            MAX_FILE_BYTES >> 20
        );
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Reads a text file in UTF-8, or in UTF-16 as saved by some Windows editors. Strips any byte order mark. Lines in the
/// result end in LF or CRLF.
///
/// # Errors
/// Fails if [`read_bytes`] fails. Undecodable bytes are not an error here, since they may be in a comment.
pub fn read_text(path: &Path) -> io::Result<String> {
    read_bytes(path).map(|bytes| decode(&bytes))
}

fn decode(bytes: &[u8]) -> String {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units = bytes.chunks_exact(2).map(|pair| unit([pair[0], pair[1]]));
        let text = char::decode_utf16(units).map(|ch| ch.unwrap_or(UNREADABLE));
        text.chain((bytes.len() % 2 == 1).then_some(INCOMPLETE)).collect::<String>()
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        // Configuration files start with an ASCII character, so a zero byte here indicates UTF-16.
        [1..=0xff, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0, 1..=0xff, ..] => utf16(bytes, u16::from_be_bytes),
        _ => {
            let mut text = String::with_capacity(bytes.len());
            for chunk in bytes.utf8_chunks() {
                text.push_str(chunk.valid());
                text.extend((!chunk.invalid().is_empty()).then_some(UNREADABLE));
            }
            text
        }
    };
    normalize_line_endings(text.strip_prefix('\u{feff}').unwrap_or(&text))
}

/// Converts each CR that is not followed by LF to LF. This is safe because TOML strings cannot contain a bare CR.
pub(super) fn normalize_line_endings(text: &str) -> String {
    let mut lines = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('\r') {
        lines.push_str(&rest[..at]);
        let after = rest[at..].trim_start_matches('\r');
        if after.starts_with('\n') {
            lines.push('\r');
        } else {
            lines.extend(std::iter::repeat_n('\n', rest.len() - at - after.len()));
        }
        rest = after;
    }
    lines + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_utf16_character_is_not_dropped() {
        assert_eq!(decode(b"\xff\xfea\0b"), format!("a{INCOMPLETE}"));
    }

    #[test]
    fn decodes_all_windows_encodings() {
        let text = "a = 'ü'\n";
        let encode = |unit: fn(u16) -> [u8; 2], text: &str| -> Vec<u8> {
            text.encode_utf16().flat_map(unit).collect()
        };
        let with_bom = format!("\u{feff}{text}");
        assert_eq!(decode(&encode(u16::to_le_bytes, &with_bom)), text);
        assert_eq!(decode(&encode(u16::to_be_bytes, &with_bom)), text);
        assert_eq!(decode(&encode(u16::to_le_bytes, text)), text);
        assert_eq!(decode(with_bom.as_bytes()), text);
        assert_eq!(decode(b"a = '\xfc'"), format!("a = '{UNREADABLE}'"));
        assert_eq!(decode(b""), "");
    }
}
