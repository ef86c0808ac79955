//! `when_up = "reset_backups"`: the connections to backup backends end when a regular backend becomes available, whether
//! through its health, an operator's command, DNS or a reload.

use std::collections::BTreeSet;

use engine::settings::PoolSettings;
use engine::shard::{BackendChange, BackendUpdate, Shard};

use crate::config::GroupConfig;
use crate::loaded_settings::LoadedSettings;
use crate::replica::shards::Slot;

/// Returns the command that resets the backups in favor of an available backend.
fn reset(pool: u16, backend: u16) -> BackendUpdate {
    BackendUpdate { pool, backend, change: BackendChange::Up, ends: true }
}

/// Returns the reset that must accompany `command`, if any.
pub(super) fn reset_for(
    command: &BackendUpdate,
    shard: &Shard,
    config: &GroupConfig,
) -> Option<BackendUpdate> {
    let BackendUpdate { pool, backend, .. } = *command;
    let check = config.checks.checks.iter().find(|check| check.pool == pool)?;
    let is_backup =
        config.shard.pools[usize::from(pool)].backends.get(usize::from(backend))?.backup;
    (check.resets_backups && !is_backup && shard.pools().makes_available(command))
        .then(|| reset(pool, backend))
}

fn available_regular(shard: &Shard, index: u16, pool: &PoolSettings) -> Option<u16> {
    let regular = (0..).zip(&pool.backends).filter(|(_, backend)| !backend.backup);
    regular.map(|(backend, _)| backend).find(|backend| shard.pools().is_available(index, *backend))
}

/// Returns the names of the pools in which no regular backend is available, if that matters to the `new` settings.
pub(in crate::replica) fn pools_on_backups(
    shard: &Shard,
    new: &LoadedSettings,
) -> BTreeSet<String> {
    if !new.checks.checks.iter().any(|check| check.resets_backups) {
        return BTreeSet::new();
    }

    let pools = (0..)
        .zip(shard.pools().configured())
        .filter(|(index, pool)| available_regular(shard, *index, pool).is_none());
    pools.map(|(_, pool)| pool.name.clone()).collect()
}

impl<F> Slot<F> {
    /// Queues a reset for each of the named pools to which a reload has given a regular backend.
    pub(in crate::replica) fn leave_backups(
        &mut self,
        names: &BTreeSet<String>,
        new: &LoadedSettings,
    ) {
        let checks = new
            .checks
            .checks
            .iter()
            .filter(|check| check.resets_backups && names.contains(&check.name));
        let resets = checks.filter_map(|check| {
            let pool = &new.config.pools[usize::from(check.pool)];
            Some(reset(check.pool, available_regular(&self.shard, check.pool, pool)?))
        });
        self.commands.extend(resets.take(self.commands.remaining_capacity()));
    }
}
