//! Turns text from editors, web pages and word processors into plain TOML.
//!
//! Line numbers do not change, so messages can cite them. Neither does the content of valid
//! strings.

use std::{fs, io, path::Path};

/// Replaces bytes that cannot be decoded. It is a Unicode noncharacter, so no text contains it.
pub(super) const UNREADABLE: char = '\u{ffff}';

/// Reads a text file in UTF-8, or in UTF-16 as Windows may save it. Drops a byte order mark. Lines
/// of the result end in LF or CRLF.
///
/// # Errors
/// The file can't be read. Undecodable bytes are not an error here, since they may be in a comment.
pub fn read_text(path: &Path) -> io::Result<String> {
    fs::read(path).map(|bytes| decode(&bytes))
}

pub(super) fn decode(bytes: &[u8]) -> String {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units = bytes.chunks_exact(2).map(|pair| unit([pair[0], pair[1]]));
        char::decode_utf16(units).map(|letter| letter.unwrap_or(UNREADABLE)).collect::<String>()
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
    line_ends(text.strip_prefix('\u{feff}').unwrap_or(&text))
}

/// A CR alone ends a line, too. TOML allows none inside of a string.
fn line_ends(text: &str) -> String {
    let mut lines = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('\r') {
        lines.push_str(&rest[..at]);
        rest = &rest[at..];
        let others = rest.trim_start_matches('\r');
        if others.starts_with('\n') {
            lines.push('\r');
            rest = others;
        } else {
            lines.push('\n');
            rest = &rest[1..];
        }
    }
    lines + rest
}

/// The text with plain quotes and spaces, and without the markup that was copied with it.
pub(super) fn clean(text: &str) -> String {
    let text = line_ends(text);
    let mut clean = String::with_capacity(text.len());
    let mut rest = text.as_str();
    let (mut at_start, mut title_may_come) = (true, true);
    while let Some(letter) = rest.chars().next() {
        if at_start {
            let line = line(rest);
            let is_title = title_may_come && is_title(line);
            title_may_come &= is_title || is_nothing(line);
            if is_title || is_fence(line) {
                rest = &rest[line.len()..];
                at_start = false;
                continue;
            }
        }
        at_start = letter == '\n';
        let taken = match letter {
            '#' => comment(rest, &mut clean),
            _ if quote(letter).is_some() => string(rest, &mut clean),
            _ => {
                clean.extend(plain(letter));
                letter.len_utf8()
            }
        };
        rest = &rest[taken..];
    }
    clean
}

/// The text up to the next line end.
fn line(text: &str) -> &str {
    text.split('\n').next().unwrap_or_default()
}

fn is_nothing(line: &str) -> bool {
    let line = line.trim_start();
    line.is_empty() || line.starts_with('#') || is_fence(line)
}

/// Whether the line is a Markdown code fence.
fn is_fence(line: &str) -> bool {
    ["```", "~~~"].iter().any(|fence| line.trim_start().starts_with(fence))
}

/// Whether the line is a heading or sentence above the first table, and cannot be a setting.
fn is_title(line: &str) -> bool {
    let of_a_setting = |letter: char| {
        letter.is_ascii_digit() || "=[]{}".contains(letter) || quote(letter).is_some()
    };
    let last = line.split_whitespace().last();
    !is_nothing(line) && !line.contains(of_a_setting) && !matches!(last, Some("true" | "false"))
}

/// The ASCII form of a typographic quotation mark.
fn quote(letter: char) -> Option<char> {
    match letter {
        '"' | '“' | '”' | '„' | '‟' | '″' | '＂' => Some('"'),
        '\'' | '‘' | '’' | '‚' | '‛' | '′' => Some('\''),
        _ => None,
    }
}

/// A character outside of strings and comments.
fn plain(letter: char) -> Option<char> {
    match letter {
        '\n' | '\r' | '\t' => Some(letter),
        // Invisible: zero-width spaces and joiners, marks of direction, soft hyphens.
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => None,
        _ if letter.is_whitespace() || letter.is_control() => Some(' '),
        _ => Some(letter),
    }
}

/// Copies a comment up to the line's end, and returns its length.
fn comment(text: &str, clean: &mut String) -> usize {
    let comment = text.split(['\n', '\r']).next().unwrap_or_default();
    let printable = |letter: char| letter == '\t' || !letter.is_control() && letter != UNREADABLE;
    clean.extend(comment.chars().map(|letter| if printable(letter) { letter } else { ' ' }));
    comment.len()
}

/// Copies the string with which `text` begins, in plain quotes, and returns its length.
fn string(text: &str, clean: &mut String) -> usize {
    for fence in ["\"\"\"", "'''"] {
        if let Some(body) = text.strip_prefix(fence) {
            let end = end_of(body, |rest| rest.starts_with(fence), fence.starts_with('"'));
            // Two more quotes at the end belong to the string, and would begin an empty one here.
            let end = end.map_or(text.len(), |end| {
                let close = 2 * fence.len() + end;
                let more =
                    text[close..].bytes().take(2).take_while(|byte| *byte == fence.as_bytes()[0]);
                close + more.count()
            });
            clean.push_str(&text[..end]);
            return end;
        }
    }
    let Some(open) = text.chars().next() else { return 0 };
    let mark = quote(open).unwrap_or(open);
    let body = line(&text[open.len_utf8()..]);
    let plain_end = |rest: &str| rest.starts_with(mark);
    let any_end = |rest: &str| rest.chars().next().and_then(quote) == Some(mark);
    let proper = if open == mark { end_of(body, plain_end, mark == '"') } else { None };
    let Some(end) = proper.or_else(|| end_of(body, any_end, mark == '"')) else {
        clean.push(open);
        return open.len_utf8();
    };
    clean.push(mark);
    clean.push_str(&body[..end]);
    clean.push(mark);
    let close = body[end..].chars().next().map_or(0, char::len_utf8);
    open.len_utf8() + end + close
}

/// The end of a string's body. In basic strings a backslash escapes the next character.
fn end_of(body: &str, is_end: impl Fn(&str) -> bool, escapes: bool) -> Option<usize> {
    let mut letters = body.char_indices();
    while let Some((at, letter)) = letters.next() {
        if escapes && letter == '\\' {
            letters.next();
        } else if is_end(&body[at..]) {
            return Some(at);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_stands_in_proper_strings_stays() {
        let text = "a = \"“x” \\\" #\u{a0}’\" # “y”\nb = '“z” \\'\nc = \"\"\"\n```\n“\"\"\"\"\"\nd = '''’'''\n";
        assert_eq!(clean(text), text);
    }

    #[test]
    fn typographic_quotes_and_odd_spaces_become_plain() {
        for (typed, meant) in [
            ("a\u{a0}= “b”", "a = \"b\""),
            ("a = „b“\u{200b}", "a = \"b\""),
            ("a = ‘b’ # ‘c’", "a = 'b' # ‘c’"),
            ("a = [“b”,\u{2003}\"c”]", "a = [\"b\", \"c\"]"),
            ("a = “b\"", "a = \"b\""),
            ("a = “b’s”", "a = \"b’s\""),
            ("a = “b", "a = “b"),
        ] {
            assert_eq!(clean(typed), meant);
        }
    }

    #[test]
    fn lines_keep_their_numbers() {
        let page = "Write node.toml\r\n\r\n```toml\r\n[a]\r\nb = 1\r\n```\r\n";
        assert_eq!(clean(page), "\r\n\r\n\n[a]\r\nb = 1\r\n\n".replace("\r\n\r\n\n", "\n\r\n\n"));
        assert_eq!(clean("[a]\rb = 1\r\rc = 2"), "[a]\nb = 1\n\nc = 2");
        assert_eq!(clean("[a]\r\r\nb = 1"), "[a]\r\nb = 1");
    }

    #[test]
    fn a_setting_without_its_sign_is_no_title() {
        for line in ["burst_size 16", "name \"x\"", "rss true", "port: 80", "[a"] {
            assert_eq!(clean(line), line);
        }
        assert_eq!(clean("node.toml\n\nThe first machine:\n[a]\nb"), "\n\n\n[a]\nb");
    }

    #[test]
    fn every_encoding_of_windows_is_read() {
        let text = "a = 'ü'\n";
        let of = |unit: fn(u16) -> [u8; 2], text: &str| -> Vec<u8> {
            text.encode_utf16().flat_map(unit).collect()
        };
        let marked = format!("\u{feff}{text}");
        assert_eq!(decode(&of(u16::to_le_bytes, &marked)), text);
        assert_eq!(decode(&of(u16::to_be_bytes, &marked)), text);
        assert_eq!(decode(&of(u16::to_le_bytes, text)), text);
        assert_eq!(decode(marked.as_bytes()), text);
        assert_eq!(decode(b"a = '\xfc'"), format!("a = '{UNREADABLE}'"));
        assert_eq!(decode(b""), "");
    }
}
