//! The heads of HTTP/1 messages (RFC 9112). What two readers might frame differently is refused.

use super::body::Body;
use crate::buffer::{Chain, Pool};
use crate::digest::Digest;

/// The longest head that is read.
pub(super) const MAX_BYTES: usize = 16 * 1024;
/// How the requests begin that may be sent twice.
const SAFE: &[&[u8]] = &[b"GET ", b"HEAD ", b"OPTIONS "];
/// The fields that must be equal at both servers, besides `Content-*`.
const COMPARED: [&str; 4] = ["transfer-encoding", "location", "digest", "repr-digest"];

/// Copies the head that begins at `start`, if it is complete. Its end is not within the first
/// `searched` bytes.
pub(super) fn copy<'a>(
    chain: &Chain,
    pool: &Pool,
    start: usize,
    searched: usize,
    into: &'a mut [u8],
) -> Option<&'a [u8]> {
    let (mut len, mut last) = (searched.saturating_sub(2), [0; 2]);
    for slice in chain.slices(pool, start + len) {
        for &byte in slice {
            len += 1;
            // A bare LF ends the search too, so that the head is refused without waiting.
            if byte == b'\n' && matches!(last, [b'\n', b'\r'] | [_, b'\n']) {
                let head = into.get_mut(..len)?;
                chain.peek(pool, start, head);
                return Some(head);
            }
            last = [last[1], byte];
        }
        if len >= into.len() {
            break;
        }
    }
    None
}

/// A request that may be sent twice. It has no body.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub len: usize,
    is_head: bool,
    closes: bool,
}

impl Request {
    pub fn may_begin_with(bytes: &[u8]) -> bool {
        SAFE.iter().any(|method| agree(method, bytes))
    }

    pub fn parse(head: &[u8]) -> Option<Request> {
        let (line, fields) = Fields::parse(head)?;
        let mut words = line.split(|&byte| byte == b' ');
        let (method, _, version) = (words.next()?, words.next()?, words.next()?);
        let closes = fields.closes(version)?;
        let has_body = fields.chunked || fields.length.is_some_and(|length| length > 0);
        let simple = words.next().is_none() && !has_body && !fields.binds_connection;
        let request = Request { len: head.len(), is_head: method == b"HEAD", closes };
        (simple && Request::may_begin_with(line)).then_some(request)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Response {
    /// `None` for an interim response (1xx).
    pub body: Option<Body>,
    /// It is the last one of its connection.
    pub closes: bool,
    /// A hash of the status and of the fields that describe the body.
    pub fingerprint: u64,
}

impl Response {
    pub fn may_begin_with(bytes: &[u8]) -> bool {
        agree(b"HTTP/1.", bytes)
    }

    pub fn parse(head: &[u8], request: Request) -> Option<Response> {
        let (line, fields) = Fields::parse(head)?;
        let mut words = line.split(|&byte| byte == b' ');
        let version = words.next()?;
        let status = number(words.next().filter(|status| status.len() == 3)?)?;
        // RFC 9112 6.3.
        let body = match status {
            ..100 | 101 | 600.. => return None,
            100..200 => None,
            204 | 304 => Some(Body::DONE),
            _ if request.is_head => Some(Body::DONE),
            _ if fields.chunked && (fields.length.is_some() || version != b"HTTP/1.1") => {
                return None;
            }
            _ if fields.chunked => Some(Body::CHUNKED),
            _ => Some(fields.length.map_or(Body::UNTIL_CLOSE, Body::of_length)),
        };
        let closes = fields.closes(version)? || request.closes;
        Some(Response { body, closes, fingerprint: fields.fingerprint ^ status })
    }
}

#[derive(Default)]
struct Fields {
    length: Option<u64>,
    chunked: bool,
    close: bool,
    keep_alive: bool,
    /// In a request: it leaves state in the connection, which another server would lack.
    binds_connection: bool,
    fingerprint: u64,
}

impl Fields {
    /// The first line of a head, and its fields.
    fn parse(head: &[u8]) -> Option<(&[u8], Fields)> {
        let lines = head.strip_suffix(b"\n\r\n")?.split(|&byte| byte == b'\n');
        let mut lines =
            lines.map(|line| line.strip_suffix(b"\r").filter(|line| !line.contains(&b'\r')));
        let (first, mut fields) = (lines.next()??, Fields::default());
        lines.try_for_each(|line| fields.add(line?))?;
        Some((first, fields))
    }

    fn add(&mut self, line: &[u8]) -> Option<()> {
        let colon = line.iter().position(|&byte| byte == b':')?;
        let (name, value) = (&line[..colon], line[colon + 1..].trim_ascii());
        if name.is_empty() || !name.iter().all(u8::is_ascii_graphic) {
            return None;
        }
        if is(name, "content-length") {
            if self.length.replace(number(value)?).is_some() {
                return None;
            }
        } else if is(name, "transfer-encoding") {
            if std::mem::replace(&mut self.chunked, true) || !is(value, "chunked") {
                return None;
            }
        } else if is(name, "connection") {
            for option in value.split(|&byte| byte == b',').map(<[u8]>::trim_ascii) {
                self.close |= is(option, "close");
                self.keep_alive |= is(option, "keep-alive");
            }
        } else if is(name, "authorization") || is(name, "proxy-authorization") {
            self.binds_connection |= begins(value, "ntlm") || begins(value, "negotiate");
        } else if is(name, "upgrade") {
            self.binds_connection = true;
        }
        if begins(name, "content-") || COMPARED.iter().any(|compared| is(name, compared)) {
            let mut digest = Digest::default();
            name.iter().for_each(|byte| digest.fold(byte.to_ascii_lowercase().into()));
            digest.fold_bytes(value);
            // A sum, because the order of fields may differ.
            self.fingerprint = self.fingerprint.wrapping_add(digest.value());
        }
        Some(())
    }

    /// RFC 9112 9.3. `None` for an unknown version.
    fn closes(&self, version: &[u8]) -> Option<bool> {
        match version {
            b"HTTP/1.1" => Some(self.close),
            b"HTTP/1.0" => Some(self.close || !self.keep_alive),
            _ => None,
        }
    }
}

/// Whether one is a prefix of the other.
fn agree(one: &[u8], other: &[u8]) -> bool {
    one.iter().zip(other).all(|(one, other)| one == other)
}

fn is(bytes: &[u8], word: &str) -> bool {
    bytes.eq_ignore_ascii_case(word.as_bytes())
}

fn begins(bytes: &[u8], word: &str) -> bool {
    bytes.get(..word.len()).is_some_and(|start| is(start, word))
}

fn number(digits: &[u8]) -> Option<u64> {
    let valid = (1..=18).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit);
    valid.then(|| digits.iter().fold(0, |sum, digit| sum * 10 + u64::from(digit - b'0')))
}
