//! Generates worlds in which an operator disconnects clients.

use random::Random;

use super::{Fault, Level, Plan};
use crate::time::US;

const LEVELS: [Level; 12] = {
    use Level::*;
    [
        Mixed,
        FastPath,
        Standby,
        Routed,
        Tls,
        LateBinding,
        Limits,
        Replay,
        Groups,
        Sticky,
        Upgrades,
        Access,
    ]
};

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 3139);
    // The levels take turns, so that even a small run covers most of them.
    let level = LEVELS[seed as usize % LEVELS.len()];
    let mut plan = Plan::find(random, &[level], |plan| {
        !plan.backends.is_empty() && plan.diverges.is_none() && !needs_its_clients(plan)
    });

    let mut commands = Vec::new();
    for (host, jobs) in plan.hosts.iter().map(|host| &host.jobs).enumerate() {
        for job in jobs {
            let at_ns = job.start_ns + random.magnitude(50, 300_000) * US;
            commands.extend(random.one_in(3).then_some((at_ns, Fault::Disconnect { host })));
        }
    }
    // A crash then finds the command in the log, the gate or the queue of resets.
    for timed in plan
        .faults
        .iter()
        .filter(|timed| matches!(timed.fault, Fault::Halt { .. } | Fault::Switchover))
    {
        let at_ns = timed.at_ns.saturating_sub(random.magnitude(10, 5_000) * US);
        commands.push((at_ns, Fault::Disconnect { host: random.index(plan.hosts.len()) }));
    }

    commands.retain(|(at_ns, _)| *at_ns < plan.faults_end_ns);
    plan.add_faults(commands);
    plan
}

/// Returns whether the world's checks rely on the traffic of particular clients.
fn needs_its_clients(plan: &Plan) -> bool {
    plan.outage.is_some() || plan.faults.iter().any(|timed| matches!(timed.fault, Fault::Expect(_)))
}
