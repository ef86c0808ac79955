//! Generates rollbacks while a node with the bad change is down.

use std::sync::Arc;

use engine::settings::PoolSettings;
use random::Random;

use super::changes::can_change;
use super::{Fault, Level, Plan};
use crate::time::MS;

const HOUR_MS: u64 = 3_600_000;

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 3105);
    let mut plan = Plan::find(random, &[Level::Mixed, Level::Tls, Level::Host], can_change);
    plan.faults.retain(|timed| !matches!(timed.fault, Fault::Reload { .. }));
    for machine in &mut plan.machines {
        machine.sizing = Some(0);
        let pools = &mut Arc::make_mut(&mut machine.shard).pools;
        if !pools.is_empty() {
            pools.push(PoolSettings::new("empty", &[]));
        }
    }

    // A node misses a change entirely only if the last holder of the connections stops too.
    let steps = steps(plan.machines.len(), random);
    let misses_change = steps
        .windows(2)
        .any(|pair| matches!(pair, [Fault::Restart { .. }, Fault::RollBack { .. }]));
    if misses_change {
        (plan.faults, plan.may_lose_state) = (Vec::new(), true);
    }

    let mut at_ns = 0;
    for fault in steps {
        at_ns += random.between(50, 400) * MS;
        plan.add_faults([(at_ns, fault)]);
    }
    plan.finalize_faults(random);
    plan
}

fn steps(nodes: usize, random: &mut Random) -> Vec<Fault> {
    let absent = random.below(nodes as u64) as usize;
    let others = || (0..nodes).filter(move |node| *node != absent);
    let change = |node| Fault::Reload { node, edition: 1 };
    let mut steps = Vec::new();
    if random.one_in(3) {
        steps.push(Fault::WallClockAhead { node: absent, by_ms: HOUR_MS });
    }

    // The other nodes never see the change, only follow it, or have it in their files.
    match random.below(4) {
        0 => {
            steps.extend(others().map(|node| Fault::Stop { node }));
            steps.extend([change(absent), Fault::Stop { node: absent }]);
            steps.extend(others().map(|node| Fault::Restart { node }));
        }
        1 if nodes == 2 => {
            let node = 1 - absent;
            steps.extend([Fault::Stop { node }, change(absent), Fault::Restart { node }]);
            steps.extend([Fault::Renew { node }, Fault::Stop { node: absent }]);
        }
        _ => {
            steps.extend((0..nodes).map(change));
            steps.push(Fault::Stop { node: absent });
        }
    }
    steps.extend(others().map(|node| Fault::RollBack { node }));
    steps.push(if random.one_in(10) {
        Fault::PowerCut { returns: true }
    } else {
        Fault::Restart { node: absent }
    });

    for _ in 0..random.below(3) {
        steps.push(Fault::Renew { node: absent });
        let node = random.below(nodes as u64) as usize;
        steps.push(Fault::Resize { node, sizing: 0, restarts: true });
    }
    steps
}
