//! The interface through which a worker performs the TLS handshakes of a shard's clients.

use super::{ConnectionId, Shard};
use crate::connections::connections;
use crate::egress::Egress;
use crate::relay::ProxyStatus;
use crate::tls::driver::Handshakes;
use crate::tls::queues::Stage;
use crate::tls::{
    Details, HandshakeId, HandshakeRequest, HandshakeResult, TicketKey, TlsCounts, TlsFailure,
};

impl Shard {
    #[inline]
    pub(super) fn handshakes(&mut self) -> Handshakes<'_> {
        let Shard { now, config, files, shared, slots, scheduler, usage, .. } = self;
        Handshakes { now: *now, config, files, shared, slots, scheduler, usage }
    }

    /// Processes a connection during its handshake, which a downstream proxy precedes with a PROXY header.
    #[inline(never)]
    pub(super) fn advance_handshake(&mut self, id: u32) {
        if self.handshakes().advance(id) {
            match self.relays().read_proxy_header(id) {
                ProxyStatus::Done => self.handshakes().await_record(id),
                ProxyStatus::Invalid => self.handshakes().end_handshake(id, TlsFailure::Protocol),
                ProxyStatus::OverLimit => self.handshakes().discard_handshake(id),
                ProxyStatus::Wait => {}
            }
        }
    }

    /// Returns whether a service's new clients must wait until they retransmit their SYNs.
    #[inline]
    pub(crate) fn has_full_handshake_queue(&self, service: u16) -> bool {
        self.config.services[usize::from(service)].tls.is_some_and(|options| {
            self.shared.tls.queues.len(service, Stage::Queued) >= options.max_handshakes as usize
        })
    }

    /// Returns the properties of a connection's TLS session, if its handshake has completed.
    #[must_use]
    pub fn tls_details(&self, id: ConnectionId) -> Option<&Details> {
        self.shared.tls.details(id.0)
    }

    #[must_use]
    pub fn tls_counts(&self) -> &TlsCounts {
        &self.shared.tls.counts
    }

    #[must_use]
    pub fn handshakes_in_progress(&self) -> usize {
        self.shared.tls.queues.total()
    }

    /// Returns the keys for session tickets, newest first.
    #[must_use]
    pub fn ticket_keys(&self) -> &[TicketKey] {
        &self.shared.tls.ticket_keys
    }

    /// Returns whether [`next_handshake`](Self::next_handshake) has a request.
    #[inline]
    #[must_use]
    pub fn has_handshake(&self) -> bool {
        self.shared.tls.queues.has_ready()
    }

    /// Returns the most urgent handshake step. It stays pending until its result is
    /// [applied](Self::apply_handshake), so a new primary continues where the old one stopped.
    #[must_use]
    pub fn next_handshake(&self) -> Option<HandshakeRequest> {
        self.handshake_request(self.pending_handshakes().next()?)
    }

    /// Returns all pending handshake steps, most urgent first.
    pub fn pending_handshakes(&self) -> impl Iterator<Item = HandshakeId> {
        self.shared.tls.queues.ready().filter_map(|slot| {
            let handshake = self.shared.tls.handshake(slot)?;
            Some(HandshakeId { slot, began_at: handshake.began_at?, step: handshake.steps })
        })
    }

    /// Returns the request for a step, unless the step is no longer pending.
    #[must_use]
    pub fn handshake_request(&self, id: HandshakeId) -> Option<HandshakeRequest> {
        let (tcb, handshake) = (self.slots.tcb(id.slot)?, self.shared.tls.pending(id)?);
        let service = &self.config.services[usize::from(tcb.service)].name;
        let client =
            Some(self.client_behind(super::ConnectionId(id.slot)).unwrap_or(tcb.flow.remote));
        Some(HandshakeRequest {
            client,
            ..handshake.request(id, service, &tcb.recv, &self.shared.buffers.blocks)
        })
    }

    /// Returns whether the result of an earlier request is still needed. This compares all inputs of the step, because
    /// the ID may have been reused if the shard has been replaced in the meantime.
    #[must_use]
    pub fn awaits_handshake(&self, request: &HandshakeRequest) -> bool {
        let pending = self.slots.tcb(request.id.slot).zip(self.shared.tls.pending(request.id));
        pending.is_some_and(|(tcb, handshake)| {
            self.config.services[usize::from(tcb.service)].name == request.service
                && handshake.recorded == request.recorded
                && tcb.recv.starts_with(&self.shared.buffers.blocks, &request.records)
        })
    }

    pub(super) fn apply_handshake<E: Egress>(&mut self, result: &HandshakeResult, egress: &mut E) {
        if self.shared.tls.pending(result.id).is_some() {
            self.handshakes().finish_step(result.id.slot, result);
            connections!(self).enqueue(result.id.slot);
        }
        self.send_all(egress, self.config.max_packets_per_step);
    }
}
