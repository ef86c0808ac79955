//! Client workloads. Each one verifies that the client receives every expected byte, in order.

use std::collections::VecDeque;
use std::ops::Range;

use super::exchange::{Exchange, RELAY_PORT};
use super::preamble::PreambleSender;
use super::session::{Reader, Request, RequestKind, Session};
use super::tls::{Tickets, TlsClient, TlsPipe};
use crate::plan::JobPlan;

/// The port of the echo service (RFC 862).
pub const ECHO_PORT: u16 = 7;
/// The port of the discard service (RFC 863).
pub const DISCARD_PORT: u16 = 9;
/// The port of the service that sends the requested number of pattern bytes.
pub const STREAM_PORT: u16 = 20;
/// The port of the rate-limited stream service.
pub const PACED_PORT: u16 = 21;
/// The offset in the pattern at which the paced stream starts.
const PACED_OFFSET: u64 = 77;
/// The port of the HTTP file service.
pub const HTTP_PORT: u16 = 80;

/// Path and length of each file that is served.
pub const FILES: [(&str, u64); 4] =
    [("/empty", 0), ("/note.txt", 37), ("/page.html", 5_000), ("/image.bin", 200_001)];

/// The reason for the loss of a session that receives a premature FIN.
pub const CLOSED_EARLY: &str = "closed early";

/// The longest response head that a client accepts.
const MAX_HEAD: usize = 2048;
/// Number of pauses that a slow reader makes.
const READ_PAUSES: u64 = 6;
/// Maximum number of bytes per write.
const WRITE_SIZE: u64 = 4096;
/// Maximum number of bytes per write with TLS, which is more than one record holds.
const TLS_WRITE_SIZE: u64 = 20_000;

/// The workload of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Work {
    /// Sends `bytes` and expects them back.
    Echo { bytes: u64 },
    /// Sends `bytes` and expects no response.
    Upload { bytes: u64 },
    /// Requests `bytes` of the pattern.
    Download { bytes: u64, paced: bool },
    /// Requests files sequentially.
    Fetch { files: Vec<(&'static str, u64)> },
    /// Exchanges data with a backend through a relay.
    Exchange(Exchange),
    /// Sends requests through a relay with replay.
    Session(Session),
}

/// The timing and closing behavior of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Behavior {
    /// Number of bytes written between pauses.
    pub chunk: u64,
    /// Duration of each pause between writes.
    pub pause_ns: u64,
    /// Delay after each of the first few reads, during which the client reads nothing.
    pub read_pause_ns: u64,
    /// Duration of an idle period after half of the data has been sent.
    pub silence_ns: u64,
    /// If set, the client half-closes this long after sending its request, without waiting for the response.
    pub half_close_ns: Option<u64>,
    pub ending: Ending,
}

impl Behavior {
    /// A client that never pauses, and closes after the response.
    pub const PROMPT: Behavior = Behavior {
        chunk: u64::MAX,
        pause_ns: 0,
        read_pause_ns: 0,
        silence_ns: 0,
        half_close_ns: None,
        ending: Ending::Orderly,
    };
}

/// How the client ends a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// Closes normally once the workload is complete.
    Orderly,
    /// Sends a RST after writing this many bytes.
    AbortAfter(u64),
    /// The application is killed after writing this many bytes.
    AbandonAfter(u64),
}

impl Work {
    /// Returns the request if this is a connection to a key-value store.
    #[must_use]
    pub fn store_request(&self) -> Option<Request> {
        let Work::Session(session) = self else { return None };
        session.requests.first().copied().filter(Request::uses_store)
    }

    /// Returns the port of the service.
    #[must_use]
    pub fn port(&self) -> u16 {
        match self {
            Work::Echo { .. } => ECHO_PORT,
            Work::Upload { .. } => DISCARD_PORT,
            Work::Download { paced: false, .. } => STREAM_PORT,
            Work::Download { paced: true, .. } => PACED_PORT,
            Work::Fetch { .. } => HTTP_PORT,
            Work::Exchange(_) => RELAY_PORT,
            Work::Session(session) => session.port,
        }
    }

    /// Returns the total number of bytes that the client sends.
    #[must_use]
    pub fn upload_len(&self) -> u64 {
        match self {
            Work::Echo { bytes } | Work::Upload { bytes } => *bytes,
            // The request consists of the decimal digits and a newline.
            Work::Download { bytes, .. } => u64::from(bytes.max(&1).ilog10()) + 2,
            Work::Fetch { files } => files.iter().map(|file| request(file.0).len() as u64).sum(),
            Work::Exchange(exchange) => exchange.upload_len(),
            Work::Session(session) => session.len_of(usize::MAX),
        }
    }

    /// Returns the total number of payload bytes that the client receives.
    #[must_use]
    pub fn download_len(&self) -> u64 {
        match self {
            Work::Echo { bytes } | Work::Download { bytes, .. } => *bytes,
            Work::Upload { .. } => 0,
            Work::Fetch { files } => files.iter().map(|(_, len)| len).sum(),
            Work::Exchange(exchange) => exchange.down,
            Work::Session(session) => session.requests.iter().map(|it| it.exchange.down).sum(),
        }
    }

    /// Returns the total number of bytes that the client may have written after this many responses.
    fn send_limit(&self, responses: usize) -> u64 {
        match self {
            Work::Fetch { files } => {
                files.iter().take(responses + 1).map(|file| request(file.0).len() as u64).sum()
            }
            Work::Session(session) if !session.pipelined => session.len_of(responses + 1),
            _ => self.upload_len(),
        }
    }

    /// Returns `len` bytes of the client's stream, starting at offset `from`. The range must be within the stream.
    fn outgoing(&self, from: u64, len: u64) -> Vec<u8> {
        let whole = match self {
            Work::Echo { .. } | Work::Upload { .. } => {
                return (from..from + len).map(pattern).collect();
            }
            Work::Exchange(exchange) => {
                return (from..from + len).map(|at| exchange.client_byte(at)).collect();
            }
            Work::Session(session) => session.requests.iter().flat_map(Request::bytes).collect(),
            Work::Download { bytes, .. } => request_line(*bytes).into_bytes(),
            Work::Fetch { files } => {
                files.iter().flat_map(|file| request(file.0).into_bytes()).collect()
            }
        };
        whole[from as usize..(from + len) as usize].to_vec()
    }
}

/// Returns byte `i` of the stream pattern, as specified in the documentation of the services.
#[must_use]
#[inline]
pub fn pattern(i: u64) -> u8 {
    (i.wrapping_mul(2_654_435_761) >> 16) as u8
}

/// Returns part of a file's content. Every file has different content.
pub fn file_bytes(path: &str, part: Range<u64>) -> impl Iterator<Item = u8> {
    let salt = path.bytes().map(u64::from).sum::<u64>();
    part.map(move |i| pattern(i * 31 + salt * 1009))
}

fn request_line(bytes: u64) -> String {
    format!("{bytes}\n")
}

fn request(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: sim\r\n\r\n")
}

/// The application's interface to a connection, independent of the TCP stack.
pub trait Pipe {
    fn phase(&self) -> Phase;
    /// Writes data, and returns the number of bytes accepted.
    fn send(&mut self, bytes: &[u8]) -> usize;
    /// Passes all readable data to `take`.
    fn receive(&mut self, take: &mut impl FnMut(&[u8]));
    /// Returns whether the peer has closed its side and all its data has been read.
    fn ended(&self) -> bool;
    /// Closes the sending side.
    fn close(&mut self);
    /// Aborts the connection with a RST.
    fn abort(&mut self);
}

/// The state of a connection as seen by the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The handshake is in progress.
    Opening,
    /// Data can be transferred.
    Open,
    /// Both sides have closed, but unread data is still readable. The service has dropped the connection and responds
    /// to any segment with a RST, which makes smoltcp drop the connection too.
    Closed,
    /// The connection was refused, was reset or timed out.
    Aborted,
}

/// The outcome of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobResult {
    /// The client received all expected data, or ended the connection itself.
    Done,
    /// The connection was lost. All data received until then was correct.
    Lost(&'static str),
    /// The client stopped waiting and reset the connection.
    GivenUp,
    /// The client received incorrect data.
    Corrupt(String),
}

/// The times at which a connection reached each stage.
#[derive(Debug, Default)]
pub struct Times {
    pub started_ns: u64,
    /// The client completed the TCP handshake.
    pub connected_ns: Option<u64>,
    /// The service acknowledged the whole preamble, or bound the connection late.
    pub preamble_acked_ns: Option<u64>,
    /// The application last wrote data.
    pub written_ns: u64,
}

/// The workload of one connection, and its progress.
#[derive(Debug)]
pub struct Job {
    plan: JobPlan,
    /// The index of the client host.
    pub host: usize,
    pub times: Times,
    /// The last byte received, which is the value in a response from a store.
    pub last_byte: u8,
    preamble: PreambleSender,
    tls: Option<Box<TlsClient>>,
    sent: u64,
    received: u64,
    responses: Responses,
    reader: Reader,
    closed: bool,
    opened: bool,
    write_at_ns: u64,
    read_at_ns: u64,
    was_silent: bool,
    request_sent: bool,
    gives_up: bool,
    read_pauses: u64,
    /// The outcome, once the job has finished.
    pub result: Option<JobResult>,
    /// The time at which the job last made progress.
    pub progress_ns: u64,
}

impl Job {
    /// Creates a job that has not started yet.
    #[must_use]
    pub fn new(plan: JobPlan, host: usize, now_ns: u64, tickets: &Tickets) -> Job {
        Job {
            tls: plan
                .tls
                .map(|tls| Box::new(TlsClient::new(tls, plan.preamble.server_name, tickets))),
            host,
            times: Times { started_ns: now_ns, ..Times::default() },
            last_byte: 0,
            preamble: PreambleSender::new(&plan.preamble),
            plan,
            sent: 0,
            received: 0,
            responses: Responses::default(),
            reader: Reader::default(),
            closed: false,
            opened: false,
            write_at_ns: 0,
            read_at_ns: 0,
            was_silent: false,
            request_sent: false,
            gives_up: false,
            read_pauses: 0,
            result: None,
            progress_ns: now_ns,
        }
    }

    #[must_use]
    pub fn plan(&self) -> &JobPlan {
        &self.plan
    }

    #[must_use]
    pub fn tls(&self) -> Option<&TlsClient> {
        self.tls.as_deref()
    }

    /// Returns whether the job still uses its connection.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.result.is_none() || self.tls().is_some_and(TlsClient::is_closing)
    }

    #[must_use]
    pub fn is_lost(&self) -> bool {
        matches!(self.result, Some(JobResult::Lost(_)))
    }

    /// Returns the time at which the connection was lost, if it was.
    #[must_use]
    pub fn lost_ns(&self) -> Option<u64> {
        self.is_lost().then_some(self.progress_ns)
    }

    #[must_use]
    pub fn preamble_len(&self) -> u64 {
        self.preamble.len
    }

    /// Returns a session's bytes sent, its number of complete responses, and whether the next one has started.
    #[must_use]
    pub fn progress(&self) -> (u64, usize, bool) {
        (self.sent, self.reader.done, self.reader.at > 0)
    }

    /// Returns whether the application has not received any data yet.
    #[must_use]
    pub fn has_received_nothing(&self) -> bool {
        self.received == 0
    }

    /// Returns whether the client has half-closed without waiting for the responses.
    #[must_use]
    pub fn has_half_closed(&self) -> bool {
        self.closed && self.plan.behavior.half_close_ns.is_some()
    }

    /// Returns whether the application was killed and its host silently dropped the connection.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        self.result.is_some() && matches!(self.plan.behavior.ending, Ending::AbandonAfter(_))
    }

    /// Resets the connection on the next call to `run`, unless the job has finished.
    pub fn give_up(&mut self) {
        self.gives_up = true;
    }

    /// Reads and writes as much as possible. Returns whether there was any progress.
    pub fn run(&mut self, now_ns: u64, pipe: &mut impl Pipe) -> bool {
        let is_running = self.is_running();
        if is_running && pipe.phase() == Phase::Open {
            self.times.connected_ns.get_or_insert(now_ns);
            if !self.gives_up && !self.preamble.send(now_ns, pipe) {
                return false;
            }
        }
        let is_greeted = self.preamble.receive_greeting(pipe);
        if !is_greeted
            && is_running
            && !self.gives_up
            && pipe.phase() == Phase::Open
            && !pipe.ended()
        {
            return false;
        }
        let Some(mut tls) = self.tls.take_if(|_| is_running) else {
            return self.run_application(now_ns, pipe);
        };
        let progressed = tls.pump(pipe)
            | self.run_application(now_ns, &mut TlsPipe(&mut tls, pipe))
            | tls.pump(pipe);
        self.result = tls.error.clone().map(JobResult::Corrupt).or(self.result.take());
        self.tls = Some(tls);
        progressed
    }

    fn run_application(&mut self, now_ns: u64, pipe: &mut impl Pipe) -> bool {
        if self.result.is_some() {
            return false;
        }
        if self.gives_up {
            pipe.abort();
            self.result = Some(JobResult::GivenUp);
            return true;
        }
        if pipe.phase() == Phase::Opening {
            return false;
        }
        let was_closed = pipe.phase() == Phase::Closed;
        let before = (self.sent, self.received, self.closed, self.opened);
        self.opened = self.opened || pipe.phase() == Phase::Open;
        if now_ns >= self.read_at_ns || pipe.phase() == Phase::Closed {
            self.read(now_ns, pipe);
        }
        if pipe.phase() == Phase::Open {
            self.write(now_ns, pipe);
        }
        self.update_result(pipe, was_closed);
        let progressed = before != (self.sent, self.received, self.closed, self.opened);
        if progressed || self.result.is_some() {
            self.progress_ns = now_ns;
        }
        progressed
    }

    /// Returns the time at which the current read or write pause ends.
    #[must_use]
    pub fn next_ns(&self, now_ns: u64) -> Option<u64> {
        if self.result.is_some() {
            return None;
        }
        [self.write_at_ns, self.read_at_ns, self.preamble.resume_ns]
            .into_iter()
            .filter(|at_ns| *at_ns > now_ns)
            .min()
    }

    fn read(&mut self, now_ns: u64, pipe: &mut impl Pipe) {
        let mut error = None;
        let before = self.received;
        pipe.receive(&mut |bytes| {
            if error.is_none() {
                error = self.consume(bytes).err();
            }
        });
        if let Some(error) = error {
            self.result = Some(JobResult::Corrupt(error));
        }
        if self.received > before && self.read_pauses < READ_PAUSES {
            self.read_pauses += 1;
            self.read_at_ns = now_ns + self.plan.behavior.read_pause_ns;
        }
    }

    fn consume(&mut self, bytes: &[u8]) -> Result<(), String> {
        let from = self.received;
        self.last_byte = bytes.last().copied().unwrap_or(self.last_byte);
        self.received += bytes.len() as u64;
        let (total, offset) = match &self.plan.work {
            Work::Echo { .. } => (self.sent, 0),
            Work::Upload { .. } => (0, 0),
            Work::Download { bytes, paced: false } => (*bytes, 0),
            Work::Download { bytes, paced: true } => (*bytes, PACED_OFFSET),
            Work::Fetch { files } => return self.responses.consume(files, bytes),
            Work::Session(session) => return self.reader.consume(session, bytes),
            Work::Exchange(exchange) => (exchange.down, exchange.backend_offset()),
        };
        if self.received > total {
            return Err(format!("received {} bytes, expected {total}", self.received));
        }
        let is_correct = |(at, byte): (u64, &u8)| *byte == pattern(at + offset);
        match (from..).zip(bytes).find(|pair| !is_correct(*pair)) {
            Some((at, byte)) => Err(format!("byte {at} has the wrong value {byte:#04x}")),
            None => Ok(()),
        }
    }

    fn write(&mut self, now_ns: u64, pipe: &mut impl Pipe) {
        let total = self.plan.work.upload_len();
        let Behavior { chunk, pause_ns, silence_ns, half_close_ns, .. } = self.plan.behavior;
        while now_ns >= self.write_at_ns && self.result.is_none() {
            if self.end_early(pipe) {
                return;
            }
            if silence_ns > 0 && !self.was_silent && self.sent >= total / 2 {
                self.was_silent = true;
                self.write_at_ns = now_ns + silence_ns;
                return;
            }
            let allowed = self.plan.work.send_limit(self.responses.done.max(self.reader.done));
            let max_len = if self.plan.tls.is_some() { TLS_WRITE_SIZE } else { WRITE_SIZE };
            let len = (allowed - self.sent).min(max_len).min(chunk - self.sent % chunk);
            if len == 0 {
                break;
            }
            let written = pipe.send(&self.plan.work.outgoing(self.sent, len)) as u64;
            self.sent += written;
            self.times.written_ns = now_ns;
            if written < len {
                return;
            }
            if self.sent.is_multiple_of(chunk) {
                self.write_at_ns = now_ns + pause_ns;
            }
        }
        if self.sent == total && !self.request_sent {
            self.request_sent = true;
            self.write_at_ns = self.write_at_ns.max(now_ns + half_close_ns.unwrap_or(0));
        }
        let all_sent = self.sent == total && now_ns >= self.write_at_ns;
        // Most clients wait for the response before they close.
        let should_close = match self.plan.work {
            Work::Echo { .. } | Work::Upload { .. } => true,
            Work::Download { .. } => half_close_ns.is_some(),
            Work::Fetch { ref files } => self.responses.done == files.len(),
            Work::Session(ref session) => {
                let needs_fin =
                    session.requests.iter().any(|request| request.kind == RequestKind::Unsized);
                half_close_ns.is_some() || self.has_received_all() && !needs_fin
            }
            Work::Exchange(exchange) => half_close_ns.is_some() || self.received == exchange.down,
        };
        if all_sent && should_close && !self.closed {
            self.closed = true;
            pipe.close();
        }
    }

    /// Aborts or abandons the connection if the plan calls for it at this point. Returns whether it did.
    fn end_early(&mut self, pipe: &mut impl Pipe) -> bool {
        let (Ending::AbortAfter(bytes) | Ending::AbandonAfter(bytes)) = self.plan.behavior.ending
        else {
            return false;
        };
        if self.sent < bytes {
            return false;
        }
        if matches!(self.plan.behavior.ending, Ending::AbortAfter(_)) {
            pipe.abort();
        }
        self.result = Some(JobResult::Done);
        true
    }

    fn is_complete(&self) -> bool {
        let all_sent = self.sent == self.plan.work.upload_len();
        all_sent
            && match &self.plan.work {
                Work::Echo { bytes } => self.received == *bytes,
                Work::Upload { .. } => true,
                Work::Download { bytes, .. } => self.received == *bytes,
                Work::Fetch { files } => self.responses.done == files.len(),
                Work::Exchange(_) | Work::Session(_) => self.has_received_all(),
            }
    }

    /// Returns whether an exchange or session has received all its data. The peer may then close while the client is
    /// still sending.
    fn has_received_all(&self) -> bool {
        match &self.plan.work {
            Work::Exchange(exchange) => self.received == exchange.down,
            Work::Session(session) => self.reader.done == session.requests.len(),
            _ => false,
        }
    }

    fn update_result(&mut self, pipe: &mut impl Pipe, was_closed: bool) {
        if self.result.is_some() {
            return;
        }
        if pipe.ended() {
            if self.is_complete() {
                if !self.closed {
                    self.closed = true;
                    pipe.close();
                }
                self.result = Some(JobResult::Done);
            } else if !self.has_received_all()
                && (self.plan.may_idle_out || matches!(self.plan.work, Work::Session(_)))
            {
                pipe.abort();
                self.result = Some(JobResult::Lost(CLOSED_EARLY));
            } else if !self.has_received_all() {
                self.result = Some(JobResult::Corrupt(format!(
                    "premature end of stream after {} bytes sent and {} received",
                    self.sent, self.received
                )));
            }
        } else if pipe.phase() == Phase::Aborted && was_closed && self.closed && self.is_complete()
        {
            // Some data was still unread when the final ACK arrived.
            self.result = Some(JobResult::Done);
        } else if pipe.phase() == Phase::Aborted {
            self.result = Some(JobResult::Lost(if self.opened { "reset" } else { "refused" }));
        }
    }
}

/// Verifies the responses to file requests.
#[derive(Clone, Debug, Default)]
struct Responses {
    /// Number of complete responses.
    done: usize,
    head: VecDeque<u8>,
    /// Number of body bytes received, or `None` while the head is incomplete.
    body: Option<u64>,
}

impl Responses {
    fn consume(&mut self, files: &[(&'static str, u64)], mut bytes: &[u8]) -> Result<(), String> {
        while !bytes.is_empty() {
            let Some((path, len)) = files.get(self.done) else {
                return Err("unexpected data after the last file".to_owned());
            };
            let Some(offset) = self.body else {
                let end = self.consume_head(bytes, *len)?;
                bytes = &bytes[end..];
                self.finish(*len);
                continue;
            };
            let now = bytes.len().min((len - offset) as usize);
            let expected = file_bytes(path, offset..offset + now as u64);
            if !expected.eq(bytes[..now].iter().copied()) {
                return Err(format!("content of {path} is incorrect after byte {offset}"));
            }
            self.body = Some(offset + now as u64);
            bytes = &bytes[now..];
            self.finish(*len);
        }
        Ok(())
    }

    /// Finishes the current response if its body is complete. An empty body is complete as soon as the head is.
    fn finish(&mut self, len: u64) {
        if self.body == Some(len) {
            self.done += 1;
            self.body = None;
            self.head.clear();
        }
    }

    /// Consumes the response head, and returns the number of bytes consumed.
    fn consume_head(&mut self, bytes: &[u8], len: u64) -> Result<usize, String> {
        for (at, byte) in bytes.iter().enumerate() {
            self.head.push_back(*byte);
            let head = self.head.make_contiguous();
            if head.ends_with(b"\r\n\r\n") {
                let head = String::from_utf8_lossy(head).to_lowercase();
                let length = format!("\r\ncontent-length: {len}\r\n");
                if !head.starts_with("http/1.1 200 ") || !head.contains(&length) {
                    return Err(format!("invalid response head: {head:?}"));
                }
                self.body = Some(0);
                return Ok(at + 1);
            }
            if self.head.len() > MAX_HEAD {
                return Err("response head too long".to_owned());
            }
        }
        Ok(bytes.len())
    }
}
