//! A minimal HTTP/1.1 (RFC 9112) client that fetches one path repeatedly.

use std::mem::MaybeUninit;

use httparse::{ParserConfig, Response, Status};

use crate::load::errors::{HttpError, RunError};

/// Maximum size of a response's header section, in bytes.
const MAX_HEAD: usize = 16 << 10;
/// Maximum number of header fields in a response.
const MAX_HEADERS: usize = 512;

/// A GET request and the state needed to verify its responses.
#[derive(Debug, Clone)]
pub struct Http {
    request: Vec<u8>,
    /// Length and checksum of the first response body. All later bodies must match.
    body: Option<Body>,
    /// The last valid response that arrived in a single read. An identical response does not need to be parsed.
    last: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Body {
    len: u64,
    crc: u32,
}

/// Receive state of a connection's next response.
#[derive(Debug, Default)]
pub struct Incoming {
    /// Buffer for a header section that spans multiple reads.
    head: Vec<u8>,
    body: Option<Pending>,
}

#[derive(Debug)]
struct Pending {
    len: u64,
    left: u64,
    hasher: crc32fast::Hasher,
}

impl Incoming {
    /// Returns whether no part of a response has been received.
    pub fn is_empty(&self) -> bool {
        self.head.is_empty() && self.body.is_none()
    }
}

impl Http {
    /// Builds a GET request. If `closes` is true, the request includes `Connection: close`.
    pub fn new(host: &str, path: &str, closes: bool) -> Http {
        let connection = if closes { "Connection: close\r\n" } else { "" };
        let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{connection}\r\n");
        Http { request: request.into_bytes(), body: None, last: Vec::new() }
    }

    /// Returns the request size in bytes.
    pub fn request_len(&self) -> u32 {
        u32::try_from(self.request.len()).unwrap_or(u32::MAX)
    }

    /// Returns the last `count` bytes of the request.
    pub fn last_bytes(&self, count: u32) -> &[u8] {
        &self.request[self.request.len() - count as usize..]
    }

    /// Verifies received data. Returns the number of responses completed.
    ///
    /// # Errors
    /// Returns the error and an offset in `bytes` at or after it if verification fails.
    pub fn verify(
        &mut self,
        incoming: &mut Incoming,
        bytes: &[u8],
    ) -> Result<u64, (RunError, usize)> {
        let mut complete = 0;
        let mut rest = bytes;
        while !rest.is_empty() {
            let offset = bytes.len() - rest.len();
            let error = |error| (error, offset);

            // A copy of the last valid response needs neither parsing nor a checksum.
            let at_response_start = incoming.is_empty();
            if at_response_start
                && !self.last.is_empty()
                && let Some(remainder) = rest.strip_prefix(&self.last[..])
            {
                complete += 1;
                rest = remainder;
                continue;
            }

            if incoming.body.is_none() {
                let Some(remainder) = consume_head(incoming, rest).map_err(error)? else { break };
                rest = remainder;
            }
            let Some(pending) = &mut incoming.body else { continue };
            rest = pending.consume(rest);
            if pending.left > 0 {
                continue;
            }

            let body = Body { len: pending.len, crc: pending.hasher.clone().finalize() };
            incoming.body = None;
            complete += 1;
            let first_body = *self.body.get_or_insert(body);
            if body != first_body {
                return Err(error(RunError::BodyDiffers));
            }

            // Only a response that began in this read is contained in `bytes` as a whole.
            if at_response_start {
                self.last.clear();
                self.last.extend_from_slice(&bytes[offset..bytes.len() - rest.len()]);
            }
        }
        Ok(complete)
    }
}

impl Pending {
    fn consume<'a>(&mut self, bytes: &'a [u8]) -> &'a [u8] {
        let len = usize::try_from(self.left).unwrap_or(usize::MAX).min(bytes.len());
        self.hasher.update(&bytes[..len]);
        self.left -= len as u64;
        &bytes[len..]
    }
}

/// Consumes all or part of the header section. Once it is complete, returns the bytes that follow it.
fn consume_head<'a>(
    incoming: &mut Incoming,
    bytes: &'a [u8],
) -> Result<Option<&'a [u8]>, RunError> {
    let buffered = incoming.head.len();
    if buffered > 0 {
        incoming.head.extend_from_slice(&bytes[..bytes.len().min(MAX_HEAD)]);
    }
    let Some((end, len)) = parse_head(if buffered > 0 { &incoming.head } else { bytes })? else {
        if buffered == 0 {
            incoming.head.extend_from_slice(bytes);
        }
        let too_long = incoming.head.len() > MAX_HEAD;
        return if too_long { Err(RunError::Http(HttpError::HeadTooLong)) } else { Ok(None) };
    };
    incoming.head.clear();
    incoming.body = Some(Pending { len, left: len, hasher: crc32fast::Hasher::new() });
    Ok(Some(&bytes[end - buffered..]))
}

/// Checks the status and returns the lengths of the header section and the body, or `None` if more data is needed.
fn parse_head(bytes: &[u8]) -> Result<Option<(usize, u64)>, RunError> {
    let mut headers = [const { MaybeUninit::uninit() }; MAX_HEADERS];
    let mut response = Response::new(&mut []);
    let parsed = ParserConfig::default()
        .ignore_invalid_headers_in_responses(true)
        .parse_response_with_uninit_headers(&mut response, bytes, &mut headers);
    let end = match (parsed, response.code) {
        (Ok(Status::Partial), _) => return Ok(None),
        (_, Some(status)) if status != 200 => return Err(RunError::Status(status)),
        (Ok(Status::Complete(end)), _) => end,
        (Err(httparse::Error::TooManyHeaders), _) => {
            return Err(RunError::Http(HttpError::HeadTooLong));
        }
        (Err(_), _) => return Err(RunError::Http(HttpError::NoStatus)),
    };
    let header = response.headers.iter().find(|h| h.name.eq_ignore_ascii_case("content-length"));
    let len = header.and_then(|header| std::str::from_utf8(header.value).ok()?.parse().ok());
    Ok(Some((end, len.ok_or(RunError::Http(HttpError::NoLength))?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESPONSE: &[u8] =
        b"HTTP/1.1 200 OK\r\nServer: x\r\ncontent-length:  5\r\nA: b\r\n\r\nhello";

    fn verify_in_chunks(bytes: &[u8], chunk_size: usize) -> Result<u64, RunError> {
        let mut http = Http::new("h", "/", false);
        let mut incoming = Incoming::default();
        let mut complete = 0;
        for chunk in bytes.chunks(chunk_size) {
            complete += http.verify(&mut incoming, chunk).map_err(|(error, _)| error)?;
        }
        assert!(incoming.is_empty());
        Ok(complete)
    }

    #[test]
    fn responses_complete_for_any_chunk_size() {
        let three = RESPONSE.repeat(3);
        for chunk_size in 1..=three.len() {
            assert_eq!(verify_in_chunks(&three, chunk_size), Ok(3), "chunk size {chunk_size}");
        }
        let empty = b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n".repeat(2);
        for chunk_size in 1..=empty.len() {
            assert_eq!(verify_in_chunks(&empty, chunk_size), Ok(2), "chunk size {chunk_size}");
        }
    }

    #[test]
    fn missing_reason_phrase_and_invalid_headers_are_accepted() {
        let response = b"HTTP/1.1 200\r\nno colon\r\nA: b\r\n c\r\nContent-Length: 1 \r\n\r\nx";
        for chunk_size in 1..=response.len() {
            assert_eq!(verify_in_chunks(response, chunk_size), Ok(1), "chunk size {chunk_size}");
        }
    }

    #[test]
    fn headers_may_differ_if_bodies_match() {
        let later: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nDate: later\r\n\r\nhello";
        let all = [RESPONSE, RESPONSE, later, RESPONSE, later, later].concat();
        for chunk_size in [1, 50, all.len()] {
            assert_eq!(verify_in_chunks(&all, chunk_size), Ok(6), "chunk size {chunk_size}");
        }
    }

    #[test]
    fn unexpected_responses_are_reported() {
        let mut other = RESPONSE.repeat(2);
        *other.last_mut().unwrap() = b'0';
        assert_eq!(verify_in_chunks(&other, 7), Err(RunError::BodyDiffers));
        assert_eq!(verify_in_chunks(&other, 100), Err(RunError::BodyDiffers));
        let status = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n";
        assert_eq!(verify_in_chunks(status, 100), Err(RunError::Status(404)));
        let no_length = b"HTTP/1.1 200 OK\r\n\r\n";
        assert_eq!(verify_in_chunks(no_length, 5), Err(RunError::Http(HttpError::NoLength)));
        let echo = b"GET / HTTP/1.1\r\n\r\n";
        assert_eq!(verify_in_chunks(echo, 100), Err(RunError::Http(HttpError::NoStatus)));
        for headers in ["a".repeat(MAX_HEAD), "A: b\r\n".repeat(MAX_HEADERS + 1)] {
            let result = verify_in_chunks(format!("HTTP/1.1 200 OK\r\n{headers}").as_bytes(), 100);
            assert_eq!(result, Err(RunError::Http(HttpError::HeadTooLong)));
        }
    }

    #[test]
    fn single_request_includes_connection_close() {
        let http = Http::new("10.0.0.1", "/a", true);
        let text = std::str::from_utf8(http.last_bytes(http.request_len())).unwrap();
        assert_eq!(text, "GET /a HTTP/1.1\r\nHost: 10.0.0.1\r\nConnection: close\r\n\r\n");
        assert_eq!(http.last_bytes(4), b"\r\n\r\n");
    }
}
