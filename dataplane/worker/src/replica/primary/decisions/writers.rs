//! Restores and observes the single writers and the stale marks.

use std::net::SocketAddr;
use std::sync::Arc;

use contract::decisions::{Orders, PoolRecord, Writer, Writers};
use engine::addr::Endpoint;
use engine::pool::BackendCounts;
use engine::settings::{BackendConfig, PoolSettings};
use engine::shard::{
    BackendChange, BackendMark, BackendUpdate, Input, PoolUpdate, ReplayCause, Shard, Staleness,
};

use super::Decisions;
use crate::io::Io;
use crate::nic::Nic;
use crate::replica::stepper::{Now, Stepper};

pub(super) fn fixed_address(config: &BackendConfig) -> Option<SocketAddr> {
    config.host.is_empty().then(|| config.endpoint.into())
}

pub(super) fn address_of(config: &BackendConfig, counts: &BackendCounts) -> Option<SocketAddr> {
    // At most one of the two ports is set.
    Some(Endpoint::new(counts.addr?, config.endpoint.port | counts.port).into())
}

/// Returns each backend of a pool with its index and, once that is known, its address.
fn backends<'a>(
    shard: &'a Shard,
    index: u16,
    pool: &'a PoolSettings,
) -> impl Iterator<Item = (u16, &'a BackendConfig, Option<SocketAddr>)> {
    let all = (0..).zip(&pool.backends).zip(shard.pools().backends_of(index));
    all.map(|((backend, config), counts)| (backend, config, address_of(config, &counts)))
}

/// Returns the entry with the pool's name, or else that of a pool which had one of its backends and no longer exists.
fn entry_of<'a>(
    writers: &'a Writers,
    pools: &[PoolSettings],
    pool: &PoolSettings,
) -> Option<&'a PoolRecord> {
    writers.pools.get(&pool.name).or_else(|| {
        let (_, entry) = writers.pools.iter().find(|(name, entry)| {
            let mut addresses = pool.backends.iter().filter_map(fixed_address);
            addresses.any(|address| entry.backends.contains(&address))
                && pools.iter().all(|other| other.name != **name)
        })?;
        Some(entry)
    })
}

fn recorded_mark(writers: &Writers, address: Endpoint) -> Option<Staleness> {
    writers.marks.get(&address.into()).copied().map(Staleness::from_bits)
}

/// Returns the mark of a backend whose pool has just been taken from the record.
fn first_mark(
    own: BackendMark,
    pool: &PoolSettings,
    entry: Option<&PoolRecord>,
    writers: &Writers,
) -> Staleness {
    // As in a reload, a backend that joins another one has missed that backend's client data.
    let has_data = |other: &BackendConfig| {
        let writer = entry.and_then(|entry| entry.writer.as_ref());
        // A mark outlasts its pool, but the other backend's entry does not.
        let mark =
            recorded_mark(writers, other.endpoint).filter(|it| entry.is_some() || !it.is_stale());
        mark >= Some(Staleness::WRITTEN)
            || writer.is_some_and(|writer| writer.address == other.endpoint.into())
    };
    let joins = own.observed == Staleness::default()
        && pool.backends.iter().any(has_data)
        && !has_data(&pool.backends[usize::from(own.backend)]);

    match recorded_mark(writers, own.address) {
        // A remembered shard may have numbered its marks independently.
        Some(recorded) => {
            recorded.cause().map_or(recorded, |cause| own.observed.max(recorded).marked(cause))
        }
        None if joins => own.observed.marked(ReplayCause::MissedWrite),
        None => own.observed,
    }
}

impl Decisions {
    /// Holds or restores each pool that needs the record. Returns false if the log or the gate is full.
    pub(super) fn restore_writers<N: Nic>(
        &mut self,
        stepper: &mut Stepper<N>,
        orders: &Orders,
        now: Now,
        io: &mut Io<N>,
    ) -> bool {
        let (settings, writers) = (Arc::clone(&stepper.config.shard), &orders.record.writers);
        let recorded = || (0..).zip(&settings.pools).filter(|(_, pool)| pool.needs_record());
        let is_held = |pool| {
            !orders.is_current
                || entry_of(writers, &settings.pools, pool).is_some_and(|it| it.is_held)
        };

        let held =
            Vec::from_iter(recorded().filter(|(_, pool)| is_held(pool)).map(|(index, _)| index));
        if held != self.held {
            self.is_cold |= !held.is_empty();
            self.held = held;
            stepper.reclaim_writers(now.local_us);
        }

        for (pool, config) in recorded() {
            let is_new = !self.restored.contains(&config.name);
            for index in 0..stepper.shards.slots.len() {
                let is_done = is_held(config)
                    || self.restore_marks(stepper, (index, pool), is_new, writers, now, io)
                        && (!is_new
                            || self.restore_writer(stepper, (index, pool), writers, now, io));

                // Until this node's term is recorded, another node could start with an earlier record.
                let must_wait = (is_held(config) || is_new && self.is_cold)
                    && stepper.shards.slots[index].shard.pools().unrecorded().all(|it| it != pool);
                let input = Input::AwaitRecord { pool, keeps_writer: false };
                if !is_done || must_wait && !stepper.log_and_step(index, now, input, io) {
                    return false;
                }
            }
            if is_new && !is_held(config) {
                self.restored.insert(config.name.clone());
            }
        }
        true
    }

    fn restore_marks<N: Nic>(
        &self,
        stepper: &mut Stepper<N>,
        (index, pool): (usize, u16),
        is_new: bool,
        writers: &Writers,
        now: Now,
        io: &mut Io<N>,
    ) -> bool {
        let settings = Arc::clone(&stepper.config.shard);
        let config = &settings.pools[usize::from(pool)];
        let entry = entry_of(writers, &settings.pools, config);

        let marks =
            stepper.shards.slots[index].shard.pools().marks().filter(|own| own.pool == pool);
        for own in Vec::from_iter(marks) {
            let new = match is_new && self.is_cold {
                true => first_mark(own, config, entry, writers),
                false => recorded_mark(writers, own.address).unwrap_or_default(),
            };
            let input = Input::Staleness((pool, own.backend), new);
            if new > own.staleness && !stepper.log_and_step(index, now, input, io) {
                return false;
            }
        }
        true
    }

    fn restore_writer<N: Nic>(
        &self,
        stepper: &mut Stepper<N>,
        (index, pool): (usize, u16),
        writers: &Writers,
        now: Now,
        io: &mut Io<N>,
    ) -> bool {
        let settings = Arc::clone(&stepper.config.shard);
        let config = &settings.pools[usize::from(pool)];
        let entry =
            entry_of(writers, &settings.pools, config).filter(|_| config.has_single_writer());
        let Some(recorded) = entry.and_then(|entry| entry.writer.as_ref()) else { return true };

        let shard = &stepper.shards.slots[index].shard;
        let found = backends(shard, pool, config)
            .find(|(.., address)| *address == Some(recorded.address))
            .or_else(|| {
                backends(shard, pool, config).find(|(_, own, _)| own.name == recorded.backend)
            });
        let Some((backend, backend_config, address)) = found else { return true };
        let writer = Endpoint::from(address.unwrap_or(recorded.address));
        let is_writer = shard.pools().writer_address(pool) == Some(writer);

        // Otherwise the backend whose name is resolved first would replace the writer.
        if address.is_none() {
            let port = if backend_config.endpoint.port == 0 { writer.port } else { 0 };
            let change = BackendChange::Address(Endpoint { port, ..writer });
            let update = BackendUpdate { pool, backend, change, ends: false };
            if !stepper.log_and_step(index, now, Input::Command(&update), io) {
                return false;
            }
        }

        // The previous primary's shards know whether it has used the writer.
        if is_writer && !self.is_cold {
            return true;
        }
        let input = Input::AwaitRecord { pool, keeps_writer: true };
        (is_writer || stepper.update_pool(index, now, PoolUpdate::new(pool, Some(writer)), io))
            && stepper.log_and_step(index, now, input, io)
    }

    pub(super) fn has_unrecorded_mark<N: Nic>(&self, stepper: &Stepper<N>) -> bool {
        let Some(orders) = &self.orders else { return false };
        self.observed_marks(stepper)
            .any(|(address, latest)| recorded_mark(&orders.record.writers, address) < Some(latest))
    }

    /// Returns the latest mark in any shard for each backend of the pools that are not held.
    fn observed_marks<N: Nic>(
        &self,
        stepper: &Stepper<N>,
    ) -> impl Iterator<Item = (Endpoint, Staleness)> {
        let in_first = stepper.marks_of(0).filter(|(own, _)| !self.held.contains(&own.pool));
        let in_first = in_first.map(|(own, node)| (own.address, own.observed.max(node.live())));

        // A removed pool exists only in the shards that have its connections.
        let all =
            stepper.config.checks.marks().iter().map(|(address, node)| (*address, node.live()));
        let removed = all.filter(|(address, latest)| {
            latest.is_stale() && stepper.marks_of(0).all(|(own, _)| own.address != *address)
        });
        in_first.chain(removed)
    }

    /// Returns what the record should be. `choice` is a backend that ends the hold of its pool.
    pub(super) fn observe_writers<N: Nic>(
        &self,
        stepper: &Stepper<N>,
        recorded: &Writers,
        choice: Option<(u16, u16)>,
    ) -> Writers {
        let Some(shard) = stepper.shards.slots.first().map(|slot| &slot.shard) else {
            return recorded.clone();
        };
        let (pools, mut new) = (&stepper.config.shard.pools, Writers::default());

        for (index, pool) in (0..).zip(pools).filter(|(_, pool)| pool.needs_record()) {
            let chosen = choice.filter(|(pool, _)| *pool == index).map(|(_, backend)| backend);
            let is_held = self.held.contains(&index) && chosen.is_none();
            let own = shard.pools().writer_address(index).map(SocketAddr::from);
            let previous = entry_of(recorded, pools, pool).and_then(|entry| entry.writer.clone());

            let writer = match backends(shard, index, pool).find(|(backend, _, address)| {
                chosen.map_or(*address == own, |chosen| chosen == *backend)
            }) {
                _ if is_held => previous,
                _ if !pool.has_single_writer() => None,
                Some((_, config, Some(address))) => {
                    Some(Writer { backend: config.name.clone(), address })
                }
                // The writer has lost its address, and has no successor yet.
                _ => own.map(|address| Writer {
                    backend: previous.map(|writer| writer.backend).unwrap_or_default(),
                    address,
                }),
            };
            let backends = pool.backends.iter().filter_map(fixed_address).collect();
            new.pools.insert(pool.name.clone(), PoolRecord { backends, writer, is_held });
        }

        // A removed backend is no longer known to be current, but stays stale.
        let is_kept = |address: &SocketAddr, bits: &mut u32| {
            Staleness::from_bits(*bits).is_stale()
                || stepper.marks_of(0).any(|(own, _)| own.address == (*address).into())
        };
        new.marks.clone_from(&recorded.marks);
        new.marks.retain(is_kept);
        for (address, latest) in self.observed_marks(stepper) {
            let bits = new.marks.entry(address.into()).or_default();
            *bits = latest.bits().max(*bits);
        }

        for (own, node) in stepper.marks_of(0) {
            let Some((_, chosen)) = choice.filter(|(pool, _)| *pool == own.pool) else { continue };
            let known = recorded_mark(recorded, own.address).unwrap_or_default();
            let latest = known.max(own.observed).max(node.live());
            let mark = match own.backend == chosen {
                true => latest.cleared(),
                false => latest.marked(ReplayCause::MissedWrite),
            };
            new.marks.insert(own.address.into(), mark.bits());
        }
        new
    }
}

impl<N: Nic> Stepper<N> {
    /// Returns whether the record has the writer and the stale marks of a pool in the shard at `index`.
    pub(super) fn is_recorded(&self, index: usize, pool: u16, writers: &Writers) -> bool {
        let config = self.config.shard.pools.get(usize::from(pool)).filter(|it| it.needs_record());
        let own = self.shards.slots[index].shard.pools().writer_address(pool).map(SocketAddr::from);
        let has_writer = config.is_none_or(|config| {
            let entry = writers.pools.get(&config.name);
            entry.is_some_and(|entry| entry.writer.as_ref().map(|writer| writer.address) == own)
        });

        let mut stale =
            self.marks_of(index).filter(|(own, _)| own.pool == pool && own.staleness.is_stale());
        has_writer
            && stale.all(|(own, _)| recorded_mark(writers, own.address) >= Some(own.staleness))
    }
}
