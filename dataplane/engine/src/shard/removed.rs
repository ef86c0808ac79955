//! Backends that are no longer configured, but still have connections. Either their pool lists them
//! as removed, or the whole pool is [retired](crate::retired).

use std::collections::{BTreeMap, BTreeSet};

use super::Shard;
use crate::addr::Endpoint;
use crate::forwarded::REMOVED;
use crate::pool::{FIRST_REMOVED, IsUnchecked, MAX_REMOVED};
use crate::renumbering::PoolMap;
use crate::service::relay::Side;
use crate::settings::BackendConfig;
use crate::tcp::State;

/// The pool and backend indices that connections refer to.
pub(super) type UsedBackends = BTreeSet<(u16, u16)>;

/// A backend that a reload has removed, with or without its pool, or an address that has left DNS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemovedBackend<'a> {
    /// The indices of the pool and the backend for a [command](super::BackendUpdate). They are valid
    /// only in this shard, and only until its next reload or change of an address.
    pub indices: (u16, u16),
    pub pool_name: &'a str,
    pub config: &'a BackendConfig,
    /// Whether the pool uses direct server return, where a connection that is no longer counted may
    /// still carry a response.
    pub is_direct: bool,
}

impl Shard {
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

    /// Prepares a backend for a `new` address. The connections to its old address stay with a removed backend, and those
    /// that the new address still has from an earlier time return.
    pub(super) fn separate_addresses(&mut self, pool: u16, backend: u16, new: Endpoint) {
        let config = std::sync::Arc::clone(&self.config);
        let (index, settings) = (usize::from(pool), &config.pools[usize::from(pool)]);
        let Some(configured) = settings.backends.get(usize::from(backend)) else { return };
        let new = Endpoint::new(new.addr, configured.endpoint.port | new.port);

        let old = self.pools[index].resolved_config(settings, backend);
        let has_removed = self.pools[index].removed_config(FIRST_REMOVED).is_some();
        if old.as_ref().map_or(!has_removed, |old| old.endpoint == new) {
            return;
        }

        let entries = self.slots.all().len() + self.forwarding.all().len();
        self.shared.work.charge(2 * entries as u64 * crate::work::ENTRY);
        let (mut removed, mut moved) = (Vec::new(), BTreeMap::new());
        for &(_, used) in self.used_backends().range((pool, 0)..=(pool, u16::MAX)) {
            let unlisted =
                if used == backend { old.as_ref() } else { self.pools[index].removed_config(used) };
            match unlisted {
                Some(unlisted) if unlisted.endpoint == new => _ = moved.insert(used, backend),
                Some(unlisted) if removed.len() < MAX_REMOVED => {
                    moved.insert(used, FIRST_REMOVED + removed.len() as u16);
                    removed.push(unlisted.clone());
                }
                _ => {}
            }
        }

        let old_to_new = PoolMap::moving(&self.pools, index, moved);
        if old.is_some() {
            self.pools[index].forget_address(settings, backend);
        }
        self.pools[index].set_removed(removed);
        self.relays().renumber_legs(&config, &old_to_new);
        self.forwarding.renumber_backends(&old_to_new, &mut self.pools);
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
