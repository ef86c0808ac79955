//! Queries about pools, their backends and their [sticky](crate::sticky) clients. Pools and backends are given by their
//! indices.

use crate::addr::{Addr, Endpoint, Flow};
use crate::pool::{BackendCounts, Pool, PoolCounts, is_removed};
use crate::relay::{BackendMark, BackendUpdate, ReplayCause, Staleness, StandbyCounts, marks_in};
use crate::service::relay::Side;
use crate::settings::{PoolSettings, ServiceSettings};
use crate::shard::recording::unrecorded;
use crate::shard::{RemovedBackend, Shard};
use crate::sticky::StickyClient;
use crate::time::Instant;
use crate::wire::segment::Segment;

/// A shard's pools.
#[derive(Clone, Copy, Debug)]
pub struct PoolsView<'a> {
    pub(super) shard: &'a Shard,
}

impl<'a> PoolsView<'a> {
    /// Returns the settings of the pools, including the removed ones that still have connections.
    #[must_use]
    pub fn settings(self) -> &'a [PoolSettings] {
        &self.shard.config.pools
    }

    /// Like [`settings`](Self::settings), without the removed pools.
    #[must_use]
    pub fn configured(self) -> &'a [PoolSettings] {
        self.shard.files.configured_pools(&self.shard.config)
    }

    /// Returns the counters of each pool, in configuration order.
    pub fn counts(self) -> impl Iterator<Item = PoolCounts> {
        self.shard.pools.iter().map(|pool| pool.counts)
    }

    /// Returns the counters of each pool's backends, in configuration order.
    pub fn backends(self) -> impl Iterator<Item = impl Iterator<Item = BackendCounts>> {
        self.shard.pools.iter().map(Pool::backends)
    }

    /// Returns the counters of one pool's backends in configuration order, or nothing if the pool does not exist.
    pub fn backends_of(self, pool: u16) -> impl Iterator<Item = BackendCounts> {
        self.shard.pools.get(usize::from(pool)).into_iter().flat_map(Pool::backends)
    }

    /// Returns whether a backend may receive new clients, given its health, weight, address and staleness.
    #[must_use]
    pub fn is_available(self, pool: u16, backend: u16) -> bool {
        self.shard.pools.get(usize::from(pool)).is_some_and(|pool| pool.is_available(backend))
    }

    /// Returns whether a command would turn an unavailable backend into an [available](Self::is_available) one.
    #[must_use]
    pub fn makes_available(self, command: &BackendUpdate) -> bool {
        self.shard
            .pools
            .get(usize::from(command.pool))
            .is_some_and(|pool| pool.makes_available(command.backend, command.change))
    }

    /// Returns whether a backend that keeps failing should be avoided, and is not avoided yet.
    #[must_use]
    pub fn can_cool_down(self, pool: u16, backend: u16, now: Instant) -> bool {
        self.shard.pools.get(usize::from(pool)).is_some_and(|pool| pool.can_cool_down(backend, now))
    }

    /// Returns whether a segment is from a client of a pool that `is_selected` by its index, or belongs to a forwarded
    /// connection of such a pool. A relay's backend never matches, so that it is not taken for dead.
    #[must_use]
    pub fn is_fed_by(self, segment: &Segment<'_>, is_selected: impl Fn(u16) -> bool) -> bool {
        if let Some(origin) = self.shard.forwarded().find(segment) {
            return self
                .shard
                .forwarded()
                .get(origin.id)
                .is_some_and(|connection| is_selected(connection.pool));
        }

        let service = match self.shard.slots.find(segment) {
            Some(id) => {
                let is_backend =
                    self.shard.slots.relay(id).is_some_and(|leg| leg.is_attached(Side::Backend));
                self.shard.slots.tcb(id).filter(|_| !is_backend).map(|tcb| tcb.service)
            }
            None => self.shard.config.service_at(segment.flow.local),
        };
        let service =
            service.and_then(|service| self.shard.config.services.get(usize::from(service)));
        service.into_iter().flat_map(ServiceSettings::pools).any(is_selected)
    }

    /// Returns the last backend leg from a client's address that got no reply, and the time of its end.
    #[must_use]
    pub fn unanswered_transparent(self) -> Option<(Flow, Instant)> {
        self.shard.relays.unanswered()
    }

    /// Returns the index of a pool's single writer, if it has one that may receive clients.
    #[must_use]
    pub fn writer_of(self, pool: u16) -> Option<u16> {
        let own = self.shard.pools.get(usize::from(pool)).filter(|own| !own.is_unrecorded)?;
        own.usable_writer(&self.shard.config.pools[usize::from(pool)])
    }

    /// Returns the address of a pool's single writer, even if it is unavailable.
    #[must_use]
    pub fn writer_address(self, pool: u16) -> Option<Endpoint> {
        self.shard.pools.get(usize::from(pool))?.writer
    }

    /// Returns whether a pool that needs a record waits for it. Unlike [`Self::unrecorded`], this skips the other pools.
    #[must_use]
    pub fn awaits_record(self) -> bool {
        self.recorded().any(|pool| self.shard.pools[pool].is_unrecorded)
    }

    /// Returns the indices of the configured pools that need a record, and of all retired pools.
    fn recorded(self) -> impl Iterator<Item = usize> {
        let Shard { config, files, pools, .. } = self.shard;
        let first_retired = files.configured_pools(config).len();
        let configured = config.recorded_pools().filter(move |pool| *pool < first_retired);
        configured.chain(first_retired..pools.len())
    }

    /// Returns the indices of the pools that wait for the record.
    pub fn unrecorded(self) -> impl Iterator<Item = u16> {
        unrecorded(&self.shard.pools)
    }

    /// Returns each cause that has occurred in a pool, with the number of clients affected.
    pub fn replay_causes(self, pool: u16) -> impl Iterator<Item = (ReplayCause, u64)> {
        let counts =
            self.shard.pools.get(usize::from(pool)).into_iter().flat_map(|pool| pool.replay_causes);
        ReplayCause::ALL.iter().copied().zip(counts).filter(|(_, count)| *count > 0)
    }

    #[must_use]
    pub fn standby_counts(self, pool: u16) -> StandbyCounts {
        self.shard.pools.get(usize::from(pool)).map(|pool| pool.standby).unwrap_or_default()
    }

    /// Returns the backends of all stateful pools, including removed pools that still have connections.
    pub fn marks(self) -> impl Iterator<Item = BackendMark> {
        self.recorded()
            .filter(|_| self.shard.relays.tables().was_used())
            .flat_map(|pool| marks_in(&self.shard.config, &self.shard.pools, pool))
    }

    /// Returns the staleness of a pool's backends in configuration order.
    pub fn staleness(self, pool: u16) -> impl Iterator<Item = Staleness> {
        self.shard.pools.get(usize::from(pool)).into_iter().flat_map(|pool| pool.staleness())
    }

    /// Returns the removed backends, each with its number of connections. Those without connections
    /// remain at least until the next reload.
    pub fn removed_backends(self) -> impl Iterator<Item = (RemovedBackend<'a>, u32)> {
        self.shard.pools.iter().zip(0..=u16::MAX).flat_map(move |(pool, index)| {
            pool.connections().filter_map(move |(backend, connections)| {
                Some((self.removed_backend((index, backend))?, connections))
            })
        })
    }

    /// Looks up a connection's pool and backend indices. Returns `None` for a configured backend.
    #[must_use]
    pub fn removed_backend(self, indices: (u16, u16)) -> Option<RemovedBackend<'a>> {
        let (pool, backend) = indices;
        let pool = usize::from(pool);
        let settings = self.shard.config.pools.get(pool)?;
        let config = if is_removed(backend) {
            self.shard.pools[pool].removed_config(backend)?
        } else if pool >= self.shard.files.configured_pools(&self.shard.config).len() {
            settings.backends.get(usize::from(backend))?
        } else {
            return None;
        };

        let is_direct = settings.is_direct();
        Some(RemovedBackend { indices, pool_name: &settings.name, config, is_direct })
    }

    #[inline]
    #[must_use]
    pub fn has_sticky_clients(self) -> bool {
        self.shard.group.sticky.as_ref().is_some_and(|table| table.len() > 0)
    }

    /// Returns the slots of the table from index `first` on, with `None` for a vacant one. A client
    /// keeps its slot, but other replicas may use a different one.
    pub fn sticky_clients(self, first: u32) -> impl Iterator<Item = Option<StickyClient>> {
        self.shard.group.sticky.iter().flat_map(move |table| table.clients(first))
    }

    /// Returns the clients that the primary must [expire](crate::shard::Input::ExpireClients).
    pub fn expired_clients(self, now: Instant) -> impl Iterator<Item = (u16, Addr)> {
        self.shard.group.sticky.iter().flat_map(move |table| table.expired(now))
    }
}
