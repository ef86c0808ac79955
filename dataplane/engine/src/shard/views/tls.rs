//! Queries about TLS sessions, and the handshake steps that a worker must perform for a shard.

use crate::shard::{ConnectionId, Shard};
use crate::tls::{Details, HandshakeId, HandshakeRequest, TicketKey, TlsCounts};

/// A shard's TLS sessions, handshakes and ticket keys.
#[derive(Clone, Copy, Debug)]
pub struct TlsView<'a> {
    pub(super) shard: &'a Shard,
}

impl<'a> TlsView<'a> {
    /// Returns the properties of a connection's TLS session, if its handshake has completed.
    #[must_use]
    pub fn details(self, id: ConnectionId) -> Option<&'a Details> {
        self.shard.shared.tls.details(id.0)
    }

    #[must_use]
    pub fn counts(self) -> &'a TlsCounts {
        &self.shard.shared.tls.counts
    }

    /// Returns the keys for session tickets, newest first.
    #[must_use]
    pub fn ticket_keys(self) -> &'a [TicketKey] {
        &self.shard.shared.tls.ticket_keys
    }

    #[must_use]
    pub fn handshakes_in_progress(self) -> usize {
        self.shard.shared.tls.queues.total()
    }

    /// Returns whether [`next_handshake`](Self::next_handshake) has a request.
    #[inline]
    #[must_use]
    pub fn has_handshake(self) -> bool {
        self.shard.shared.tls.queues.has_ready()
    }

    /// Returns the most urgent handshake step. It stays pending until its result is
    /// [applied](crate::shard::Input::Handshake), so a new primary continues where the old one stopped.
    #[must_use]
    pub fn next_handshake(self) -> Option<HandshakeRequest> {
        self.handshake_request(self.pending_handshakes().next()?)
    }

    /// Returns all pending handshake steps, most urgent first.
    pub fn pending_handshakes(self) -> impl Iterator<Item = HandshakeId> {
        self.shard.shared.tls.queues.ready().filter_map(|slot| {
            let handshake = self.shard.shared.tls.handshake(slot)?;
            Some(HandshakeId { slot, began_at: handshake.began_at?, step: handshake.steps })
        })
    }

    /// Returns the request for a step, unless the step is no longer pending.
    #[must_use]
    pub fn handshake_request(self, id: HandshakeId) -> Option<HandshakeRequest> {
        let (tcb, handshake) = (self.shard.slots.tcb(id.slot)?, self.shard.shared.tls.pending(id)?);
        let service = &self.shard.config.services[usize::from(tcb.service)].name;
        let client = Some(
            self.shard
                .connections()
                .client_behind(ConnectionId(id.slot))
                .unwrap_or(tcb.flow.remote),
        );
        Some(HandshakeRequest {
            client,
            ..handshake.request(id, service, &tcb.recv, &self.shard.shared.buffers.blocks)
        })
    }

    /// Returns whether the result of an earlier request is still needed. This compares all inputs of the step, because
    /// the ID may have been reused if the shard has been replaced in the meantime.
    #[must_use]
    pub fn awaits_handshake(self, request: &HandshakeRequest) -> bool {
        let pending =
            self.shard.slots.tcb(request.id.slot).zip(self.shard.shared.tls.pending(request.id));
        pending.is_some_and(|(tcb, handshake)| {
            self.shard.config.services[usize::from(tcb.service)].name == request.service
                && handshake.recorded == request.recorded
                && tcb.recv.starts_with(&self.shard.shared.buffers.blocks, &request.records)
        })
    }
}
