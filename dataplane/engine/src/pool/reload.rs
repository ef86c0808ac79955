//! Carries a pool's state over to its next configuration.

use std::collections::BTreeMap;

use super::{Backend, BackendCounts, Pool};
use crate::addr::Addr;
use crate::renumbering::PoolMatch;
use crate::settings::PoolSettings;
use crate::time::Instant;

/// Returns whether a backend, given by the indices of its pool and itself, has yet to pass its health check.
pub(crate) type IsUnchecked<'a> = &'a dyn Fn(usize, usize) -> bool;

impl Pool {
    /// Inherits the state of `old`, the pool of the same name before a reload.
    /// `matched` maps this pool's backends to those of `old`.
    pub fn inherit(
        &mut self,
        config: &PoolSettings,
        old_config: &PoolSettings,
        old: &Pool,
        matched: &PoolMatch,
    ) {
        (self.counts, self.replay_causes) = (old.counts, old.replay_causes);
        (self.writer, self.has_used_writer) = (old.writer, old.has_used_writer);
        self.is_unrecorded = old.is_unrecorded;
        for ((index, backend), config) in (0..).zip(&mut self.backends).zip(&config.backends) {
            let Some(index) = matched.backend(index).map(usize::from) else { continue };
            let (old_config, old) = (&old_config.backends[index], &old.backends[index]);
            let weight =
                if config.weight == old_config.weight { old.counts.weight } else { config.weight };
            let counts = BackendCounts { weight, ..old.counts };
            let (backup, max_connections) = (backend.backup, backend.max_connections);
            *backend = Backend { backup, max_connections, counts, credit: 0, ..*old };
        }
        self.continue_from(config, old_config, old, matched);
    }

    /// Completes [`inherit`](Self::inherit) with the position in the rotation and the operator's commands.
    fn continue_from(
        &mut self,
        config: &PoolSettings,
        old_config: &PoolSettings,
        old: &Pool,
        matched: &PoolMatch,
    ) {
        let is_overridden = |index: &usize| {
            old.backends[*index].counts.weight != old_config.backends[*index].weight
        };
        let overridden = (0..old.backends.len()).filter(is_overridden);
        let by_name: BTreeMap<_, _> =
            overridden.map(|index| (&old_config.backends[index].name, index)).collect();
        let (mut credit_sum, mut share_sum, mut kept) = (0, 0, 0);
        for ((index, backend), config) in (0..).zip(&mut self.backends).zip(&config.backends) {
            let before = matched.backend(index).map(usize::from);
            // A backend that only moves to another address remains the same one for the operator.
            if let Some(index) = before.or(by_name.get(&config.name).copied()).filter(is_overridden)
                && let weight = old.backends[index].counts.weight
                && (weight == 0 || config.weight == old_config.backends[index].weight)
            {
                backend.counts.weight = weight;
            }
            backend.credit = before.map_or(0, |before| old.backends[before].credit);
            credit_sum += i64::from(backend.credit);
            share_sum += i64::from(backend.counts.weight) * 256;
            kept += i64::from(before.is_some());
        }
        // The credit of removed backends or of larger weights would otherwise send a long run of clients to one backend.
        for (index, backend) in (0..).zip(&mut self.backends) {
            if matched.backend(index).is_some() {
                let centered = i64::from(backend.credit) - credit_sum / kept;
                backend.credit = centered.clamp(-share_sum, share_sum) as i32;
            }
        }
    }

    /// Adopts the commands that `other`, the same pool in another shard, has received.
    pub fn agree_with(
        &mut self,
        config: &PoolSettings,
        other_config: &PoolSettings,
        other: &Pool,
        matched: &PoolMatch,
    ) {
        if config.has_single_writer() && other.writer.is_some() && self.writer != other.writer {
            self.writer = other.writer;
            self.has_used_writer = true;
        }

        for ((index, backend), config) in (0..).zip(&mut self.backends).zip(&config.backends) {
            let Some(index) = matched.backend(index).map(usize::from) else { continue };
            let BackendCounts { addr, port, weight, down, .. } = other.backends[index].counts;
            let configured = other_config.backends[index].weight;

            // As in a reload, a new configured weight replaces any command except a drain.
            let applies = weight != configured && (weight == 0 || config.weight == configured);
            let weight = if applies { weight } else { config.weight };
            backend.counts = BackendCounts { addr, port, weight, down, ..backend.counts };
        }
    }

    /// Returns whether the pool has a weight, a stale mark or a writer that a new one might not get.
    pub fn deviates_from(&self, config: &PoolSettings) -> bool {
        let has_other_writer = self.has_used_writer && self.writer != self.endpoint(config, 0);
        let mut backends = self.backends.iter().zip(&config.backends);

        self.writer.is_some() && has_other_writer
            || backends.any(|(backend, config)| {
                backend.counts.weight != config.weight || backend.staleness.is_stale()
            })
    }

    /// Discards the attempts, weights, health and resolved addresses that a retired pool has kept.
    pub fn revive(&mut self, config: &PoolSettings, is_unchecked: impl Fn(usize) -> bool) {
        for (index, (backend, config)) in self.backends.iter_mut().zip(&config.backends).enumerate()
        {
            backend.counts.opened = 0;
            backend.counts.failed = 0;
            backend.counts.port = 0;
            backend.counts.weight = config.weight;
            backend.counts.down = is_unchecked(index);
            backend.counts.addr = Some(config.endpoint.addr).filter(Addr::is_host);
        }
    }

    /// Begins the slow start of the backends that a reload has made available.
    pub fn start_slowly(&mut self, old: &Pool, matched: &PoolMatch, now: Instant) {
        for (index, backend) in (0..).zip(&mut self.backends) {
            let before = matched.backend(index).map(|index| &old.backends[usize::from(index)]);
            backend.start_slowly_after(before, now);
        }
    }

    /// Marks the new backends as down if they have not passed their check. `matched` is `None` for a new pool.
    pub fn withhold_new(
        &mut self,
        matched: Option<&PoolMatch>,
        is_unchecked: impl Fn(usize) -> bool,
    ) {
        for (index, backend) in (0..).zip(&mut self.backends) {
            if matched.and_then(|matched| matched.backend(index)).is_none() {
                backend.counts.down = is_unchecked(index.into());
            }
        }
    }
}
