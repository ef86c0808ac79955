//! Health check events, which the main worker emits on behalf of all workers.

use engine::shard::{BackendChange, BackendUpdate};

use crate::checks::{Fault, Findings};
use crate::events::Event;
use crate::io::Io;
use crate::nic::Nic;
use crate::replica::{Replica, State};

/// Tracks which events have been emitted for each pool.
pub(super) struct Watch {
    pools: Box<[Pool]>,
}

#[derive(Clone, Copy, Default)]
struct Pool {
    /// This node is active, and all backends of the pool are down.
    is_down: bool,
    /// On a backup: the time since which all backends are unreachable locally while the primary still has some up.
    unreachable_since_us: Option<u64>,
    /// The `BackendsUnreachable` event has been emitted.
    is_reported: bool,
}

/// Emits the event for a backend state change that the primary's health checks detected.
pub(super) fn report<N: Nic>(
    now_us: u64,
    command: &BackendUpdate,
    fault: Option<Fault>,
    io: &mut Io<N>,
) {
    let BackendUpdate { pool, backend, change, .. } = *command;
    let fault = fault.unwrap_or(Fault::NoResponse);
    io.events.emit(
        now_us,
        match change {
            BackendChange::Down => Event::BackendDown { pool, backend, fault },
            _ => Event::BackendUp { pool, backend },
        },
    );
}

impl Watch {
    pub fn new(pools: usize) -> Watch {
        Watch { pools: vec![Pool::default(); pools].into() }
    }

    /// Emits events for pools whose backends are all down.
    pub fn poll<N: Nic>(
        &mut self,
        now_us: u64,
        findings: &Findings,
        replica: &Replica<N>,
        io: &mut Io<N>,
    ) {
        let (serves, follows) =
            (replica.stepper.ownership.serves(), replica.state == State::Following);
        for ((index, check), watched) in findings.checks.iter().enumerate().zip(&mut self.pools) {
            let pool = check.pool;
            let all_down = findings.all_are_down(index);
            if serves && all_down && !watched.is_down {
                io.events.emit(now_us, Event::PoolDown { pool });
            }
            watched.is_down = serves && all_down;
            if !(follows && all_down && replica.stepper.has_backend_up(pool)) {
                (watched.unreachable_since_us, watched.is_reported) = (None, false);
                continue;
            }
            let since_us = *watched.unreachable_since_us.get_or_insert(now_us);
            if !watched.is_reported && now_us - since_us >= check.detection_time_us() {
                watched.is_reported = true;
                io.events.emit(now_us, Event::BackendsUnreachable { pool });
            }
        }
    }
}
