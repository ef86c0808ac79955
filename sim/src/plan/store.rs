//! Generates a standby pool whose backends are key-value stores. Each client host overwrites and reads its own key on
//! successive connections, while one backend may fail or restart empty.

use super::{AMPLE_BLOCKS, Fault, JobPlan, Level, OutageKind, Plan, relays, settings, tls};
use crate::host::exchange::{Exchange, RELAY_PORTS};
use crate::host::session::{Request, RequestKind, Session};
use crate::host::work::{Behavior, Work};
use crate::random::Random;
use crate::time::{MS, S};

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 42);
    let mut plan = Plan::find(random, &[Level::Standby, Level::Tls, Level::Tls], |plan| {
        let machine = &plan.machines[0];
        machine.standby.is_some_and(|(_, options)| !options.is_stateless)
            && machine.shard.pool_blocks >= AMPLE_BLOCKS
    });
    let pool = plan.session_pool().expect("the plan should have a standby");
    let (backends, is_http) = (plan.backends_of(pool), random.permille(500));
    for (_, options) in plan.machines.iter_mut().flat_map(|machine| &mut machine.standby) {
        // With the other release rule, a write can overtake its predecessor on the standby.
        (options.waits_for_both, options.is_http) = (true, is_http);
    }
    for backend in &mut plan.backends[backends.clone()] {
        (backend.http, backend.differs, backend.closes_first) = (true, false, false);
        (backend.crash, backend.max_lag_ns) = (None, random.pick(&[0, 20 * MS, 200 * MS]));
    }
    plan.faults.retain(|timed| !matches!(timed.fault, Fault::BackendCommand { .. }));
    let (at_ns, for_ns) = (random.between(300, 1500) * MS, random.between(1000, 1500) * MS);
    let kind = random.pick(&[OutageKind::Restart, OutageKind::Restart, OutageKind::Crash]);
    if random.permille(800) {
        let backend = backends.start + random.pick(&[0, 0, 1]);
        plan.add_faults([(at_ns, Fault::Backend { backend, kind, for_ns })]);
        plan.faults_end_ns = plan.faults_end_ns.max(at_ns + for_ns + MS);
    }
    if kind == OutageKind::Restart {
        relays::add_health_checks(&mut plan, random, &[200_000]);
    }
    let resume_ns = at_ns + random.pick(&[0, for_ns, for_ns + S, for_ns + S]) - 20 * MS;
    add_clients(&mut plan, random, RELAY_PORTS[pool], resume_ns);
    settings::vary(&mut plan, random);
    plan
}

/// Replaces all sessions with two series of requests, the second of which starts with a read at `resume_ns`.
fn add_clients(plan: &mut Plan, random: &mut Random, port: u16, resume_ns: u64) {
    let has_tls = plan.machines[0].tls.ports.contains(&port);
    for (index, host) in plan.hosts.iter_mut().enumerate() {
        host.jobs.retain(|job| !matches!(job.work, Work::Session(_)));
        for nth in 0..9 {
            let reads = nth == 4 || nth == 8 || random.permille(150);
            let kind = if reads { RequestKind::Load } else { RequestKind::Store };
            let up = if reads { 0 } else { random.magnitude(1, 4000) };
            let request = Request { kind, exchange: Exchange::of(index, 1 + nth, up, 1) };
            let work = Work::Session(Session { port, requests: vec![request], pipelined: false });
            let job = JobPlan::new(if nth < 4 { 0 } else { resume_ns }, work, Behavior::PROMPT);
            host.jobs.push(JobPlan { tls: has_tls.then(|| tls::client(random)), ..job });
        }
    }
}
