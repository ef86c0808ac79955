//! Tracks the backends that have missed writes.
//!
//! Each shard marks a backend as soon as one of its own connections continues without it. The node copies the mark to
//! the other shards with logged commands. Marks and their removals are numbered, so that the latest one wins in any
//! order of arrival.

use super::ReplayCause;
use crate::config::Config;
use crate::egress::Egress;
use crate::renumbering::PoolMap;
use crate::service::relay::{Relay, Why};
use crate::shard::Shard;
use crate::shard::replay::transfer::is_closed;
use crate::tcp::tcb::TcbFlags;
use crate::time::Instant;

/// Whether a backend has missed writes, and why. A later value compares as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Staleness {
    /// The number of changes so far, which is odd if the backend is stale, above one byte for the cause.
    bits: u32,
}

impl Staleness {
    #[must_use]
    pub fn from_bits(bits: u32) -> Staleness {
        Staleness { bits }
    }

    #[must_use]
    pub fn bits(self) -> u32 {
        self.bits
    }

    #[must_use]
    pub fn is_stale(self) -> bool {
        self.bits >> 8 & 1 == 1
    }

    /// Returns why the backend is stale, or `None` if it is not.
    #[must_use]
    pub fn cause(self) -> Option<ReplayCause> {
        let cause = ReplayCause::ALL.get(usize::from(self.bits as u8)).copied();
        self.is_stale().then(|| cause.unwrap_or(ReplayCause::MissedWrite))
    }

    /// Returns the value after an operator has enabled the backend.
    #[must_use]
    pub fn cleared(self) -> Staleness {
        if self.is_stale() { self.next(0) } else { self }
    }

    fn marked(self, cause: ReplayCause) -> Staleness {
        if self.is_stale() { self } else { self.next(cause as u8) }
    }

    fn next(self, cause: u8) -> Staleness {
        Staleness { bits: (self.bits | 0xff).saturating_add(1 + u32::from(cause)) }
    }
}

impl Shard {
    /// Returns the staleness of a pool's backends in configuration order.
    pub fn staleness(&self, pool: u16) -> impl Iterator<Item = Staleness> {
        self.pools.get(usize::from(pool)).into_iter().flat_map(|pool| pool.staleness())
    }

    /// Adopts a backend's staleness from another shard or an operator, unless this shard has a later value. Replicated
    /// like a [`step`](Self::step).
    pub fn raise_staleness<E: Egress>(
        &mut self,
        now: Instant,
        (pool, backend): (u16, u16),
        staleness: Staleness,
        egress: &mut E,
    ) {
        self.now = self.now.max(now);
        if self.is_stateful(pool.into()) {
            self.update_staleness(pool.into(), backend, |own| own.max(staleness));
        }
        let mut budget = self.config.max_packets_per_step;
        self.send_all(egress, &mut budget);
    }

    /// Returns whether a pool has a standby and backends that keep state.
    pub(in crate::shard) fn is_stateful(&self, pool: usize) -> bool {
        self.standby_options(pool).is_some_and(|options| !options.is_stateless)
    }

    /// Returns whether a backend is stale, or has been removed from a stateful pool by a reload.
    pub(super) fn is_stale(&self, pool: usize, backend: u16) -> bool {
        let staleness = self.staleness(pool as u16).nth(backend.into());
        staleness.map_or_else(|| self.is_stateful(pool), Staleness::is_stale)
    }

    /// Marks a backend as stale. The last backend that is up to date is never marked, so that a failure of both
    /// connections of one client does not stop the pool.
    pub(super) fn mark_stale(&mut self, pool: usize, backend: u16, cause: ReplayCause) {
        let is_current = |(index, own): (u16, Staleness)| index != backend && !own.is_stale();
        if self.is_stateful(pool) && (0..).zip(self.staleness(pool as u16)).any(is_current) {
            self.update_staleness(pool, backend, |own| own.marked(cause));
        }
    }

    /// Marks a standby that has ended or stalled without producing all the output that a client received. It may lack
    /// a write whose success was reported, so it is marked even if it is the last backend.
    pub(super) fn mark_behind(&mut self, pool: usize, backend: u16, cause: ReplayCause) {
        if self.is_stateful(pool) {
            self.update_staleness(pool, backend, |own| own.marked(cause));
        }
    }

    fn update_staleness(
        &mut self,
        pool: usize,
        backend: u16,
        new: impl Fn(Staleness) -> Staleness,
    ) {
        let own = self.pools.get_mut(pool).and_then(|pool| pool.staleness_mut(backend));
        let Some(own) = own.filter(|own| new(**own) != **own) else { return };
        *own = new(*own);
        self.shared.digest.fold(own.bits.into());
        self.wake_standbys();
        self.wake_first(pool);
    }

    /// Handles a client of a stateful pool that has only one backend. Its data makes the other backends stale. If its
    /// own backend is stale, the client is reset.
    pub(super) fn guard_unprotected(&mut self, client: u32) {
        if self.replays.standbys.protection(client).is_none_or(super::Protection::is_protected) {
            return;
        }
        let Some(leg) = self.slots.relay(client).and_then(Relay::other) else { return };
        let Some((pool, own)) = self.backend_of(client, leg) else { return };
        if self.is_stale(pool, own) {
            self.slots.set_end_reason(client, Why::Ordered);
            if !self.slots.tcb(leg).is_none_or(is_closed) {
                self.abort(leg);
            }
            return;
        }
        // A client's remaining data is moved even to a leg that is still connecting.
        let is_open = self.slots.has(leg, TcbFlags::ACCEPTED);
        let writes = self
            .slots
            .tcb(client)
            .is_some_and(|tcb| !tcb.recv.is_empty() && (is_open || is_closed(tcb)));
        if writes && self.is_stateful(pool) {
            let others = (0..self.staleness(pool as u16).count() as u16).filter(|it| *it != own);
            others.for_each(|other| self.mark_stale(pool, other, ReplayCause::MissedWrite));
        }
    }

    /// Marks the backend of a leg that has failed before it could deliver the last data of a client that has ended.
    pub(super) fn guard_drained(&mut self, id: u32) {
        let Some((tcb, relay)) = self.slots.leg(id) else { return };
        if tcb.has(TcbFlags::ACTIVE)
            && is_closed(tcb)
            && let Some((pool, backend)) = relay.pool().zip(relay.backend.take())
            && !tcb.send.is_empty()
        {
            self.mark_stale(pool, backend, ReplayCause::MissedWrite);
        }
    }

    /// Updates the standby state after a reload. A backend that joins a stateful pool has missed all earlier writes.
    pub(in crate::shard) fn reload_standbys(&mut self, old: &Config) {
        let new_to_old = PoolMap::new(&self.config.pools, &old.pools);
        for index in 0..self.pools.len() {
            let (is_stateful, count) =
                (self.is_stateful(index), self.config.pools[index].backends.len() as u16);
            let is_kept =
                |backend| new_to_old.get(index).is_some_and(|pool| pool.backend(backend).is_some());
            let has_data = self.pools[index].counts.opened > 0 && (0..count).any(is_kept);
            for backend in 0..count {
                let Some(own) = self.pools[index].staleness_mut(backend) else { continue };
                if !is_stateful {
                    *own = Staleness::default();
                } else if has_data && !is_kept(backend) {
                    *own = own.marked(ReplayCause::MissedWrite);
                }
            }
        }
        self.recount_standbys();
        self.adopt_relays();
        self.wake_standbys();
    }
}
