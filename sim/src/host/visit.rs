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
    /// It has no body.
    Head,
    /// It comes in chunks.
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
        let (name, forms) = (words.next()?, [Get, Head, Chunked, Hinted, Last, Unsized, Post]);
        let form = forms.into_iter().find(|form| format!("{form:?}") == name)?;
        let mut next = || words.next()?.parse().ok();
        Some(Request { form, talk: Talk { number: next()?, up: next()?, down: next()? } })
    }

    /// Removes the first HTTP request from what a server has read, if it is complete.
    pub(super) fn take(bytes: &mut Vec<u8>) -> Result<Option<Request>, String> {
        let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
        let wrong = || format!("a wrong request: {}", bytes[..end].escape_ascii());
        let request = Request::of_line(&bytes[..end]).ok_or_else(wrong)?;
        let right = request.bytes();
        if bytes.starts_with(&right) {
            bytes.drain(..right.len());
            return Ok(Some(request));
        }
        if right.starts_with(bytes) { Ok(None) } else { Err(wrong()) }
    }

    /// The head of its answer. Each server's has another length.
    pub(super) fn head(&self, server: usize) -> Vec<u8> {
        let framing = match self.form {
            Form::Plain => return Vec::new(),
            Form::Chunked => "Transfer-Encoding: chunked".to_owned(),
            Form::Unsized => "Connection: close".to_owned(),
            Form::Last => format!("Connection: close\r\nContent-Length: {}", self.talk.down),
            _ => format!("Content-Length: {}", self.talk.down),
        };
        let cookie = format!("Set-Cookie: {server}={}", "c".repeat(server * server * 600));
        let mut fields = [&framing, "Content-Type: text/plain", &cookie];
        fields.rotate_left(server);
        let hint = if self.form == Form::Hinted { "HTTP/1.1 103 Early Hints\r\n\r\n" } else { "" };
        format!("{hint}HTTP/1.1 200 OK\r\n{}\r\n\r\n", fields.join("\r\n")).into_bytes()
    }

    /// The body of its answer, from a server that `differs` or from the others.
    pub(super) fn body(&self, differs: bool) -> Vec<u8> {
        let len = if self.form == Form::Head { 0 } else { self.talk.down };
        let body: Vec<u8> = (0..len).map(|at| self.talk.server_says(at, differs)).collect();
        if self.form != Form::Chunked {
            return body;
        }
        let chunks = body.chunks(1 + body.len().isqrt() * 4).chain([&[][..]]);
        chunks
            .flat_map(|chunk| {
                [format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat()
            })
            .collect()
    }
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
}

impl Reader {
    pub fn take(&mut self, visit: &Visit, mut bytes: &[u8]) -> Result<(), String> {
        while !bytes.is_empty() {
            let request = visit.requests.get(self.done).ok_or("bytes behind the last answer")?;
            if self.at == 0 {
                for body in [false, true].map(|differs| request.body(differs)) {
                    let answer = |server| [&request.head(server)[..], &body].concat();
                    self.candidates.extend((0..MAX_SERVERS).map(answer));
                }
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
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} answers and {} bytes", self.done, self.at)
    }
}
