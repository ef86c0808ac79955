//! Queries about the connections that terminate in a shard, including both legs of its relays.

use crate::addr::{Endpoint, Flow};
use crate::relay::{Coverage, Protection, ReplayCause};
use crate::service::relay::Side;
use crate::shard::{ConnectionId, ConnectionInfo, SequenceState, Shard};
use crate::tcp::State;

/// The connections that terminate in a shard.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionsView<'a> {
    pub(super) shard: &'a Shard,
}

impl ConnectionsView<'_> {
    /// Returns the connections in ID order, starting at `from` so that a listing can be resumed.
    pub fn list(self, from: u32) -> impl Iterator<Item = ConnectionInfo> {
        self.shard
            .slots
            .live_from(from)
            .map(|(id, tcb)| ConnectionInfo::new(id, tcb, &self.shard.config, self.shard.now))
    }

    /// Returns the details of a connection, or `None` if no connection has this ID.
    #[must_use]
    pub fn info(self, id: ConnectionId) -> Option<ConnectionInfo> {
        let slot = self.shard.slots.get(id.0)?;
        Some(ConnectionInfo::new(id.0, &slot.tcb, &self.shard.config, self.shard.now))
    }

    /// Returns the state and sequence numbers of the connection on `flow`, if there is one.
    #[must_use]
    pub fn state_of(self, flow: &Flow) -> Option<SequenceState> {
        let id = self.shard.slots.find_flow(flow)?;
        let tcb = &self.shard.slots.get(id)?.tcb;
        Some(SequenceState { state: tcb.state, snd_nxt: tcb.snd_nxt, rcv_nxt: tcb.rcv_nxt })
    }

    pub fn states(self) -> impl Iterator<Item = (Flow, State)> {
        self.shard.slots.live().map(|(_, tcb)| (tcb.flow, tcb.state))
    }

    #[must_use]
    pub fn count_in(self, state: State) -> usize {
        self.shard.slots.live().filter(|(_, tcb)| tcb.state == state).count()
    }

    /// Returns the backend leg of a relayed client, if it has one.
    #[must_use]
    pub fn backend_leg(self, client: ConnectionId) -> Option<ConnectionInfo> {
        let relay =
            self.shard.slots.relay(client.0).filter(|relay| relay.is_attached(Side::Client))?;
        self.info(ConnectionId(relay.other()?))
    }

    #[must_use]
    pub fn is_backend_leg(self, id: ConnectionId) -> bool {
        self.shard.slots.owner_of(id.0) != id.0
    }

    /// Returns the pool and backend indices of a relayed client.
    #[must_use]
    pub fn backend_indices(self, client: ConnectionId) -> Option<(u16, u16)> {
        let other = self.shard.slots.relay(client.0)?.other()?;
        let (pool, backend) = self.shard.slots.backend_of(client.0, other)?;
        Some((pool as u16, backend))
    }

    /// Returns the original client from this connection's PROXY header, if any.
    #[must_use]
    pub fn client_behind(self, proxy: ConnectionId) -> Option<Endpoint> {
        self.shard.relays.client_behind(proxy.0, &self.shard.slots.tcb(proxy.0)?.flow)
    }

    /// Returns the replay state of a relay's client. Returns `None` if the connection started without replay or has not
    /// been assigned a backend yet.
    #[must_use]
    pub fn coverage(self, client: ConnectionId) -> Option<Coverage> {
        self.shard.relays.tables().coverage(client.0)
    }

    /// Returns the reason why a relay's client lost coverage or diverged.
    #[must_use]
    pub fn replay_cause(self, client: ConnectionId) -> Option<ReplayCause> {
        self.shard.relays.tables().cause(client.0)
    }

    /// Returns the standby state of a relay's client. Returns `None` if the connection started without `standby`, has
    /// not been assigned a backend yet, or has ended.
    #[must_use]
    pub fn protection(self, client: ConnectionId) -> Option<Protection> {
        self.shard.relays.tables().standbys.protection(client.0)
    }

    /// Returns the index of a protected client's standby in its pool.
    #[must_use]
    pub fn standby_of(self, client: ConnectionId) -> Option<u16> {
        self.shard.relays.tables().standbys.backend_of(client.0)
    }

    /// Returns a protected client's connection to its standby.
    #[must_use]
    pub fn standby_leg(self, client: ConnectionId) -> Option<ConnectionInfo> {
        self.info(ConnectionId(self.shard.relays.tables().standbys.leg_of(client.0)?))
    }
}
