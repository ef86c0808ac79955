//! Advances the TLS handshakes of a shard's clients.

use super::Shard;
use crate::connections::connections;
use crate::egress::Egress;
use crate::relay::ProxyStatus;
use crate::tls::driver::Handshakes;
use crate::tls::queues::Stage;
use crate::tls::{HandshakeResult, TlsFailure};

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

    pub(super) fn apply_handshake<E: Egress>(&mut self, result: &HandshakeResult, egress: &mut E) {
        if self.shared.tls.pending(result.id).is_some() {
            self.handshakes().finish_step(result.id.slot, result);
            connections!(self).enqueue(result.id.slot);
        }
        self.send_all(egress, self.config.max_packets_per_step);
    }
}
