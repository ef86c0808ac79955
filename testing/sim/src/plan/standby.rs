//! Generates a pool with a hot standby. It has the sessions and backend crashes of a pool with replay.

use std::sync::Arc;

use engine::settings::{PoolMode, StandbySettings};

use super::{Machine, Plan, replay};
use crate::host::session::RequestKind;
use crate::host::work::Work;
use random::Random;

/// The wait for a backend. Packet loss at a node's LAN port delays a healthy backend for less than this.
const WAIT_US: u64 = 40_000_000;

/// Adds a pool with a standby. `uses` selects the connections that use it, by index.
pub(super) fn add_pool(plan: &mut Plan, random: &mut Random, uses: fn(usize) -> bool) {
    let mut options = StandbySettings::default();
    (options.is_stateless, options.waits_for_both) = (random.permille(300), random.permille(300));
    (options.max_lag_bytes, options.wait_us) = (random.pick(&[8 << 10, 8 << 10, 1 << 20]), WAIT_US);
    let counts: &[u64] = if options.is_stateless { &[2, 3] } else { &[2] };
    let pool = plan.machines[0].shard.pools.len();
    replay::add_pool_of(plan, random, counts, uses);
    let backends = plan.backends_of(pool);
    let first = plan.backends[backends.start];
    options.is_http = first.http;
    let may_differ = random.permille(500);
    for backend in &mut plan.backends[backends] {
        // The backends run the same program, so they respond and close at the same points.
        (backend.reads_first, backend.closes_first) = (first.reads_first, first.closes_first);
        backend.differs &= may_differ;
    }
    // A stateful pool does not compare entity tags, so it could pair one backend's tag with the other's payload.
    let jobs = plan.hosts.iter_mut().flat_map(|host| &mut host.jobs);
    for job in jobs.filter(|_| may_differ && !options.is_stateless) {
        let Work::Session(session) = &mut job.work else { continue };
        let tagged =
            session.requests.iter_mut().filter(|request| request.kind == RequestKind::Tagged);
        tagged.for_each(|request| request.kind = RequestKind::Get);
    }
    for machine in &mut plan.machines {
        let config = &mut Arc::make_mut(&mut machine.shard).pools[pool];
        config.mode = PoolMode::Standby(options);
        config.backends.iter_mut().for_each(|backend| backend.backup &= options.is_stateless);
    }
}

impl Machine {
    /// Returns the index and settings of the pool with a hot standby, if there is one.
    #[must_use]
    pub fn standby(&self) -> Option<(usize, StandbySettings)> {
        self.shard.pools.iter().enumerate().find_map(|(index, pool)| Some((index, pool.standby()?)))
    }
}

impl Plan {
    pub(super) fn edit_standby(&mut self, edit: impl FnOnce(&mut StandbySettings)) {
        if let Some((pool, mut standby)) = self.machines[0].standby() {
            edit(&mut standby);
            self.edit_pool(pool, |pool| pool.mode = PoolMode::Standby(standby));
        }
    }
}
