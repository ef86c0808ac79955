//! Requests through a relay with replay, and their expected responses. Each request fully determines its response, so
//! both sides can verify every byte.

use std::collections::BTreeMap;

use super::exchange::Exchange;
use crate::plan::MAX_BACKENDS;

/// A backend's data, which is one value for each client host.
pub type Store = BTreeMap<usize, u8>;

/// The kind of a request and its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// A raw exchange without HTTP.
    Raw,
    /// The response has a `Content-Length`.
    Get,
    /// The response has a length and a strong `ETag`, so a replay requests a byte range.
    Tagged,
    /// The response has no body.
    Head,
    /// The response is chunked, with chunk sizes that depend on the backend.
    Chunked,
    /// An interim response precedes the final response.
    Hinted,
    /// The response has a length and closes the connection.
    Last,
    /// The response is delimited only by the backend's FIN.
    Unsized,
    /// The request must not reach a backend twice.
    Post,
    /// Overwrites the client host's value in the backend's store. The response does not depend on the old value.
    Store,
    /// Reads the client host's value, which is the only byte of the response body.
    Load,
}

/// A request within a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    pub kind: RequestKind,
    /// The request's ID and the lengths of both bodies.
    pub exchange: Exchange,
}

impl Request {
    #[must_use]
    pub fn uses_store(&self) -> bool {
        matches!(self.kind, RequestKind::Store | RequestKind::Load)
    }

    /// Returns the value that a [`RequestKind::Store`] writes.
    #[must_use]
    pub fn value(&self) -> u8 {
        self.exchange.number as u8
    }

    /// Executes a request to a store, and returns the response.
    pub(super) fn execute(&self, store: &mut Store) -> Vec<u8> {
        let value = store.entry(self.exchange.host()).or_default();
        if self.kind == RequestKind::Store {
            *value = self.value();
        }
        store_response(*value)
    }

    /// Returns the bytes that the client sends.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        let Request { kind, exchange: Exchange { number, up, down } } = *self;
        let body = |len| (0..len).map(|at| self.exchange.client_byte(at));
        let method = match kind {
            RequestKind::Raw => return body(self.exchange.upload_len()).collect(),
            RequestKind::Head => "HEAD",
            RequestKind::Post => "POST",
            RequestKind::Store => "PUT",
            _ => "GET",
        };
        let field = if up > 0 { format!("Content-Length: {up}") } else { "Host: sim".to_owned() };
        let head = format!("{method} /{kind:?}/{number}/{up}/{down} HTTP/1.1\r\n{field}\r\n\r\n");
        head.bytes().chain(body(up)).collect()
    }

    fn from_request_line(line: &[u8]) -> Option<Request> {
        use RequestKind::*;
        let mut words = std::str::from_utf8(line).ok()?.split([' ', '/']).skip(2);
        let (name, forms) =
            (words.next()?, [Get, Tagged, Head, Chunked, Hinted, Last, Unsized, Post, Store, Load]);
        let kind = forms.into_iter().find(|kind| format!("{kind:?}") == name)?;
        let mut next = || words.next()?.parse().ok();
        Some(Request { kind, exchange: Exchange { number: next()?, up: next()?, down: next()? } })
    }

    /// Removes the first HTTP request from a backend's input buffer, if the request is complete.
    pub(super) fn pop(bytes: &mut Vec<u8>) -> Result<Option<(Request, Option<Range>)>, String> {
        let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
        let error = || format!("invalid request: {}", bytes[..bytes.len().min(200)].escape_ascii());
        let request = Request::from_request_line(&bytes[..end]).ok_or_else(error)?;
        let mut expected = request.bytes();
        let mut range = None;
        if request.kind == RequestKind::Tagged {
            let Some(len) = head_len(bytes) else { return Ok(None) };
            range = Range::of(&bytes[..len]);
            if let Some(Range { first, differs }) = range {
                let (last, tag) = (request.exchange.down - 1, etag(differs));
                expected.truncate(expected.len() - 2);
                expected.extend(
                    format!("Range: bytes={first}-{last}\r\nIf-Range: {tag}\r\n\r\n").bytes(),
                );
            }
        }
        if bytes.starts_with(&expected) {
            bytes.drain(..expected.len());
            return Ok(Some((request, range)));
        }
        if expected.starts_with(bytes) { Ok(None) } else { Err(error()) }
    }

    /// Builds the response of a backend. The first backend ignores range requests.
    pub(super) fn response(&self, range: Option<Range>, backend: usize, differs: bool) -> Vec<u8> {
        let payload = self.payload(differs);
        if let Some(Range { first, .. }) =
            range.filter(|range| range.differs == differs && backend > 0)
        {
            let (total, tag) = (self.exchange.down, etag(differs));
            let fields = format!(
                "Content-Range: bytes {first}-{}/{total}\r\nContent-Length: {}",
                total - 1,
                total - first
            );
            let head = format!("HTTP/1.1 206 Partial Content\r\nETag: {tag}\r\n{fields}\r\n\r\n");
            return [head.as_bytes(), &payload[first as usize..]].concat();
        }
        let head = self.head(backend, differs);
        if self.kind != RequestKind::Chunked {
            return [head, payload].concat();
        }
        let chunks = payload.chunks(1 + payload.len().isqrt() * (4 + backend)).chain([&[][..]]);
        let framed = chunks
            .map(|chunk| [format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
        head.into_iter().chain(framed.flatten()).collect()
    }

    /// Builds the response head, which has a different length for each backend.
    fn head(&self, backend: usize, differs: bool) -> Vec<u8> {
        let framing = match self.kind {
            RequestKind::Raw => return Vec::new(),
            RequestKind::Chunked => "Transfer-Encoding: chunked".to_owned(),
            RequestKind::Unsized => "Connection: close".to_owned(),
            RequestKind::Last => {
                format!("Connection: close\r\nContent-Length: {}", self.exchange.down)
            }
            RequestKind::Tagged => {
                format!("ETag: {}\r\nContent-Length: {}", etag(differs), self.exchange.down)
            }
            _ => format!("Content-Length: {}", self.exchange.down),
        };
        let cookie = format!("Set-Cookie: {backend}={}", "c".repeat(backend * backend * 600));
        let mut fields = [&framing, "Content-Type: text/plain", &cookie];
        fields.rotate_left(backend);
        let hint =
            if self.kind == RequestKind::Hinted { "HTTP/1.1 103 Early Hints\r\n\r\n" } else { "" };
        format!("{hint}HTTP/1.1 200 OK\r\n{}\r\n\r\n", fields.join("\r\n")).into_bytes()
    }

    /// Returns the response payload. `differs` selects the variant that a differing backend sends.
    fn payload(&self, differs: bool) -> Vec<u8> {
        let len = if self.kind == RequestKind::Head { 0 } else { self.exchange.down };
        (0..len).map(|at| self.exchange.backend_byte(at, differs)).collect()
    }
}

/// A request for the rest of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    first: u64,
    /// Whether `If-Range` contains the `ETag` of a differing backend.
    differs: bool,
}

impl Range {
    fn of(head: &[u8]) -> Option<Range> {
        let head = std::str::from_utf8(head).ok()?;
        let (first, _) = head.split_once("Range: bytes=")?.1.split_once('-')?;
        Some(Range { first: first.parse().ok()?, differs: head.contains(etag(true)) })
    }
}

fn store_response(value: u8) -> Vec<u8> {
    [&b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n"[..], &[value]].concat()
}

fn etag(differs: bool) -> &'static str {
    if differs { "\"other\"" } else { "\"usual\"" }
}

fn head_len(bytes: &[u8]) -> Option<usize> {
    Some(bytes.windows(4).position(|window| window == b"\r\n\r\n")? + 4)
}

/// Removes the framing from a possibly incomplete chunked response. Returns the head and payload so far, and the
/// encoded length if the response is complete.
fn unchunk(bytes: &[u8]) -> Result<(Vec<u8>, Option<usize>), String> {
    let Some(mut at) = head_len(bytes) else { return Ok((bytes.to_vec(), None)) };
    let mut content = bytes[..at].to_vec();
    let malformed = |at| format!("malformed chunk at byte {at}");
    while let Some(line) = bytes[at..].windows(2).position(|window| window == b"\r\n") {
        let size = std::str::from_utf8(&bytes[at..at + line])
            .ok()
            .and_then(|hex| usize::from_str_radix(hex, 16).ok());
        let size = size.ok_or_else(|| malformed(at))?;
        let chunk = &bytes[at + line + 2..];
        content.extend(&chunk[..size.min(chunk.len())]);
        match chunk.get(size..size + 2) {
            None => break,
            Some(b"\r\n") => at += line + size + 4,
            Some(_) => return Err(malformed(at)),
        }
        if size == 0 {
            return Ok((content, Some(at)));
        }
    }
    Ok((content, None))
}

/// The requests of one connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// The port of the service.
    pub port: u16,
    /// The requests, in the order in which they are sent.
    pub requests: Vec<Request>,
    /// Whether the client sends the next request without waiting for the previous response.
    pub pipelined: bool,
}

impl Session {
    /// Returns the total length in bytes of the first `count` requests.
    #[must_use]
    pub fn len_of(&self, count: usize) -> u64 {
        let len = |request: &Request| match request.kind {
            RequestKind::Raw => request.exchange.upload_len(),
            _ => request.bytes().len() as u64,
        };
        self.requests.iter().take(count).map(len).sum()
    }
}

/// Verifies a client's responses. Each must consist of one backend's head and one backend's body, never a mixture.
#[derive(Clone, Default)]
pub(super) struct Reader {
    /// Number of complete responses.
    pub done: usize,
    /// Number of bytes received of the current response.
    pub at: usize,
    /// The valid responses that match the bytes received so far.
    candidates: Vec<Vec<u8>>,
    /// The bytes received so far, if the response is chunked.
    chunked: Vec<u8>,
}

impl Reader {
    pub fn consume(&mut self, session: &Session, mut bytes: &[u8]) -> Result<(), String> {
        while !bytes.is_empty() {
            let request =
                session.requests.get(self.done).ok_or("unexpected data after the last response")?;
            if self.at == 0 && request.uses_store() {
                // The world checks the value, because it depends on other connections.
                self.candidates = (0..=request.value()).map(store_response).collect();
            } else if self.at == 0 {
                for differs in [false, true] {
                    let payload = request.payload(differs);
                    let response =
                        |backend| [&request.head(backend, differs)[..], &payload].concat();
                    self.candidates.extend((0..MAX_BACKENDS).map(response));
                }
            }
            if request.kind == RequestKind::Chunked {
                bytes = self.consume_chunked(bytes)?;
                continue;
            }
            let left = self.candidates.iter().map(|response| response.len() - self.at);
            let (chunk, rest) = bytes.split_at(left.fold(bytes.len(), usize::min));
            self.candidates.retain(|response| response[self.at..].starts_with(chunk));
            let Some(response) = self.candidates.first() else {
                return Err(format!("response {} is incorrect after byte {}", self.done, self.at));
            };
            (self.at, bytes) = (self.at + chunk.len(), rest);
            if self.at == response.len() {
                *self = Reader { done: self.done + 1, ..Reader::default() };
            }
        }
        Ok(())
    }

    /// Verifies part of a chunked response, allowing any chunk boundaries. Returns the bytes after the response.
    fn consume_chunked<'b>(&mut self, bytes: &'b [u8]) -> Result<&'b [u8], String> {
        self.chunked.extend(bytes);
        let (content, len) = unchunk(&self.chunked)?;
        self.candidates.retain(|response| {
            if len.is_some() { *response == content } else { response.starts_with(&content) }
        });
        if self.candidates.is_empty() {
            return Err(format!("response {} is incorrect after byte {}", self.done, self.at));
        }
        let Some(len) = len else {
            self.at = self.chunked.len();
            return Ok(&[]);
        };
        let rest = &bytes[len - self.at..];
        *self = Reader { done: self.done + 1, ..Reader::default() };
        Ok(rest)
    }
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} responses and {} bytes", self.done, self.at)
    }
}
