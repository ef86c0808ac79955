//! Reads and decodes configuration files, up to a size limit.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// The size limit of a configuration file. Parsing needs a multiple of the file's size in memory.
pub const MAX_FILE_BYTES: usize = 4 << 20;

/// Replaces bytes that cannot be decoded. It is a Unicode noncharacter, so no text contains it.
pub(super) const UNREADABLE: char = '\u{ffff}';

/// Replaces an odd last byte of UTF-16. It is an invisible character, so it causes only a warning.
const INCOMPLETE: char = '\u{feff}';

/// Reads a file of at most [`MAX_FILE_BYTES`]. The file may be a pipe or a device.
///
/// # Errors
/// The file cannot be read, or it exceeds the limit ([`io::ErrorKind::FileTooLarge`]).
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

/// Reads a text file in UTF-8, or in UTF-16 as Windows may save it. Drops a byte order mark. Lines
/// of the result end in LF or CRLF.
///
/// # Errors
/// As [`read_bytes`]. Undecodable bytes are not an error here, since they may be in a comment.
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
        // These files begin with ASCII, so a zero there is half a character.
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

/// Converts each CR that no LF follows to LF. TOML does not allow one inside a string.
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
