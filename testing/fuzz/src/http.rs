//! Fuzzes the HTTP service. The output must be the same whether the input arrives whole, in chunks, or with very little
//! memory for responses. No response may contain a file from another document root.

use std::collections::VecDeque;
use std::sync::LazyLock;

use engine::content::{Content, FileId, SourceFile, listings};
use engine::service::{ByteStream, Context, Event, ServiceState};
use engine::settings::{ServiceKind, ServiceSettings};
use engine::snapshot::{Reader, Writer};
use engine::time::Instant;

/// The input length limit. Longer inputs add no coverage.
const MAX_BYTES: usize = 20_000;
/// The contents of a file in another document root.
const SECRET: &[u8] = b"NOBODY-MAY-SEE-THIS";

static CONTENT: LazyLock<Content> = LazyLock::new(|| {
    let file = |root, path, bytes: &[u8]| SourceFile::new(root, path, bytes.into(), 784_111_777);
    let mut files = vec![
        file("www", "/a.txt", b"0123456789"),
        file("www", "/empty", b""),
        file("www", "/x y/index.html", b"<p>x y"),
        file("www", "/docs/b.bin", b"b"),
    ];
    files.extend(listings("www", &files));
    files.push(file("other", "/secret", SECRET));
    Content::new(files).expect("the paths are distinct")
});

static CONFIG: LazyLock<ServiceSettings> = LazyLock::new(|| {
    let kind = ServiceKind::Http { root: "www".to_owned(), directory_index: true };
    ServiceSettings::new("web", 80, kind)
});

pub fn run(input: &[u8]) {
    let [chunk_size, memory, bytes @ ..] = input else { return };
    let bytes = &bytes[..bytes.len().min(MAX_BYTES)];
    let whole = serve([bytes].into_iter(), usize::MAX);
    let size = 1 + usize::from(*chunk_size);
    let split = serve(bytes.chunks(size), usize::MAX);
    assert_eq!(whole, split, "the output differs with chunks of {size} bytes");
    let starved = serve(bytes.chunks(size), 1 + usize::from(*memory) * 8);
    assert_eq!(whole, starved, "the output differs with {memory} * 8 bytes of memory");
    validate(&whole, bytes);
}

/// Asserts that the response starts with a status line, except for HTTP/0.9, and does not leak the secret file.
fn validate(response: &Response, request: &[u8]) {
    let request = request.trim_ascii_start();
    let line = request.split(|&byte| byte == b'\n').next().unwrap_or_default();
    let is_http_0_9 =
        line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).count() == 2;
    assert!(!response.bytes.windows(SECRET.len()).any(|window| window == SECRET));
    assert!(is_http_0_9 || response.bytes.is_empty() || response.bytes.starts_with(b"HTTP/1.1 "));
    assert!(response.closed, "the service did not close the connection after the client did");
}

#[derive(Debug, PartialEq, Eq)]
struct Response {
    bytes: Vec<u8>,
    closed: bool,
}

/// Feeds `chunks` to the service and then closes the connection. Each call to the service may write up to `memory`
/// bytes.
fn serve<'a>(chunks: impl Iterator<Item = &'a [u8]>, memory: usize) -> Response {
    let mut state = ServiceState::new(&CONFIG.kind);
    let mut stream = Stream { memory, ..Stream::default() };
    state.handle(Event::Accept, Context::new(&CONFIG, &CONTENT), &mut stream);
    for chunk in chunks {
        stream.unread.extend(chunk);
        stream.unread.make_contiguous();
        stream.memory = memory;
        state.handle(Event::Data, Context::new(&CONFIG, &CONTENT), &mut stream);
        drain(&mut state, &mut stream, memory);
        state = save_and_restore(&state);
    }
    stream.peer_closed = true;
    stream.memory = memory;
    state.handle(Event::Closed, Context::new(&CONFIG, &CONTENT), &mut stream);
    drain(&mut state, &mut stream, memory);
    assert!(!stream.aborted, "the service aborted the connection unexpectedly");
    Response { bytes: stream.written, closed: stream.closed }
}

/// Replenishes the memory until the service has nothing more to write.
fn drain(state: &mut ServiceState, stream: &mut Stream, memory: usize) {
    while stream.blocked {
        stream.blocked = false;
        stream.memory = memory;
        let before = stream.written.len();
        state.handle(Event::Writable, Context::new(&CONFIG, &CONTENT), stream);
        assert!(stream.written.len() > before || !stream.blocked, "the service made no progress");
    }
}

fn save_and_restore(state: &ServiceState) -> ServiceState {
    let mut bytes = Vec::new();
    state.save(&mut Writer::new(&mut bytes));
    let restored = ServiceState::restore(&mut Reader::new(&bytes), |file, offset, len| {
        CONTENT.has(file, offset, len)
    });
    let restored = restored.expect("a fresh snapshot should be restorable");
    assert_eq!(restored, *state);
    restored
}

/// An in-memory connection.
#[derive(Default)]
struct Stream {
    unread: VecDeque<u8>,
    written: Vec<u8>,
    memory: usize,
    blocked: bool,
    peer_closed: bool,
    closed: bool,
    aborted: bool,
}

impl ByteStream for Stream {
    fn now(&self) -> Instant {
        Instant::ZERO
    }

    fn readable(&self) -> usize {
        self.unread.len()
    }

    fn peek(&self, offset: usize, into: &mut [u8]) -> usize {
        let rest = self.read_slice().get(offset..).unwrap_or_default();
        let n = rest.len().min(into.len());
        into[..n].copy_from_slice(&rest[..n]);
        n
    }

    fn read_slice(&self) -> &[u8] {
        let (front, rest) = self.unread.as_slices();
        assert!(rest.is_empty(), "the input is made contiguous on arrival");
        front
    }

    fn consume(&mut self, n: usize) {
        self.unread.drain(..n);
    }

    fn urgent(&self) -> u32 {
        0
    }

    fn peer_closed(&self) -> bool {
        self.peer_closed
    }

    fn writable(&self) -> usize {
        if self.closed { 0 } else { 1 << 20 }
    }

    fn queued(&self) -> u64 {
        0
    }

    fn write(&mut self, bytes: &[u8]) -> usize {
        let taken = if self.closed { 0 } else { bytes.len().min(self.memory) };
        self.written.extend_from_slice(&bytes[..taken]);
        self.memory -= taken;
        self.blocked |= taken < bytes.len();
        taken
    }

    fn write_content(&mut self, file: FileId, offset: u64, len: u64) -> bool {
        if self.closed || self.memory == 0 {
            self.blocked = true;
            return false;
        }
        self.memory -= 1;
        let bytes = &CONTENT.bytes(file)[offset as usize..(offset + len) as usize];
        self.written.extend_from_slice(bytes);
        true
    }

    fn write_pattern(&mut self, _offset: u64, _len: u64) -> bool {
        unreachable!("the HTTP service never writes the stream pattern")
    }

    fn close(&mut self) {
        self.closed = true;
    }

    fn abort(&mut self) {
        self.aborted = true;
    }

    fn set_timer(&mut self, _after_us: u64) {}
}
