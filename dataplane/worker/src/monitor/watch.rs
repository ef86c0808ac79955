//! Events about health checks. The lead emits them for all workers.

use engine::shard::{ServerChange, ServerOrder};

use crate::checks::{Fault, Findings, PoolCheck};
use crate::events::Event;
use crate::io::Io;
use crate::nic::Nic;
use crate::replica::{Replica, State};

/// What was reported of each pool.
pub(super) struct Watch {
    pools: Box<[Pool]>,
}

#[derive(Clone, Copy, Default)]
struct Pool {
    /// As the serving node: none of its servers is up.
    is_down: bool,
    /// As a backup: since when none can be reached from here, although the primary has found some.
    unreachable_since_us: Option<u64>,
    /// That was reported.
    is_reported: bool,
}

/// Emits the event for an order that the primary's checks gave.
pub(super) fn report<N: Nic>(
    now_us: u64,
    command: &ServerOrder,
    fault: Option<Fault>,
    io: &mut Io<N>,
) {
    let ServerOrder { pool, server: backend, change, .. } = *command;
    let fault = fault.unwrap_or(Fault::NoResponse);
    io.events.emit(
        now_us,
        match change {
            ServerChange::Down => Event::BackendDown { pool, backend, fault },
            _ => Event::BackendUp { pool, backend },
        },
    );
}

/// Time in which a primary finds out, too, that a server is gone.
fn detection_time_us(check: &PoolCheck) -> u64 {
    u64::from(check.fall + 1) * check.every_us + check.timeout_us
}

impl Watch {
    /// For so many pools with checks.
    pub fn new(pools: usize) -> Watch {
        Watch { pools: vec![Pool::default(); pools].into() }
    }

    /// Looks for pools of which no server is up.
    pub fn poll<N: Nic>(
        &mut self,
        now_us: u64,
        findings: &Findings,
        replica: &Replica<N>,
        io: &mut Io<N>,
    ) {
        let (serves, follows) = (replica.ownership.serves(), replica.state == State::Following);
        for ((index, check), watched) in findings.checks.iter().enumerate().zip(&mut self.pools) {
            let pool = check.pool;
            let all_down = findings.all_are_down(index);
            if serves && all_down && !watched.is_down {
                io.events.emit(now_us, Event::PoolDown { pool });
            }
            watched.is_down = serves && all_down;
            if !(follows && all_down && replica.has_backend_up(pool)) {
                (watched.unreachable_since_us, watched.is_reported) = (None, false);
                continue;
            }
            let since_us = *watched.unreachable_since_us.get_or_insert(now_us);
            if !watched.is_reported && now_us - since_us >= detection_time_us(check) {
                watched.is_reported = true;
                io.events.emit(now_us, Event::BackendsUnreachable { pool });
            }
        }
    }
}
