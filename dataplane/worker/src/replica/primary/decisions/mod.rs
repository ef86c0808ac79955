//! Connects a primary's shards to the [record of decisions](contract::decisions).
//!
//! Before its first step, each worker *restores* the record in its shards. From then on, the shards lead: the main
//! worker *observes* their writers, marks and weights, and the control plane records them. Each worker *releases* a pool
//! that waits for the record once its orders are settled and agree with the shard.
//!
//! While the record may be outdated, the pools that depend on it are *held*, and the worker drops their clients' packets.

mod commands;
mod writers;

use std::collections::BTreeSet;
use std::sync::Arc;

use contract::decisions::{Command, Observation, Orders};
use engine::shard::Input;

use crate::io::{Io, MAIN_WORKER};
use crate::nic::Nic;
use crate::replica::Replica;
use crate::replica::stepper::{Now, Stepper};

pub use commands::command_for;

#[derive(Debug, Default)]
pub(crate) struct Decisions {
    /// `None` if the control plane keeps no record.
    pub orders: Option<Arc<Orders>>,
    /// The shards did not come from the previous primary, so they may be older than the record.
    is_cold: bool,
    /// The names of the pools that have been restored since this node started serving.
    restored: BTreeSet<String>,
    /// The commands that have been restored since then. The shards may have changed these weights again.
    applied: Vec<Command>,
    /// The indices of the held pools.
    held: Vec<u16>,
    /// The backend of a held pool that an operator has declared up to date, until that is observed.
    choice: Option<(u16, u16)>,
    is_restore_due: bool,
    is_release_due: bool,
    is_observation_due: bool,
}

impl Decisions {
    pub fn set_orders(&mut self, orders: Arc<Orders>) {
        self.orders = Some(orders);
        self.note_change();
    }

    /// Starts over for a node that starts serving.
    pub fn begin(&mut self, is_cold: bool) {
        let orders = self.orders.take();
        *self = Decisions { orders, is_cold, is_restore_due: true, ..Decisions::default() };
    }

    /// Records that the orders, or the shards' settings, weights, addresses or writers have changed.
    pub fn note_change(&mut self) {
        self.is_restore_due = true;
    }

    #[inline]
    pub fn is_due(&self) -> bool {
        self.is_restore_due || self.is_release_due
    }

    #[inline]
    pub fn held(&self) -> &[u16] {
        &self.held
    }

    /// Restores and releases what is due. Returns false if the shards must not be stepped until a later call succeeds.
    #[cold]
    pub(super) fn sync<N: Nic>(
        &mut self,
        stepper: &mut Stepper<N>,
        now: Now,
        io: &mut Io<N>,
    ) -> bool {
        if self.is_restore_due {
            if let Some(orders) = self.orders.clone()
                && !(self.restore_commands(stepper, &orders, now, io)
                    && self.restore_writers(stepper, &orders, now, io))
            {
                return false;
            }
            self.is_restore_due = false;
            self.is_observation_due = io.index == MAIN_WORKER;
        }

        self.is_release_due = !self.release_pools(stepper, now, io);
        true
    }

    /// Schedules the work that follows from marks, which a step can set at any time.
    pub(super) fn review_marks<N: Nic>(&mut self, stepper: &Stepper<N>, io: &Io<N>) {
        let is_releasable = |index: usize| {
            stepper.shards.slots[index].shard.pools().awaits_record()
                && self.next_recorded_pool(stepper, index).is_some()
        };
        self.is_release_due |= (0..stepper.shards.slots.len()).any(is_releasable);
        self.is_observation_due |= io.index == MAIN_WORKER && self.has_unrecorded_mark(stepper);
    }

    #[cold]
    pub fn take_observation<N: Nic>(&mut self, stepper: &Stepper<N>) -> Option<Observation> {
        self.is_observation_due = false;
        let choice = self.choice.take();
        let orders = self.orders.as_ref()?;

        let has_authority = orders.is_current || choice.is_some();
        let name = |pool: &u16| stepper.config.shard.pools[usize::from(*pool)].name.clone();
        Some(Observation {
            writers: has_authority
                .then(|| self.observe_writers(stepper, &orders.record.writers, choice)),
            commands: self.observe_commands(stepper, &orders.record.commands),
            held: self.held.iter().map(name).collect(),
        })
    }

    /// Returns false if the log or the gate is full.
    fn release_pools<N: Nic>(&self, stepper: &mut Stepper<N>, now: Now, io: &mut Io<N>) -> bool {
        for index in 0..stepper.shards.slots.len() {
            while let Some(pool) = self.next_recorded_pool(stepper, index) {
                if !stepper.log_and_step(index, now, Input::ConfirmRecord(pool), io) {
                    return false;
                }
            }
        }
        true
    }

    fn next_recorded_pool<N: Nic>(&self, stepper: &Stepper<N>, index: usize) -> Option<u16> {
        let Decisions { orders, held, .. } = self;
        stepper.shards.slots[index].shard.pools().unrecorded().find(|pool| {
            orders.as_ref().is_none_or(|orders| {
                orders.is_settled
                    && !held.contains(pool)
                    && stepper.is_recorded(index, *pool, &orders.record.writers)
            })
        })
    }
}

impl<N: Nic> Replica<N> {
    /// Returns whether there is an observation for the control plane. Only the main worker makes them.
    #[inline]
    pub fn has_observation(&self) -> bool {
        let Decisions { is_observation_due, is_restore_due, .. } = self.decisions;
        is_observation_due
            && !is_restore_due
            && !self.reload.is_due
            && self.stepper.ownership.in_service
    }

    /// Declares at an operator's request that a backend has the current data, if its pool is held. Returns false if this
    /// node is not active.
    pub fn choose_backend(&mut self, (pool, backend): (u16, u16)) -> bool {
        if !self.stepper.ownership.serves() || self.reload.is_due || self.decisions.is_restore_due {
            return false;
        }
        if self.decisions.held.contains(&pool) {
            self.decisions.choice = Some((pool, backend));
            self.decisions.is_observation_due = true;
        }
        true
    }
}
