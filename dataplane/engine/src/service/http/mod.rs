//! Static files over HTTP/1.1 and 1.0 (RFC 9110, RFC 9112): GET and HEAD, byte ranges, conditional
//! requests, keep-alive, pipelining.
//!
//! A request stays in the receive queue until its whole head is there; then it is answered at once.
//! The head of the response is copied into the send queue, the file is queued by reference. The
//! next request is looked at when the response before it is queued as a whole. So a client that
//! asks without reading fills its own buffers and none of ours.
//!
//! A request as most clients send it is answered from [`prepared`], without copying or formatting.
//! The general code answers all others, and also made the prepared answers.
//!
//! Decisions:
//! - No `Date`: the engine has no wall clock, and an origin without one must not send it (RFC 9110
//!   6.6.1).
//! - A first line that is no request, such as that of TLS or SSH, is answered at once, so that the
//!   client does not wait for its error.
//! - A GET's short body is skipped. With any other body the connection is closed after the answer:
//!   no file needs one.
//! - After an answer that closes, what the peer still sends is read and thrown away, so that no
//!   reset destroys the answer on its way (RFC 9112 9.6).
//! - A folder's URL answers with its `index.html`, or else with the list that came with the
//!   content, if the service has `directory_index`.

mod condition;
mod fast_path;
mod path;
mod prepared;
mod request;
mod response;

#[cfg(test)]
mod differential;
#[cfg(test)]
mod tests;

use std::fmt::Write as _;

use self::condition::{MAX_RANGES, Parts, Selection};
use self::request::{Body, Line, Method, Request};
use self::response::{Connection, Location, MAX_RESPONSE_HEAD, Response, Status};
use super::{ByteStream, Context, Service};
use crate::config::{CommitRule, ServiceConfig, ServiceKind};
use crate::content::{Content, FileId};
use crate::snapshot::{Reader, SnapshotError, Writer};

/// Longest request head, the empty line included. Single sign-on fills it with cookies.
pub const MAX_HEAD_BYTES: usize = 32_768;
/// Longest body that is skipped, so that the connection goes on.
const MAX_SKIPPED_BYTES: u64 = 4096;
/// The index page of a folder.
const INDEX: &[u8] = b"index.html";
/// Time for a request's head to become complete once its first byte is there.
const HEAD_TIMEOUT_US: u64 = 30_000_000;

/// What the service remembers of a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Http {
    phase: Phase,
    /// Readable bytes in which no end of a head was found.
    scanned: u16,
    /// Whether the timer runs for a head that is incomplete.
    head_timer_armed: bool,
    /// Bytes of the response's head that are queued while memory for the rest was missing. The
    /// request stays readable until then, so that the same head can be made again.
    head_written: u16,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum Phase {
    /// Waiting for a head.
    #[default]
    Head,
    /// The response's head is queued, the reference to its body found no room yet.
    Body { file: FileId, offset: u64, len: u64, close: bool },
    /// The last response and FIN are queued.
    Closing,
    /// Progress of a multipart response: parts queued, and bytes of the next delimiter. The request
    /// stays readable until all are queued.
    Parts { queued: u16, written: u16 },
}

impl Http {
    /// Whether all responses are queued.
    #[inline]
    pub(super) fn awaits_request(&self) -> bool {
        self.phase == Phase::Head
    }

    /// Whether no answer is half queued, so that the next one may come from other files.
    #[inline]
    pub(crate) fn is_between_responses(&self) -> bool {
        self.phase == Phase::Head && self.head_written == 0
    }

    /// Answers nothing more: the service is gone.
    pub(crate) fn end<S: ByteStream>(&mut self, stream: &mut S) {
        self.finish(true, stream);
    }

    /// Answers every request that is there, as far as the send queue takes it.
    fn pump<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) {
        loop {
            match self.phase {
                Phase::Head => {
                    if !self.serve_next(context, stream) {
                        break;
                    }
                }
                Phase::Body { file, offset, len, close } => {
                    if !stream.write_content(file, offset, len) {
                        break;
                    }
                    self.finish(close, stream);
                }
                Phase::Parts { .. } => {
                    if !self.serve_general(context, stream) {
                        break;
                    }
                }
                Phase::Closing => {
                    stream.consume(stream.readable());
                    break;
                }
            }
        }
    }

    /// Answers the first request in the receive queue. False: there is none to answer now.
    fn serve_next<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) -> bool {
        // Most answers are acknowledged before the next request comes.
        if stream.readable() == 0 && !stream.peer_closed() {
            return false;
        }
        if stream.writable() < MAX_RESPONSE_HEAD {
            return false;
        }
        // A head that comes in pieces must not be read from its beginning at each of them.
        let is_new = self.scanned == 0;
        if is_new && let Some((response, len)) = prepared::answer(context, stream.read_slice()) {
            self.head_timer_armed = false;
            return self.queue(response.head.as_bytes(), response.body, false, len, stream);
        }
        self.serve_general(context, stream)
    }

    /// Answers any request. Kept apart so that its buffers stay off the fast path's stack.
    #[inline(never)]
    fn serve_general<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) -> bool {
        skip_empty_lines(stream);
        let limit = head_limit(context.config);
        if let Some(response) = early_response(context, stream, limit) {
            return self.send(&response, 0, context.content, stream);
        }
        let Some(end) = self.find_end(stream, limit) else {
            return self.wait_for_more(context, stream);
        };
        let first = stream.read_slice();
        let (mut response, body) = if first.len() >= end {
            respond(context, &first[..end])
        } else {
            let mut head = [0; MAX_HEAD_BYTES];
            let copied = stream.peek(0, &mut head[..end]);
            respond(context, &head[..copied])
        };
        let len = match body {
            Body::Known(len) if len <= (limit - end) as u64 => end + len as usize,
            Body::None => end,
            Body::Known(_) | Body::Other => {
                response.connection = Connection::Close;
                end
            }
        };
        if stream.readable() < len {
            // So that the same end is found again.
            self.scanned = end.saturating_sub(3) as u16;
            return self.wait_for_more(context, stream);
        }
        self.scanned = 0;
        self.head_timer_armed = false;
        if response.parts.is_empty() {
            self.send(&response, len, context.content, stream)
        } else {
            self.send_parts(&response, len, context.content, stream)
        }
    }

    /// Where the head at the front of the receive queue ends. Each byte is looked at once, however
    /// small the pieces are in which it comes.
    fn find_end<S: ByteStream>(&mut self, stream: &S, limit: usize) -> Option<usize> {
        let limit = stream.readable().min(limit);
        // An end that was not complete may have begun in the last two bytes.
        let from = usize::from(self.scanned).saturating_sub(2).min(limit);
        let first = stream.read_slice();
        let found = if first.len() >= limit {
            request::head_end(&first[from..limit])
        } else {
            let mut buffer = [0; MAX_HEAD_BYTES];
            let copied = stream.peek(from, &mut buffer[..limit - from]);
            request::head_end(&buffer[..copied])
        };
        self.scanned = u16::try_from(limit).expect("a head is at most 32 KiB");
        found.map(|end| from + end)
    }

    /// Handles an incomplete head: refuses it if too long, closes after a FIN, or starts the
    /// timeout. Returns whether there is more to do.
    fn wait_for_more<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) -> bool {
        let limit = head_limit(context.config);
        if stream.readable() >= limit {
            let mut head = [0; MAX_HEAD_BYTES];
            stream.peek(0, &mut head[..limit]);
            let status =
                if head.contains(&b'\n') { Status::HeadTooLarge } else { Status::UriTooLong };
            return self.send(&Response::refusal(status), 0, context.content, stream);
        }
        if stream.peer_closed() {
            if stream.readable() == 0 {
                self.finish(true, stream);
                return true;
            }
            let rejection = Response::refusal(Status::BadRequest);
            return self.send(&rejection, 0, context.content, stream);
        }
        if stream.readable() > 0 && !self.head_timer_armed {
            self.head_timer_armed = true;
            stream.set_timer(HEAD_TIMEOUT_US);
        }
        false
    }

    /// Makes the response's head and queues it.
    fn send<S: ByteStream>(
        &mut self,
        response: &Response,
        request_len: usize,
        content: &Content,
        stream: &mut S,
    ) -> bool {
        let close = response.connection == Connection::Close;
        let head = response.head(content);
        self.queue(head.as_bytes(), response.body(), close, request_len, stream)
    }

    /// Queues the parts of a multipart response. Returns false if the rest has to wait.
    fn send_parts<S: ByteStream>(
        &mut self,
        response: &Response,
        request_len: usize,
        content: &Content,
        stream: &mut S,
    ) -> bool {
        let (mut queued, mut written) = match self.phase {
            Phase::Parts { queued, written } => (queued, written),
            _ => (0, 0),
        };
        loop {
            let text = response.before_part(queued.into(), content);
            let rest = text.as_bytes().get(usize::from(written)..).unwrap_or_default();
            let accepted = if stream.writable() < rest.len() { 0 } else { stream.write(rest) };
            written += accepted as u16;
            self.phase = Phase::Parts { queued, written };
            if accepted < rest.len() {
                return false;
            }
            let Some((offset, len)) = response.parts.get(usize::from(queued)) else { break };
            if !response.file.is_some_and(|file| stream.write_content(file, *offset, *len)) {
                return false;
            }
            (queued, written) = (queued + 1, 0);
        }
        stream.consume(request_len);
        self.finish(response.connection == Connection::Close, stream);
        true
    }

    /// Queues a response's head, and drops the `request_len` bytes that asked for it. The body is
    /// next. False: the shard's memory did not last for all of the head, the rest has to wait.
    #[inline]
    fn queue<S: ByteStream>(
        &mut self,
        head: &[u8],
        body: Option<(FileId, u64, u64)>,
        close: bool,
        request_len: usize,
        stream: &mut S,
    ) -> bool {
        let rest = head.get(usize::from(self.head_written)..).unwrap_or_default();
        let accepted = stream.write(rest);
        if accepted < rest.len() {
            self.head_written += u16::try_from(accepted).expect("a response's head is short");
            return false;
        }
        self.head_written = 0;
        stream.consume(request_len);
        match body {
            Some((file, offset, len)) => {
                self.phase = Phase::Body { file, offset, len, close };
            }
            None => self.finish(close, stream),
        }
        true
    }

    fn finish<S: ByteStream>(&mut self, close: bool, stream: &mut S) {
        if close {
            stream.close();
            self.phase = Phase::Closing;
        } else {
            self.phase = Phase::Head;
        }
    }

    pub(super) fn save(&self, out: &mut Writer<'_>) {
        match self.phase {
            Phase::Head => out.u8(0),
            Phase::Body { file, offset, len, close } => {
                out.u8(1);
                out.u32(file.0);
                out.u64(offset);
                out.u64(len);
                out.bool(close);
            }
            Phase::Closing => out.u8(2),
            Phase::Parts { queued, written } => {
                out.u8(3);
                out.u16(queued);
                out.u16(written);
            }
        }
        out.u16(self.scanned);
        out.bool(self.head_timer_armed);
        out.u16(self.head_written);
    }

    /// `range_exists` checks that a range of a file exists.
    pub(super) fn restore(
        input: &mut Reader<'_>,
        range_exists: impl Fn(FileId, u64, u64) -> bool,
    ) -> Result<Http, SnapshotError> {
        let phase = match input.u8("http phase")? {
            0 => Phase::Head,
            1 => {
                let file = FileId(input.u32("file")?);
                let (offset, len) = (input.u64("file offset")?, input.u64("file part")?);
                if len == 0 || !range_exists(file, offset, len) {
                    return Err(input.invalid("part of a file", len));
                }
                Phase::Body { file, offset, len, close: input.bool("http close")? }
            }
            2 => Phase::Closing,
            3 => {
                let (queued, written) = (input.u16("http parts")?, input.u16("http part")?);
                if usize::from(queued) > MAX_RANGES || usize::from(written) > MAX_RESPONSE_HEAD {
                    return Err(input.invalid("http parts", queued.into()));
                }
                Phase::Parts { queued, written }
            }
            other => return Err(input.invalid("http phase", other.into())),
        };
        let scanned = input.u16("http head")?;
        if usize::from(scanned) > MAX_HEAD_BYTES {
            return Err(input.invalid("http head", scanned.into()));
        }
        let head_timer_armed = input.bool("http timer")?;
        let head_written = input.u16("http response")?;
        if usize::from(head_written) > MAX_RESPONSE_HEAD {
            return Err(input.invalid("http response", head_written.into()));
        }
        Ok(Http { phase, scanned, head_timer_armed, head_written })
    }
}

impl Service for Http {
    fn accept<S: ByteStream>(&mut self, _: Context<'_>, _: &mut S) {}

    fn data<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) {
        self.pump(context, stream);
    }

    fn writable<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) {
        self.pump(context, stream);
    }

    fn closed<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) {
        self.pump(context, stream);
    }

    /// A head that does not become complete holds a connection for nothing.
    fn timer<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) {
        if !std::mem::take(&mut self.head_timer_armed) {
            return;
        }
        if context.config.commit == CommitRule::Early {
            // Another node would not send a timeout response at the same stream position.
            return self.finish(true, stream);
        }
        let rejection = Response::refusal(Status::RequestTimeout);
        if self.send(&rejection, 0, context.content, stream) {
            self.pump(context, stream);
        } else {
            stream.abort();
            self.phase = Phase::Closing;
        }
    }
}

/// Empty lines before a request are ignored (RFC 9112 2.2).
fn skip_empty_lines<S: ByteStream>(stream: &mut S) {
    let mut front = [0; 2];
    loop {
        let copied = stream.peek(0, &mut front);
        match &front[..copied] {
            [b'\n', ..] => stream.consume(1),
            b"\r\n" => stream.consume(2),
            _ => return,
        }
    }
}

/// How long a request may be: half of the first window, or its end might not find room.
fn head_limit(config: &ServiceConfig) -> usize {
    let window = config.initial_recv_buffer_bytes.min(config.recv_buffer_bytes);
    MAX_HEAD_BYTES.min(window.div_ceil(2) as usize)
}

/// The response that needs no complete head: to garbage, or to an HTTP/0.9 request.
fn early_response<S: ByteStream>(
    context: Context<'_>,
    stream: &S,
    limit: usize,
) -> Option<Response> {
    let limit = stream.readable().min(limit);
    let first = stream.read_slice();
    let first = &first[..first.len().min(limit)];
    // An empty line may have begun.
    let is_valid_start = first.first().is_none_or(|&byte| request::may_begin(byte));
    if !is_valid_start && (first, limit) != (b"\r", 1) {
        return Some(Response::refusal(Status::BadRequest));
    }
    let response = |bytes: &[u8]| match Line::first_of(bytes)? {
        Ok(Line { minor_version: Some(_), .. }) => None,
        Ok(Line { target, .. }) => {
            let (response, _) = respond_to(context, &Request::simple(target));
            Some(Response { bare: true, connection: Connection::Close, ..response })
        }
        Err(status) => Some(Response::refusal(status)),
    };
    if first.len() == limit || first.contains(&b'\n') {
        return response(first);
    }
    let mut line = [0; MAX_HEAD_BYTES];
    let copied = stream.peek(0, &mut line[..limit]);
    response(&line[..copied])
}

/// The answer to the request with this head, and what of its body is to be skipped.
fn respond(context: Context<'_>, head: &[u8]) -> (Response, Body) {
    match Request::parse(head) {
        Ok(request) => respond_to(context, &request),
        Err(status) => (Response::refusal(status), Body::None),
    }
}

fn respond_to(context: Context<'_>, request: &Request<'_>) -> (Response, Body) {
    // Of a body that is not worth waiting for nothing is skipped.
    let is_short = |len: u64| len <= MAX_SKIPPED_BYTES && request.method != Method::Other;
    let body = match request.body {
        Body::Known(len) if !is_short(len) => Body::Other,
        body => body,
    };
    let connection = connection_after(request);
    let response = file_response(context, request, connection).unwrap_or_else(|status| {
        let location = (status == Status::MovedPermanently).then(|| location(request.target));
        match location {
            Some(None) => Response::refusal(Status::UriTooLong),
            location => Response {
                location: location.flatten().map(Box::new),
                ..Response::error(status, request.method == Method::Head, connection)
            },
        }
    });
    (response, body)
}

/// Chooses the file and what to send of it, or the status that says why not.
fn file_response(
    context: Context<'_>,
    request: &Request<'_>,
    connection: Connection,
) -> Result<Response, Status> {
    let head_only = match request.method {
        Method::Get => false,
        Method::Head => true,
        Method::Other => return Err(Status::MethodNotAllowed),
    };
    let file = find(context, request.target)?;
    let info = context.content.info(file);
    let whole = (0, info.size);
    let (status, part, parts) = match condition::select(request, info) {
        Selection::Whole => (Status::Ok, whole, Parts::new()),
        Selection::Part { offset, len } => (Status::PartialContent, (offset, len), Parts::new()),
        Selection::Parts(parts) => (Status::PartialContent, whole, parts),
        Selection::NotModified => (Status::NotModified, whole, Parts::new()),
        Selection::Failed => return Err(Status::PreconditionFailed),
        Selection::Unsatisfiable => (Status::RangeNotSatisfiable, whole, Parts::new()),
    };
    let response = Response::error(status, head_only, connection);
    Ok(Response { file: Some(file), part, parts, ..response })
}

fn find(context: Context<'_>, target: &[u8]) -> Result<FileId, Status> {
    let ServiceKind::Http { root, directory_index } = &context.config.kind else {
        return Err(Status::NotFound);
    };
    let mut path = path::decode(target)?;
    if path.last() != Some(&b'/') {
        let file = context.content.lookup(root, &path);
        return file.ok_or_else(|| match context.content.has_directory(root, &path) {
            true => Status::MovedPermanently,
            false => Status::NotFound,
        });
    }
    let listing = context.content.lookup(root, &path).filter(|_| *directory_index);
    path.try_extend_from_slice(INDEX).map_err(|_| Status::UriTooLong)?;
    context.content.lookup(root, &path).or(listing).ok_or(Status::NotFound)
}

/// The redirect for a folder URL without its slash, or `None` if too long. It is relative, so it
/// cannot lead to another host.
fn location(target: &[u8]) -> Option<Location> {
    let [name, query] = path::with_slash(target);
    let mut location = Location::new();
    location.try_push_str("./").ok()?;
    for &byte in [name, b"/", query].into_iter().flatten() {
        if byte.is_ascii() {
            location.try_push(char::from(byte)).ok()?;
        } else {
            write!(location, "%{byte:02X}").ok()?;
        }
    }
    Some(location)
}

/// RFC 9112 9.3: HTTP/1.1 persists unless told otherwise, HTTP/1.0 only if asked to.
fn connection_after(request: &Request<'_>) -> Connection {
    let has_option = |option: &str| {
        request.list("connection").any(|member| member.eq_ignore_ascii_case(option.as_bytes()))
    };
    if has_option("close") {
        Connection::Close
    } else if request.minor_version > 0 {
        Connection::Persistent
    } else if has_option("keep-alive") {
        Connection::KeepAlive
    } else {
        Connection::Close
    }
}
