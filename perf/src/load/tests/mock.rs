//! A simulated server and clock. Time advances only when no event is ready.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use crate::load::transport::{Events, Failure, Index, Notice, Stream, Transport};
use engine::buffer::pattern;

/// The service that the simulated server runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    Echo,
    Discard,
    /// Sends the pattern as fast as it is read.
    Stream,
}

/// Simulated behavior of the server and the network.
#[derive(Debug, Clone)]
pub struct Behavior {
    pub server: Server,
    /// Time from a write or SYN until the response arrives.
    pub round_trip_ns: u64,
    /// Start and end of a period in which the server sends nothing.
    pub pause_ns: Option<(u64, u64)>,
    /// Maximum number of bytes accepted per write.
    pub max_write: usize,
    /// Maximum number of bytes per chunk passed to the reader.
    pub max_read: usize,
    /// Connection and position of a byte to corrupt.
    pub corrupt: Option<(Index, u64)>,
    /// A connection that the server resets or closes, and the time at which it does so.
    pub lost: Option<(Index, u64, Loss)>,
    /// Maximum number of concurrent connections.
    pub ports: u32,
    /// A connection that stops receiving anything, and the time at which that starts.
    pub blackholed: Option<(Index, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    Reset,
    Closed,
}

impl Default for Behavior {
    fn default() -> Self {
        Behavior {
            server: Server::Echo,
            round_trip_ns: 1_000_000,
            pause_ns: None,
            max_write: usize::MAX,
            max_read: usize::MAX,
            corrupt: None,
            lost: None,
            ports: u32::MAX,
            blackholed: None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum MockEvent {
    Opened,
    Bytes(Vec<u8>),
    Writable,
    Closed,
    Reset,
}

/// A queued event: time, sequence number, connection index, connection generation and the event itself.
type Scheduled = (u64, u64, Index, u64, MockEvent);

#[derive(Debug, Default)]
struct Connection {
    generation: u64,
    is_open: bool,
    inbox: VecDeque<u8>,
    /// Total number of bytes from the server so far.
    received: u64,
    is_shut_down: bool,
}

/// The simulated transport.
#[derive(Debug, Default)]
pub struct Mock {
    behavior: Behavior,
    now_ns: u64,
    connections: Vec<Option<Connection>>,
    generations: u64,
    queue: BinaryHeap<Reverse<Scheduled>>,
    sequence: u64,
}

impl Mock {
    pub fn new(behavior: Behavior) -> Mock {
        Mock { behavior, ..Mock::default() }
    }

    fn schedule(&mut self, at_ns: u64, index: Index, event: MockEvent) {
        let mut at_ns = at_ns;
        if let Some((from_ns, to_ns)) = self.behavior.pause_ns
            && (from_ns..to_ns).contains(&at_ns)
        {
            at_ns = to_ns;
        }
        if self
            .behavior
            .blackholed
            .is_some_and(|(blackholed, from_ns)| blackholed == index && at_ns >= from_ns)
        {
            return;
        }
        let generation = self.get(index).map_or(0, |connection| connection.generation);
        self.sequence += 1;
        self.queue.push(Reverse((at_ns, self.sequence, index, generation, event)));
    }

    fn get(&mut self, index: Index) -> Option<&mut Connection> {
        self.connections.get_mut(index as usize)?.as_mut()
    }

    fn apply_event(&mut self, index: Index, generation: u64, event: MockEvent) -> Option<Notice> {
        let connection = self.get(index).filter(|found| found.generation == generation)?;
        let mut notice = Notice { index, events: Events::empty(), failure: None };
        notice.events = match event {
            MockEvent::Opened => {
                connection.is_open = true;
                Events::OPENED
            }
            MockEvent::Bytes(bytes) => {
                connection.inbox.extend(bytes);
                Events::READABLE
            }
            MockEvent::Writable => Events::WRITABLE,
            MockEvent::Closed if connection.is_shut_down => Events::CLOSED,
            MockEvent::Closed => Events::PEER_CLOSED,
            MockEvent::Reset => {
                notice.failure = Some(Failure::Reset);
                Events::CLOSED
            }
        };
        if notice.events == Events::OPENED {
            self.accepted(index);
        }
        if notice.events == Events::CLOSED {
            self.connections[index as usize] = None;
        }
        Some(notice)
    }

    fn accepted(&mut self, index: Index) {
        if self.behavior.server == Server::Stream {
            self.send_pattern(index);
        }
        if let Some((lost, at_ns, loss)) = self.behavior.lost
            && lost == index
        {
            let event = if loss == Loss::Reset { MockEvent::Reset } else { MockEvent::Closed };
            self.schedule(at_ns.max(self.now_ns), index, event);
        }
    }

    fn send_pattern(&mut self, index: Index) {
        let at_ns = self.now_ns + self.behavior.round_trip_ns;
        let Some(connection) = self.get(index) else { return };
        let mut bytes = vec![0; 10_007];
        pattern::fill(connection.received, &mut bytes);
        self.deliver(at_ns, index, bytes);
    }

    fn deliver(&mut self, at_ns: u64, index: Index, mut bytes: Vec<u8>) {
        let corrupt = self.behavior.corrupt;
        let Some(connection) = self.get(index) else { return };
        let start = connection.received;
        connection.received += bytes.len() as u64;
        if let Some((_, at)) = corrupt.filter(|(connection_index, _)| *connection_index == index)
            && let Some(byte) = at.checked_sub(start).and_then(|at| bytes.get_mut(at as usize))
        {
            *byte ^= 1;
        }
        self.schedule(at_ns, index, MockEvent::Bytes(bytes));
    }
}

impl Transport for Mock {
    type Stream<'a> = MockStream<'a>;

    fn now_ns(&self) -> u64 {
        self.now_ns
    }

    /// Simulated time passes only in `poll`.
    fn idle_ns(&self) -> u64 {
        self.now_ns
    }

    fn open(&mut self, index: Index) -> Result<(), Failure> {
        let slot = index as usize;
        if slot >= self.connections.len() {
            self.connections.resize_with(slot + 1, || None);
        }
        assert!(self.connections[slot].is_none(), "connection index {index} is already in use");
        if self.connections.iter().flatten().count() >= self.behavior.ports as usize {
            return Err(Failure::NoPorts);
        }
        self.generations += 1;
        let generation = self.generations;
        self.connections[slot] = Some(Connection { generation, ..Connection::default() });
        self.schedule(self.now_ns + self.behavior.round_trip_ns, index, MockEvent::Opened);
        Ok(())
    }

    fn stream(&mut self, index: Index) -> Option<MockStream<'_>> {
        self.get(index)?;
        Some(MockStream { mock: self, index })
    }

    fn poll(&mut self, until_ns: u64, notices: &mut Vec<Notice>) -> anyhow::Result<()> {
        assert!(notices.is_empty());
        let next_ns = self.queue.peek().map_or(u64::MAX, |Reverse((at_ns, ..))| *at_ns);
        self.now_ns = self.now_ns.max(next_ns.min(until_ns));
        while let Some(Reverse((at_ns, _, index, ..))) = self.queue.peek() {
            // Report at most one notice per connection in each poll.
            if *at_ns > self.now_ns || notices.iter().any(|notice| notice.index == *index) {
                break;
            }
            if let Some(Reverse((_, _, index, generation, event))) = self.queue.pop() {
                notices.extend(self.apply_event(index, generation, event));
            }
        }
        Ok(())
    }

    fn name(&self) -> &str {
        "mock"
    }

    fn local_endpoints(&self) -> String {
        format!("{} connections", self.behavior.ports)
    }
}

/// A handle to a simulated connection.
pub struct MockStream<'a> {
    mock: &'a mut Mock,
    index: Index,
}

impl Stream for MockStream<'_> {
    fn read(&mut self, sink: impl FnMut(&[u8])) -> usize {
        let max_read = self.mock.behavior.max_read;
        let connection = self.mock.get(self.index).unwrap();
        let bytes: Vec<u8> = connection.inbox.drain(..).collect();
        bytes.chunks(max_read).for_each(sink);
        if !bytes.is_empty() && self.mock.behavior.server == Server::Stream {
            self.mock.send_pattern(self.index);
        }
        bytes.len()
    }

    fn write(&mut self, bytes: &[u8]) -> usize {
        let written = bytes.len().min(self.mock.behavior.max_write);
        let at_ns = self.mock.now_ns + self.mock.behavior.round_trip_ns;
        assert!(self.mock.get(self.index).unwrap().is_open);
        if self.mock.behavior.server == Server::Echo {
            self.mock.deliver(at_ns, self.index, bytes[..written].to_vec());
        }
        if written < bytes.len() {
            self.mock.schedule(self.mock.now_ns + 1000, self.index, MockEvent::Writable);
        }
        written
    }

    fn unacknowledged(&self) -> u64 {
        0
    }

    fn shut_down(&mut self) {
        self.mock.get(self.index).unwrap().is_shut_down = true;
        let at_ns = self.mock.now_ns + self.mock.behavior.round_trip_ns;
        self.mock.schedule(at_ns, self.index, MockEvent::Closed);
    }

    fn abort(&mut self) {
        self.mock.connections[self.index as usize] = None;
    }
}
