//! Reports when a worker's input waits for long, or its buffers run low.

use crate::clock::NS_PER_US;
use crate::events::Event;
use crate::io::Io;
use crate::nic::Nic;
use crate::query::Shortages;
use crate::replica::Replica;

const POLL_INTERVAL_US: u64 = 250_000;
const EVENT_INTERVAL_US: u64 = 60_000_000;
/// Input also waits while a failed backup is detected, so only a wait that exceeds that by this much is an overload.
const LONG_WAIT_US: u64 = 200_000;
/// The status reports a shortage for this long after its end, so that a scrape does not miss it.
const REPORTED_US: u64 = 15_000_000;

#[derive(Default)]
pub(crate) struct OverloadWatch {
    next_poll_us: u64,
    input: Shortage,
    buffers: Shortage,
    evictions: Throttle,
    /// The number of silent connections that the shards had reset at the last report.
    evicted: u64,
}

#[derive(Default)]
struct Throttle {
    next_event_us: u64,
}

impl Throttle {
    fn allows(&mut self, now_us: u64) -> bool {
        let is_due = now_us >= self.next_event_us;
        if is_due {
            self.next_event_us = now_us + EVENT_INTERVAL_US;
        }
        is_due
    }
}

#[derive(Default)]
struct Shortage {
    /// The service that uses the most.
    service: u16,
    reported_until_us: u64,
    events: Throttle,
}

impl Shortage {
    /// Returns whether an event is due.
    fn record(&mut self, now_us: u64, service: u16) -> bool {
        self.service = service;
        self.reported_until_us = now_us + REPORTED_US;
        self.events.allows(now_us)
    }

    fn service_at(&self, now_us: u64) -> Option<u16> {
        (now_us < self.reported_until_us).then_some(self.service)
    }
}

impl OverloadWatch {
    pub fn shortages(&self, now_us: u64) -> Shortages {
        Shortages { input: self.input.service_at(now_us), buffers: self.buffers.service_at(now_us) }
    }

    /// Only the active node reports, because a backup's buffers mirror the primary's.
    pub fn poll<N: Nic>(&mut self, now_us: u64, replica: &mut Replica<N>, io: &mut Io<N>) {
        if now_us < self.next_poll_us {
            return;
        }
        self.next_poll_us = now_us + POLL_INTERVAL_US;

        let slots = replica.stepper.shards.slots.iter();
        let evicted = slots.map(|slot| slot.shard.stats().silent_evictions).sum();
        if !replica.stepper.ownership.serves() {
            self.evicted = evicted;
            return;
        }

        let max_wait_us = io.node.detection_timeout_us + LONG_WAIT_US;
        let events = [
            self.check_input(now_us, replica, max_wait_us),
            self.check_buffers(now_us, replica),
            self.check_evictions(now_us, evicted),
        ];
        for event in events.into_iter().flatten() {
            io.events.emit_for_group(replica.stepper.ownership.group, now_us, event);
        }
    }

    fn check_input<N: Nic>(
        &mut self,
        now_us: u64,
        replica: &mut Replica<N>,
        max_wait_us: u64,
    ) -> Option<Event> {
        let wait_us =
            std::mem::take(&mut replica.stepper.shards.overload.longest_wait_ns) / NS_PER_US;
        if wait_us <= max_wait_us {
            return None;
        }

        // Backlogs that have emptied meanwhile were caused by a single pause.
        let slots = replica.stepper.shards.slots.iter().filter(|slot| !slot.backlog.is_empty());
        let (_, service) = slots.map(|slot| slot.backlog.longest()).max()?;
        self.input.record(now_us, service).then_some(Event::Overloaded { service })
    }

    fn check_buffers<N: Nic>(&mut self, now_us: u64, replica: &Replica<N>) -> Option<Event> {
        let shortage =
            replica.stepper.shards.slots.iter().find_map(|slot| slot.shard.buffer_shortage())?;
        let event = Event::BuffersLow {
            service: shortage.service,
            is_service_limit: shortage.is_service_limit,
        };
        self.buffers.record(now_us, shortage.service).then_some(event)
    }

    fn check_evictions(&mut self, now_us: u64, evicted: u64) -> Option<Event> {
        let connections = evicted.saturating_sub(self.evicted);
        if connections > 0 && !self.evictions.allows(now_us) {
            return None;
        }

        self.evicted = evicted;
        (connections > 0).then_some(Event::SilentPeersReset { connections })
    }
}
