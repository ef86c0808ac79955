//! Requests through a relay with replay, and their right answers. A request names its own answer,
//! so both ends can check every byte.

use super::talk::Talk;
use crate::plan::MAX_SERVERS;

/// The kind of a request and of its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// A talk without HTTP.
    Plain,
    /// The answer has a length.
    Get,
    /// It has a length and a strong `ETag`, so a replay asks for a range of it.
    Tagged,
    /// It has no body.
    Head,
    /// It comes in chunks, whose sizes depend on the backend.
    Chunked,
    /// An interim response comes first.
    Hinted,
    /// It has a length, and ends the connection.
    Last,
    /// Only the server's FIN ends it.
    Unsized,
    /// Servers must not get it twice.
    Post,
}

/// One request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// Its kind.
    pub form: Form,
    /// Its number, and the lengths of both bodies.
    pub talk: Talk,
}

impl Request {
    /// What the client sends.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        let Request { form, talk: Talk { number, up, down } } = *self;
        let said = |len| (0..len).map(|at| self.talk.client_says(at));
        let method = match form {
            Form::Plain => return said(self.talk.sends()).collect(),
            Form::Head => "HEAD",
            Form::Post => "POST",
            _ => "GET",
        };
        let field = if up > 0 { format!("Content-Length: {up}") } else { "Host: sim".to_owned() };
        let head = format!("{method} /{form:?}/{number}/{up}/{down} HTTP/1.1\r\n{field}\r\n\r\n");
        head.bytes().chain(said(up)).collect()
    }

    fn of_line(line: &[u8]) -> Option<Request> {
        use Form::*;
        let mut words = std::str::from_utf8(line).ok()?.split([' ', '/']).skip(2);
        let (name, forms) =
            (words.next()?, [Get, Tagged, Head, Chunked, Hinted, Last, Unsized, Post]);
        let form = forms.into_iter().find(|form| format!("{form:?}") == name)?;
        let mut next = || words.next()?.parse().ok();
        Some(Request { form, talk: Talk { number: next()?, up: next()?, down: next()? } })
    }

    /// Removes the first HTTP request from what a backend has read, if it is complete.
    pub(super) fn take(bytes: &mut Vec<u8>) -> Result<Option<(Request, Option<Range>)>, String> {
        let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
        let wrong = || format!("a wrong request: {}", bytes[..bytes.len().min(200)].escape_ascii());
        let request = Request::of_line(&bytes[..end]).ok_or_else(wrong)?;
        let mut right = request.bytes();
        let mut range = None;
        if request.form == Form::Tagged {
            let Some(len) = head_len(bytes) else { return Ok(None) };
            range = Range::of(&bytes[..len]);
            if let Some(Range { first, differs }) = range {
                let (last, tag) = (request.talk.down - 1, etag(differs));
                right.truncate(right.len() - 2);
                right.extend(
                    format!("Range: bytes={first}-{last}\r\nIf-Range: {tag}\r\n\r\n").bytes(),
                );
            }
        }
        if bytes.starts_with(&right) {
            bytes.drain(..right.len());
            return Ok(Some((request, range)));
        }
        if right.starts_with(bytes) { Ok(None) } else { Err(wrong()) }
    }

    /// What a backend sends. The first one ignores ranges.
    pub(super) fn response(&self, range: Option<Range>, server: usize, differs: bool) -> Vec<u8> {
        let payload = self.payload(differs);
        if let Some(Range { first, .. }) =
            range.filter(|range| range.differs == differs && server > 0)
        {
            let (total, tag) = (self.talk.down, etag(differs));
            let fields = format!(
                "Content-Range: bytes {first}-{}/{total}\r\nContent-Length: {}",
                total - 1,
                total - first
            );
            let head = format!("HTTP/1.1 206 Partial Content\r\nETag: {tag}\r\n{fields}\r\n\r\n");
            return [head.as_bytes(), &payload[first as usize..]].concat();
        }
        let head = self.head(server, differs);
        if self.form != Form::Chunked {
            return [head, payload].concat();
        }
        let chunks = payload.chunks(1 + payload.len().isqrt() * (4 + server)).chain([&[][..]]);
        let framed = chunks
            .map(|chunk| [format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
        head.into_iter().chain(framed.flatten()).collect()
    }

    /// The head of its answer. Each server's has another length.
    fn head(&self, server: usize, differs: bool) -> Vec<u8> {
        let framing = match self.form {
            Form::Plain => return Vec::new(),
            Form::Chunked => "Transfer-Encoding: chunked".to_owned(),
            Form::Unsized => "Connection: close".to_owned(),
            Form::Last => format!("Connection: close\r\nContent-Length: {}", self.talk.down),
            Form::Tagged => {
                format!("ETag: {}\r\nContent-Length: {}", etag(differs), self.talk.down)
            }
            _ => format!("Content-Length: {}", self.talk.down),
        };
        let cookie = format!("Set-Cookie: {server}={}", "c".repeat(server * server * 600));
        let mut fields = [&framing, "Content-Type: text/plain", &cookie];
        fields.rotate_left(server);
        let hint = if self.form == Form::Hinted { "HTTP/1.1 103 Early Hints\r\n\r\n" } else { "" };
        format!("{hint}HTTP/1.1 200 OK\r\n{}\r\n\r\n", fields.join("\r\n")).into_bytes()
    }

    /// The payload of its response, from a backend that `differs` or from the others.
    fn payload(&self, differs: bool) -> Vec<u8> {
        let len = if self.form == Form::Head { 0 } else { self.talk.down };
        (0..len).map(|at| self.talk.server_says(at, differs)).collect()
    }
}

/// A request for the rest of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    first: u64,
    /// `If-Range` names the version of a backend that differs.
    differs: bool,
}

impl Range {
    fn of(head: &[u8]) -> Option<Range> {
        let head = std::str::from_utf8(head).ok()?;
        let (first, _) = head.split_once("Range: bytes=")?.1.split_once('-')?;
        Some(Range { first: first.parse().ok()?, differs: head.contains(etag(true)) })
    }
}

fn etag(differs: bool) -> &'static str {
    if differs { "\"other\"" } else { "\"usual\"" }
}

fn head_len(bytes: &[u8]) -> Option<usize> {
    Some(bytes.windows(4).position(|window| window == b"\r\n\r\n")? + 4)
}

/// Removes the framing from the start of a chunked response. Returns its head and payload so far, and its length if it
/// is complete.
fn unchunk(bytes: &[u8]) -> Result<(Vec<u8>, Option<usize>), String> {
    let Some(mut at) = head_len(bytes) else { return Ok((bytes.to_vec(), None)) };
    let mut content = bytes[..at].to_vec();
    let malformed = |at| format!("the chunk at byte {at} is malformed");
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
pub struct Visit {
    /// The port of the service.
    pub port: u16,
    /// In order.
    pub requests: Vec<Request>,
    /// The client does not wait for an answer before its next request.
    pub pipelined: bool,
}

impl Visit {
    /// Bytes of the first `count` requests.
    #[must_use]
    pub fn len_of(&self, count: usize) -> u64 {
        let len = |request: &Request| match request.form {
            Form::Plain => request.talk.sends(),
            _ => request.bytes().len() as u64,
        };
        self.requests.iter().take(count).map(len).sum()
    }
}

/// Checks a client's answers: each is one server's head and one server's body, never a mixture.
#[derive(Clone, Default)]
pub(super) struct Reader {
    /// Complete answers.
    pub done: usize,
    /// Bytes of the next one.
    pub at: usize,
    /// The right answers that begin with these bytes.
    candidates: Vec<Vec<u8>>,
    /// Those bytes, if the response is chunked.
    chunked: Vec<u8>,
}

impl Reader {
    pub fn take(&mut self, visit: &Visit, mut bytes: &[u8]) -> Result<(), String> {
        while !bytes.is_empty() {
            let request = visit.requests.get(self.done).ok_or("bytes behind the last answer")?;
            if self.at == 0 {
                for differs in [false, true] {
                    let payload = request.payload(differs);
                    let answer = |server| [&request.head(server, differs)[..], &payload].concat();
                    self.candidates.extend((0..MAX_SERVERS).map(answer));
                }
            }
            if request.form == Form::Chunked {
                bytes = self.take_chunked(bytes)?;
                continue;
            }
            let left = self.candidates.iter().map(|answer| answer.len() - self.at);
            let (piece, rest) = bytes.split_at(left.fold(bytes.len(), usize::min));
            self.candidates.retain(|answer| answer[self.at..].starts_with(piece));
            let Some(answer) = self.candidates.first() else {
                return Err(format!("answer {} is wrong behind byte {}", self.done, self.at));
            };
            (self.at, bytes) = (self.at + piece.len(), rest);
            if self.at == answer.len() {
                *self = Reader { done: self.done + 1, ..Reader::default() };
            }
        }
        Ok(())
    }

    /// Chunks may be cut anywhere. Returns the bytes after the response.
    fn take_chunked<'b>(&mut self, bytes: &'b [u8]) -> Result<&'b [u8], String> {
        self.chunked.extend(bytes);
        let (content, len) = unchunk(&self.chunked)?;
        self.candidates.retain(|answer| {
            if len.is_some() { *answer == content } else { answer.starts_with(&content) }
        });
        if self.candidates.is_empty() {
            return Err(format!("answer {} is wrong behind byte {}", self.done, self.at));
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
        write!(f, "{} answers and {} bytes", self.done, self.at)
    }
}
