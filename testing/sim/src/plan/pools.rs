//! Varies how clients stay with their backends, retries, the kind and timing of health checks, and the limits per source.

use std::sync::Arc;

use engine::settings::Balance;
use worker::checks::CheckKind;

use super::{Fault, Level, OutageKind, Plan};
use crate::host::exchange::BACKEND_PORT;
use crate::time::{MS, S};
use random::Random;

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 87);
    let mut plan = Plan::find(random, &[Level::Limits, Level::Access], |plan| {
        plan.has_exchanges() && plan.session_pool() != Some(0) && plan.backends_of(0).len() > 1
    });
    if !plan.machines[0].shard.pools[0].has_single_writer() && random.permille(700) {
        pin_clients(&mut plan, random);
    }
    let (factor, is_fast, has_port) =
        (random.pick(&[1, 3]), random.permille(500), random.permille(500));
    let (retries, has_command) =
        (random.pick(&[None, None, Some(0), Some(1), Some(6)]), random.permille(500));
    let retries = retries.filter(|_| !plan.is_direct());
    plan.edit_pool(0, |pool| pool.retries = retries);
    // No source reaches this limit, so a refusal reveals a count that has leaked.
    let connections = plan.hosts.iter().map(|host| host.jobs.len() as u32).sum::<u32>();
    for machine in &mut plan.machines {
        Arc::make_mut(&mut machine.shard).sources.max_connections = Some(2 * connections);
        let Some(check) = machine.checks.first_mut() else { continue };
        if has_command {
            check.kind = CheckKind::Command { program: "probe".into() };
        }
        check.timeout_us *= factor;
        check.fast_us = is_fast.then_some(check.every_us / 2);
        let name = machine.shard.pools[0].backends[0].name.clone();
        check.backend_ports.extend(has_port.then_some((name, BACKEND_PORT)));
    }
    plan
}

fn pin_clients(plan: &mut Plan, random: &mut Random) {
    let hashes_names = random.permille(500);
    plan.edit_pool(0, |pool| {
        (pool.balance, pool.hashes_names, pool.redispatch) = (Balance::Source, hashes_names, false)
    });
    if random.permille(600) {
        plan.machines.iter_mut().for_each(|machine| machine.checks.clear());
        let fault = Fault::Backend {
            backend: 0,
            kind: OutageKind::Refusal,
            for_ns: random.between(100, 900) * MS,
        };
        plan.add_faults([(random.below(S / 2), fault)]);
    }
}
