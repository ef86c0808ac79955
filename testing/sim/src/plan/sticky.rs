//! Generates worlds whose first pool keeps each client on its backend.

use random::Random;

use super::{Fault, Level, OutageKind, Plan};
use crate::host::work::Work;
use crate::time::{MS, S};

const LEVELS: [Level; 12] = {
    use Level::*;
    [
        Limits,
        Mixed,
        Limits,
        Access,
        FastPath,
        Pools,
        Limits,
        Host,
        ConfigChanges,
        Networks,
        Routed,
        Tls,
    ]
};

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 3108);
    let level = LEVELS[seed as usize % LEVELS.len()];
    let mut plan = Plan::find(random, &[level], |plan| {
        plan.has_exchanges()
            && plan.backends_of(0).len() > 1
            && plan.groups().len() == 1
            && plan.diverges.is_none()
            && has_returning_client(plan)
    });

    let sticky_us = random.pick(&[50_000, 3_000_000, 600_000_000, 600_000_000]);
    plan.edit_pool(0, |pool| pool.sticky_us = sticky_us);
    if level == Level::Limits && !plan.machines[0].shard.pools[0].has_single_writer() {
        add_recovery(&mut plan, random);
    }
    plan
}

fn has_returning_client(plan: &Plan) -> bool {
    plan.hosts.iter().any(|host| {
        host.jobs.iter().filter(|job| matches!(job.work, Work::Exchange(_))).count() > 1
    })
}

/// Makes a backend unavailable for a moment, and lets some clients return after all faults.
fn add_recovery(plan: &mut Plan, random: &mut Random) {
    let for_ns = random.between(100, 600) * MS;
    let fault = Fault::Backend { backend: random.index(2), kind: OutageKind::Refusal, for_ns };
    plan.add_faults(random.permille(700).then_some((random.below(S / 2), fault)));

    for job in plan.hosts.iter_mut().flat_map(|host| &mut host.jobs) {
        if random.one_in(3) {
            job.start_ns += random.below(plan.faults_end_ns);
        }
    }
}
