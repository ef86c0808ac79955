//! The primary's periodic work on the [statistics](engine::backend_stats) of real clients.

use engine::shard::{BackendChange, BackendUpdate};

use crate::nic::Nic;
use crate::replica::{Replica, Stepper};

/// Shares a backend's connection failures with this worker's shards. Without that, each shard would
/// have to fail its own clients before it avoided the backend.
#[derive(Debug, Default)]
pub(crate) struct Cooldowns {
    /// The settings number, and the count of failures in its table at the last scan.
    known: (u64, u64),
}

impl Cooldowns {
    pub fn poll<N: Nic>(&mut self, now_us: u64, replica: &mut Replica<N>) {
        let takes_commands = replica.takes_commands();
        let Stepper { config, shards, .. } = &mut replica.stepper;
        let stats = &config.checks.stats;
        let current = (shards.known.current, stats.failures());
        let (settings, failures) = std::mem::replace(&mut self.known, current);
        if !takes_commands || settings != current.0 || failures == current.1 {
            return;
        }

        let now = shards.time(now_us);
        for (pool, backend) in stats.failing_since(failures) {
            for slot in &mut shards.slots {
                // Half of the queue remains for the health checks and the operator.
                let has_room = slot.commands.len() < slot.commands.remaining_capacity();
                if has_room && slot.shard.pools().can_cool_down(pool, backend, now) {
                    let change = BackendChange::Failing;
                    slot.commands.push(BackendUpdate { pool, backend, change, ends: false });
                }
            }
        }
    }
}

const PASS_INTERVAL_US: u64 = 1_000_000;
const BATCH_INTERVAL_US: u64 = 10_000;
const SLOTS_PER_BATCH: u32 = 128;

/// Visits all relays in batches, so that those that stay open for days are measured too, at no cost per packet.
#[derive(Debug, Default)]
pub(crate) struct PathSampler {
    shard: usize,
    next_slot: u32,
    next_batch_us: u64,
    next_pass_us: u64,
    /// Whether a pass has ended since this node became the primary.
    has_baseline: bool,
}

impl PathSampler {
    pub fn poll<N: Nic>(&mut self, now_us: u64, stepper: &mut Stepper<N>) {
        if !stepper.ownership.in_service {
            *self = PathSampler::default();
            return;
        }
        if now_us < self.next_batch_us || stepper.config.shard.pools.is_empty() {
            return;
        }

        let mut budget = SLOTS_PER_BATCH;
        while let Some(slot) = stepper.shards.slots.get_mut(self.shard) {
            let ids = self.next_slot..self.next_slot + budget;
            budget -= slot.shard.sample_relays(ids.clone(), !self.has_baseline);
            if budget == 0 {
                self.next_slot = ids.end;
                self.next_batch_us = now_us + BATCH_INTERVAL_US;
                return;
            }
            (self.shard, self.next_slot) = (self.shard + 1, 0);
        }

        let next_batch_us = self.next_pass_us.max(now_us + BATCH_INTERVAL_US);
        let next_pass_us = next_batch_us + PASS_INTERVAL_US;
        *self = PathSampler { next_batch_us, next_pass_us, has_baseline: true, ..Self::default() };
    }
}
