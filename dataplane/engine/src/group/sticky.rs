//! The decisions about [sticky](crate::sticky) clients. Each is followed in the log by the version of
//! the resulting assignment.

use std::sync::Arc;

use super::selection::{PoolUpdate, Priority, decode, encode};
use super::{Group, View};
use crate::addr::Addr;
use crate::digest::Digest;
use crate::ledger::Ledger;
use crate::pool::{Choice, Pool};
use crate::renumbering::PoolMap;
use crate::settings::{PoolSettings, Settings};
use crate::sticky::{Affinity, Holder, StickyTable};
use crate::tcp::Shared;
use crate::time::Instant;

/// How often a decision is repeated while other workers keep changing the client's assignment.
const ATTEMPTS: u32 = 8;
/// Logged instead of a version if a decision does not change the assignment.
const UNCHANGED: u32 = 0;
/// How far a shard's queue is searched for a client that may overtake the others.
const MAX_SEARCHED: usize = 256;

#[derive(Clone, Copy, Debug)]
pub(crate) struct StickyRequest {
    pub pool: usize,
    pub entry: u32,
    pub priority: Priority,
    /// Whether a try has just failed. That may be no fault of the client's backend, so the client
    /// [moves](Group::complete_detour) only once another one has accepted it.
    pub is_retry: bool,
}

fn with_version(choice: Choice, version: u32) -> [u16; 3] {
    [encode(choice), version as u16, (version >> 16) as u16]
}

fn version_of([_, low, high]: [u16; 3]) -> u32 {
    u32::from(high) << 16 | u32::from(low)
}

impl Group {
    pub fn share_clients(&mut self, config: &Settings, shard: u16, ledger: &Arc<Ledger>) {
        self.node_ledger = Some(Arc::clone(ledger));
        if let Some(table) = &mut self.sticky {
            table.share(config, shard, ledger);
        }
    }

    pub fn reload_clients(&mut self, config: &Settings, shard: u16, old_to_new: &PoolMap) {
        match &mut self.sticky {
            Some(table) if config.pools.iter().any(PoolSettings::is_sticky) => {
                table.reload(config, old_to_new);
            }
            _ => self.sticky = StickyTable::new(config),
        }
        if let Some(ledger) = self.node_ledger.take() {
            self.share_clients(config, shard, &ledger);
        }
    }

    /// Makes a connection hold its client's entry, and returns that. Returns `None` unless the pool is sticky.
    #[inline]
    pub fn hold_client(&mut self, holder: Holder, pool: usize, client: Addr) -> Option<u32> {
        self.sticky.as_mut().filter(|_| self.is_enabled)?.hold(holder, pool as u16, client)
    }

    /// Like [`hold_client`](Self::hold_client), for a connection that already has its backend.
    pub fn resume_hold(&mut self, holder: Holder, pool: usize, client: Addr) {
        if let Some((entry, table)) =
            self.hold_client(holder, pool, client).zip(self.sticky.as_mut())
        {
            table.note_connections(entry);
        }
    }

    #[inline]
    pub fn end_hold(
        &mut self,
        shared: &mut Shared,
        holder: Holder,
        is_established: bool,
        now: Instant,
    ) {
        if let Some(table) = &mut self.sticky {
            shared.counters.sticky_evictions +=
                u64::from(table.release(holder, is_established, now));
        }
    }

    /// Like [`select`](Self::select), for a sticky client. `choose` also gets the client's current
    /// backend, and its result becomes the new one.
    pub fn select_sticky(
        &mut self,
        shard: &View<'_>,
        digest: &mut Digest,
        request: StickyRequest,
        mut choose: impl FnMut(&mut Pool, Option<Affinity>) -> Choice,
    ) -> Choice {
        let StickyRequest { pool, entry, priority, is_retry } = request;
        self.publish_pools(shard);
        let Some(table) = &mut self.sticky else { return Choice::Unavailable };

        let decision = self.decisions.make(self.member.as_deref_mut(), digest, |member| {
            for _ in 0..ATTEMPTS {
                let seen = table.latest(entry);
                let affinity = table.affinity(entry, seen);
                let assigned = affinity.map(|affinity| affinity.backend);
                let choice =
                    member.select(shard, pool, priority, assigned, |view| choose(view, affinity));

                let is_detour = is_retry
                    && assigned != choice.backend()
                    && assigned.is_some_and(|own| shard.pools[pool].is_available(own));
                if is_detour || choice.backend().is_none() {
                    return with_version(choice, UNCHANGED);
                }
                if let Some(version) = table.assign(entry, seen, choice.backend()) {
                    return with_version(choice, version);
                }
                member.publish_touched(shard);
            }
            with_version(Choice::Full, UNCHANGED)
        });
        let Some(decision) = decision else { return Choice::Full };

        let choice = decode(decision[0], &shard.pools[pool]);
        if version_of(decision) != UNCHANGED {
            table.record(entry, choice.backend(), version_of(decision));
        }
        choice
    }

    /// Moves a client to the backend that has `accepted` its connection after the `first` one failed.
    #[inline]
    pub fn complete_detour(
        &mut self,
        digest: &mut Digest,
        holder: Holder,
        first: u16,
        accepted: u16,
    ) {
        if first != accepted
            && let Some(entry) = self.sticky.as_ref().and_then(|table| table.held_by(holder))
        {
            self.reassign(digest, entry, Some(accepted), |assigned| {
                assigned == Some(first) || assigned == Some(accepted)
            });
        }
    }

    pub fn expire_clients(&mut self, digest: &mut Digest, clients: &[(u16, Addr)]) {
        let Some(table) = &mut self.sticky else { return };
        for &(pool, client) in clients {
            if let Some(entry) = table.find(pool, client) {
                table.remove_if_idle(entry);
            }
        }
        digest.fold(table.len() as u64);
    }

    pub fn clear_clients(&mut self, digest: &mut Digest, clients: &[(u16, Addr)]) {
        for &(pool, client) in clients {
            self.clear_client(digest, pool, client);
        }
    }

    /// Removes a client's assignment for all shards, so that its next connection is balanced again.
    fn clear_client(&mut self, digest: &mut Digest, pool: u16, client: Addr) {
        let Some(entry) = self.sticky.as_ref().and_then(|table| table.find(pool, client)) else {
            return;
        };
        self.reassign(digest, entry, None, |_| true);
        if let Some(table) = &mut self.sticky {
            table.remove_if_idle(entry);
        }
    }

    /// Gives a client another backend or none, if its current one `applies`.
    #[cold]
    fn reassign(
        &mut self,
        digest: &mut Digest,
        entry: u32,
        backend: Option<u16>,
        applies: impl Fn(Option<u16>) -> bool,
    ) {
        let Some(table) = &mut self.sticky else { return };
        let decision = self.decisions.make(self.member.as_deref_mut(), digest, |_| {
            let version = (0..ATTEMPTS)
                .map(|_| table.latest(entry))
                .take_while(|&seen| applies(table.backend_of(entry, seen)))
                .find_map(|seen| table.assign(entry, seen, backend));
            with_version(backend.into(), version.unwrap_or(UNCHANGED))
        });

        if let Some(version) = decision.map(version_of).filter(|&version| version != UNCHANGED) {
            table.record(entry, backend, version);
        }
    }

    /// Returns an update for a queued client whose backend has capacity. A step must not call this.
    pub fn next_overtaker(&self, shard: &View<'_>) -> Option<PoolUpdate> {
        let table = self.sticky.as_ref()?;
        table.pools().find_map(|pool| {
            let backends = &shard.pools[usize::from(pool)];
            let has_room = |backend: u16| {
                let usage = self.backend_usage(shard.pools, pool.into(), backend);
                usage.is_some_and(|(used, max)| used < max)
            };
            let mut waiting =
                shard.queues[usize::from(pool)].ids(shard.slots).take(MAX_SEARCHED).peekable();
            waiting.peek()?;
            backends.rotation().find(|&backend| has_room(backend))?;

            let client = waiting.find(|&client| {
                let entry = table.held_by(Holder::Relayed(client));
                let assigned = entry.and_then(|entry| table.affinity(entry, table.latest(entry)));
                assigned.filter(|it| backends.keeps(*it)).is_none_or(|it| has_room(it.backend))
            })?;
            Some(PoolUpdate::overtaking(pool, client))
        })
    }
}
