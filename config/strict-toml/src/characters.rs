//! Names the characters that make a document invalid although it looks correct in an editor.

use toml_parser::Source;
use toml_parser::lexer::TokenKind;

const TYPOGRAPHIC_QUOTES: [char; 12] =
    ['“', '”', '„', '‟', '″', '＂', '‘', '’', '‚', '‛', '′', '´'];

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

/// Describes a character that [`find`] has returned, and how to correct it.
pub(super) fn explain(ch: char, column: usize) -> String {
    let (kind, remedy) = match ch {
        '\r' => {
            return "carriage return without a line feed; save the file with LF or CRLF line endings"
                .into();
        }
        _ if TYPOGRAPHIC_QUOTES.contains(&ch) => {
            ("typographic quotation mark", "use straight quotes: \"…\"")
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
