//! Tells operators of clients that got a RST because no server of a pool took them: one event for
//! many clients, from the lead for all workers. The shards count them, so no packet costs more for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::events::Event;
use crate::io::{Io, MAIN_WORKER};
use crate::nic::Nic;
use crate::replica::Replica;

/// Time between two looks at the shards' counters.
const POLL_INTERVAL_US: u64 = 200_000;
/// Pools of which events can tell. A reload may bring more than there were.
const MAX_POOLS: usize = 64;
/// Time between two events of one pool.
const EVENT_INTERVAL_US: u64 = 5_000_000;

/// One worker's part.
pub(crate) struct Unserved {
    /// Refused clients of each pool since its last event. All workers add to it.
    unreported: Arc<[AtomicU64]>,
    pools: [Pool; MAX_POOLS],
    /// The number of the settings at the last look: others have other pools.
    settings: u64,
    next_poll_us: u64,
}

#[derive(Clone, Copy, Default)]
struct Pool {
    /// What this worker's shards had counted at its last look.
    count: u64,
    /// The same at the look before.
    previous_count: u64,
    /// At the lead: the earliest time of the next event.
    next_event_us: u64,
}

impl Unserved {
    /// For each of `workers`.
    pub fn shared(workers: usize) -> impl Iterator<Item = Unserved> {
        let unreported: Arc<[AtomicU64]> = (0..MAX_POOLS).map(|_| AtomicU64::new(0)).collect();
        let new_instance = move |_| Unserved {
            unreported: Arc::clone(&unreported),
            pools: [Pool::default(); MAX_POOLS],
            settings: 0,
            next_poll_us: 0,
        };
        (0..workers).map(new_instance)
    }

    /// Looks for more of them, if that is due. A node that does not serve has refused nobody: its
    /// shards repeat what another one did.
    pub fn poll<N: Nic>(&mut self, now_us: u64, replica: &Replica<N>, io: &mut Io<N>) {
        if now_us < self.next_poll_us {
            return;
        }
        self.next_poll_us = now_us + POLL_INTERVAL_US;
        for pool in &mut self.pools {
            pool.previous_count = std::mem::take(&mut pool.count);
        }
        for slot in &replica.shards.slots {
            for (pool, counts) in self.pools.iter_mut().zip(slot.shard.pools()) {
                pool.count += counts.no_backend;
            }
        }
        let settings = replica.shards.known.current;
        if settings != self.settings {
            self.settings = settings;
            self.pools.iter_mut().for_each(|pool| pool.previous_count = pool.count);
        }
        let (serves, is_main) = (replica.ownership.serves(), io.index == MAIN_WORKER);
        for ((index, pool), unreported) in (0..).zip(&mut self.pools).zip(self.unreported.iter()) {
            if serves {
                // Shards that this worker gave up took their counts along.
                let increase = pool.count.saturating_sub(pool.previous_count);
                unreported.fetch_add(increase, Ordering::Relaxed);
            }
            if is_main && now_us >= pool.next_event_us {
                let clients = unreported.swap(0, Ordering::Relaxed);
                if serves && clients > 0 {
                    pool.next_event_us = now_us + EVENT_INTERVAL_US;
                    io.events.emit(now_us, Event::NoBackend { pool: index, clients });
                }
            }
        }
    }
}
