//! Reports clients that were reset because no backend of their pool accepted the connection. The main worker emits one
//! event for many clients, on behalf of all workers. It reads the shards' counters, so there is no per-packet cost.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::events::Event;
use crate::io::{Io, MAIN_WORKER};
use crate::nic::Nic;
use crate::replica::Replica;

const POLL_INTERVAL_US: u64 = 200_000;
/// Maximum number of pools that can be reported. The limit is fixed because a reload may add pools.
const MAX_POOLS: usize = 64;
/// Minimum interval between two events for the same pool.
const EVENT_INTERVAL_US: u64 = 5_000_000;

/// Per-worker state for counting rejected clients.
pub(crate) struct Unserved {
    /// Number of clients rejected per pool since the pool's last event. Shared by all workers.
    unreported: Arc<[AtomicU64]>,
    pools: [Pool; MAX_POOLS],
    /// The settings number at the last poll. Pool indices may change with the settings.
    settings: u64,
    next_poll_us: u64,
}

#[derive(Clone, Copy, Default)]
struct Pool {
    /// Rejected clients in this worker's shards as of the last poll.
    count: u64,
    /// The value of `count` at the poll before that.
    previous_count: u64,
    /// Earliest time of the next event. Used only by the main worker.
    next_event_us: u64,
}

impl Unserved {
    /// Creates one instance per worker. All instances share the same counters.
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

    /// Polls the shards for newly rejected clients if the interval has elapsed. Only the active node reports them,
    /// because a backup's counters merely mirror the primary's.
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
                // The count drops if this worker has released shards.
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
