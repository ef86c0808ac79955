//! A static file server for HTTP/1.1 and HTTP/1.0 (RFC 9110, RFC 9112). It supports GET and HEAD, byte ranges,
//! conditional requests, keep-alive and pipelining.
//!
//! A request stays in the receive queue until its head is complete, and is then served immediately. The response head
//! is copied into the send queue, and the file is queued by reference. The next request is parsed only after the
//! previous response is fully queued, so a client that sends requests without reading the responses fills its own
//! buffers rather than ours.
//!
//! Typical requests are served from [`prepared`] without copying or formatting. The general path handles all other
//! requests, and also generates the precomputed responses.
//!
//! Design decisions:
//! - Responses have no `Date` field. The engine has no wall clock, and an origin server without one must not send the
//!   field (RFC 9110 6.6.1).
//! - A first line that is not an HTTP request, such as a TLS or SSH handshake, is rejected immediately so that the
//!   client does not hang.
//! - A short GET body is skipped. Any other body closes the connection after the response, since serving files never
//!   requires a request body.
//! - After a response that closes the connection, further input is read and discarded so that a RST cannot destroy the
//!   response in transit (RFC 9112 9.6).
//! - A directory URL serves the directory's `index.html`. If there is none and `directory_index` is enabled, it serves
//!   the listing that was generated with the content.

mod condition;
mod path;
mod prepared;
mod request;
mod response;
mod shortcut;

#[cfg(test)]
mod differential;
#[cfg(test)]
mod tests;

use std::fmt::Write as _;

use self::condition::{MAX_RANGES, Parts, Selection};
use self::request::{Body, Line, Method, Request};
use self::response::{Connection, Location, MAX_RESPONSE_HEAD, Response, Status};
use super::{ByteStream, Context, Service};
use crate::content::{Content, FileId};
use crate::settings::{CommitRule, ServiceKind};
use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::wire::http::head_end;
use crate::work;

/// The maximum length of a request head, including the empty line. Single sign-on cookies can be this large.
pub const MAX_HEAD_BYTES: usize = 32_768;
/// The maximum length of a request body that is skipped to keep the connection open.
const MAX_SKIPPED_BYTES: u64 = 4096;
const INDEX: &[u8] = b"index.html";
/// The time allowed to receive a complete request head, measured from its first byte.
const HEAD_TIMEOUT_US: u64 = 30_000_000;
/// The work of filling the buffers of the general path and of formatting a response.
const GENERAL_PATH_COST: u64 = 8 * work::MESSAGE;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Http {
    phase: Phase,
    /// The number of readable bytes already scanned without finding the end of the head.
    scanned: u16,
    /// The length of a request whose body is incomplete, or 0. Its head is parsed again only once the body is complete.
    awaited: u16,
    head_timer_armed: bool,
    /// The number of response head bytes that were queued before memory ran out. The request stays in the receive queue
    /// until the rest is queued, so that the same head can be regenerated.
    head_written: u16,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum Phase {
    /// Waiting for a request head.
    #[default]
    Head,
    /// The response head is queued, but the reference to the body could not be queued yet.
    Body { file: FileId, offset: u64, len: u64, close: bool },
    /// The last response and the FIN are queued.
    Closing,
    /// A multipart response is in progress, with `queued` parts and `written` bytes of the next delimiter queued. The
    /// request stays in the receive queue until all parts are queued.
    Parts { queued: u16, written: u16 },
}

impl Http {
    /// Returns whether all responses are queued.
    #[inline]
    pub(super) fn awaits_request(&self) -> bool {
        self.phase == Phase::Head
    }

    /// Returns whether no response is partially queued, so that the next one may use different content.
    #[inline]
    pub(crate) fn is_between_responses(&self) -> bool {
        self.phase == Phase::Head && self.head_written == 0
    }

    /// Closes the connection without serving further requests, because the service was removed.
    pub(crate) fn end<S: ByteStream>(&mut self, stream: &mut S) {
        self.finish(true, stream);
    }

    /// Serves all pending requests, as far as the send queue has space.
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
                    // The request is parsed again for each attempt, so wait until a part is certain to fit.
                    if stream.writable() < MAX_RESPONSE_HEAD
                        || stream.defer_if_busy()
                        || !self.serve_general(context, stream)
                    {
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

    /// Serves the first request in the receive queue. Returns false if no request can be served now.
    fn serve_next<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) -> bool {
        // Most responses are acknowledged before the next request arrives.
        if stream.readable() == 0 && !stream.peer_closed() {
            return false;
        }
        if stream.writable() < MAX_RESPONSE_HEAD || stream.defer_if_busy() {
            return false;
        }
        // Try the shortcut only once, so that a head that arrives in chunks is not rescanned for each chunk.
        let is_new = self.scanned == 0;
        if is_new && let Some((response, len)) = prepared::answer(context, stream.read_slice()) {
            self.head_timer_armed = false;
            stream.charge(work::MESSAGE + len as u64);
            return self.queue(response.head.as_bytes(), response.body, false, len, stream);
        }
        self.serve_general(context, stream)
    }

    /// Serves a request on the general path. Not inlined, to keep its buffers off the shortcut's stack.
    #[inline(never)]
    fn serve_general<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) -> bool {
        if stream.readable() < self.awaited.into() {
            return self.wait_for_more(context, stream);
        }
        self.awaited = 0;

        if !skip_empty_lines(stream) {
            return false;
        }
        let limit = head_limit(context.window);
        if let Some(response) = early_response(context, stream, limit) {
            return self.send(&response, 0, context.content, stream);
        }
        let Some(end) = self.find_end(stream, limit) else {
            // The request line has been searched or parsed again.
            stream.charge(GENERAL_PATH_COST + stream.readable().min(limit) as u64);
            return self.wait_for_more(context, stream);
        };

        // The head is copied only if it is not contiguous in the receive queue.
        stream.charge(GENERAL_PATH_COST + end as u64 * work::HEAD_BYTE);
        let first = stream.read_slice();
        let (mut response, body) = if first.len() >= end {
            respond(context, &first[..end])
        } else {
            let mut head = [0; MAX_HEAD_BYTES];
            let copied = stream.peek(0, &mut head[..end]);
            respond(context, &head[..copied])
        };

        // A short body is skipped with the head. Any other body ends the connection.
        let len = match body {
            Body::Known(len) if len <= (limit - end) as u64 => end + len as usize,
            Body::None => end,
            Body::Known(_) | Body::Other => {
                response.connection = Connection::Close;
                end
            }
        };
        if stream.readable() < len {
            // Rewind so that the next scan finds the same end of the head.
            self.scanned = end.saturating_sub(3) as u16;
            self.awaited = len as u16;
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

    /// Finds the end of the head at the front of the receive queue. Each byte is scanned only once, no matter how small
    /// the segments are.
    fn find_end<S: ByteStream>(&mut self, stream: &S, limit: usize) -> Option<usize> {
        let limit = stream.readable().min(limit);
        // The last two scanned bytes may be the start of the head terminator.
        let from = usize::from(self.scanned).saturating_sub(2).min(limit);
        let first = stream.read_slice();
        let found = if first.len() >= limit {
            head_end(&first[from..limit])
        } else {
            let mut buffer = [0; MAX_HEAD_BYTES];
            let copied = stream.peek(from, &mut buffer[..limit - from]);
            head_end(&buffer[..copied])
        };
        self.scanned = u16::try_from(limit).expect("request head is at most 32 KiB");
        found.map(|end| from + end)
    }

    /// Handles an incomplete head by rejecting it if it is too long, closing after a FIN, or starting the timeout.
    /// Returns whether there is more work to do.
    fn wait_for_more<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) -> bool {
        let limit = head_limit(context.window);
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

    /// Formats and queues the response head.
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

    /// Queues the parts of a multipart response. Returns false if the remaining parts must wait.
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
            stream.charge(work::MESSAGE);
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

    /// Queues a response head, consumes the `request_len` bytes of its request, and moves on to the body. Returns false
    /// if the shard ran out of memory and the rest of the head must wait.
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
            self.head_written += u16::try_from(accepted).expect("response head length fits in u16");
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
            (self.phase, self.awaited) = (Phase::Closing, 0);
        } else {
            self.phase = Phase::Head;
        }
    }

    pub(super) fn without_cache(&self) -> Option<Http> {
        (self.awaited > 0 && self.phase == Phase::Head).then(|| Http { awaited: 0, ..self.clone() })
    }

    pub(super) fn save(&self, out: &mut Writer<'_>) {
        match self.phase {
            Phase::Head if self.awaited > 0 => {
                out.u8(4);
                out.u16(self.awaited);
            }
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

    /// Restores the state from a snapshot. `range_exists` validates references to files.
    pub(super) fn restore(
        input: &mut Reader<'_>,
        range_exists: impl Fn(FileId, u64, u64) -> bool,
    ) -> Result<Http, SnapshotError> {
        let mut awaited = 0;
        let phase = match input.u8("HTTP phase")? {
            0 => Phase::Head,
            1 => {
                let file = FileId(input.u32("file")?);
                let offset = input.u64("file offset")?;
                let len = input.u64("file range length")?;
                if len == 0 || !range_exists(file, offset, len) {
                    return Err(input.invalid("file range", len));
                }
                Phase::Body { file, offset, len, close: input.bool("HTTP close flag")? }
            }
            2 => Phase::Closing,
            3 => {
                let queued = input.u16("HTTP part count")?;
                let written = input.u16("HTTP delimiter offset")?;
                if usize::from(queued) > MAX_RANGES || usize::from(written) > MAX_RESPONSE_HEAD {
                    return Err(input.invalid("HTTP part count", queued.into()));
                }
                Phase::Parts { queued, written }
            }
            4 => {
                awaited = input.u16("HTTP request length")?;
                Phase::Head
            }
            other => return Err(input.invalid("HTTP phase", other.into())),
        };

        let scanned = input.u16("HTTP scan offset")?;
        if usize::from(scanned) > MAX_HEAD_BYTES {
            return Err(input.invalid("HTTP scan offset", scanned.into()));
        }

        let head_timer_armed = input.bool("HTTP timer flag")?;
        let head_written = input.u16("HTTP response head offset")?;
        if usize::from(head_written) > MAX_RESPONSE_HEAD {
            return Err(input.invalid("HTTP response head offset", head_written.into()));
        }

        Ok(Http { phase, scanned, awaited, head_timer_armed, head_written })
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

    /// Times out an incomplete request head, which would otherwise tie up the connection.
    fn timer<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) {
        if !std::mem::take(&mut self.head_timer_armed) {
            return;
        }
        if context.commit == CommitRule::Early {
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

/// Skips empty lines before a request (RFC 9112 2.2). Returns false if the rest has been deferred.
fn skip_empty_lines<S: ByteStream>(stream: &mut S) -> bool {
    let mut front = [0; 2];
    loop {
        let copied = stream.peek(0, &mut front);
        match &front[..copied] {
            [b'\n', ..] => stream.consume(1),
            b"\r\n" => stream.consume(2),
            _ => return true,
        }
        stream.charge(2 * work::HEAD_BYTE);
        if stream.defer_if_busy() {
            return false;
        }
    }
}

/// Returns the maximum request length. It is limited to half of the initial window so that the whole request fits.
fn head_limit(window: u32) -> usize {
    MAX_HEAD_BYTES.min(window.div_ceil(2) as usize)
}

/// Returns a response if one can be sent before the head is complete: for garbage, or for an HTTP/0.9 request.
fn early_response<S: ByteStream>(
    context: Context<'_>,
    stream: &S,
    limit: usize,
) -> Option<Response> {
    let limit = stream.readable().min(limit);
    let first = stream.read_slice();
    let first = &first[..first.len().min(limit)];
    // A lone CR may be the start of an empty line.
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

/// Returns the response to the request with this head, and the request body to skip.
fn respond(context: Context<'_>, head: &[u8]) -> (Response, Body) {
    match Request::parse(head) {
        Ok(request) => respond_to(context, &request),
        Err(status) => (Response::refusal(status), Body::None),
    }
}

fn respond_to(context: Context<'_>, request: &Request<'_>) -> (Response, Body) {
    // A body that is not worth waiting for is not skipped. The connection is closed instead.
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

/// Selects the file and the range to send, or returns an error status.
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
    let ServiceKind::Http { root, directory_index } = context.kind else {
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

/// Returns the redirect target for a directory URL without a trailing slash, or `None` if it is too long. The target is
/// relative, so it cannot lead to another host.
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

/// RFC 9112 9.3: HTTP/1.1 connections are persistent by default, HTTP/1.0 connections only on request.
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
