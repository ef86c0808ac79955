//! The changes that prepare a shard for a new role, and are not logged. They are allowed only while no backup follows
//! the shard, so that a backup gets their effects with its snapshot, or else every replica must make them.

use super::Shard;
use crate::hash::halves_of;
use crate::relay::port_stride;
use crate::time::Instant;

impl Shard {
    /// Makes connection limits, rates and least connections apply to the whole group instead of this shard.
    ///
    /// All replicas must agree. Call this on a new or restored shard. From then on, the
    /// shard must either have [joined a ledger](super::Membership::join_ledger), or be given the
    /// [decisions](super::Input::Decisions) of one that has.
    pub fn share_limits(&mut self) {
        self.group.enable();
        self.group.share_pools(&self.config, &mut self.pools);
    }

    /// Moves the next source ports away from those that an earlier primary has probably used. Different numbers of
    /// `strides` lead to distant ports.
    pub fn skip_ports(&mut self, strides: u16) {
        let ports = halves_of(self.index, self.config.shards).count;
        let skip = port_stride(ports) * u32::from(strides) % ports;

        for (pool, config) in self.pools.iter_mut().zip(&self.config.pools) {
            for backend in 0..config.backends.len() as u16 {
                pool.next_port(backend, ports, skip);
            }
        }
    }

    /// Records that this node took over from a failed primary at `now`. Does not advance shard time. A switchover is
    /// lossless and does not need this call.
    pub fn take_over(&mut self, now: Instant) {
        self.shared.took_over_at = Some(self.now.max(now));
    }

    /// Records that shard time has skipped `pause_us` at `now`, for the durations in the connection log.
    pub fn record_pause(&mut self, now: Instant, pause_us: u64) {
        self.log.pauses.add(self.now.max(now), pause_us);
    }
}
