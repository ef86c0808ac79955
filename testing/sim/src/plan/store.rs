//! Generates a standby pool whose backends are key-value stores. Each client host overwrites and reads its own key on
//! successive connections, while one backend may fail or restart empty.

use super::{AMPLE_BLOCKS, Fault, JobPlan, Level, OutageKind, Plan, relays, settings, tls};
use crate::host::exchange::{Exchange, RELAY_PORTS};
use crate::host::session::{Request, RequestKind, Session};
use crate::host::work::{Behavior, Work};
use crate::node::trigger::Halt;
use crate::time::{MS, S};
use random::Random;

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 42);
    let mut plan = Plan::find(random, &[Level::Standby, Level::Tls, Level::Tls], |plan| {
        let machine = &plan.machines[0];
        machine.standby().is_some_and(|(_, options)| !options.is_stateless)
            && machine.shard.pool_blocks >= AMPLE_BLOCKS
    });
    let pool = plan.session_pool().expect("the plan should have a standby");
    let (backends, is_http) = (plan.backends_of(pool), random.permille(500));
    // With the other release rule, a write can overtake its predecessor on the standby.
    plan.edit_standby(|it| (it.waits_for_both, it.is_http) = (true, is_http));
    for backend in &mut plan.backends[backends.clone()] {
        (backend.http, backend.differs, backend.closes_first) = (true, false, false);
        (backend.crash, backend.max_lag_ns) = (None, random.pick(&[20 * MS, 200 * MS]));
    }
    if random.permille(600) {
        plan.backends[backends.start].max_lag_ns = 0;
    }
    plan.faults.retain(|timed| !matches!(timed.fault, Fault::BackendCommand { .. }));
    // A read would reveal reordered writes to the nodes, which then mark the standby. Some worlds therefore only write.
    let reads_ns = (seed % 3 != 1).then(|| add_failure(&mut plan, random, backends.start));
    add_clients(&mut plan, random, RELAY_PORTS[pool], reads_ns);
    settings::vary(&mut plan, random);
    plan
}

/// Makes one of the two backends fail. Returns a time around that failure at which clients should read.
fn add_failure(plan: &mut Plan, random: &mut Random, active: usize) -> u64 {
    let (mut at_ns, for_ns) = (random.between(300, 1500) * MS, random.between(1000, 1500) * MS);
    let kind = random.pick(&[OutageKind::Restart, OutageKind::Restart, OutageKind::Crash]);
    if kind == OutageKind::Restart {
        relays::add_health_checks(plan, random, &[200_000]);
    }
    if kind == OutageKind::Restart && random.permille(700) {
        // The backend loses its data only if nothing prevents the nodes from noticing the restart.
        plan.faults.retain(|timed| {
            matches!(
                timed.fault,
                Fault::Halt { halt: Halt::Crash, .. }
                    | Fault::Restart { .. }
                    | Fault::Switchover
                    | Fault::Reload { .. }
            )
        });
        at_ns += plan.faults.last().map_or(0, |timed| timed.at_ns);
        plan.add_faults([(at_ns + for_ns + MS, Fault::Switchover)]);
    }
    let backend = active + random.pick(&[0, 0, 1]);
    plan.add_faults([(at_ns, Fault::Backend { backend, kind, for_ns })]);
    plan.faults_end_ns = plan.faults_end_ns.max(at_ns + for_ns + MS);
    at_ns + random.pick(&[0, for_ns, for_ns + S, for_ns + S]) - 20 * MS
}

/// Replaces all sessions with two series of requests. With `reads_ns`, the second starts with a read at that time.
fn add_clients(plan: &mut Plan, random: &mut Random, port: u16, reads_ns: Option<u64>) {
    let has_tls = plan.machines[0].tls.ports.contains(&port);
    for (index, host) in plan.hosts.iter_mut().enumerate() {
        host.jobs.retain(|job| !matches!(job.work, Work::Session(_)));
        for nth in 0..9 {
            let reads = reads_ns.is_some() && (nth == 4 || random.permille(200));
            let kind = if reads { RequestKind::Load } else { RequestKind::Store };
            let up = if reads { 0 } else { random.magnitude(1, 4000) };
            let request = Request { kind, exchange: Exchange::of(index, 1 + nth, up, 1) };
            let work = Work::Session(Session { port, requests: vec![request], pipelined: false });
            let job =
                JobPlan::new(reads_ns.filter(|_| nth >= 4).unwrap_or(0), work, Behavior::PROMPT);
            host.jobs.push(JobPlan { tls: has_tls.then(|| tls::client(random)), ..job });
        }
    }
}
