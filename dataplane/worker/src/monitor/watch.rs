//! What operators hear of the checks: from the lead, for all workers.

use engine::shard::{ServerChange, ServerOrder};

use crate::checks::{Fault, Findings, PoolCheck, Prober};
use crate::events::Event;
use crate::io::Io;
use crate::nic::Nic;
use crate::replica::{Replica, State};

/// Whom operators have been told of.
pub(super) struct Watch {
    pools: Box<[Pool]>,
}

#[derive(Clone, Copy, Default)]
struct Pool {
    /// As the serving node: none of its servers is up.
    is_down: bool,
    /// As a backup: since when none can be reached from here, although the primary has found some.
    unreachable_since_us: Option<u64>,
    /// That was told.
    is_told: bool,
}

/// Tells of an order that the checks of the serving node have given.
pub(super) fn tell<N: Nic>(now_us: u64, order: &ServerOrder, prober: &Prober, io: &mut Io<N>) {
    let ServerOrder { pool, server, change, .. } = *order;
    let mut findings = prober.findings(now_us);
    let finding = findings.find(|finding| (finding.pool, finding.server) == (pool, server));
    let fault = finding.and_then(|finding| finding.fault).unwrap_or(Fault::NoAnswer);
    io.events.emit(
        now_us,
        match change {
            ServerChange::Down => Event::BackendDown { pool, server, fault },
            _ => Event::BackendUp { pool, server },
        },
    );
}

/// Time in which a primary finds out, too, that a server is gone.
fn patience_us(check: &PoolCheck) -> u64 {
    u64::from(check.fall + 1) * check.every_us + check.timeout_us
}

impl Watch {
    /// For so many pools with checks.
    pub fn new(pools: usize) -> Watch {
        Watch { pools: vec![Pool::default(); pools].into() }
    }

    /// Looks for pools of which no server is up.
    pub fn look<N: Nic>(
        &mut self,
        now_us: u64,
        findings: &Findings,
        replica: &Replica<N>,
        io: &mut Io<N>,
    ) {
        let (serves, follows) = (replica.presence.serves(), replica.state == State::Following);
        for ((place, check), told) in findings.checks.iter().enumerate().zip(&mut self.pools) {
            let pool = check.pool;
            let none_is_up = findings.all_are_down(place);
            if serves && none_is_up && !told.is_down {
                io.events.emit(now_us, Event::PoolDown { pool });
            }
            told.is_down = serves && none_is_up;
            if !(follows && none_is_up && replica.has_server_up(pool)) {
                (told.unreachable_since_us, told.is_told) = (None, false);
                continue;
            }
            let since_us = *told.unreachable_since_us.get_or_insert(now_us);
            if !told.is_told && now_us - since_us >= patience_us(check) {
                told.is_told = true;
                io.events.emit(now_us, Event::BackendsUnreachable { pool });
            }
        }
    }
}
