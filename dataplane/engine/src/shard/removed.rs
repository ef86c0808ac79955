//! Backends that are no longer configured, but still have connections. Either their pool lists them
//! as removed, or the whole pool is [retired](crate::retired).

use std::collections::BTreeSet;

use super::Shard;
use crate::forwarded::REMOVED;
use crate::pool::{IsUnchecked, is_removed};
use crate::service::relay::Side;
use crate::settings::BackendConfig;
use crate::tcp::State;

/// The pool and backend indices that connections refer to.
pub(super) type UsedBackends = BTreeSet<(u16, u16)>;

/// A backend that a reload has removed, with or without its pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemovedBackend<'a> {
    /// The indices of the pool and the backend for a [command](super::BackendUpdate). They are valid
    /// only in this shard, and only until its next reload.
    pub indices: (u16, u16),
    pub pool_name: &'a str,
    pub config: &'a BackendConfig,
    /// Whether the pool uses direct server return, where a connection that is no longer counted may
    /// still carry a response.
    pub is_direct: bool,
}

impl Shard {
    /// Returns the removed backends, each with its number of connections. Those without connections
    /// remain at least until the next reload.
    pub fn removed_backends(&self) -> impl Iterator<Item = (RemovedBackend<'_>, u32)> {
        self.pools.iter().zip(0..=u16::MAX).flat_map(move |(pool, index)| {
            pool.connections().filter_map(move |(backend, connections)| {
                Some((self.removed_backend((index, backend))?, connections))
            })
        })
    }

    /// Looks up a connection's pool and backend indices. Returns `None` for a configured backend.
    #[must_use]
    pub fn removed_backend(&self, indices: (u16, u16)) -> Option<RemovedBackend<'_>> {
        let (pool, backend) = indices;
        let pool = usize::from(pool);
        let settings = self.config.pools.get(pool)?;
        let config = if is_removed(backend) {
            self.pools[pool].removed_config(backend)?
        } else if pool >= self.files.configured_pools(&self.config).len() {
            settings.backends.get(usize::from(backend))?
        } else {
            return None;
        };

        let is_direct = settings.is_direct();
        Some(RemovedBackend { indices, pool_name: &settings.name, config, is_direct })
    }

    /// Returns the backends that a reload must not forget.
    pub(super) fn used_backends(&self) -> UsedBackends {
        let mut used = UsedBackends::new();
        for (id, tcb) in self.slots.live() {
            let Some(relay) = self.slots.relay(id) else { continue };
            let backend = match relay.side {
                Side::Backend => relay.occupies_backend().then_some(relay.own_backend),
                // A client can outlive its backend leg, and its log entry needs the name.
                Side::Client => relay.backend.filter(|_| tcb.state != State::TimeWait),
            };
            used.extend(relay.pool().map(|pool| pool as u16).zip(backend));
        }
        for connection in self.forwarding.all().iter().flatten() {
            used.insert((connection.pool, connection.index));
        }

        // A snapshot stores a client's unknown backend like none, so it must not keep a pool.
        used.retain(|&(pool, backend)| usize::from(pool) < self.pools.len() && backend != REMOVED);
        used
    }

    /// Handles a pool that is being renamed to the name of a retired one, whose connections it will
    /// get. If it has a single writer, only a new election resets those to other backends.
    pub(super) fn reelect_if_merged(&mut self, renamed: usize, used: &UsedBackends) {
        let pools = &self.config.pools;
        let mut used_pools = used.iter().map(|&(pool, _)| usize::from(pool));
        if used_pools.any(|pool| pool != renamed && pools[pool].name == pools[renamed].name) {
            self.pools[renamed].writer = None;
        }
    }

    /// Returns the names that only retired pools have.
    pub(super) fn retired_pool_names(&self) -> BTreeSet<String> {
        let configured = self.files.configured_pools(&self.config);
        let retired = &self.config.pools[configured.len()..];
        let mut names: BTreeSet<_> = retired.iter().map(|pool| pool.name.clone()).collect();
        for pool in configured {
            names.remove(&pool.name);
        }
        names
    }

    /// Treats the backends of the pools that were `retired` and are now configured as new. They are
    /// new to the shards that had no connection to them, and all shards must agree.
    pub(super) fn revive_pools(
        &mut self,
        retired: &BTreeSet<String>,
        is_unchecked: IsUnchecked<'_>,
    ) {
        for (index, config) in self.files.configured_pools(&self.config).iter().enumerate() {
            if retired.contains(&config.name) {
                let is_down = |backend| is_unchecked(index, backend);
                self.pools[index].revive(config, is_down);
            }
        }
    }
}
