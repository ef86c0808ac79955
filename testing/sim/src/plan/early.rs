//! Generates services with the *early* commit rule, whose payload is sent before the log is confirmed.

use std::sync::Arc;

use engine::settings::CommitRule;

use super::faults::{halt, restart};
use super::{Fault, Plan, TimedFault};
use crate::net::{Direction, Station};
use crate::node::trigger::Halt;
use crate::time::{MS, S};
use random::Random;

/// Applies the *early* commit rule to most services in some worlds.
pub(super) fn add(plan: &mut Plan, random: &mut Random) {
    if plan.diverges.is_some() || !random.permille(250) {
        return;
    }
    let mut config = (*plan.machines[0].shard).clone();
    for service in &mut config.services {
        if random.permille(800) {
            service.commit = CommitRule::Early;
        }
    }
    let config = Arc::new(config);
    plan.machines.iter_mut().for_each(|machine| machine.shard = Arc::clone(&config));
    if random.permille(700) {
        crash_with_unreplicated_log(plan, random);
    }
}

/// Cuts a node's replication link and then crashes the node, so its clients have seen data that was never replicated.
fn crash_with_unreplicated_log(plan: &mut Plan, random: &mut Random) {
    let node = random.below(2) as usize;
    let span_ns = random.pick(&[30 * MS, 200 * MS, S]);
    let at_ns = random.below(span_ns);
    let for_ns = random.between(1, 40) * MS;
    let cut = Fault::Cut { line: (Station::Link(node), Direction::Out), for_ns: for_ns + MS };
    plan.faults.push(TimedFault { at_ns, fault: cut });
    let at_ns = at_ns + for_ns;
    plan.faults.push(TimedFault { at_ns, fault: halt(random, node, Halt::Crash) });
    let recovery = restart(random, node, at_ns).map(|(at_ns, fault)| TimedFault { at_ns, fault });
    plan.faults.extend(recovery);
    plan.finalize_faults(random);
}
