//! Normalizes text from editors, web pages and word processors to valid TOML.
//!
//! Line numbers are preserved for error messages, as are the contents of valid strings.

use super::file::{UNREADABLE, normalize_line_endings};

/// Input that is removed before parsing.
pub(super) enum Ignored<'t> {
    /// A title or a Markdown code fence.
    Line(&'t str),
    /// The first control or invisible character of a line, outside of strings and comments.
    Character { column: usize },
}

/// Text for the TOML parser.
pub(super) struct Cleaned {
    pub text: String,
    /// An upper bound on the number of keys, tables and lists: the count of `=`, `.`, `{` and `[` outside strings and
    /// comments.
    pub items: usize,
}

/// Converts quotes and spaces to ASCII, and removes pasted titles and code fences.
pub(super) fn clean(text: &str) -> Cleaned {
    clean_with(text, |_, _| {})
}

/// Like [`clean`], but passes ignored input and its line number to `on_ignored`.
pub(super) fn clean_with(text: &str, mut on_ignored: impl FnMut(usize, Ignored<'_>)) -> Cleaned {
    let text = normalize_line_endings(text);
    let mut clean = String::with_capacity(text.len());
    let (mut at, mut line) = (0, Line::containing(&text, 0, 1));
    let (mut title_allowed, mut items) = (true, 0);
    while let Some(ch) = text[at..].chars().next() {
        if at > line.end {
            line =
                Line::containing(&text, at, line.number + text[line.end..at].matches('\n').count());
        }
        if at == line.start {
            let content = &text[at..line.end];
            let is_title = title_allowed && is_title(content);
            title_allowed &= is_title || is_blank_or_markup(content);
            if is_title || is_fence(content) {
                on_ignored(line.number, Ignored::Line(content));
                at = line.end;
                continue;
            }
        }
        let rest = &text[at..];
        at += match ch {
            '#' => comment(rest, &mut clean),
            _ if quote(ch).is_some() => multiline_string(rest, &mut clean)
                .unwrap_or_else(|| string(&text[at..line.end], &mut line.unclosed, &mut clean)),
            _ => {
                if is_hidden(ch) && !std::mem::replace(&mut line.has_hidden, true) {
                    let column = text[line.start..at].chars().count() + 1;
                    on_ignored(line.number, Ignored::Character { column });
                }
                items += usize::from(matches!(ch, '=' | '.' | '{' | '['));
                clean.extend(normalize(ch));
                ch.len_utf8()
            }
        };
    }
    Cleaned { text: clean, items }
}

struct Line {
    number: usize,
    start: usize,
    /// The offset of the terminating LF, or the length of the text for the last line.
    end: usize,
    has_hidden: bool,
    /// Closing quotes that were not found on this line. A search from a later column would also fail, so skipping it
    /// keeps the running time linear.
    unclosed: Vec<Closing>,
}

impl Line {
    fn containing(text: &str, at: usize, number: usize) -> Self {
        let start = text[..at].rfind('\n').map_or(0, |end| end + 1);
        let end = text[at..].find('\n').map_or(text.len(), |end| at + end);
        Self { number, start, end, has_hidden: false, unclosed: Vec::new() }
    }
}

/// The quotation mark that ends a string.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Closing {
    Ascii(char),
    /// The ASCII mark or one of its typographic forms.
    AnyForm(char),
}

impl Closing {
    fn matches(self, ch: char) -> bool {
        match self {
            Self::Ascii(mark) => ch == mark,
            Self::AnyForm(mark) => quote(ch) == Some(mark),
        }
    }
}

fn is_blank_or_markup(line: &str) -> bool {
    let line = line.trim_start();
    line.is_empty() || line.starts_with('#') || is_fence(line)
}

fn is_fence(line: &str) -> bool {
    ["```", "~~~"].iter().any(|fence| line.trim_start().starts_with(fence))
}

/// Returns whether the line looks like a heading or a sentence rather than a setting.
fn is_title(line: &str) -> bool {
    let is_setting_char =
        |ch: char| ch.is_ascii_digit() || "=[]{}".contains(ch) || quote(ch).is_some();
    let last = line.split_whitespace().last();
    !is_blank_or_markup(line)
        && !line.contains(is_setting_char)
        && !matches!(last, Some("true" | "false"))
}

/// Returns the ASCII form of a quotation mark, or `None` for any other character.
fn quote(ch: char) -> Option<char> {
    match ch {
        '"' | '“' | '”' | '„' | '‟' | '″' | '＂' => Some('"'),
        '\'' | '‘' | '’' | '‚' | '‛' | '′' => Some('\''),
        _ => None,
    }
}

/// Returns whether `ch` is a zero-width space or joiner, a direction mark or a soft hyphen.
fn is_invisible(ch: char) -> bool {
    matches!(ch, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}')
}

fn is_hidden(ch: char) -> bool {
    is_invisible(ch) || ch.is_control() && !ch.is_whitespace()
}

/// Normalizes a character outside strings and comments. Returns `None` to drop it.
fn normalize(ch: char) -> Option<char> {
    match ch {
        '\n' | '\r' | '\t' => Some(ch),
        _ if is_invisible(ch) => None,
        _ if ch.is_whitespace() || ch.is_control() => Some(' '),
        _ => Some(ch),
    }
}

/// Copies a comment up to the end of the line, and returns its length.
fn comment(text: &str, clean: &mut String) -> usize {
    let comment = text.split(['\n', '\r']).next().unwrap_or_default();
    let printable = |ch: char| ch == '\t' || !ch.is_control() && ch != UNREADABLE;
    clean.extend(comment.chars().map(|ch| if printable(ch) { ch } else { ' ' }));
    comment.len()
}

/// Copies the multiline string at the start of `text`, if there is one, and returns its length.
fn multiline_string(text: &str, clean: &mut String) -> Option<usize> {
    let fence = ["\"\"\"", "'''"].into_iter().find(|fence| text.starts_with(fence))?;
    let end = find_closing_quote(
        &text[fence.len()..],
        |rest| rest.starts_with(fence),
        fence.starts_with('"'),
    );
    // Up to two extra closing quotes belong to the string. They must not be read as the start of another one.
    let end = end.map_or(text.len(), |end| {
        let close = 2 * fence.len() + end;
        let more = text[close..].bytes().take(2).take_while(|byte| *byte == fence.as_bytes()[0]);
        close + more.count()
    });
    clean.push_str(&text[..end]);
    Some(end)
}

/// Copies the string at the start of `line` in ASCII quotes, and returns its length.
fn string(line: &str, unclosed: &mut Vec<Closing>, clean: &mut String) -> usize {
    let Some(open) = line.chars().next() else { return 0 };
    let mark = quote(open).unwrap_or(open);
    let body = &line[open.len_utf8()..];
    let mut find = |closing: Closing| {
        if unclosed.contains(&closing) {
            return None;
        }
        let is_end = |rest: &str| rest.starts_with(|ch| closing.matches(ch));
        let end = find_closing_quote(body, is_end, mark == '"');
        unclosed.extend(end.is_none().then_some(closing));
        end
    };
    let proper = if open == mark { find(Closing::Ascii(mark)) } else { None };
    let Some(end) = proper.or_else(|| find(Closing::AnyForm(mark))) else {
        clean.push(open);
        return open.len_utf8();
    };
    clean.push(mark);
    clean.push_str(&body[..end]);
    clean.push(mark);
    let close = body[end..].chars().next().map_or(0, char::len_utf8);
    open.len_utf8() + end + close
}

/// Returns the offset of the closing quote. If `escapes` is set, a backslash escapes the next character.
fn find_closing_quote(body: &str, is_end: impl Fn(&str) -> bool, escapes: bool) -> Option<usize> {
    let mut chars = body.char_indices();
    while let Some((at, ch)) = chars.next() {
        if escapes && ch == '\\' {
            chars.next();
        } else if is_end(&body[at..]) {
            return Some(at);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    fn clean(text: &str) -> String {
        super::clean(text).text
    }

    #[test]
    fn valid_strings_are_unchanged() {
        let text = "a = \"“x” \\\" #\u{a0}’\" # “y”\nb = '“z” \\'\nc = \"\"\"\n```\n“\"\"\"\"\"\nd = '''’'''\n";
        assert_eq!(clean(text), text);
    }

    #[test]
    fn typographic_quotes_and_spaces_become_ascii() {
        for (input, expected) in [
            ("a\u{a0}= “b”", "a = \"b\""),
            ("a = „b“\u{200b}", "a = \"b\""),
            ("a = ‘b’ # ‘c’", "a = 'b' # ‘c’"),
            ("a = [“b”,\u{2003}\"c”]", "a = [\"b\", \"c\"]"),
            ("a = “b\"", "a = \"b\""),
            ("a = “b’s”", "a = \"b’s\""),
            ("a = “b", "a = “b"),
        ] {
            assert_eq!(clean(input), expected);
        }
    }

    #[test]
    fn line_numbers_are_preserved() {
        let page = "Write node.toml\r\n\r\n```toml\r\n[a]\r\nb = 1\r\n```\r\n";
        assert_eq!(clean(page), "\r\n\r\n\n[a]\r\nb = 1\r\n\n".replace("\r\n\r\n\n", "\n\r\n\n"));
        assert_eq!(clean("[a]\rb = 1\r\rc = 2"), "[a]\nb = 1\n\nc = 2");
        assert_eq!(clean("[a]\r\r\nb = 1"), "[a]\r\nb = 1");
    }

    #[test]
    fn setting_without_equals_sign_is_not_a_title() {
        for line in ["burst_size 16", "name \"x\"", "rss true", "port: 80", "[a"] {
            assert_eq!(clean(line), line);
        }
        assert_eq!(clean("node.toml\n\nThe first machine:\n[a]\nb"), "\n\n\n[a]\nb");
    }
}
