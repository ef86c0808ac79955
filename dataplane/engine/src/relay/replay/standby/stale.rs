//! Stores which backends are stale. `missed` decides when a connection makes one stale.
//!
//! A mark belongs to the backend's address, so it applies in every stateful pool that lists the address. The node
//! copies a shard's marks to the other shards with logged commands. Marks and their removals are numbered, so that the
//! latest one wins in any order of arrival.

use std::collections::BTreeMap;

use super::ReplayCause;
use crate::addr::Endpoint;
use crate::pool::Pool;
use crate::relay::RelayContext;
use crate::relay::replay::standby::{adopt_relays, standby_options, wake_standbys};
use crate::settings::{PoolSettings, Settings};

/// Whether a backend has missed writes, and why. A later value compares as greater. The default is a backend that has
/// never been seen running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Staleness {
    /// The number of changes so far, which is odd if the backend is stale, above one byte for the cause. Before the
    /// first change, that byte records how the backend has been used.
    bits: u32,
}

/// A shard's record of one backend of a stateful pool.
#[derive(Clone, Copy, Debug)]
pub struct BackendMark {
    pub pool: u16,
    pub backend: u16,
    pub address: Endpoint,
    pub staleness: Staleness,
    /// `staleness`, raised by the shard's own traffic with the backend.
    pub observed: Staleness,
}

/// The pools before a reload, by name.
pub(in crate::relay) type OldMarks<'a> = BTreeMap<&'a str, OldPool>;

pub(in crate::relay) struct OldPool {
    marks: Vec<BackendMark>,
    was_stateful: bool,
}

impl Staleness {
    /// A current backend that has been seen running.
    pub const SEEN: Staleness = Staleness { bits: 1 };
    /// A current backend that has received client data.
    pub const WRITTEN: Staleness = Staleness { bits: 2 };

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
        let mut causes = ReplayCause::ALL.iter().copied().chain([ReplayCause::Refused]);
        let cause = causes.find(|cause| *cause as u8 == self.bits as u8);
        self.is_stale().then(|| cause.unwrap_or(ReplayCause::MissedWrite))
    }

    /// Returns the value after an operator has enabled the backend.
    #[must_use]
    pub fn cleared(self) -> Staleness {
        if self.is_stale() { self.next(0) } else { self }
    }

    /// Returns the value after the backend has refused a connection. A backend that has never been seen running has
    /// not started yet, and has no data to lose.
    #[must_use]
    pub fn refused(self) -> Staleness {
        if self < Staleness::SEEN { self } else { self.marked(ReplayCause::Refused) }
    }

    /// Returns the value after the backend has become stale.
    #[must_use]
    pub fn marked(self, cause: ReplayCause) -> Staleness {
        if self.is_stale() { self } else { self.next(cause as u8) }
    }

    fn next(self, cause: u8) -> Staleness {
        Staleness { bits: (self.bits | 0xff).saturating_add(1 + u32::from(cause)) }
    }
}

fn marks_of(index: usize, config: &PoolSettings, pool: &Pool) -> impl Iterator<Item = BackendMark> {
    let backends = (0..).zip(&config.backends).zip(pool.staleness().zip(pool.backends()));
    backends.map(move |((backend, config), (staleness, counts))| {
        let observed = staleness.max(match (counts.bytes_to, counts.bytes_from) {
            (0, 0) => Staleness::default(),
            (0, _) => Staleness::SEEN,
            _ => Staleness::WRITTEN,
        });
        BackendMark { pool: index as u16, backend, address: config.endpoint, staleness, observed }
    })
}

/// Returns the backends of a pool if it is stateful.
pub(crate) fn marks_in(
    config: &Settings,
    pools: &[Pool],
    pool: usize,
) -> impl Iterator<Item = BackendMark> {
    let own = config.pools.get(pool).zip(pools.get(pool));
    let own = own.filter(|(config, _)| config.is_stateful()).into_iter();
    own.flat_map(move |(config, own)| marks_of(pool, config, own))
}

impl RelayContext<'_> {
    /// Raises the staleness of a backend's address in every stateful pool.
    pub fn update_staleness(
        &mut self,
        pool: usize,
        backend: u16,
        new: impl Fn(Staleness) -> Staleness,
    ) {
        let Some(mark) = marks_in(self.config, self.pools, pool).nth(backend.into()) else {
            return;
        };
        let new = new(mark.observed);
        if new <= mark.staleness {
            return;
        }
        self.shared.digest.fold(new.bits.into());
        if new.is_stale() {
            wake_standbys(self);
        }
        for pool in 0..self.pools.len() {
            let is_older = |it: &BackendMark| it.address == mark.address && it.staleness < new;
            let same = marks_in(self.config, self.pools, pool).find(is_older);
            if let Some(own) = same.and_then(|it| self.pools[pool].staleness_mut(it.backend)) {
                *own = new;
                self.pools[pool].is_unrecorded |= new.is_stale() && self.group.is_enabled();
                self.wake_first(pool);
            }
        }
    }
}

/// Returns whether a pool has a standby and backends that keep state.
pub(in crate::relay) fn is_stateful(cx: &RelayContext<'_>, pool: usize) -> bool {
    standby_options(cx, pool).is_some_and(|options| !options.is_stateless)
}

/// Returns whether a backend is stale, or has been removed from a stateful pool by a reload.
pub(super) fn is_stale(cx: &RelayContext<'_>, pool: usize, backend: u16) -> bool {
    let staleness = cx.pools.get(pool).and_then(|pool| pool.staleness().nth(backend.into()));
    staleness.map_or_else(|| is_stateful(cx, pool), Staleness::is_stale)
}

/// Returns whether a pool has a current backend other than `backend`. Staleness is relative to such a backend, so
/// the last current one keeps serving like the backend of an ordinary pool.
fn has_other_current(cx: &RelayContext<'_>, pool: usize, backend: u16) -> bool {
    marks_in(cx.config, cx.pools, pool).any(|it| it.backend != backend && !it.staleness.is_stale())
}

pub(super) fn mark_stale(cx: &mut RelayContext<'_>, pool: usize, backend: u16, cause: ReplayCause) {
    if !is_stale(cx, pool, backend) && has_other_current(cx, pool, backend) {
        mark_behind(cx, pool, backend, cause);
    }
}

/// Marks the backends other than `own`.
pub(super) fn mark_others(cx: &mut RelayContext<'_>, pool: usize, own: u16, cause: ReplayCause) {
    let others =
        (0..marks_in(cx.config, cx.pools, pool).count() as u16).filter(|other| *other != own);
    others.for_each(|other| mark_stale(cx, pool, other, cause));
}

/// Marks both backends, which stops the pool until an operator has enabled one of them.
pub(super) fn mark_all(cx: &mut RelayContext<'_>, pool: usize, cause: ReplayCause) {
    for backend in 0..marks_in(cx.config, cx.pools, pool).count() as u16 {
        mark_behind(cx, pool, backend, cause);
    }
}

pub(super) fn mark_refusing(cx: &mut RelayContext<'_>, pool: usize, backend: u16) {
    if has_other_current(cx, pool, backend) {
        cx.update_staleness(pool, backend, Staleness::refused);
    }
}

/// Marks a backend even if it is the last current one, because it may lack a write that the other backend has
/// confirmed to a client.
pub(super) fn mark_behind(
    cx: &mut RelayContext<'_>,
    pool: usize,
    backend: u16,
    cause: ReplayCause,
) {
    cx.update_staleness(pool, backend, |own| own.marked(cause));
}

/// Collects the marks while the shard still has the pools of `old`.
pub(in crate::relay) fn marks_before_reload<'a>(
    cx: &RelayContext<'_>,
    old: &'a Settings,
) -> OldMarks<'a> {
    if !cx.config.pools.iter().any(PoolSettings::is_stateful) {
        return OldMarks::new();
    }

    let pools = old.pools.iter().zip(cx.pools.iter()).enumerate();
    // A retired pool may have the name of a renamed one, and must not replace it.
    pools
        .rev()
        .map(|(index, (config, pool))| {
            let marks = marks_of(index, config, pool).collect();
            (&*config.name, OldPool { marks, was_stateful: config.is_stateful() })
        })
        .collect()
}

/// Updates the standby state after a reload.
pub(in crate::relay) fn reload_standbys(cx: &mut RelayContext<'_>, old: &OldMarks<'_>) {
    let mut by_address = BTreeMap::new();
    for pool in old.values() {
        for mark in pool.marks.iter().filter(|it| it.staleness != Staleness::default()) {
            by_address.insert(mark.address, (mark.staleness, pool));
        }
    }
    for index in 0..cx.pools.len() {
        let (is_stateful, config) = (is_stateful(cx, index), &cx.config.pools[index]);
        let addresses = || config.backends.iter().map(|backend| backend.endpoint);
        let renamed = || addresses().find_map(|address| Some(by_address.get(&address)?.1));
        let before = old.get(&*config.name).or_else(renamed);
        let earlier = |address| before?.marks.iter().find(|it| it.address == address);
        let has_data = is_stateful
            && addresses().filter_map(earlier).any(|it| it.observed >= Staleness::WRITTEN);
        // Until a pool is stateful, each byte may reach only one backend. The one in use has the best copy.
        let pool = &cx.pools[index];
        let preferred = before.filter(|old| has_data && !old.was_stateful).and_then(|_| {
            let is_current = |it| !by_address.get(&it).is_some_and(|(mark, _)| mark.is_stale());
            let in_use = [pool.writer, pool.first_eligible(config)].into_iter().flatten();
            in_use.chain(addresses()).find(|&it| {
                addresses().any(|own| own == it) && earlier(it).is_some() && is_current(it)
            })
        });
        for (backend, address) in (0..).zip(addresses()) {
            let Some(own) = cx.pools[index].staleness_mut(backend) else { continue };
            let known = by_address.get(&address).filter(|_| is_stateful);
            *own = known.map(|(staleness, _)| *staleness).unwrap_or_default();
            // A backend that joins another one has missed that backend's client data.
            let joins = || earlier(address).is_none() || preferred.is_some_and(|it| it != address);
            if has_data && joins() {
                *own = own.marked(ReplayCause::MissedWrite);
                cx.pools[index].is_unrecorded |= cx.group.is_enabled();
            }
        }
    }
    cx.recount_standbys();
    adopt_relays(cx);
    wake_standbys(cx);
}
