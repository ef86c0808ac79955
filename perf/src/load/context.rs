//! The context of a load: transport, time and counters.

use super::errors::{Location, RunError, Tally};
use super::meter::Meter;
use super::transport::{Events, Failure, Index, Notice, Stream, Transport};

/// Connection counters of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Connections attempted.
    pub attempted: u64,
    /// Connections established.
    pub opened: u64,
    /// How many of these are open now.
    pub open: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Free,
    Pending,
    Open,
}

/// The state that driver and workload share.
#[derive(Debug)]
pub struct Context<T> {
    /// Carries the connections.
    pub transport: T,
    /// The transport's time.
    pub now_ns: u64,
    /// When something last came from the target.
    pub last_received_ns: u64,
    /// Where measurements go.
    pub meter: Meter,
    /// Counts the errors.
    pub tally: Tally,
    /// Connections.
    pub counts: Counts,
    /// Why the run cannot continue, e.g. no ports are left.
    pub exhausted: Option<Failure>,
    states: Vec<State>,
}

impl<T: Transport> Context<T> {
    /// Nothing has happened yet.
    pub fn new(transport: T, meter: Meter) -> Context<T> {
        let now_ns = transport.now_ns();
        Context {
            transport,
            now_ns,
            last_received_ns: now_ns,
            meter,
            tally: Tally::default(),
            counts: Counts::default(),
            exhausted: None,
            states: Vec::new(),
        }
    }

    /// Starts a connection. On failure it counts the error and returns false.
    pub fn open(&mut self, index: Index) -> bool {
        let slot = index as usize;
        if slot >= self.states.len() {
            self.states.resize(slot + 1, State::Free);
        }
        match self.transport.open(index) {
            Ok(()) => {
                self.counts.attempted += 1;
                self.states[slot] = State::Pending;
                true
            }
            Err(failure) => {
                self.tally.add(RunError::Connection(failure), None);
                if matches!(failure, Failure::NoPorts | Failure::NoCapacity) {
                    self.exhausted = Some(failure);
                }
                false
            }
        }
    }

    /// Counts the opening or end that a notice reports. Returns whether a handshake finished.
    pub fn update_counts(&mut self, notice: Notice) -> bool {
        let state = &mut self.states[notice.index as usize];
        let before = *state;
        if notice.events.has(Events::OPENED) {
            *state = State::Open;
            self.counts.opened += 1;
            self.counts.open += 1;
            self.last_received_ns = self.now_ns;
        }
        if notice.events.has(Events::CLOSED) {
            self.counts.open -= u64::from(*state == State::Open);
            *state = State::Free;
            if let Some(failure) = notice.failure {
                self.tally.add(RunError::Connection(failure), None);
            }
        }
        before == State::Pending
    }

    /// Whether a connection is open.
    #[inline]
    pub fn is_open(&self, index: Index) -> bool {
        self.states.get(index as usize) == Some(&State::Open)
    }

    /// Whether a connection's handshake is under way.
    pub fn is_pending(&self, index: Index) -> bool {
        self.states.get(index as usize) == Some(&State::Pending)
    }

    /// Resets a connection because of an error at the given byte.
    pub fn reset_with(&mut self, index: Index, error: RunError, position: u64) {
        self.tally.add(error, Some(Location { connection: index, position }));
        self.abort(index);
    }

    /// Ends a connection whose handshake takes too long.
    pub fn abandon(&mut self, index: Index) {
        self.tally.add(RunError::HandshakeTimeout, None);
        self.abort(index);
    }

    /// Ends a connection with RST; nothing is wrong with it.
    pub fn abort(&mut self, index: Index) {
        if let Some(mut stream) = self.transport.stream(index) {
            stream.abort();
        }
        let state = &mut self.states[index as usize];
        self.counts.open -= u64::from(*state == State::Open);
        *state = State::Free;
    }

    /// The upper bound of the connections' indices.
    pub fn index_limit(&self) -> Index {
        Index::try_from(self.states.len()).unwrap_or(Index::MAX)
    }

    /// Bytes came from the target.
    #[inline]
    pub fn received(&mut self, bytes: u64) {
        self.last_received_ns = self.now_ns;
        self.meter.received(bytes);
    }
}
