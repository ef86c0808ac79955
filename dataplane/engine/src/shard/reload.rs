//! A reload switches a shard to new services, pools, limits and files. It is logged like a step, so
//! all replicas apply it at the same point.
//!
//! Open connections keep their settings, in a [retired](crate::retired) service if necessary. Only `http` connections
//! move to the new service and files, and they do so between responses.

use std::sync::Arc;

use super::removed::UsedBackends;
use super::{NewSettings, Shard, Slot};
use crate::connections::{ServiceUse, connections};
use crate::content::Content;
use crate::egress::Egress;
use crate::group::view;
use crate::pool::{IsUnchecked, unchecked};
use crate::renumbering::{PoolMap, renamed_pools};
use crate::retired::{Needs, Plan};
use crate::settings::{CommitRule, ServiceKind, Settings, SettingsBuilder};
use crate::work;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReloadError {
    /// The new configuration changes something other than services, pools and limits.
    #[error("only services, pools and limits can change while connections are open")]
    Fixed,
    /// The new configuration starts or stops using the majority commit rule, which affects what nodes store.
    #[error(
        "cannot add the first service with commit = \"majority\" or remove the last one while connections are open"
    )]
    Majority,
}

impl Settings {
    /// Checks whether running shards can switch to `new`.
    ///
    /// # Errors
    /// Fails if `new` changes a setting that cannot be reloaded.
    pub fn may_become(&self, new: &Settings) -> Result<(), ReloadError> {
        let fixed_settings = |config: &Settings| SettingsBuilder {
            services: Vec::new(),
            pools: Vec::new(),
            sources: crate::settings::SourceLimits::default(),
            forbids_tls: false,
            vips: config.vips.clone(),
            tcp: config.tcp.clone(),
            ..config.values
        };
        if fixed_settings(self) != fixed_settings(new) {
            return Err(ReloadError::Fixed);
        }
        if self.uses_majority() == new.uses_majority() {
            Ok(())
        } else {
            Err(ReloadError::Majority)
        }
    }

    pub(super) fn uses_majority(&self) -> bool {
        self.services.iter().any(|service| service.commit == CommitRule::Majority)
    }
}

impl Shard {
    #[cold]
    pub(super) fn reload<E: Egress>(&mut self, new: NewSettings<'_>, egress: &mut E) {
        let NewSettings { config, content, .. } = new;
        let is_unchecked = &unchecked::reader(config, new.unchecked);
        self.awaits_settings = false;
        self.log.stats = None;
        let used = self.used_backends();

        // The rest of the reload matches pools by name.
        for (index, name) in renamed_pools(&self.config, &self.files, config) {
            Arc::make_mut(&mut self.config).values.pools[index].name = name.into();
            self.reelect_if_merged(index, &used);
        }
        let retired_pools = self.retired_pool_names();
        let _bindings = self.group.bind_successors(&self.config, config);
        let used_pools = used.iter().map(|&(pool, _)| pool);
        let Plan { config: new, files, numbers } =
            self.files.plan(&self.config, &self.needs(), used_pools, config, content);

        let changes_sources = config.sources != self.config.sources;
        if changes_sources {
            self.group.publish_sources(&self.usage, false);
        }
        let old = std::mem::replace(&mut self.config, new);
        self.files = files;
        self.reserve();
        self.renumber(&old, &numbers);
        self.relays().recount_proxied();
        if changes_sources {
            self.group.publish_sources(&self.usage, true);
        }

        self.reload_pools(&old, &used, is_unchecked);
        self.revive_pools(&retired_pools, is_unchecked);

        self.shared.tls.relist(|id| Some(self.slots.tcb(id)?.service));
        for id in 0..self.slots.all().len() as u32 {
            connections!(self).migrate_http(id);
        }
        self.send_all(egress, self.config.max_packets_per_step);
    }

    /// Estimates the [work](crate::work) of a reload to settings of the current size.
    #[must_use]
    pub fn reload_work(&self) -> u64 {
        let connections = self.slots.all().len() + self.forwarding.all().len();
        (self.config.entries() + connections) as u64 * work::RELOADED
    }

    /// Returns what the connections of each service may still use.
    fn needs(&self) -> Vec<Needs> {
        let mut all = vec![Needs::default(); self.config.services.len()];
        for (id, tcb) in self.slots.live() {
            let needs = &mut all[usize::from(tcb.service)];
            needs.connections += 1;
            self.relays.add_needs(&self.slots, self.pools.len(), id, needs);
        }
        for connection in self.forwarding.all().iter().flatten() {
            if let Some(needs) = all.get_mut(usize::from(connection.service)) {
                needs.has_forwarded = true;
                let has_pool = usize::from(connection.pool) < self.pools.len();
                if connection.half_open && has_pool {
                    needs.pools.insert(connection.pool);
                }
            }
        }
        all
    }

    /// Switches the pools, and everything that refers to them, from `old` to the current settings.
    fn reload_pools(&mut self, old: &Settings, used: &UsedBackends, is_unchecked: IsUnchecked<'_>) {
        let mut old_to_new = PoolMap::new(&old.pools, &self.config.pools);
        let removed = old_to_new.match_removed(&old.pools, &self.pools, &self.config.pools, used);
        self.relays().reload(old, &old_to_new, removed, is_unchecked);
        self.forwarding.renumber_backends(&old_to_new, &mut self.pools);
        self.group.reload_clients(&self.config, self.index, &old_to_new);
        self.group.share_pools(&self.config, &mut self.pools);
        self.group.reload(&view!(self, self.relays.queues()));
    }

    /// Returns the current configuration and files, which are needed to restore a snapshot of this shard.
    #[must_use]
    pub fn current_settings(&self) -> (Arc<Settings>, Arc<Content>) {
        (Arc::new(self.files.without_retired(&self.config)), Arc::clone(self.files.current()))
    }

    /// Updates the service index of every connection, and recomputes the usage counters.
    fn renumber(&mut self, old: &Settings, numbers: &[Option<u16>]) {
        let config = &*self.config;
        for Slot { tcb, .. } in self.slots.iter_mut() {
            tcb.service = numbers[usize::from(tcb.service)].unwrap_or(0);
        }
        self.forwarding.reload(numbers, config);
        self.usage.reload(old, config, self.forwarding.capacity(), &mut self.slots);
        self.forwarding.add_to_usage(&mut self.usage, config);
        let blocks = &mut self.shared.buffers.blocks;
        blocks.renumber_accounts(config.services.len(), |service| numbers[service]);
        blocks.adjust_accounts(config.block_limits());
    }

    /// Returns the retired services whose files this node lacks because it joined after the reload.
    pub fn services_without_files(&self) -> impl Iterator<Item = u16> {
        let kind = |number| &self.config.services[usize::from(number)].kind;
        self.files.missing().filter(move |&number| matches!(kind(number), ServiceKind::Http { .. }))
    }

    /// Returns the usage and buffer block count of each configured service, including its retired versions.
    pub fn usage_by_service(&self) -> impl Iterator<Item = (ServiceUse, u32)> {
        let usage = self.usage.services();
        let own = |service: usize| (usage[service].clone(), self.blocks_of(service));
        let mut totals: Vec<_> = self.files.configured().map(usize::from).map(own).collect();
        for (retired, successor) in self.files.successors() {
            let (total, blocks) = &mut totals[usize::from(successor)];
            total.connections += usage[retired].connections;
            total.half_open += usage[retired].half_open;
            *blocks += self.blocks_of(retired);
        }
        totals.into_iter()
    }

    #[must_use]
    pub fn has_retired_services(&self) -> bool {
        self.files.retired(self.files.configured().end).is_some()
    }

    /// Returns whether a reload has left connections on ports where no service is listening.
    #[must_use]
    pub fn keeps_ports(&self) -> bool {
        let mut used = vec![false; 1 << 16];
        self.slots.live().for_each(|(_, tcb)| used[usize::from(tcb.flow.local.port)] = true);
        let mut used = (0..=u16::MAX).zip(used).filter(|(_, is_used)| *is_used);
        self.has_retired_services() || used.any(|(port, _)| !self.config.may_be_ours(port))
    }
}
