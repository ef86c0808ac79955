//! The selection of a backend, which relayed and forwarded clients share.

use crate::addr::Addr;
use crate::group::{Priority, view};
use crate::pool::{Choice, Pool, Selection};
use crate::relay::RelayContext;

/// The most backends whose source ports are searched in place of the selected backend's.
const MAX_SUBSTITUTES: usize = 16;

/// A client that needs a backend.
pub(crate) struct Applicant {
    pub pool: usize,
    pub addr: Addr,
    pub last_backend: Option<u16>,
    pub priority: Priority,
    /// Whether the client needs both backends of a stateful standby pool.
    pub is_stateful: bool,
}

impl RelayContext<'_> {
    #[inline]
    pub fn select_for(&mut self, client: &Applicant, selection: Selection) -> Choice {
        let config = self.config;
        let now = self.now;
        self.select_backend(client.pool, client.priority, |backends| match selection {
            Selection::NewRound if client.is_stateful => backends.choose_active(),
            Selection::NewRound => backends.stay_with(client.last_backend).unwrap_or_else(|| {
                backends.choose(&config.pools[client.pool], &config.isn_key, client.addr, now)
            }),
            // Both backends have been tried at once, and they must keep their roles.
            Selection::NextInRound(..) if client.is_stateful => Choice::Unavailable,
            Selection::NextInRound(attempt, rules) => backends.next_in_round(attempt, rules),
            Selection::Only(backend) => backends.takes(backend).then_some(backend).into(),
        })
    }

    /// Calls `open` for the selected backend, and then for substitutes until one has a free source
    /// port. Returns that backend too. No backend has seen a SYN yet, so this uses up no retry.
    #[inline]
    pub fn open_or_substitute<T>(
        &mut self,
        pool: usize,
        selected: u16,
        mut open: impl FnMut(&mut Self, u16) -> Option<T>,
    ) -> Option<(u16, T)> {
        let mut backend = selected;
        let mut skipped = 0;
        loop {
            if let Some(opened) = open(self, backend) {
                return Some((backend, opened));
            }
            if skipped == MAX_SUBSTITUTES || self.shared.revision < 2 || self.is_stateful(pool) {
                return None;
            }

            let substitute = |backends: &mut Pool| backends.substitute_for(selected, skipped);
            backend = self.select_backend(pool, Priority::Immediate, substitute).backend()?;
            skipped += 1;
        }
    }

    /// Selects a backend with `choose`, through the group if the pool is shared.
    #[inline]
    pub fn select_backend(
        &mut self,
        pool: usize,
        priority: Priority,
        mut choose: impl FnMut(&mut Pool) -> Choice,
    ) -> Choice {
        let backends = self.config.pools.get(pool).map_or(0, |config| config.backends.len());
        self.shared.work.charge(backends as u64 * 8 * crate::work::ENTRY);
        if !self.group.is_shared(pool) {
            return self.pools.get_mut(pool).map_or(Choice::Unavailable, &mut choose);
        }
        let shard = view!(self, self.clients.queues());
        let choice = self.group.select(&shard, &mut self.shared.digest, pool, priority, choose);
        if choice.backend().is_some() {
            self.pools[pool].has_used_writer = self.pools[pool].writer.is_some();
        }
        choice
    }
}
