//! Ends the connections that an operator has selected.

use super::Shard;
use crate::addr::Flow;
use crate::connections::connections;
use crate::egress::Egress;
use crate::service::relay::EndReason;
use crate::tcp::State;
use crate::tcp::tcb::TcbFlags;
use crate::time::Instant;

/// Identifies a client's connection on every node. Unlike a slot, it never refers to a later connection, and it stays
/// valid if the connection is bound late.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenClient {
    pub flow: Flow,
    pub opened_at: Instant,
}

impl Shard {
    /// Returns the client on `flow`, unless its connection has already ended.
    #[must_use]
    pub fn open_client(&self, flow: &Flow) -> Option<OpenClient> {
        let (_, opened_at) = self.find_terminated(flow).or_else(|| self.find_forwarded(flow))?;
        Some(OpenClient { flow: *flow, opened_at })
    }

    /// Returns the ID of the forwarded connection that disconnecting `client` would abort.
    #[must_use]
    pub fn forwarded_id(&self, client: &OpenClient) -> Option<u32> {
        let (id, opened_at) = self.find_forwarded(&client.flow)?;
        (opened_at == client.opened_at).then_some(id)
    }

    pub(super) fn disconnect<E: Egress>(&mut self, clients: &[OpenClient], egress: &mut E) {
        for client in clients {
            if let Some(id) = self.forwarded_id(client) {
                self.forwarding().abort(id, EndReason::Disconnected);
            } else if let Some((id, opened_at)) = self.find_terminated(&client.flow)
                && opened_at == client.opened_at
                && let Some(tcb) = self.slots.tcb_mut(id)
            {
                tcb.set(TcbFlags::DISCONNECTED);
                connections!(self).abort(id);
                self.relays().reset_backends(id);
            }
        }
        self.send_all(egress, self.config.max_packets_per_step);
    }

    fn find_terminated(&self, flow: &Flow) -> Option<(u32, Instant)> {
        let id = self.slots.find_flow(flow)?;
        let tcb = self.slots.tcb(id)?;
        let has_ended = matches!(tcb.state, State::Closed | State::TimeWait);
        (!has_ended && !tcb.has(TcbFlags::ACTIVE)).then_some((id, tcb.opened_at))
    }

    /// Between two rounds of attempts, neither endpoint has a connection that could be reset.
    fn find_forwarded(&self, flow: &Flow) -> Option<(u32, Instant)> {
        let origin = self.forwarded().find_flow(flow).filter(|origin| !origin.from_backend)?;
        let connection = self.forwarded().connection(origin.id)?;
        let is_open = connection.may_be_open() && !connection.is_paused && !connection.is_aborted();
        is_open.then(|| (origin.id, connection.opened_at()))
    }
}
