//! Commands for backends.

use crate::addr::Endpoint;
use crate::connections::Slots;
use crate::pool::{BackendCounts, Pool};
use crate::relay::RelayContext;
use crate::relay::replay::standby;
use crate::service::relay::{EndReason, Mode, Relay};
use crate::tcp::tcb::TcbFlags;

/// A command that changes the state of a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackendUpdate {
    pub pool: u16,
    pub backend: u16,
    pub change: BackendChange,
    /// Whether to reset the backend's connections. With [`BackendChange::Up`], the connections of the pool's backup
    /// backends are reset instead. Clients covered by replay fail over to another backend.
    pub ends: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendChange {
    /// An operator set the backend's weight (0 to 256). A backend with weight 0 gets no new clients.
    Weight(u16),
    /// An operator disabled the backend. Unlike with weight 0, it also loses its connected sticky clients.
    Disabled,
    /// The backend passes its health checks and can receive clients.
    Up,
    /// The backend fails its health checks.
    Down,
    /// The backend's host name resolves to a new address, or to an unspecified one if it has none. The port is 0 unless an
    /// SRV record has provided it.
    Address(Endpoint),
    /// Clients of any shards have failed to connect repeatedly, so the backend enters a cooldown.
    Failing,
}

impl BackendUpdate {
    /// Returns whether this command terminates the connections to the given backend.
    pub(crate) fn terminates(&self, pools: &[Pool], pool: usize, backend: u16) -> bool {
        let own = pools.get(pool).filter(|_| self.ends && pool == usize::from(self.pool));
        own.is_some_and(|pool| match self.change {
            BackendChange::Up => backend != self.backend && pool.is_backup(backend),
            _ => backend == self.backend,
        })
    }
}

impl RelayContext<'_> {
    pub fn backend_changed(&mut self, command: &BackendUpdate) {
        let Some(pool) = self.pools.get_mut(usize::from(command.pool)) else { return };
        pool.change(command.backend, command.change, self.now);
        self.wake_first(command.pool.into());
        if command.change == BackendChange::Down
            && standby::standby_options(self, command.pool.into()).is_some()
        {
            standby::wake_standbys(self);
        }
        if command.ends {
            self.end_legs(|slots, pools, id| {
                let leg = slots.relay(id).filter(|leg| leg.occupies_backend());
                leg.is_some_and(|leg| {
                    leg.pool().is_some_and(|pool| command.terminates(pools, pool, leg.own_backend))
                })
            });
        }
    }

    /// Resets the backend legs that match `ends`. Their clients are reset too, unless they can fail over.
    pub fn end_legs(&mut self, ends: impl Fn(&Slots, &[Pool], u32) -> bool) {
        self.shared.work.charge(self.slots.all().len() as u64 * crate::work::ENTRY);
        for id in 0..self.slots.all().len() as u32 {
            if !ends(self.slots, self.pools, id) {
                continue;
            }
            // The client of a leg that is still connecting tries another backend.
            if let Some(client) = self.slots.relay(id).and_then(Relay::other)
                && self.slots.has(id, TcbFlags::ACCEPTED)
                && self.mode(client) == Mode::Plain
            {
                self.slots.set_end_reason(client, EndReason::BackendDisabled);
            }
            self.abort(id);
        }
    }

    /// Wakes the client at the head of the pool's queue, because a backend may now have capacity.
    pub fn wake_first(&mut self, pool: usize) {
        self.group.touch(pool);
        if let Some(first) = self.clients.first(pool) {
            self.enqueue(first);
        }
    }

    /// Wakes a queued client, and lets it bypass the queue until the next call.
    pub fn set_overtaker(&mut self, client: Option<u32>) {
        self.clients.overtaker = client;
        if let Some(client) = client {
            self.enqueue(client);
        }
    }

    /// Returns the counters of a relay's backend, given its two legs in either order.
    pub(super) fn counts_of(&mut self, leg: u32, other: u32) -> Option<&mut BackendCounts> {
        let (pool, backend) = self.slots.backend_of(leg, other)?;
        self.pools[pool].backend(backend)
    }
}
