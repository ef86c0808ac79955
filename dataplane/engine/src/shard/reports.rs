//! The primary's access to the connection log and the backends' statistics. No step depends on either.

use std::ops::Range;
use std::sync::Arc;

use super::Shard;
use crate::backend_stats::StatsTable;
use crate::connection_log::ConnectionRecord;

impl Shard {
    /// Sets the table to which this shard adds. It must match the shard's settings, so a reload removes it.
    pub fn set_stats(&mut self, stats: Option<Arc<StatsTable>>) {
        self.log.stats = stats;
    }

    /// Adds the round-trip times and new retransmissions of the relays in some slots to the
    /// statistics. Returns the number of slots in `ids` that exist. A baseline adds nothing.
    pub fn sample_relays(&mut self, ids: Range<u32>, is_baseline: bool) -> u32 {
        let ids = ids.start..ids.end.min(self.slots.all().len() as u32);
        let mut relays = self.relays();
        ids.clone().for_each(|id| relays.sample_path(id, is_baseline));
        ids.len() as u32
    }

    /// Reports the entries of the connection log since the last call. Returns the number that were dropped.
    #[inline]
    pub fn take_connection_log(&mut self, mut report: impl FnMut(ConnectionRecord)) -> u64 {
        if self.log.entries.is_empty() {
            return 0;
        }

        for &(mut record) in &self.log.entries {
            let removed = record.backend.and_then(|indices| self.pools().removed_backend(indices));
            if let Some(removed) = removed {
                record.label_removed(removed.pool_name, &removed.config.name);
            }
            report(record);
        }
        self.log.entries.clear();
        std::mem::take(&mut self.log.dropped)
    }
}
