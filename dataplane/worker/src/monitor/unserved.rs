//! Reports clients that a limit has refused, or that no backend has accepted. The main worker emits
//! one event for many clients, on behalf of all workers. The workers read the counters of their
//! shards and guards, so there is no per-packet cost.

use crossbeam::channel::{Receiver, Sender, bounded};
use engine::shard::Refusal;

use crate::events::{Event, Limit};
use crate::io::{Io, MAIN_WORKER};
use crate::nic::Nic;
use crate::replica::Replica;
use crate::replica::shards::Slot;

const POLL_INTERVAL_US: u64 = 200_000;
/// Minimum interval between two events with the same cause.
const EVENT_INTERVAL_US: u64 = 5_000_000;
/// An increase that does not fit into the channel is sent at a later poll.
const CHANNEL_CAPACITY: usize = 256;
/// Leaves room for other events in their channel.
const MAX_EVENTS_PER_POLL: usize = 32;

/// After reading this many counters, a poll leaves the remaining shards to the next one.
const COUNTERS_PER_POLL: usize = 16_384;

/// Per-worker state for counting refused clients.
pub(crate) struct Unserved {
    /// One entry for each cause, in the order of [`for_each_counter`].
    tallies: Vec<Tally>,
    /// The settings number and the number of shards for which `tallies` was built.
    basis: (u64, usize),
    /// Whether `tallies` has been counted completely since it was built.
    is_comparable: bool,
    /// The number of shards that the current count includes.
    counted: usize,
    to_main: Sender<Increase>,
    increases: Receiver<Increase>,
    next_poll_us: u64,
}

#[derive(Clone, Copy)]
enum Cause {
    NoBackend { pool: u16 },
    Limit { limit: Limit, index: u16 },
}

struct Tally {
    cause: Cause,
    /// The refused clients in this worker's shards.
    count: u64,
    /// The part of `count` that needs no further report to the main worker.
    handled: u64,
    /// On the main worker, the clients that all workers have refused since the last event.
    unreported: u64,
    next_event_us: u64,
}

struct Increase {
    settings: u64,
    tally: usize,
    clients: u64,
}

impl Unserved {
    /// Creates one instance per worker.
    pub fn shared(workers: usize) -> impl Iterator<Item = Unserved> {
        let (to_main, increases) = bounded(CHANNEL_CAPACITY);
        (0..workers).map(move |_| Unserved {
            tallies: Vec::new(),
            basis: (0, 0),
            is_comparable: false,
            counted: 0,
            to_main: to_main.clone(),
            increases: increases.clone(),
            next_poll_us: 0,
        })
    }

    /// Polls the shards for newly refused clients if the interval has elapsed. Only the active node
    /// reports them, because a backup's counters merely mirror the primary's.
    pub fn poll<N: Nic>(&mut self, now_us: u64, replica: &Replica<N>, io: &mut Io<N>) {
        let slots = &replica.stepper.shards.slots;
        let settings = replica.stepper.shards.known.current;
        let basis = (settings, slots.len());
        let is_due = now_us >= self.next_poll_us || basis != self.basis;
        // During a reload, the shards disagree on the indices of services and pools.
        if !is_due || slots.iter().any(|slot| slot.settings != settings) {
            return;
        }

        if std::mem::replace(&mut self.basis, basis) != basis {
            self.rebuild(slots);
        }
        if !self.count(slots) {
            return;
        }
        self.next_poll_us = now_us + POLL_INTERVAL_US;

        let is_comparable = std::mem::replace(&mut self.is_comparable, true);
        let serves = replica.stepper.ownership.serves();
        for (index, tally) in self.tallies.iter_mut().enumerate() {
            let clients = tally.count.saturating_sub(tally.handled);
            let increase = Increase { settings, tally: index, clients };
            let needs_report = serves && is_comparable && clients > 0;
            if !needs_report || self.to_main.try_send(increase).is_ok() {
                tally.handled = tally.count;
            }
        }

        if io.index == MAIN_WORKER {
            self.collect(settings);
            self.emit(now_us, replica.stepper.ownership.group, io);
        }
    }

    /// Allocates only for the first shard, and after a reload that adds services or pools.
    fn rebuild<F>(&mut self, slots: &[Slot<F>]) {
        self.tallies.clear();
        self.is_comparable = false;
        self.counted = 0;
        self.next_poll_us = 0;

        let Some(first) = slots.first() else { return };
        for_each_counter(first, |cause, _| {
            let tally = Tally { cause, count: 0, handled: 0, unreported: 0, next_event_us: 0 };
            self.tallies.push(tally);
        });
    }

    /// Adds the next shards to the tallies. Returns whether they include all shards.
    fn count<F>(&mut self, slots: &[Slot<F>]) -> bool {
        if self.counted == 0 {
            for tally in &mut self.tallies {
                tally.count = 0;
            }
        }

        let shards = COUNTERS_PER_POLL.div_ceil(self.tallies.len().max(1));
        for slot in slots.iter().skip(self.counted).take(shards) {
            let mut tallies = self.tallies.iter_mut();
            for_each_counter(slot, |_, count| {
                if let Some(tally) = tallies.next() {
                    tally.count += count;
                }
            });
        }

        let is_complete = self.counted + shards >= slots.len();
        self.counted = if is_complete { 0 } else { self.counted + shards };
        is_complete
    }

    fn collect(&mut self, settings: u64) {
        for increase in self.increases.try_iter().take(CHANNEL_CAPACITY) {
            if increase.settings == settings
                && let Some(tally) = self.tallies.get_mut(increase.tally)
            {
                tally.unreported += increase.clients;
            }
        }
    }

    fn emit<N: Nic>(&mut self, now_us: u64, group: u8, io: &mut Io<N>) {
        let is_due = |tally: &&mut Tally| tally.unreported > 0 && now_us >= tally.next_event_us;
        for tally in self.tallies.iter_mut().filter(is_due).take(MAX_EVENTS_PER_POLL) {
            tally.next_event_us = now_us + EVENT_INTERVAL_US;
            let clients = std::mem::take(&mut tally.unreported);
            let event = match tally.cause {
                Cause::NoBackend { pool } => Event::NoBackend { pool, clients },
                Cause::Limit { limit, index } => Event::LimitReached { limit, index, clients },
            };
            io.events.emit_for_group(group, now_us, event);
        }
    }
}

/// Visits a shard's counters of refused clients. Pools come last, because only some shards may
/// have retired ones.
fn for_each_counter<F>(slot: &Slot<F>, mut visit: impl FnMut(Cause, u64)) {
    let services = slot.guard.refusals().zip(slot.shard.services());
    for (index, (mut refusals, usage)) in (0..=u16::MAX).zip(services) {
        let cause = |limit| Cause::Limit { limit, index };
        refusals.add(&usage.refused);
        for (refusal, (_, count)) in Refusal::ALL.into_iter().zip(refusals.iter()) {
            visit(cause(Limit::Admission(refusal)), count);
        }

        let evictions = slot.shard.evictions(index);
        visit(cause(Limit::Backlog), evictions.backlog);
        visit(cause(Limit::TlsHandshakes), evictions.tls_overload);
    }

    for (index, counts) in (0..=u16::MAX).zip(slot.shard.pools().counts()) {
        visit(Cause::NoBackend { pool: index }, counts.no_backend);
        visit(Cause::Limit { limit: Limit::SourcePorts, index }, counts.no_port);
        visit(Cause::Limit { limit: Limit::Queue, index }, counts.queue_timeouts);
    }
}
