//! Generates rolling upgrades and rollbacks between releases with different log versions.

use contract::LOG_VERSION;
use random::Random;

use super::changes::can_change;
use super::{Fault, Level, Plan};
use crate::time::MS;

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 3120);
    let levels = [Level::Mixed, Level::Tls, Level::Host, Level::Buffers, Level::Buffers];
    let mut plan =
        Plan::find(random, &levels, |plan| can_change(plan) && plan.machines[0].sizing.is_none());

    let older = LOG_VERSION - 1;
    let releases = match random.below(3) {
        0 => vec![older, LOG_VERSION],
        1 => vec![LOG_VERSION, older],
        _ => vec![older, LOG_VERSION, older],
    };
    for machine in &mut plan.machines {
        machine.sizing = Some(0);
        machine.log_version = releases[0];
    }

    let nodes = plan.machines.len();
    let mut at_ns = 0;
    for &log_version in &releases[1..] {
        // Some operators stop halfway.
        let count = if random.one_in(4) { 1 } else { nodes };
        let first = random.below(nodes as u64) as usize;
        for node in (first..first + count).map(|node| node % nodes) {
            at_ns += random.magnitude(10, 600) * MS;
            plan.add_faults([(at_ns, Fault::Install { node, log_version })]);
        }
    }
    plan.finalize_faults(random);
    plan
}
