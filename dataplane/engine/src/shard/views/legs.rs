//! Finds all flows that belong to one client, whether its connection terminates in the shard or is forwarded.

use arrayvec::ArrayVec;

use crate::addr::{Endpoint, Flow};
use crate::shard::Shard;
use crate::tcp::tcb::TcbFlags;

/// The flows of a client's connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Legs {
    pub client: Flow,
    /// The client that a downstream proxy has named.
    pub behind: Option<Endpoint>,
    /// The flows to its backend and its standby, if it has them.
    pub backends: ArrayVec<Flow, 2>,
    /// Whether the client's packets reach the backend with their addresses unchanged.
    pub is_direct: bool,
}

impl Shard {
    /// Returns the legs of the connection that has `flow`. A backend leg that has outlived its client has none.
    #[must_use]
    pub fn legs_of(&self, flow: &Flow) -> Option<Legs> {
        if let Some(origin) = self.forwarded().find_flow(flow) {
            let connection = self.forwarding.get(origin.id)?;
            return Some(Legs {
                client: connection.client,
                behind: self.forwarding.client_behind(connection),
                backends: ArrayVec::from_iter([connection.backend]),
                is_direct: connection.is_direct(),
            });
        }

        let id = self.slots.owner_of(self.slots.find_flow(flow)?);
        let client = self.slots.tcb(id).filter(|tcb| !tcb.has(TcbFlags::ACTIVE))?.flow;
        let backend = self.slots.relay(id).and_then(|relay| relay.other());
        let legs = backend.into_iter().chain(self.relays.tables().standbys.leg_of(id));
        Some(Legs {
            client,
            behind: self.relays.client_behind(id, &client),
            backends: legs.filter_map(|leg| Some(self.slots.tcb(leg)?.flow)).collect(),
            is_direct: false,
        })
    }
}
