//! Shortcut parser for the most common request: an unconditional HTTP/1.1 GET without a body or range, on a persistent
//! connection. Such a request is recognized in a single pass, without copying.
//!
//! The general parser defines what a request means, and any request accepted here has the same meaning there. Requests
//! that might need more processing, are malformed or are incomplete are left to the general parser.

/// A common-case request, for which only the target matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Plain<'a> {
    /// The request target, as received.
    pub target: &'a [u8],
    /// The length of the whole head in bytes.
    pub len: usize,
}

/// Parses the request at the front of `bytes`. Returns `None` if it is not a complete common-case request.
#[inline]
pub fn read(bytes: &[u8]) -> Option<Plain<'_>> {
    let rest = bytes.strip_prefix(b"GET ")?;
    let (target, rest) = split(rest, |word| mark_less_than(word, b' ' + 1))?;
    let mut rest = rest.strip_prefix(b" HTTP/1.1\r\n")?;
    let mut has_host = false;
    loop {
        if let Some(after) = rest.strip_prefix(b"\r\n") {
            let len = bytes.len() - after.len();
            return has_host.then_some(Plain { target, len });
        }
        let (name, after) = split(rest, mark_non_name)?;
        let (value, after) = split(after.strip_prefix(b":")?, |word| mark_less_than(word, b' '))?;
        match classify(name)? {
            Field::Host if has_host => return None,
            Field::Host => has_host = true,
            Field::Connection if !matches!(value, b" keep-alive" | b" Keep-Alive") => return None,
            Field::Connection | Field::Other => {}
        }
        rest = after.strip_prefix(b"\r\n")?;
    }
}

enum Field {
    Host,
    Connection,
    /// A field that is irrelevant for serving files.
    Other,
}

/// Classifies a field by the length and first letter of its name, which contains only letters and '-'. Returns `None`
/// if the general parser may need the field.
#[inline]
fn classify(name: &[u8]) -> Option<Field> {
    match (name.len(), name.first()? | 0x20) {
        (4, b'h') => {
            let lower = u32::from_le_bytes(*name.first_chunk()?) | 0x2020_2020;
            (lower == u32::from_le_bytes(*b"host")).then_some(Field::Host)
        }
        (10, b'c') => name.eq_ignore_ascii_case(b"connection").then_some(Field::Connection),
        // Range; If-Match, If-Range, If-None-Match, If-Modified-Since, If-Unmodified-Since;
        // Content-Length; Transfer-Encoding.
        (5, b'r') | (8 | 13 | 17 | 19, b'i') | (14, b'c') | (17, b't') => None,
        _ => Some(Field::Other),
    }
}

/// A word in which every byte is 1.
const ONES: u64 = u64::MAX / 255;
/// A word with the high bit of every byte set.
const HIGH_BITS: u64 = ONES << 7;

/// Splits before the first byte that `stops` marks by setting its high bit. `stops` receives eight bytes at a time,
/// little-endian and zero-padded, and must mark zero bytes.
#[inline(always)]
fn split(bytes: &[u8], stops: impl Fn(u64) -> u64) -> Option<(&[u8], &[u8])> {
    let (words, rest) = bytes.as_chunks();
    let mut at = 0;
    for word in words {
        let stop = stops(u64::from_le_bytes(*word));
        if stop != 0 {
            return bytes.split_at_checked(at + stop.trailing_zeros() as usize / 8);
        }
        at += 8;
    }
    let last = rest.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte));
    bytes.split_at_checked(at + stops(last).trailing_zeros() as usize / 8)
}

/// Marks the first byte that is less than `limit` (at most 128). Later bytes may be marked spuriously.
#[inline(always)]
fn mark_less_than(word: u64, limit: u8) -> u64 {
    word.wrapping_sub(ONES * u64::from(limit)) & !word & HIGH_BITS
}

/// Marks the bytes that are neither letters nor '-'. Names with other characters are rare.
#[inline(always)]
fn mark_non_name(word: u64) -> u64 {
    // With the high bits cleared, no addition can carry into the next byte.
    let byte = word & !HIGH_BITS;
    let lower = byte | ONES << 5;
    let from_a = lower + ONES * u64::from(0x80 - b'a');
    let beyond_z = lower + ONES * u64::from(0x7f - b'z');
    let not_dash = (byte ^ (ONES * u64::from(b'-'))) + ONES * 0x7f;
    ((!from_a | beyond_z) & not_dash | word) & HIGH_BITS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_target_and_end() {
        let head =
            "GET /a.txt HTTP/1.1\r\nHost: h\r\nAccept: */*\r\nConnection: keep-alive\r\n\r\n";
        let expected = Plain { target: b"/a.txt", len: head.len() };
        assert_eq!(read(head.as_bytes()), Some(expected));
        assert_eq!(read(format!("{head}GET").as_bytes()), Some(expected));
        for len in 0..head.len() {
            assert_eq!(read(&head.as_bytes()[..len]), None, "{len}");
        }
    }

    #[test]
    fn relevant_fields_fall_back_to_the_general_parser() {
        let names = [
            "Range",
            "If-Match",
            "If-Range",
            "If-None-Match",
            "If-Modified-Since",
            "If-Unmodified-Since",
            "Content-Length",
            "Transfer-Encoding",
            "Connection",
            "Host",
        ];
        for name in names.into_iter().flat_map(|name| [name.to_owned(), name.to_lowercase()]) {
            let head = format!("GET / HTTP/1.1\r\nHost: h\r\n{name}: x\r\n\r\n");
            assert_eq!(read(head.as_bytes()), None, "{name}");
        }
    }

    #[test]
    fn names_contain_only_letters_and_dashes() {
        for byte in 0..=u8::MAX {
            let stops =
                mark_non_name(u64::from_le_bytes([b'-', b'a', b'Z', byte, b'z', b'A', b'-', 0]));
            let is_name = byte.is_ascii_alphabetic() || byte == b'-';
            assert_eq!(stops.trailing_zeros() / 8, if is_name { 7 } else { 3 }, "{byte}");
        }
    }
}
