//! A mock connection for testing services without a network. Input keeps the segmentation with which the test fed it,
//! and output is recorded. Tests can limit the buffer space and the number of extents.

use std::collections::VecDeque;

use super::{ByteStream, Context, Event, ServiceState};
use crate::content::{Content, FileId};
use crate::settings::ServiceSettings;
use crate::snapshot::{Reader, Writer};
use crate::time::Instant;

/// A service attached to a mock connection. The test acts as the peer.
pub struct Mock<'a> {
    pub state: ServiceState,
    pub config: &'a ServiceSettings,
    pub content: &'a Content,
    pub wire: Wire,
}

#[derive(Debug, Clone, Default)]
pub struct Wire {
    pub now: Instant,
    pub input: VecDeque<Vec<u8>>,
    pub peer_closed: bool,
    /// Remaining send buffer space for copied data, in bytes.
    pub room: usize,
    /// Remaining buffer memory of the shard, in bytes. If `None`, only `room` limits writes.
    pub memory: Option<usize>,
    /// Number of free extents.
    pub extents: usize,
    pub queue: Vec<Extent>,
    pub closed: bool,
    pub aborted: bool,
    pub timer: Option<Instant>,
}

/// A contiguous part of the output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Extent {
    Bytes(Vec<u8>),
    Content { file: FileId, offset: u64, len: u64 },
    Pattern { offset: u64, len: u64 },
}

impl Extent {
    fn len(&self) -> u64 {
        match self {
            Extent::Bytes(bytes) => bytes.len() as u64,
            Extent::Content { len, .. } | Extent::Pattern { len, .. } => *len,
        }
    }
}

impl ByteStream for Wire {
    fn now(&self) -> Instant {
        self.now
    }

    fn readable(&self) -> usize {
        self.input.iter().map(Vec::len).sum()
    }

    fn peek(&self, offset: usize, into: &mut [u8]) -> usize {
        let bytes = self.input.iter().flatten().skip(offset);
        into.iter_mut().zip(bytes).map(|(to, from)| *to = *from).count()
    }

    fn read_slice(&self) -> &[u8] {
        self.input.front().map_or(&[], Vec::as_slice)
    }

    fn consume(&mut self, mut n: usize) {
        while n > 0 {
            let first = self.input.front_mut().expect("only readable bytes can be consumed");
            let len = n.min(first.len());
            first.drain(..len);
            n -= len;
            if first.is_empty() {
                self.input.pop_front();
            }
        }
    }

    fn urgent(&self) -> u32 {
        0
    }

    fn peer_closed(&self) -> bool {
        self.peer_closed
    }

    fn writable(&self) -> usize {
        if self.closed { 0 } else { self.room }
    }

    fn queued(&self) -> u64 {
        self.queue.iter().map(Extent::len).sum()
    }

    fn write(&mut self, bytes: &[u8]) -> usize {
        let len = bytes.len().min(self.writable()).min(self.memory.unwrap_or(usize::MAX));
        self.memory = self.memory.map(|memory| memory - len);
        self.room -= len;
        if len > 0 {
            self.queue.push(Extent::Bytes(bytes[..len].to_vec()));
        }
        len
    }

    fn write_content(&mut self, file: FileId, offset: u64, len: u64) -> bool {
        self.push(Extent::Content { file, offset, len })
    }

    fn write_pattern(&mut self, offset: u64, len: u64) -> bool {
        self.push(Extent::Pattern { offset, len })
    }

    fn close(&mut self) {
        self.closed = true;
    }

    fn abort(&mut self) {
        self.aborted = true;
    }

    fn set_timer(&mut self, after_us: u64) {
        self.timer = Some(self.now.plus_us(after_us));
    }
}

impl Wire {
    fn push(&mut self, extent: Extent) -> bool {
        assert!(!self.closed, "an extent was queued after the FIN");
        let free = self.extents > 0;
        if free {
            self.extents -= 1;
            self.queue.push(extent);
        }
        free
    }
}

impl<'a> Mock<'a> {
    /// Creates an accepted connection with a large send buffer.
    pub fn new(config: &'a ServiceSettings, content: &'a Content) -> Mock<'a> {
        Mock::with_room(config, content, 1 << 20, 1 << 10)
    }

    /// Creates an accepted connection that can queue `room` copied bytes and `extents` references.
    pub fn with_room(
        config: &'a ServiceSettings,
        content: &'a Content,
        room: usize,
        extents: usize,
    ) -> Mock<'a> {
        let wire = Wire { room, extents, ..Wire::default() };
        let mut mock = Mock { state: ServiceState::new(&config.kind), config, content, wire };
        mock.handle(Event::Accept);
        mock
    }

    pub fn handle(&mut self, event: Event) {
        self.state.handle(event, Context::new(self.config, self.content), &mut self.wire);
    }

    pub fn feed(&mut self, bytes: &[u8]) {
        assert!(!self.wire.aborted, "the service must not be called after an abort");
        if !bytes.is_empty() {
            self.wire.input.push_back(bytes.to_vec());
            self.handle(Event::Data);
        }
    }

    /// Delivers the peer's FIN to the service.
    pub fn finish(&mut self) {
        self.wire.peer_closed = true;
        self.handle(Event::Closed);
    }

    /// Acknowledges all queued data and returns it, with file and pattern extents expanded to bytes.
    pub fn acknowledge(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for extent in std::mem::take(&mut self.wire.queue) {
            match extent {
                Extent::Bytes(copied) => {
                    self.wire.room += copied.len();
                    bytes.extend(copied);
                }
                Extent::Content { file, offset, len } => {
                    self.wire.extents += 1;
                    let range = offset as usize..(offset + len) as usize;
                    bytes.extend_from_slice(&self.content.bytes(file)[range]);
                }
                Extent::Pattern { offset, len } => {
                    self.wire.extents += 1;
                    bytes.extend((0..len).map(|i| pattern(offset.wrapping_add(i))));
                }
            }
        }
        self.handle(Event::Writable);
        bytes
    }

    /// Acknowledges data until the service stops sending, and returns that data.
    pub fn drain(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        loop {
            let more = self.acknowledge();
            if more.is_empty() {
                return bytes;
            }
            bytes.extend(more);
        }
    }

    /// Advances the time to the timer's deadline and fires the timer.
    pub fn fire(&mut self) {
        self.wire.now = self.wire.timer.take().expect("the timer must be set");
        self.handle(Event::Timer);
    }

    /// Saves the service state to a snapshot and replaces it with the restored state.
    pub fn restart(&mut self) {
        let mut bytes = Vec::new();
        self.state.save(&mut Writer::new(&mut bytes));
        let mut reader = Reader::new(&bytes);
        let restored = ServiceState::restore(&mut reader, |file, offset, len| {
            self.content.has(file, offset, len)
        })
        .unwrap();
        reader.finish().unwrap();
        assert_eq!(restored, self.state);
        self.state = restored;
    }
}

/// Returns byte `i` of the documented pattern, computed directly from its definition.
pub fn pattern(i: u64) -> u8 {
    (i.wrapping_mul(2_654_435_761) >> 16) as u8
}
