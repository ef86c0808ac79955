//! Interprets HTTP/1 message heads (RFC 9112). Rejects messages that two parsers might frame differently.

use super::ReplayCause as Cause;
use super::body::Body;
use crate::buffer::{Chain, Pool};
use crate::digest::Digest;
use crate::wire::http;

pub(super) const MAX_BYTES: usize = 16 * 1024;
pub(super) const SWITCHING_PROTOCOLS: u16 = 101;
/// The prefixes of requests that are safe to send twice.
const SAFE: &[&[u8]] = &[b"GET ", b"HEAD ", b"OPTIONS "];
const UNSAFE: [(&[u8], Cause); 5] = [
    (b"POST ", Cause::Post),
    (b"PUT ", Cause::Put),
    (b"PATCH ", Cause::Patch),
    (b"DELETE ", Cause::Delete),
    (b"CONNECT ", Cause::Connect),
];
/// The classes of header fields that must match between the original and the new response.
pub(super) const COMPARED: [Cause; 8] = [
    Cause::ContentEncoding,
    Cause::ContentType,
    Cause::TransferEncoding,
    Cause::ContentRange,
    Cause::ContentLength,
    Cause::OtherContent,
    Cause::Location,
    Cause::Digest,
];
/// Media types whose content depends on when it is requested.
const LIVE: [&str; 2] = ["text/event-stream", "multipart/x-mixed-replace"];

/// Copies the head that begins at `start` if it is complete. The search for its end skips the first `searched` bytes,
/// which were examined earlier.
pub(super) fn copy<'a>(
    chain: &Chain,
    pool: &Pool,
    start: usize,
    searched: usize,
    into: &'a mut [u8],
) -> Option<&'a [u8]> {
    let (mut len, mut last) = (searched.saturating_sub(2), [0; 2]);
    for slice in chain.slices(pool, start + len) {
        for piece in slice.split_inclusive(|&byte| byte == b'\n') {
            len += piece.len();
            let (&byte, before) = piece.split_last()?;
            last = match *before {
                [.., second_last, very_last] => [second_last, very_last],
                [only] => [last[1], only],
                [] => last,
            };
            // A bare LF also ends the search, so that the head is rejected immediately.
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

/// A request that is safe to send twice and has no body.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub len: usize,
    pub is_get: bool,
    is_head: bool,
    closes: bool,
}

impl Request {
    /// Returns a placeholder for a request whose head is no longer available.
    pub fn unseen(is_head: bool) -> Request {
        Request { len: 0, is_get: false, is_head, closes: false }
    }

    /// Returns the framing of the body that follows any request head, or `None` if the head is malformed or ambiguous.
    pub fn body_of(head: &[u8]) -> Option<Body> {
        let (line, fields) = Fields::parse(head)?;
        fields.closes(http::split_request_line(line)?.2?)?;
        match (fields.chunked, fields.length) {
            (true, length) => length.is_none().then_some(Body::CHUNKED),
            (false, length) => Some(Body::of_length(length.unwrap_or(0))),
        }
    }

    pub fn may_begin_with(bytes: &[u8]) -> bool {
        SAFE.iter().any(|method| either_is_prefix(method, bytes))
    }

    /// Fails if a request that begins with `bytes` must not be sent twice.
    pub fn check_method(bytes: &[u8]) -> Result<(), Cause> {
        if Request::may_begin_with(bytes) {
            return Ok(());
        }
        let known = UNSAFE.iter().find(|(method, _)| bytes.starts_with(method));
        Err(known.map_or(Cause::OtherMethod, |(_, cause)| *cause))
    }

    pub fn parse(head: &[u8]) -> Result<Request, Cause> {
        Request::check_method(head)?;
        let (line, fields) = Fields::parse(head).ok_or(Cause::BadRequest)?;
        let Some((method, _, Some(version))) = http::split_request_line(line) else {
            return Err(Cause::BadRequest);
        };
        let closes = fields.closes(version).ok_or(Cause::BadRequest)?;
        if fields.chunked || fields.length.is_some_and(|length| length > 0) {
            return Err(Cause::RequestBody);
        }
        if fields.authenticates_connection {
            return Err(Cause::Authorization);
        }
        Ok(Request {
            len: head.len(),
            is_get: method == b"GET",
            is_head: method == b"HEAD",
            closes,
        })
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Response<'a> {
    pub status: u16,
    /// `None` for an interim response (1xx).
    pub body: Option<Body>,
    /// Whether this is the last response on the connection.
    pub closes: bool,
    pub fields: Fields<'a>,
}

impl Response<'_> {
    pub fn may_begin_with(bytes: &[u8]) -> bool {
        either_is_prefix(b"HTTP/1.", bytes)
    }

    pub fn parse(head: &[u8], request: Request) -> Result<Response<'_>, Cause> {
        let (line, fields) = Fields::parse(head).ok_or(Cause::BadResponse)?;
        let mut words = line.split(|&byte| byte == b' ');
        let version = words.next().unwrap_or_default();
        let status = words.next().filter(|status| status.len() == 3).and_then(parse_number);
        let status = status.ok_or(Cause::BadResponse)? as u16;
        // RFC 9112 6.3.
        let body = match status {
            SWITCHING_PROTOCOLS => Some(Body::UNTIL_CLOSE),
            ..100 | 600.. => return Err(Cause::BadResponse),
            100..200 => None,
            204 | 304 => Some(Body::DONE),
            _ if request.is_head => Some(Body::DONE),
            _ if fields.chunked && (fields.length.is_some() || version != b"HTTP/1.1") => {
                return Err(Cause::BadResponse);
            }
            _ if fields.chunked => Some(Body::CHUNKED),
            _ => Some(fields.length.map_or(Body::UNTIL_CLOSE, Body::of_length)),
        };
        let closes = fields.closes(version).ok_or(Cause::BadResponse)? || request.closes;
        Ok(Response { status, body, closes, fields })
    }
}

/// The header fields that replay needs. A missing field has an empty value.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Fields<'a> {
    pub length: Option<u64>,
    chunked: bool,
    close: bool,
    keep_alive: bool,
    /// Whether the request authenticates the connection. Another backend would lack that authentication state.
    authenticates_connection: bool,
    pub is_live: bool,
    pub refuses_ranges: bool,
    pub etag: &'a [u8],
    pub last_modified: &'a [u8],
    pub date: &'a [u8],
    pub content_range: &'a [u8],
    /// A hash for each class in [`COMPARED`].
    pub hashes: [u64; COMPARED.len()],
}

impl<'a> Fields<'a> {
    /// Parses a head into its start line and its header fields.
    fn parse(head: &'a [u8]) -> Option<(&'a [u8], Fields<'a>)> {
        let (first, rest) = http::split_line(head);
        let (mut fields, mut len, mut lines) = (Fields::default(), first.len() + 2, 2);
        for line in http::lines(rest) {
            fields.add(line)?;
            len += line.len() + 2;
            lines += 1;
        }
        // Backends disagree about a bare CR or LF, so every line must end with exactly one CRLF.
        let carriage_returns: u32 = head.iter().map(|&byte| u32::from(byte == b'\r')).sum();
        (len + 2 == head.len() && carriage_returns == lines).then_some((first, fields))
    }

    fn add(&mut self, line: &'a [u8]) -> Option<()> {
        let (name, value) = http::parse_field(line)?;
        let class = if eq_ignore_case(name, "content-length") {
            if self.length.replace(parse_number(value)?).is_some() {
                return None;
            }
            Cause::ContentLength
        } else if eq_ignore_case(name, "transfer-encoding") {
            if std::mem::replace(&mut self.chunked, true) || !eq_ignore_case(value, "chunked") {
                return None;
            }
            Cause::TransferEncoding
        } else if eq_ignore_case(name, "content-type") {
            self.is_live |= LIVE.iter().any(|live| starts_with_ignore_case(value, live));
            Cause::ContentType
        } else if eq_ignore_case(name, "content-range") {
            self.content_range = value;
            Cause::ContentRange
        } else if eq_ignore_case(name, "content-encoding") {
            Cause::ContentEncoding
        } else if starts_with_ignore_case(name, "content-") {
            Cause::OtherContent
        } else if eq_ignore_case(name, "location") {
            Cause::Location
        } else if eq_ignore_case(name, "digest") || eq_ignore_case(name, "repr-digest") {
            Cause::Digest
        } else {
            self.add_uncompared(name, value);
            return Some(());
        };
        let mut digest = Digest::default();
        name.iter().for_each(|byte| digest.fold(byte.to_ascii_lowercase().into()));
        digest.fold_bytes(value);
        // Sum the hashes, because the order of the fields may differ.
        let hash = &mut self.hashes[COMPARED.iter().position(|compared| *compared == class)?];
        *hash = hash.wrapping_add(digest.value());
        Some(())
    }

    fn add_uncompared(&mut self, name: &[u8], value: &'a [u8]) {
        if eq_ignore_case(name, "connection") {
            for option in http::list(value) {
                self.close |= eq_ignore_case(option, "close");
                self.keep_alive |= eq_ignore_case(option, "keep-alive");
            }
        } else if eq_ignore_case(name, "authorization")
            || eq_ignore_case(name, "proxy-authorization")
        {
            self.authenticates_connection |= starts_with_ignore_case(value, "ntlm")
                || starts_with_ignore_case(value, "negotiate");
        } else if eq_ignore_case(name, "accept-ranges") {
            self.refuses_ranges |= eq_ignore_case(value, "none");
        } else if eq_ignore_case(name, "etag") {
            self.etag = value;
        } else if eq_ignore_case(name, "last-modified") {
            self.last_modified = value;
        } else if eq_ignore_case(name, "date") {
            self.date = value;
        }
    }

    /// Returns whether the connection closes after this message (RFC 9112 9.3), or `None` for an unknown version.
    fn closes(&self, version: &[u8]) -> Option<bool> {
        match version {
            b"HTTP/1.1" => Some(self.close),
            b"HTTP/1.0" => Some(self.close || !self.keep_alive),
            _ => None,
        }
    }
}

fn either_is_prefix(a: &[u8], b: &[u8]) -> bool {
    a.iter().zip(b).all(|(a, b)| a == b)
}

fn eq_ignore_case(bytes: &[u8], word: &str) -> bool {
    bytes.eq_ignore_ascii_case(word.as_bytes())
}

pub(super) fn starts_with_ignore_case(bytes: &[u8], word: &str) -> bool {
    bytes.get(..word.len()).is_some_and(|start| eq_ignore_case(start, word))
}

pub(super) fn parse_number(digits: &[u8]) -> Option<u64> {
    http::parse_number(digits).filter(|_| digits.len() <= 18)
}
