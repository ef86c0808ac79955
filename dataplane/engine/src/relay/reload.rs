//! Keeps relays running through a reload.

use std::sync::Arc;

use super::Relays;
use crate::connections::{Slot, Slots};
use crate::pool::{IsUnchecked, Pool};
use crate::relay::RelayContext;
use crate::relay::replay::standby;
use crate::renumbering::PoolMap;
use crate::retired::Needs;
use crate::service::ServiceState;
use crate::service::relay::{Mode, Side};
use crate::settings::{BackendConfig, PoolSettings, Settings};
use crate::tcp::tcb::TcbFlags;

impl Relays {
    /// Adds the settings that connection `id` may still use to `needs`.
    pub fn add_needs(&self, slots: &Slots, pools: usize, id: u32, needs: &mut Needs) {
        let Some(relay) = slots.relay(id) else { return };
        let is_opening = relay.side == Side::Client
            && !relay.is_detached()
            && !slots.has(relay.other, TcbFlags::ACCEPTED);
        let may_fail_over =
            relay.mode != Mode::Plain || self.replays.standbys.protection(id).is_some();
        match relay.pool().filter(|&pool| pool < pools) {
            Some(pool) if is_opening || may_fail_over => _ = needs.pools.insert(pool as u16),
            Some(_) => {}
            None => needs.rules |= is_opening,
        }
    }
}

impl RelayContext<'_> {
    /// Returns the settings that a leg's pool had when its client connected. Its list of backends may be outdated.
    #[inline]
    pub(super) fn pool_settings(&self, id: u32) -> Option<&PoolSettings> {
        let (service, pool) = (self.slots.tcb(id)?.service, self.slots.relay(id)?.pool()?);
        self.files.kept_pool(service, pool).map(Arc::as_ref).or_else(|| self.config.pools.get(pool))
    }

    /// Switches to the new configuration's pools, matched by name. Retained backends keep their weight and health.
    /// `removed` has the removed backends of each new pool.
    pub fn reload(
        &mut self,
        old_config: &Settings,
        old_to_new: &PoolMap,
        removed: Vec<Vec<BackendConfig>>,
        is_unchecked: IsUnchecked<'_>,
    ) {
        let marks = standby::marks_before_reload(self, old_config);
        let new_config = self.config;
        if new_config.pools != old_config.pools {
            self.replace_pools(old_config, is_unchecked);
        }

        for (pool, removed) in self.pools.iter_mut().zip(removed) {
            pool.set_removed(removed);
        }
        self.renumber_legs(old_config, old_to_new);

        self.clients.reload(new_config, self.slots, self.scheduler);
        standby::reload_standbys(self, &marks);
    }

    /// Creates the pools of the new configuration. Each inherits the state of its predecessor.
    fn replace_pools(&mut self, old_config: &Settings, is_unchecked: IsUnchecked<'_>) {
        let new_config = self.config;
        let new_pools = new_config.pools.iter().map(|pool| Pool::new(new_config, pool, self.index));
        let old_pools = std::mem::replace(self.pools, new_pools.collect());
        let new_to_old = PoolMap::new(&new_config.pools, &old_config.pools);

        for (index, (pool, config)) in self.pools.iter_mut().zip(&new_config.pools).enumerate() {
            let matched = new_to_old.get(index);
            if let Some(matched) = matched {
                let old_settings = &old_config.pools[matched.index];
                let old_pool = &old_pools[matched.index];
                pool.inherit(config, old_settings, old_pool, matched);
            } else {
                pool.stagger(config, self.index);
            }
            pool.withhold_new(matched, |backend| is_unchecked(index, backend));
            if let Some(matched) = matched {
                pool.start_slowly(&old_pools[matched.index], matched, self.now);
            }
        }
    }

    /// Translates each leg's pool and backend indices, and makes the backends count only these legs.
    pub fn renumber_legs(&mut self, old_config: &Settings, old_to_new: &PoolMap) {
        self.pools.iter_mut().for_each(Pool::forget_connections);
        standby::renumber_mirrors(self, old_to_new);

        for Slot { tcb, service } in self.slots.iter_mut() {
            let ServiceState::Relay(relay) = service else { continue };
            let Some(old_pool) = relay.pool().filter(|&pool| pool < old_config.pools.len()) else {
                continue;
            };

            let pool = old_to_new.get(old_pool);
            relay.set_pool(pool.map(|pool| pool.index));
            for backend in [&mut relay.attempt.first, &mut relay.own_backend] {
                *backend = pool.and_then(|pool| pool.backend(*backend)).unwrap_or(u16::MAX);
            }
            if !tcb.has(TcbFlags::ACTIVE) {
                relay.backend = relay.backend.and_then(|backend| pool?.backend(backend));
            }

            if relay.occupies_backend()
                && let Some(pool) = pool
                && let Some(counts) = self.pools[pool.index].backend(relay.own_backend)
            {
                counts.connections += 1;
            }
        }
    }
}
