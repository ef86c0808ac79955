//! A shard for programs that open and handle connections themselves: health checks, load generators and tests.
//!
//! Instead of applying segments, the program calls [`Client::take_in`], then [`Client::next_ready`] until it returns
//! `None`, and then [`Client::flush`]. The flush sends any data written in between.

use std::ops::{Deref, DerefMut};

use super::{ConnectionId, Shard, context};
use crate::addr::{Endpoint, Flow};
use crate::connections::{End, connections, end};
use crate::egress::Egress;
use crate::service::ServiceState;
use crate::service::external::Events;
use crate::tcp::State;
use crate::tcp::predict::Expected;
use crate::tcp::stream::Stream;
use crate::tcp::tcb::TcbFlags;
use crate::time::Instant;
use crate::wire::icmp_error::IcmpError;
use crate::wire::segment::Segment;

/// Number of segments looked up as a batch. Matches the number of loads that a core can have in flight.
const LOOKAHEAD: usize = 16;

/// A [`ServiceKind::External`](crate::settings::ServiceKind::External) connection that has new events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ready {
    /// The connection ID. It may be reused after the connection ends.
    pub id: ConnectionId,
    /// The events since the previous report.
    pub events: Events,
    /// How the connection ended. Set only in its final report.
    pub end: Option<End>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    #[error("unknown service {0}: expected the index of a configured service")]
    NoService(u16),
    #[error("the flow is already in use; try another local port")]
    FlowInUse,
    /// All connection slots are in use.
    #[error("the shard has no free connection slot; increase max_connections or try again later")]
    Full,
    /// The remote address is not a valid host address (RFC 9293 3.9.1.1, MUST-46).
    #[error(
        "invalid remote address: expected a unicast address, not a broadcast or multicast address"
    )]
    InvalidRemote,
    #[error("the local and remote addresses must have the same IP version")]
    MixedVersions,
}

/// A shard that is changed without a log, and therefore cannot be replicated.
#[derive(Debug)]
pub struct Client {
    shard: Shard,
}

impl From<Shard> for Client {
    fn from(shard: Shard) -> Client {
        Client { shard }
    }
}

impl Deref for Client {
    type Target = Shard;

    fn deref(&self) -> &Shard {
        &self.shard
    }
}

impl DerefMut for Client {
    fn deref_mut(&mut self) -> &mut Shard {
        &mut self.shard
    }
}

impl Client {
    /// Opens a connection to `remote` (RFC 9293 3.10.1) that is handled locally by `service`. Sends the SYN
    /// immediately.
    ///
    /// # Errors
    /// Fails if the service does not exist, the flow is in use, no connection slot is free, `remote` is not a host
    /// address, or the addresses have different IP versions.
    pub fn connect<E: Egress>(
        &mut self,
        now: Instant,
        local: Endpoint,
        remote: Endpoint,
        service: u16,
        egress: &mut E,
    ) -> Result<ConnectionId, ConnectError> {
        let id = self.open(now, local, remote, service)?;
        let mut budget = self.shard.config.max_packets_per_step;
        self.shard.send(egress, &mut budget);
        Ok(id)
    }

    /// Like [`connect`](Self::connect), but defers the SYN to the next [`flush`](Self::flush).
    ///
    /// # Errors
    /// Fails for the same reasons as [`connect`](Self::connect).
    pub fn open(
        &mut self,
        now: Instant,
        local: Endpoint,
        remote: Endpoint,
        service: u16,
    ) -> Result<ConnectionId, ConnectError> {
        let shard = &mut self.shard;
        shard.now = shard.now.max(now);
        let flow = Flow { local, remote };
        if usize::from(service) >= shard.config.services.len() {
            return Err(ConnectError::NoService(service));
        }
        if !remote.addr.is_host() {
            return Err(ConnectError::InvalidRemote);
        }
        if !local.addr.is_same_version(&remote.addr) {
            return Err(ConnectError::MixedVersions);
        }
        if shard.slots.find_flow(&flow).is_some() {
            return Err(ConnectError::FlowInUse);
        }
        shard.recycle();
        connections!(shard).open(flow, service).map(ConnectionId).ok_or(ConnectError::Full)
    }

    /// Runs the first half of a step at `now`: timers, then segments. Call [`flush`](Self::flush) to send.
    pub fn take_in<E: Egress>(&mut self, now: Instant, segments: &[Segment<'_>], egress: &mut E) {
        let shard = &mut self.shard;
        let mut budget = shard.config.max_packets_per_step;
        shard.now = shard.now.max(now);
        connections!(shard).fire_timers();

        for batch in segments.chunks(LOOKAHEAD) {
            let ids = shard.slots.prefetch::<LOOKAHEAD>(batch);
            for (segment, hint) in batch.iter().zip(ids) {
                // A preceding segment may have invalidated the hint.
                let hint = hint.filter(|&id| shard.slots.has_flow(id, &segment.flow));
                let expected = hint.zip(Expected::from_segment(segment));
                if !expected.is_some_and(|(id, segment)| shard.try_predicted(id, &segment)) {
                    shard.receive_general(segment, hint, egress, &mut budget);
                }
            }
        }

        connections!(shard).wake_starved();
        shard.scheduler.rewind();
    }

    /// Handles an ICMP error. The next [`flush`](Self::flush) retransmits if needed.
    pub fn take_in_error(&mut self, now: Instant, error: &IcmpError) {
        let shard = &mut self.shard;
        shard.now = shard.now.max(now);
        connections!(shard).receive_error(error);
    }

    pub fn next_ready(&mut self) -> Option<Ready> {
        let shard = &mut self.shard;
        // Every connection with events is in the run queue.
        while let Some(id) = shard.scheduler.poll() {
            let Some(slot) = shard.slots.get_mut(id) else { continue };
            let ServiceState::External(external) = &mut slot.service else { continue };
            if !slot.tcb.has(TcbFlags::ACTIVE | TcbFlags::ACCEPTED) {
                continue;
            }
            let end = end(&slot.tcb, shard.now, &shard.config);
            if let Some(events) = external.take(end.is_some()) {
                return Some(Ready { id: ConnectionId(id), events, end });
            }
        }
        None
    }

    /// Returns a connection's byte stream. Data written to it is sent by the next [`flush`](Self::flush). Returns
    /// `None` if the connection has ended, although the last bytes remain readable briefly after [`End::Closed`].
    pub fn stream(&mut self, id: ConnectionId) -> Option<Stream<'_>> {
        let shard = &mut self.shard;
        let slot = shard.slots.get(id.0)?;
        if slot.tcb.state == State::Closed {
            return None;
        }
        connections!(shard).enqueue(id.0);
        let mut context = context!(shard);
        let slot = shard.slots.get_mut(id.0)?;
        context.charge_to(&slot.tcb);
        Some(Stream::new(&mut slot.tcb, context))
    }

    /// Runs the second half of a step, which sends at most `max_packets_per_step` packets. Call
    /// [`next_ready`](Self::next_ready) until it returns `None` before calling this method.
    pub fn flush<E: Egress>(&mut self, egress: &mut E) {
        let shard = &mut self.shard;
        shard.send_all(egress, shard.config.max_packets_per_step);
        shard.scheduler.rewind();
    }
}
