//! Copies the marks of stale backends between all shards of a node.
//!
//! Every worker publishes its shards' marks in the node's [`Findings`](crate::checks::Findings), in any role. A primary
//! logs a command for each shard that lacks one. Marks therefore also reach other groups, through the copies of this
//! group's shards on their primaries. Only a primary acts on refused health checks.

use engine::shard::{BackendMark, Input, Staleness};

use crate::checks::Mark;
use crate::events::Event;
use crate::io::{Io, MAIN_WORKER};
use crate::nic::Nic;

use crate::replica::stepper::{Now, Stepper};
use crate::replica::{Replica, State};

/// Interval at which a worker compares its shards' marks with those of the node.
const SYNC_INTERVAL_US: u64 = 1_000;

#[derive(Debug, Default)]
pub(crate) struct MarkSync {
    next_us: u64,
    steps_at_publish: u64,
}

impl MarkSync {
    pub(super) fn make_due(&mut self) {
        self.next_us = 0;
    }

    /// Publishes the shards' marks if that is due. Returns whether it was. Checks do not mark the backends of `held` pools.
    #[inline]
    pub(in crate::replica) fn publish<N: Nic>(
        &mut self,
        stepper: &Stepper<N>,
        held: &[u16],
        now_us: u64,
        io: &mut Io<N>,
    ) -> bool {
        let is_due = now_us >= self.next_us;
        if is_due {
            self.next_us = now_us + SYNC_INTERVAL_US;
            self.steps_at_publish = io.counters.steps + io.counters.records_applied;
            stepper.publish_marks(held, now_us, io);
        }
        is_due
    }

    /// Logs the marks that the shards lack. After back-pressure, the next iteration continues.
    pub(super) fn adopt<N: Nic>(&mut self, stepper: &mut Stepper<N>, now: Now, io: &mut Io<N>) {
        for index in 0..stepper.shards.slots.len() {
            while let Some((backend, staleness)) = stepper.missing_mark(index) {
                if !stepper.log_and_step(index, now, Input::Staleness(backend, staleness), io) {
                    self.make_due();
                    break;
                }
            }
        }
    }
}

impl<N: Nic> Stepper<N> {
    /// Returns the marks of the shard at `index`, each with the node's mark for the same address.
    pub(super) fn marks_of(&self, index: usize) -> impl Iterator<Item = (BackendMark, &Mark)> {
        let marks =
            self.shards.slots.get(index).into_iter().flat_map(|slot| slot.shard.pools().marks());
        marks.filter_map(|own| Some((own, self.config.checks.mark(own.address)?)))
    }

    fn publish_marks(&self, held: &[u16], now_us: u64, io: &mut Io<N>) {
        let runs_checks = io.index == MAIN_WORKER && self.ownership.group == 0;
        let mut raise = |BackendMark { pool, backend, .. }, node: &Mark, new: Staleness| {
            let known = node.raise(new);
            if let Some(cause) = new.cause().filter(|_| new > known && !known.is_stale()) {
                io.events.emit(now_us, Event::BackendStale { pool, backend, cause });
            }
        };
        for (own, node) in (0..self.shards.slots.len()).flat_map(|index| self.marks_of(index)) {
            raise(own, node, own.observed);
        }
        let is_last = |own: BackendMark| {
            let mut others =
                self.marks_of(0).filter(|(it, _)| it.pool == own.pool && it.backend != own.backend);
            others.all(|(it, node)| it.staleness.max(node.live()).is_stale())
        };
        let serves = self.ownership.serves();
        for (own, node) in self.marks_of(0).filter(|_| runs_checks) {
            let checked = node.take_checks(now_us, || is_last(own));
            if serves && !held.contains(&own.pool) {
                raise(own, node, checked);
            }
        }
    }

    /// Returns a backend, by pool and index, for which the node has a later value than the shard at `index`.
    fn missing_mark(&self, index: usize) -> Option<((u16, u16), Staleness)> {
        self.marks_of(index).find_map(
            |(BackendMark { pool, backend, staleness: own, .. }, node)| {
                let latest = node.live();
                (latest > own).then_some(((pool, backend), latest))
            },
        )
    }
}

impl<N: Nic> Replica<N> {
    /// Returns when a blocked worker must run, because a step may have set a mark that is not published yet.
    pub fn staleness_deadline_us(&self, io: &Io<N>) -> Option<u64> {
        let has_stepped =
            io.counters.steps + io.counters.records_applied != self.marks.steps_at_publish;
        let publishes = self.stepper.ownership.serves() || self.state == State::Following;
        (has_stepped && publishes && self.stepper.marks_of(0).next().is_some())
            .then_some(self.marks.next_us)
    }

    /// Removes a backend's mark at an operator's request. Returns the value that all shards will reach, or `None` if
    /// this node is not active.
    pub fn clear_staleness(
        &self,
        now_us: u64,
        (pool, backend): (u16, u16),
        io: &mut Io<N>,
    ) -> Option<Staleness> {
        if !self.stepper.ownership.serves() || self.reload.is_due {
            return None;
        }
        self.stepper.publish_marks(self.decisions.held(), now_us, io);
        let found =
            self.stepper.marks_of(0).find(|(own, _)| (own.pool, own.backend) == (pool, backend));
        let Some((_, node)) = found else { return Some(Staleness::default()) };
        let cleared = node.live().cleared();
        node.raise(cleared);
        Some(cleared)
    }
}
