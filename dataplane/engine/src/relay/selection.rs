//! The selection of a backend, which relayed and forwarded clients share.

use crate::addr::Addr;
use crate::group::{Priority, StickyRequest, view};
use crate::pool::{Choice, Pool, Selection};
use crate::relay::RelayContext;
use crate::relay::replay::standby;
use crate::settings::Settings;
use crate::sticky::{Affinity, Holder};
use crate::time::Instant;

/// The most backends whose source ports are searched in place of the selected backend's.
const MAX_SUBSTITUTES: usize = 16;

/// A client that needs a backend.
pub(crate) struct Applicant {
    pub connection: Holder,
    pub pool: usize,
    pub addr: Addr,
    pub last_backend: Option<u16>,
    pub priority: Priority,
    /// Whether the client needs both backends of a stateful standby pool.
    pub is_stateful: bool,
}

impl Applicant {
    #[inline]
    fn choose(
        &self,
        backends: &mut Pool,
        selection: Selection,
        config: &Settings,
        now: Instant,
    ) -> Choice {
        match selection {
            Selection::NewRound if self.is_stateful => backends.choose_active(),
            Selection::NewRound => backends.stay_with(self.last_backend).unwrap_or_else(|| {
                backends.choose(&config.pools[self.pool], &config.isn_key, self.addr, now)
            }),
            // Both backends have been tried at once, and they must keep their roles.
            Selection::NextInRound(..) if self.is_stateful => Choice::Unavailable,
            Selection::NextInRound(attempt, rules) => backends.next_in_round(attempt, rules),
            Selection::Only(backend) => backends.takes(backend).then_some(backend).into(),
        }
    }

    /// Returns whether this try should go to the backend that a sticky client is `assigned` to.
    fn prefers(&self, assigned: u16, backends: &Pool, selection: Selection) -> bool {
        match selection {
            Selection::NewRound => !self.is_stateful,
            // Another connection of the client has failed too, and has already moved it.
            Selection::NextInRound(attempt, rules) => {
                assigned != attempt.first
                    && Some(assigned) != self.last_backend
                    && backends.next_in_round(attempt, rules) != Choice::Unavailable
            }
            Selection::Only(_) => false,
        }
    }
}

impl RelayContext<'_> {
    #[inline]
    pub fn select_for(&mut self, client: &Applicant, selection: Selection) -> Choice {
        if let Some(entry) = self.group.hold_client(client.connection, client.pool, client.addr) {
            return self.select_sticky(client, entry, selection);
        }

        let config = self.config;
        let now = self.now;
        self.select_backend(client.pool, client.priority, |backends| {
            client.choose(backends, selection, config, now)
        })
    }

    #[inline(never)]
    fn select_sticky(&mut self, client: &Applicant, entry: u32, selection: Selection) -> Choice {
        let config = self.config;
        let now = self.now;
        let choose = |backends: &mut Pool, assigned: Option<Affinity>| {
            assigned
                .filter(|assigned| client.prefers(assigned.backend, backends, selection))
                .and_then(|assigned| backends.stick_to(assigned, now))
                .unwrap_or_else(|| client.choose(backends, selection, config, now))
        };

        self.charge_selection(client.pool);
        let shard = view!(self, self.clients.queues());
        let is_retry = matches!(selection, Selection::NextInRound(..));
        let request =
            StickyRequest { pool: client.pool, entry, priority: client.priority, is_retry };
        let choice = self.group.select_sticky(&shard, &mut self.shared.digest, request, choose);
        self.note_use_of_writer(client.pool, choice);
        choice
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
            let must_stay = standby::is_stateful(self, pool) || self.config.pools[pool].is_sticky();
            if skipped == MAX_SUBSTITUTES || must_stay {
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
        self.charge_selection(pool);
        if !self.group.is_shared(pool) {
            return self.pools.get_mut(pool).map_or(Choice::Unavailable, &mut choose);
        }
        let shard = view!(self, self.clients.queues());
        let choice = self.group.select(&shard, &mut self.shared.digest, pool, priority, choose);
        self.note_use_of_writer(pool, choice);
        choice
    }

    #[inline]
    fn charge_selection(&mut self, pool: usize) {
        let backends = self.config.pools.get(pool).map_or(0, |config| config.backends.len());
        self.shared.work.charge(backends as u64 * 8 * crate::work::ENTRY);
    }

    #[inline]
    fn note_use_of_writer(&mut self, pool: usize, choice: Choice) {
        if choice.backend().is_some() {
            self.pools[pool].has_used_writer = self.pools[pool].writer.is_some();
        }
    }
}
