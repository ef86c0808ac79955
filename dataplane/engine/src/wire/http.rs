//! The syntax of HTTP/1 message heads (RFC 9112), for the `http` service and for replay.
//!
//! A change here can change the effect of a log, so the engine does not use a parser from another crate.

/// Returns the length of the head at the front of `bytes`, including the empty line. Lines may end with a bare LF (RFC
/// 9112 2.2).
pub fn head_end(bytes: &[u8]) -> Option<usize> {
    let mut at = 0;
    while let Some(line) = bytes[at..].iter().position(|&byte| byte == b'\n') {
        at += line + 1;
        match &bytes[at..] {
            [b'\n', ..] => return Some(at + 1),
            [b'\r', b'\n', ..] => return Some(at + 2),
            _ => {}
        }
    }
    None
}

/// Returns the first line without its terminator, and the remaining bytes.
pub fn split_line(bytes: &[u8]) -> (&[u8], &[u8]) {
    match bytes.iter().position(|&byte| byte == b'\n') {
        Some(at) => {
            let line = &bytes[..at];
            (line.strip_suffix(b"\r").unwrap_or(line), &bytes[at + 1..])
        }
        None => (bytes, &[]),
    }
}

/// Returns the lines that precede the empty line.
pub fn lines(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (line, after) = split_line(rest);
        rest = after;
        (!line.is_empty()).then_some(line)
    })
}

/// The method, the target and, except for HTTP/0.9, the version.
type RequestLine<'a> = (&'a [u8], &'a [u8], Option<&'a [u8]>);

pub fn split_request_line(line: &[u8]) -> Option<RequestLine<'_>> {
    let mut words = line.split(|&byte| byte == b' ');
    let parts = (words.next()?, words.next()?, words.next());
    words.next().is_none().then_some(parts)
}

/// Splits a field line into its name and its trimmed value, without validating them.
pub fn split_field(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let colon = line.iter().position(|&byte| byte == b':')?;
    Some((&line[..colon], line[colon + 1..].trim_ascii()))
}

/// Like [`split_field`], but requires a token directly before the colon (RFC 9112 5.1), which also rules out folded
/// lines (5.2), and rejects CR and NUL (RFC 9110 5.5).
pub fn parse_field(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let name_len = line.iter().position(|&byte| !IS_TOKEN_BYTE[usize::from(byte)])?;
    let (name, rest) = line.split_at(name_len);
    let value = rest.strip_prefix(b":")?.trim_ascii();
    let is_valid = !name.is_empty() && !value.iter().any(|&byte| matches!(byte, b'\r' | b'\0'));
    is_valid.then_some((name, value))
}

/// Returns the members of a comma-separated field value (RFC 9110 5.6.1).
pub fn list(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|&byte| byte == b',').map(<[u8]>::trim_ascii).filter(|member| !member.is_empty())
}

/// Parses a decimal number, saturating at `u64::MAX`.
pub fn parse_number(digits: &[u8]) -> Option<u64> {
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    Some(digits.iter().fold(0, |number: u64, digit| {
        number.saturating_mul(10).saturating_add(u64::from(digit - b'0'))
    }))
}

/// Returns whether `bytes` is a token (RFC 9110 5.6.2).
pub fn is_token(bytes: &[u8]) -> bool {
    !bytes.is_empty() && bytes.iter().all(|&byte| IS_TOKEN_BYTE[usize::from(byte)])
}

static IS_TOKEN_BYTE: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = 0_u8;
    while byte.is_ascii() {
        table[byte as usize] = byte.is_ascii_alphanumeric()
            || matches!(byte, b'!' | b'#'..=b'\'' | b'*' | b'+' | b'-' | b'.' | b'^'..=b'`' | b'|' | b'~');
        byte += 1;
    }
    table
};
