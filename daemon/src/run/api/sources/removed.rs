//! Backends that a reload has removed, but that still have connections. The configuration no longer
//! has them, so their names come from the shards.

use std::collections::BTreeMap;

use admin::{BackendCommand, BackendStatus, PoolStatus};
use worker::query::{RemovedSummary, Summary};

use super::address;

fn all(summaries: &[Summary]) -> impl Iterator<Item = &RemovedSummary> {
    summaries.iter().flat_map(|summary| &summary.shards).flat_map(|shard| &shard.removed)
}

/// Returns each shard's entries for the backend of a command. The address can stand for the name,
/// which the backend's successor may have too.
pub fn matching<'a>(
    summaries: &'a [Summary],
    command: &'a BackendCommand,
) -> impl Iterator<Item = &'a RemovedSummary> {
    all(summaries).filter(|RemovedSummary { pool, config, .. }| {
        *pool == command.pool
            && (config.name == command.backend || address(config) == command.backend)
    })
}

/// Appends the removed backends to their pools, and the removed pools to `pools`.
pub fn add_to(pools: &mut Vec<PoolStatus>, summaries: &[Summary]) {
    let mut by_pool: BTreeMap<&str, BTreeMap<_, BackendStatus>> = BTreeMap::new();
    for removed in all(summaries).filter(|removed| removed.connections > 0) {
        let config = &removed.config;
        let backends = by_pool.entry(&removed.pool).or_default();
        let sum =
            backends.entry((&config.name, address(config))).or_insert_with(|| BackendStatus {
                name: config.name.clone(),
                address: address(config),
                backup: config.backup,
                removed: true,
                ..BackendStatus::default()
            });
        sum.connections += u64::from(removed.connections);
    }

    for pool in pools.iter_mut() {
        pool.backends.extend(by_pool.remove(&*pool.name).unwrap_or_default().into_values());
    }
    for (name, backends) in by_pool {
        let backends = backends.into_values().collect();
        pools.push(PoolStatus { name: name.into(), backends, ..PoolStatus::default() });
    }
}
