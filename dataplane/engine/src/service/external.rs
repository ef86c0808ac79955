//! Leaves the bytes to the program around the shard: notes what happened, for
//! [`Shard::next_ready`](crate::shard::Shard::next_ready). For clients such as a load generator. A
//! replicated shard never has this service: a program's state is not replicated.

use super::{ByteStream, Context, Service};
use crate::snapshot::{Reader, SnapshotError, Writer};

/// The events on a connection since the last report, as a set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Events(u8);

impl std::ops::BitOr for Events {
    type Output = Events;

    fn bitor(self, other: Events) -> Events {
        Events(self.0 | other.0)
    }
}

impl Events {
    /// The connection is established.
    pub const OPENED: Events = Events(1);
    /// New in-order bytes are readable.
    pub const READABLE: Events = Events(1 << 1);
    /// The send queue became shorter.
    pub const WRITABLE: Events = Events(1 << 2);
    /// The peer's FIN is in order.
    pub const PEER_CLOSED: Events = Events(1 << 3);
    /// The time set by [`ByteStream::set_timer`] has come.
    pub const TIMER: Events = Events(1 << 4);
    /// The peer has urgent data ([`ByteStream::urgent`]).
    pub const URGENT: Events = Events(1 << 5);
    const ALL: u8 = 0b11_1111;

    /// Whether there are none.
    #[must_use]
    #[inline]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Whether one of `events` is among them.
    #[must_use]
    #[inline]
    pub fn has(self, events: Events) -> bool {
        self.0 & events.0 != 0
    }
}

/// Events that the program has not fetched yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct External {
    events: Events,
    /// The end has been reported; no event follows.
    finished: bool,
}

impl External {
    /// Takes the pending events. `finished` makes this the last report.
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
        let events = Events(input.u8("events of a connection")? & Events::ALL);
        Ok(External { events, finished: input.bool("end of a connection")? })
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
