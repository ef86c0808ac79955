//! The public queries and commands for [relays](crate::relay) and their pools.

use super::{ConnectionId, ConnectionInfo, Shard};
use crate::addr::{Endpoint, Flow};
use crate::egress::Egress;
use crate::pool::{BackendCounts, Pool, PoolCounts};
use crate::relay::{
    BackendChange, BackendMark, BackendUpdate, Coverage, Protection, ReplayCause, Staleness,
    StandbyCounts, marks_in,
};
use crate::service::relay::Side;
use crate::settings::{PoolSettings, ServiceSettings};
use crate::time::Instant;
use crate::wire::segment::Segment;

impl Shard {
    /// Returns the settings of the pools, including the removed ones that still have connections.
    #[must_use]
    pub fn pool_settings(&self) -> &[PoolSettings] {
        &self.config.pools
    }

    /// Returns whether a segment is from a client of a pool that `is_selected` by its index, or belongs to a forwarded
    /// connection of such a pool. A relay's backend never matches, so that it is not taken for dead.
    #[must_use]
    pub fn feeds_pool(&self, segment: &Segment<'_>, is_selected: impl Fn(u16) -> bool) -> bool {
        if let Some(origin) = self.forwarded_of(segment) {
            return self
                .forwarded(origin.id)
                .is_some_and(|connection| is_selected(connection.pool));
        }

        let service = match self.slots.find(segment) {
            Some(id) => {
                let is_backend =
                    self.slots.relay(id).is_some_and(|leg| leg.is_attached(Side::Backend));
                self.slots.tcb(id).filter(|_| !is_backend).map(|tcb| tcb.service)
            }
            None => self.config.service_at(segment.flow.local),
        };
        let service = service.and_then(|service| self.config.services.get(usize::from(service)));
        service.into_iter().flat_map(ServiceSettings::pools).any(is_selected)
    }

    /// Returns the counters of each pool, in configuration order.
    pub fn pools(&self) -> impl Iterator<Item = PoolCounts> {
        self.pools.iter().map(|pool| pool.counts)
    }

    /// Returns the counters of each pool's backends, in configuration order.
    pub fn backends(&self) -> impl Iterator<Item = impl Iterator<Item = BackendCounts>> {
        self.pools.iter().map(Pool::backends)
    }

    /// Returns the counters of one pool's backends in configuration order, or nothing if the pool does not exist.
    pub fn backends_of(&self, pool: u16) -> impl Iterator<Item = BackendCounts> {
        self.pools.get(usize::from(pool)).into_iter().flat_map(Pool::backends)
    }

    /// Returns whether a backend may receive new clients, given its health, weight, address and staleness.
    #[must_use]
    pub fn is_available(&self, pool: u16, backend: u16) -> bool {
        self.pools.get(usize::from(pool)).is_some_and(|pool| pool.is_available(backend))
    }

    /// Returns whether a command would turn an unavailable backend into an [available](Self::is_available) one.
    #[must_use]
    pub fn makes_available(&self, command: &BackendUpdate) -> bool {
        self.pools
            .get(usize::from(command.pool))
            .is_some_and(|pool| pool.makes_available(command.backend, command.change))
    }

    /// Returns the backend leg of a relayed client, if it has one.
    #[must_use]
    pub fn backend_leg(&self, client: ConnectionId) -> Option<ConnectionInfo> {
        let relay = self.slots.relay(client.0).filter(|relay| relay.is_attached(Side::Client))?;
        self.connection_info(ConnectionId(relay.other()?))
    }

    #[must_use]
    pub fn is_backend_leg(&self, id: ConnectionId) -> bool {
        self.slots.owner_of(id.0) != id.0
    }

    /// Returns the pool and backend indices of a relayed client.
    #[must_use]
    pub fn backend_indices(&self, client: ConnectionId) -> Option<(u16, u16)> {
        let other = self.slots.relay(client.0)?.other()?;
        let (pool, backend) = self.slots.backend_of(client.0, other)?;
        Some((pool as u16, backend))
    }

    pub(super) fn update_backend<E: Egress>(&mut self, command: &BackendUpdate, egress: &mut E) {
        if usize::from(command.pool) >= self.pools.len() {
            return;
        }
        if let BackendChange::Address(new) = command.change {
            self.separate_addresses(command.pool, command.backend, new);
        }
        self.relays().backend_changed(command);
        if command.ends {
            self.forwarding().end_matching(|entry, pools| entry.is_ended_by(command, pools));
        }
        self.send_all(egress, self.config.max_packets_per_step);
    }

    /// Returns the last backend leg from a client's address that got no reply, and the time of its end.
    #[must_use]
    pub fn unanswered_transparent(&self) -> Option<(Flow, Instant)> {
        self.relays.unanswered()
    }

    /// Returns the original client from this connection's PROXY header, if any.
    #[must_use]
    pub fn client_behind(&self, proxy: ConnectionId) -> Option<Endpoint> {
        self.relays.client_behind(proxy.0, &self.slots.tcb(proxy.0)?.flow)
    }

    /// Returns the replay state of a relay's client. Returns `None` if the connection started without replay or has not
    /// been assigned a backend yet.
    #[must_use]
    pub fn coverage(&self, client: ConnectionId) -> Option<Coverage> {
        self.relays.tables().coverage(client.0)
    }

    /// Returns the reason why a relay's client lost coverage or diverged.
    #[must_use]
    pub fn replay_cause(&self, client: ConnectionId) -> Option<ReplayCause> {
        self.relays.tables().cause(client.0)
    }

    /// Returns each cause that has occurred in a pool, with the number of clients affected.
    pub fn replay_causes(&self, pool: u16) -> impl Iterator<Item = (ReplayCause, u64)> {
        let counts =
            self.pools.get(usize::from(pool)).into_iter().flat_map(|pool| pool.replay_causes);
        ReplayCause::ALL.iter().copied().zip(counts).filter(|(_, count)| *count > 0)
    }

    /// Returns the standby state of a relay's client. Returns `None` if the connection started without `standby`, has
    /// not been assigned a backend yet, or has ended.
    #[must_use]
    pub fn protection(&self, client: ConnectionId) -> Option<Protection> {
        self.relays.tables().standbys.protection(client.0)
    }

    /// Returns the index of a protected client's standby in its pool.
    #[must_use]
    pub fn standby_of(&self, client: ConnectionId) -> Option<u16> {
        self.relays.tables().standbys.backend_of(client.0)
    }

    #[must_use]
    pub fn standby_counts(&self, pool: u16) -> StandbyCounts {
        self.pools.get(usize::from(pool)).map(|pool| pool.standby).unwrap_or_default()
    }

    /// Returns the backends of all stateful pools, including removed pools that still have connections.
    pub fn marks(&self) -> impl Iterator<Item = BackendMark> {
        let pools = if self.relays.tables().was_used() { self.pools.len() } else { 0 };
        (0..pools).flat_map(|pool| marks_in(&self.config, &self.pools, pool))
    }

    /// Returns the staleness of a pool's backends in configuration order.
    pub fn staleness(&self, pool: u16) -> impl Iterator<Item = Staleness> {
        self.pools.get(usize::from(pool)).into_iter().flat_map(|pool| pool.staleness())
    }
}
