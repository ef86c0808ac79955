//! Generates many short, overlapping connections to a relay that has a limit, a timeout or a balancing policy.

use engine::settings::{AtLimit, Balance, Rate};

use super::{Fault, JobPlan, Level, OutageKind, Plan, relays, settings, tls};
use crate::host::exchange::{Exchange, HEADER_LEN, RELAY_PORT};
use crate::host::work::{Behavior, Ending, Work};
use crate::net::Station;
use crate::time::{MS, S};
use random::Random;

/// The setting that a world tests.
#[derive(Clone, Copy)]
enum Case {
    Service,
    Backends,
    Least,
    Resources,
    Health,
    Writer,
}

const CASES: [Case; 12] = {
    use Case::*;
    [
        Service, Backends, Least, Writer, Resources, Backends, Writer, Service, Backends, Least,
        Writer, Health,
    ]
};

impl Case {
    fn suits(self, plan: &Plan) -> bool {
        match self {
            Case::Service | Case::Resources | Case::Health => true,
            // A direct pool without a source address cannot queue clients.
            Case::Backends => !plan.is_direct(),
            Case::Least => plan.backends.len() > 1 && plan.groups().len() == 1,
            // `holdfast check` rejects a single writer that several groups use.
            Case::Writer => plan.backends.len() > 1 && plan.groups().len() == 1,
        }
    }
}

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 41);
    // The cases take turns, so that even a small run covers each of them.
    let case = CASES[seed as usize % CASES.len()];
    // A client behind a black hole would occupy its slot for minutes.
    let mut plan = Plan::find(random, &[Level::Mixed, Level::Tls], |plan| {
        plan.has_exchanges()
            && plan.session_pool().is_none()
            && case.suits(plan)
            && !(0..plan.hosts.len()).any(|host| plan.has_black_hole(host))
    });
    let keeps_backend_faults = random.permille(300);
    plan.faults.retain(|timed| match timed.fault {
        Fault::Backend { .. } | Fault::BackendCommand { .. } => keeps_backend_faults,
        Fault::Vanish { .. } => false,
        _ => true,
    });
    add_clients(&mut plan, random);
    // A distant backend gives a client time to reset its connection before the backend has accepted.
    let delay_ns = random.pick(&[0, 10 * MS]);
    let lines = plan.lines.iter_mut().filter(|(id, _)| matches!(id.0, Station::Backend(_)));
    lines.for_each(|(_, conditions)| conditions.delay_ns += delay_ns);
    match case {
        Case::Service => limit_service(&mut plan, random),
        Case::Backends => limit_backends(&mut plan, random),
        Case::Least => use_least(&mut plan),
        Case::Resources => limit_resources(&mut plan, random),
        Case::Health => follow_health(&mut plan, random),
        Case::Writer => use_single_writer(&mut plan, random),
    }
    settings::vary(&mut plan, random);
    plan
}

fn add_clients(plan: &mut Plan, random: &mut Random) {
    let has_tls = plan.machines[0].tls.ports.contains(&RELAY_PORT);
    let (count, span_ns) = (14 / plan.hosts.len(), random.pick(&[MS, 300 * MS, 2 * S]));
    for (index, host) in plan.hosts.iter_mut().enumerate() {
        let job = |number| {
            let (up, down) = (random.magnitude(100, 4000), random.magnitude(1, 4000));
            let mut behavior = Behavior {
                chunk: HEADER_LEN + up / 12,
                pause_ns: random.between(5, 120) * MS,
                ..Behavior::PROMPT
            };
            if random.permille(250) {
                behavior.ending = Ending::AbortAfter(behavior.chunk);
            }
            let work = Work::Exchange(Exchange::of(index, number, up, down));
            let tls = has_tls.then(|| tls::client(random));
            JobPlan { tls, ..JobPlan::new(random.below(span_ns), work, behavior) }
        };
        host.jobs = (0..count).map(job).collect();
    }
}

fn limit_service(plan: &mut Plan, random: &mut Random) {
    // Dropped clients retry together and back off, so a low limit would take minutes to serve them all.
    let (at_limit, min) = random.pick(&[(AtLimit::Drop, 5), (AtLimit::Reset, 2)]);
    let limit = random.between(min, 7);
    plan.edit_service(RELAY_PORT, |service| {
        (service.limits.max_connections, service.limits.at_limit) = (Some(limit as u32), at_limit);
    });
}

fn limit_backends(plan: &mut Plan, random: &mut Random) {
    let limits = [(); super::MAX_BACKENDS].map(|()| random.between(1, 4) as u32);
    let queue_us = random.pick(&[0, 2_000_000, 600_000_000, 600_000_000]);
    plan.edit_pool(0, |pool| {
        pool.queue_us = queue_us;
        pool.backends.iter_mut().zip(limits).for_each(|(it, max)| it.max_connections = Some(max));
    });
}

/// Limits the service's connection rate, memory, idle time and handshakes.
fn limit_resources(plan: &mut Plan, random: &mut Random) {
    let rate = Rate { per_second: random.pick(&[5, 20]), burst: random.pick(&[4, 7]) };
    let idle_timeout_us = random.permille(500).then_some(4_000_000);
    plan.edit_service(RELAY_PORT, |service| {
        (service.limits.rate, service.limits.max_blocks) = (Some(rate), Some(128));
        service.idle_timeout_us = idle_timeout_us;
    });
    if idle_timeout_us.is_some() {
        plan.backends.iter_mut().for_each(|backend| backend.may_idle_out = true);
        plan.hosts
            .iter_mut()
            .flat_map(|host| &mut host.jobs)
            .for_each(|job| job.may_idle_out = true);
    }
    let handshakes = (random.pick(&[2, 4096]), 3_000_000);
    plan.machines.iter_mut().for_each(|machine| machine.tls.handshake_limits = Some(handshakes));
    plan.hosts[0].jobs[0].preamble.silence_ns = 5 * S;
}

/// Makes clients arrive one at a time and stay, so that the checker knows each backend's exact load.
fn use_least(plan: &mut Plan) {
    plan.edit_pool(0, |pool| {
        pool.balance = Balance::Least;
        pool.backends.iter_mut().for_each(|backend| backend.backup = false);
    });
    // A reload would change the algorithm, and the checker cannot tell when a backend is avoided.
    plan.faults.retain(|timed| {
        !matches!(
            timed.fault,
            Fault::Reload { .. }
                | Fault::Backend { .. }
                | Fault::BackendCommand { .. }
                | Fault::Cut { line: (Station::Lan(_), _), .. }
        )
    });
    plan.machines.iter_mut().for_each(|machine| machine.checks.clear());
    for (job, nth) in plan.hosts.iter_mut().flat_map(|host| &mut host.jobs).zip(0..) {
        job.start_ns = nth * 150 * MS;
        job.behavior =
            Behavior { chunk: job.behavior.chunk, silence_ns: 2 * S, ..Behavior::PROMPT };
    }
}

fn use_single_writer(plan: &mut Plan, random: &mut Random) {
    follow_health(plan, random);
    let failback = random.permille(500);
    plan.edit_pool(0, |pool| pool.balance = Balance::SingleWriter { failback });
    // A late client shows which backend is the writer after all backends have recovered.
    plan.hosts[0].jobs[0].start_ns = 5 * S;
}

/// Makes the pool end connections when a backend's health changes, and makes backends fail their checks for a while.
fn follow_health(plan: &mut Plan, random: &mut Random) {
    relays::add_health_checks(plan, random, &[100_000, 200_000]);
    let resets = (random.permille(500), random.permille(500));
    for machine in &mut plan.machines {
        (machine.checks[0].resets, machine.checks[0].resets_backups) = resets;
    }
    for backend in plan.backends_of(0).take(random.pick(&[0, 1, 1, 1, 2])) {
        let for_ns = random.between(300, 1200) * MS;
        let fault = Fault::Backend { backend, kind: OutageKind::Refusal, for_ns };
        plan.add_faults([(random.below(S), fault)]);
    }
}
