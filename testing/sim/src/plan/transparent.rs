//! Generates worlds whose pools connect from the clients' addresses.

use random::Random;

use super::{Level, Plan};

const LEVELS: [Level; 14] = {
    use Level::*;
    [
        Mixed,
        Sticky,
        Tls,
        Networks,
        FastPath,
        Access,
        Sticky,
        Host,
        ConfigChanges,
        Standby,
        Limits,
        Tap,
        Replay,
        Crowds,
    ]
};

pub(super) fn plan(seed: u64) -> Plan {
    // The levels take turns, so that even a small run covers most of them.
    let level = LEVELS[seed as usize % LEVELS.len()];
    let mut plan = Plan::find(&mut Random::new(seed, 3109), &[level], is_valid);

    for pool in 0..plan.machines[0].shard.pools.len() {
        plan.edit_pool(pool, |pool| pool.is_transparent = true);
    }
    let has_second_network = plan.machines[0].second_network.is_some();
    for backend in &mut plan.backends {
        let inner_vip = super::networks::vip(backend.version);
        backend.gateway = Some(if has_second_network { inner_vip } else { backend.version.vip() });
    }
    plan
}

/// Returns whether `holdfast check` would accept the world's settings with transparent pools.
fn is_valid(plan: &Plan) -> bool {
    !plan.backends.is_empty()
        && plan.groups().len() == 1
        && plan.machines[0].lan.len() == 1
        && plan.routed.is_none()
        && !plan.is_direct()
        && plan.diverges.is_none()
}
