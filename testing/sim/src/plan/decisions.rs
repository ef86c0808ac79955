//! Generates worlds in which backends fail and operators give commands, while any or all of the nodes restart.

use engine::settings::Balance;
use random::Random;

use super::outages::{admits_all_clients, configure};
use super::splits::{Expectation, WRITERS_WAIT_NS};
use super::{Fault, JobPlan, Level, OutageKind, Plan, relays};
use crate::host::exchange::Exchange;
use crate::host::work::{Behavior, Work};
use crate::time::{MS, S, US};

const ROUNDS: usize = 3;
const LONE_START_US: u64 = 2_000_000;
/// Time within which restarted nodes have formed a cluster, even if they first wait for a holder.
const RECOVERY_NS: u64 = 8 * S;
const CLIENT_INTERVAL_NS: u64 = 700 * MS;

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 3600);
    let (has_writer, is_stateful) = (seed.is_multiple_of(3), seed % 3 == 2);
    let level = if is_stateful { Level::Store } else { Level::Mixed };
    let mut plan = Plan::find(random, &[level], |plan| {
        (is_stateful || plan.has_exchanges() && plan.session_pool().is_none())
            && plan.machines[0].shard.pools.len() == 1
            && plan.backends.len() > 1
            && (plan.groups().len() == 1 || !has_writer)
            && plan.diverges.is_none()
            && admits_all_clients(plan)
    });

    configure(&mut plan, random);
    (plan.may_lose_state, plan.keeps_decisions) = (true, true);
    plan.machines.iter_mut().for_each(|machine| machine.member.lone_start_us = LONE_START_US);
    relays::add_health_checks(&mut plan, random, &[100_000, 200_000]);
    if has_writer {
        plan.edit_pool(0, |pool| pool.balance = Balance::SingleWriter { failback: false });
    }
    if plan.has_writers() {
        let members = plan.machines.iter_mut().map(|machine| &mut machine.member);
        members.for_each(|member| member.holder_timeout_us = Some(WRITERS_WAIT_NS / US));
    }

    let mut at_ns = 500 * MS;
    for round in 0..ROUNDS {
        at_ns = add_round(&mut plan, random, at_ns, round == 0);
    }
    restart_all(&mut plan, random, at_ns);
    let end_ns = at_ns + RECOVERY_NS;
    plan.add_faults([(end_ns, Fault::Expect(Expectation::KeptDecisions))]);
    plan.faults_end_ns = end_ns + MS;

    add_clients(&mut plan, is_stateful, end_ns);
    plan
}

/// Adds a decision, which one node may miss, and then restarts some nodes. Only a patient round lets a node wait out
/// the holder timeout of a cluster with writers. Returns when the next round can begin.
fn add_round(plan: &mut Plan, random: &mut Random, mut at_ns: u64, is_patient: bool) -> u64 {
    let nodes = plan.machines.len() as u64;
    let absent = random.below(nodes) as usize;
    if random.permille(700) {
        plan.add_faults([(at_ns, Fault::Stop { node: absent })]);
        at_ns += random.pick(&[MS, 300 * MS, S]);
    }

    let backend = random.pick(&[0, 0, 1]);
    let decision = match random.below(4) {
        0 => Fault::BackendCommand { backend, weight: 0, ends: random.permille(500) },
        1 => Fault::BackendCommand { backend, weight: random.pick(&[1, 3]), ends: false },
        _ => Fault::Backend { backend, kind: OutageKind::Refusal, for_ns: S },
    };
    plan.add_faults([(at_ns, decision)]);
    at_ns += random.pick(&[2 * S, 2 * S, 0]) + random.magnitude(1, 800_000) * US;

    match random.below(5) {
        0 => plan.add_faults([(at_ns, Fault::PowerCut { returns: true })]),
        1 => {
            plan.add_faults([(at_ns, Fault::Stop { node: random.below(nodes) as usize })]);
            at_ns += random.pick(&[MS, S]);
            restart_all(plan, random, at_ns);
        }
        _ => {
            // Only one node returns at first.
            let node = if random.permille(600) { absent } else { random.below(nodes) as usize };
            plan.add_faults([
                (at_ns, Fault::PowerCut { returns: false }),
                (at_ns + 100 * MS, Fault::Restart { node }),
            ]);
            at_ns += random.pick(&[S, RECOVERY_NS, RECOVERY_NS]);
            if is_patient && plan.register.is_binding() && plan.has_writers() {
                at_ns += WRITERS_WAIT_NS;
            }
            restart_all(plan, random, at_ns);
        }
    }
    at_ns + random.pick(&[2 * S, 4 * S])
}

fn restart_all(plan: &mut Plan, random: &mut Random, at_ns: u64) {
    for node in 0..plan.machines.len() {
        plan.add_faults([(at_ns + random.magnitude(1, 500) * MS, Fault::Restart { node })]);
    }
}

/// Replaces the clients with short ones that reveal the backend in use. A stateful pool needs only its checks.
fn add_clients(plan: &mut Plan, is_stateful: bool, end_ns: u64) {
    plan.hosts.iter_mut().for_each(|host| host.jobs.clear());
    if is_stateful {
        return;
    }

    let hosts = plan.hosts.len();
    for number in 0..(end_ns / CLIENT_INTERVAL_NS) as usize {
        let (host, start_ns) = (number % hosts, number as u64 * CLIENT_INTERVAL_NS);
        let work = Work::Exchange(Exchange::of(host, number / hosts, 100, 100));
        plan.hosts[host].jobs.push(JobPlan::new(start_ns, work, Behavior::PROMPT));
    }
}
