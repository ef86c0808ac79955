//! Generates services with the *majority* commit rule, whose packets are released once a majority has the log.

use std::sync::Arc;

use engine::settings::CommitRule;

use super::faults::{halt, restart};
use super::{Fault, NODES, Plan};
use crate::net::{Direction, Station};
use crate::node::trigger::Halt;
use crate::time::{MS, S, US};
use random::Random;

/// Applies the *majority* commit rule to most services, in most worlds where it differs from the *all* rule.
pub(super) fn add(plan: &mut Plan, random: &mut Random) {
    let binds = plan.register.is_binding();
    if !binds || plan.machines.len() == NODES || !random.permille(800) {
        return;
    }
    let mut config = (*plan.machines[0].shard).clone();
    for service in &mut config.services {
        if random.permille(800) {
            service.commit = CommitRule::Majority;
        }
    }
    let config = Arc::new(config);
    for machine in &mut plan.machines {
        machine.shard = Arc::clone(&config);
        machine.member.by_majority = true;
    }
    for _ in 0..random.pick(&[0, 1, 1, 2]) {
        desynchronize_backups(plan, random);
    }
    if random.permille(800) {
        crash_with_lagging_backup(plan, random);
    }
}

/// Crashes the initial primary soon after the start, while one backup is lagging behind the others.
fn crash_with_lagging_backup(plan: &mut Plan, random: &mut Random) {
    let node = 1 + random.below(plan.machines.len() as u64 - 1) as usize;
    let span_ns = random.pick(&[60 * MS, 400 * MS]);
    let at_ns = random.below(span_ns);
    let for_ns = random.between(5, 40) * MS;
    let block = Fault::BlockPeer { node, peer: 0, for_ns: for_ns + 30 * MS };
    let crash_ns = at_ns + for_ns;
    let mut faults = vec![(at_ns, block), (crash_ns, halt(random, 0, Halt::Crash))];
    faults.extend(restart(random, 0, crash_ns));
    plan.add_faults(faults);
    plan.finalize_faults(random);
}

/// Makes the backups receive different parts of the log, delays one backup's confirmations, and may crash the primary.
fn desynchronize_backups(plan: &mut Plan, random: &mut Random) {
    let nodes = plan.machines.len() as u64;
    let primary = random.below(NODES as u64) as usize;
    let late = random.below(nodes) as usize;
    let span_ns = random.pick(&[30 * MS, 200 * MS, S]);
    let at_ns = random.below(span_ns);
    let for_ns = random.between(1, 60) * MS;
    let link = |node| (Station::Link(node), Direction::Out);
    let permille = random.pick(&[50, 200, 400]) as u32;
    let mut faults =
        vec![(at_ns, Fault::Loss { line: link(primary), permille, for_ns: 2 * for_ns })];
    if late != primary {
        faults.push((
            at_ns,
            Fault::Throttle {
                line: link(late),
                bits_per_s: 1 << 30,
                delay_ns: random.magnitude(100, 30_000) * US,
                jitter_ns: random.magnitude(1, 5_000) * US,
                for_ns: 2 * for_ns,
            },
        ));
    }
    if random.permille(700) {
        faults.push((at_ns + for_ns, halt(random, primary, Halt::Crash)));
        faults.extend(restart(random, primary, at_ns + for_ns));
    }
    plan.add_faults(faults);
    plan.finalize_faults(random);
}
