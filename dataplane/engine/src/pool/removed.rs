//! Backends that a reload or DNS has removed from a pool while they had connections.
//!
//! They are numbered from [`FIRST_REMOVED`], so no selection finds them. Each change rebuilds the
//! list from the connections, which bounds its length. The indices therefore differ between shards.

use super::{BackendCounts, Pool};
use crate::retired::{restore_settings, save_settings};
use crate::settings::BackendConfig;
use crate::snapshot::{Reader, SnapshotError, Writer};

/// The index of a pool's first removed backend. No pool has this many configured ones.
pub(crate) const FIRST_REMOVED: u16 = 1 << 15;
/// The most removed backends of a pool. The last index stands for an unknown backend.
pub(crate) const MAX_REMOVED: usize = (u16::MAX - FIRST_REMOVED) as usize;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Removed {
    pub config: BackendConfig,
    /// Only `connections` is meaningful, because shards without a connection have lost their totals.
    pub counts: BackendCounts,
}

#[inline]
pub(crate) fn is_removed(backend: u16) -> bool {
    backend >= FIRST_REMOVED
}

impl Pool {
    /// Replaces the removed backends. The caller must count their connections.
    pub fn set_removed(&mut self, backends: Vec<BackendConfig>) {
        let uncounted = |config| Removed { config, counts: BackendCounts::default() };
        self.removed = backends.into_iter().map(uncounted).collect();
    }

    /// Returns the index and the number of connections of each backend, including the removed ones.
    pub fn connections(&self) -> impl Iterator<Item = (u16, u32)> {
        let removed = (FIRST_REMOVED..u16::MAX).zip(self.removed.iter().map(|entry| entry.counts));
        (0..).zip(self.backends()).chain(removed).map(|(index, counts)| (index, counts.connections))
    }

    pub fn removed_config(&self, backend: u16) -> Option<&BackendConfig> {
        Some(&self.removed.get(usize::from(backend.checked_sub(FIRST_REMOVED)?))?.config)
    }

    #[cold]
    pub(super) fn removed_counts(&mut self, backend: u16) -> Option<&mut BackendCounts> {
        Some(&mut self.removed.get_mut(usize::from(backend.checked_sub(FIRST_REMOVED)?))?.counts)
    }
}

pub(crate) fn save_removed(pools: &[Pool], out: &mut Writer<'_>) {
    for (index, pool) in pools.iter().enumerate().filter(|(_, pool)| !pool.removed.is_empty()) {
        let backends: Vec<_> = pool.removed.iter().map(|entry| &entry.config).collect();
        out.u16(index as u16);
        save_settings(&backends, out);
    }
}

pub(crate) fn restore_removed(
    pools: &mut [Pool],
    input: &mut Reader<'_>,
) -> Result<(), SnapshotError> {
    let what = "removed backends of a pool";
    while input.remaining() > 0 {
        let index = input.u16(what)?;
        let backends: Vec<BackendConfig> = restore_settings(input, what)?;
        let pool = pools.get_mut(usize::from(index)).filter(|_| backends.len() <= MAX_REMOVED);
        pool.ok_or_else(|| input.invalid(what, index.into()))?.set_removed(backends);
    }
    Ok(())
}
