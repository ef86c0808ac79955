//! A service that leaves the byte stream to the program that embeds the shard, and only records events for
//! [`Client::next_ready`](crate::shard::Client::next_ready). It is intended for clients such as load generators.
//! Replicated shards never use it, because the program's state is not replicated.

use super::{ByteStream, Context, Service};
use crate::snapshot::{Reader, SnapshotError, Writer};

/// The set of events on a connection since the last report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Events(u8);

impl std::ops::BitOr for Events {
    type Output = Events;

    fn bitor(self, other: Events) -> Events {
        Events(self.0 | other.0)
    }
}

impl Events {
    pub const OPENED: Events = Events(1);
    pub const READABLE: Events = Events(1 << 1);
    /// Space was freed in the send queue.
    pub const WRITABLE: Events = Events(1 << 2);
    /// The peer's FIN was received in order.
    pub const PEER_CLOSED: Events = Events(1 << 3);
    /// The timer set by [`ByteStream::set_timer`] expired.
    pub const TIMER: Events = Events(1 << 4);
    /// The peer signaled urgent data ([`ByteStream::urgent`]).
    pub const URGENT: Events = Events(1 << 5);
    const ALL: u8 = 0b11_1111;

    #[must_use]
    #[inline]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    #[must_use]
    #[inline]
    pub fn has(self, events: Events) -> bool {
        self.0 & events.0 != 0
    }
}

/// The events that the embedding program has not yet fetched.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct External {
    events: Events,
    /// Whether the end of the connection has been reported. No further events follow.
    finished: bool,
}

impl External {
    /// Takes the pending events. If `finished` is true, this is the last report.
    #[inline]
    pub(crate) fn take(&mut self, finished: bool) -> Option<Events> {
        if self.finished {
            return None;
        }
        self.finished = finished;
        let events = std::mem::take(&mut self.events);
        (finished || !events.is_empty()).then_some(events)
    }

    fn record(&mut self, events: Events) {
        self.events.0 |= events.0;
    }

    pub(super) fn save(self, out: &mut Writer<'_>) {
        out.u8(self.events.0);
        out.bool(self.finished);
    }

    pub(super) fn restore(input: &mut Reader<'_>) -> Result<External, SnapshotError> {
        let events = Events(input.u8("connection events")? & Events::ALL);
        Ok(External { events, finished: input.bool("connection finished flag")? })
    }
}

impl Service for External {
    fn accept<S: ByteStream>(&mut self, _: Context<'_>, _: &mut S) {
        self.record(Events::OPENED);
    }

    fn data<S: ByteStream>(&mut self, _: Context<'_>, _: &mut S) {
        self.record(Events::READABLE);
    }

    fn writable<S: ByteStream>(&mut self, _: Context<'_>, _: &mut S) {
        self.record(Events::WRITABLE);
    }

    fn closed<S: ByteStream>(&mut self, _: Context<'_>, _: &mut S) {
        self.record(Events::PEER_CLOSED);
    }

    fn timer<S: ByteStream>(&mut self, _: Context<'_>, _: &mut S) {
        self.record(Events::TIMER);
    }

    fn urgent<S: ByteStream>(&mut self, _: Context<'_>, _: &mut S) {
        self.record(Events::URGENT);
    }
}
