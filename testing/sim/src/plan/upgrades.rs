//! Generates upgrades and rollbacks between releases with different log versions.

use contract::LOG_VERSION;
use random::Random;

use super::changes::can_change;
use super::outages::{add_lasting_clients, admits_all_clients};
use super::races::interruption;
use super::{AMPLE_BLOCKS, Fault, Level, Plan};
use crate::time::MS;

/// The log versions of this release and the next. The simulated releases differ in nothing else.
const OLD: u16 = LOG_VERSION;
const NEW: u16 = LOG_VERSION + 1;
/// The restart of a node usually takes less than this time.
const RESTART_NS: u64 = 400 * MS;
/// The events of a switchover by snapshot, on the old primary and on its successor.
const STEPS: [&str; 4] = ["switchover_began", "joining", "handed_over", "switched_over"];

type Requirement = fn(&Plan) -> bool;

/// The kinds of clusters take turns, so that even a small run covers all of them.
const CLUSTERS: [(Level, Requirement); 8] = [
    (Level::Mixed, |plan| plan.machines.len() == 2 && plan.forwards()),
    (Level::Tls, Plan::has_exchanges),
    (Level::Host, |plan| plan.has_exchanges() && !plan.forwards()),
    (Level::Mixed, |plan| plan.machines.len() > 2),
    (Level::Routed, Plan::forwards),
    (Level::Mixed, |plan| plan.groups().len() > 1),
    (Level::Transparent, |_| true),
    (Level::Buffers, |_| true),
];

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 3120);
    let (level, is_required) = CLUSTERS[seed as usize % CLUSTERS.len()];
    let mut plan = Plan::find(random, &[level], |plan| {
        is_required(plan) && can_change(plan) && plan.machines[0].sizing.is_none()
    });

    let releases = random.pick(&[&[OLD, NEW][..], &[NEW, OLD], &[OLD, NEW, OLD]]);
    for machine in &mut plan.machines {
        machine.sizing = Some(0);
        machine.log_version = releases[0];
    }

    // A rollback may begin before the upgrade has finished.
    let nodes = plan.machines.len();
    let duration_ns = nodes as u64 * RESTART_NS;
    let mut at_ns = random.magnitude(50, 600) * MS;
    for &log_version in &releases[1..] {
        plan.add_faults([(at_ns, Fault::Install { log_version, first: random.index(nodes) })]);
        at_ns += random.below(duration_ns);
    }
    plan.faults_end_ns = plan.faults_end_ns.max(at_ns + duration_ns);

    if seed.is_multiple_of(3) {
        remove_faults(&mut plan);
    } else {
        interrupt_switchovers(&mut plan, random);
    }

    let has_memory = plan.machines[0].shard.pool_blocks >= AMPLE_BLOCKS;
    if plan.has_exchanges() && admits_all_clients(&plan) && has_memory {
        add_lasting_clients(&mut plan, at_ns + duration_ns);
    }
    plan
}

/// Keeps only the operator's commands.
fn remove_faults(plan: &mut Plan) {
    plan.faults.retain(|timed| matches!(timed.fault, Fault::Install { .. } | Fault::Reload { .. }));
    plan.backends.iter_mut().for_each(|backend| backend.crash = None);
    plan.upgrades_must_succeed = true;
}

fn interrupt_switchovers(plan: &mut Plan, random: &mut Random) {
    let nodes = plan.machines.len();
    let installs = plan.faults.iter().filter(|timed| matches!(timed.fault, Fault::Install { .. }));

    for at_ns in Vec::from_iter(installs.map(|timed| timed.at_ns)) {
        for _ in 0..random.between(1, 2) {
            let (node, event) = (random.index(nodes), random.pick(&STEPS));
            let faults = interruption(plan, random.index(nodes), random);
            plan.add_faults([(at_ns, Fault::After { node, event, faults })]);
        }
    }
}
