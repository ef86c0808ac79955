//! Names the characters that make a document differ from how it looks in an editor.

use toml_parser::Source;
use toml_parser::lexer::TokenKind;

const TYPOGRAPHIC_QUOTES: [char; 12] =
    ['“', '”', '„', '‟', '″', '＂', '‘', '’', '‚', '‛', '′', '´'];
/// Editors may show these as line breaks, but they do not end a line in TOML.
const UNICODE_LINE_BREAKS: [char; 3] = ['\u{85}', '\u{2028}', '\u{2029}'];

/// Returns the offset of the first such character in each token of `text`.
pub(super) fn find(text: &str) -> impl Iterator<Item = (usize, char)> {
    Source::new(text).lex().filter_map(|token| {
        let start = token.span().start();
        let raw = &text[start..token.span().end()];
        let offset = match token.kind() {
            TokenKind::Atom => raw.find(is_hidden).or_else(|| find_quote(raw)),
            TokenKind::BasicString if !raw.ends_with('"') => find_quote(raw),
            TokenKind::LiteralString if !raw.ends_with('\'') => find_quote(raw),
            TokenKind::Comment => raw.find(|ch: char| ch.is_ascii_control() && ch != '\t'),
            TokenKind::Newline if raw == "\r" => Some(0),
            _ => None,
        }?;
        Some((start + offset, raw[offset..].chars().next()?))
    })
}

/// Returns the line breaks after which a comment continues. They are valid, but hide what looks like the next line.
pub(super) fn find_in_comments(text: &str) -> impl Iterator<Item = (usize, char)> {
    let comments = Source::new(text).lex().filter(|token| token.kind() == TokenKind::Comment);
    comments.filter_map(|token| {
        let start = token.span().start();
        let comment = text[start..token.span().end()].trim_end();
        let (offset, ch) =
            comment.char_indices().find(|(_, ch)| UNICODE_LINE_BREAKS.contains(ch))?;
        Some((start + offset, ch))
    })
}

/// Describes a character that has been found, and how to correct it.
pub(super) fn explain(ch: char, column: usize) -> String {
    let (kind, remedy) = match ch {
        '\r' => {
            return "carriage return without a line feed; save the file with LF or CRLF line endings"
                .into();
        }
        _ if TYPOGRAPHIC_QUOTES.contains(&ch) => {
            ("typographic quotation mark", "use straight quotes: \"…\"")
        }
        _ if UNICODE_LINE_BREAKS.contains(&ch) => {
            ("Unicode line break", "use an ordinary line break")
        }
        _ if ch.is_control() => ("control character", "remove it"),
        _ if ch.is_whitespace() => ("no-break or other special space", "use an ordinary space"),
        _ => ("invisible character", "remove it"),
    };
    format!("{kind} (U+{:04X}) in column {column}; {remedy}", u32::from(ch))
}

/// Skips apostrophes, because the problem of a line that starts with "Here’s" is that it is a sentence.
fn find_quote(raw: &str) -> Option<usize> {
    let is_apostrophe = |offset: usize| {
        let after = raw[offset..].strip_prefix('’');
        offset > 0 && after.is_some_and(|after| after.starts_with(char::is_alphabetic))
    };
    raw.match_indices(TYPOGRAPHIC_QUOTES)
        .map(|(offset, _)| offset)
        .find(|&offset| !is_apostrophe(offset))
}

fn is_hidden(ch: char) -> bool {
    // The soft hyphen, zero-width spaces and joiners, direction marks, and the byte order mark.
    let is_invisible = matches!(
        ch,
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}'
    );
    is_invisible || ch.is_control() || ch.is_whitespace()
}
