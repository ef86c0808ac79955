//! Generates outages of the service LAN at one node, while its replication link stays up.

use super::{Fault, Plan, TimedFault};
use crate::net::{Direction, Station};
use crate::time::{MS, S};
use random::Random;

/// In some worlds, cuts a node's LAN line in one or both directions for longer than the detection time.
pub(super) fn add(plan: &mut Plan, random: &mut Random) {
    if !random.permille(250) {
        return;
    }
    let nodes = plan.machines.len() as u64;
    let span_ns = random.pick(&[30 * MS, 200 * MS, S, 3 * S]);
    for _ in 0..random.pick(&[1, 1, 2, 4]) {
        // Prefer the initial primary.
        let node = if random.permille(600) { 0 } else { random.below(nodes) as usize };
        let (at_ns, for_ns) = (random.below(span_ns), random.between(100, 4000) * MS);
        cut(plan, random, node, (at_ns, for_ns));
        // Occasionally the next node is also cut off, either later or simultaneously as in a switch failure.
        if random.permille(300) {
            let other = (node + 1) % plan.machines.len();
            let later_ns = random.magnitude(1, 2000) * MS;
            let later_ns = if random.permille(500) { later_ns } else { 0 };
            cut(plan, random, other, (at_ns + later_ns, for_ns));
        }
    }
    plan.faults.sort_by_key(|timed| timed.at_ns);
    let last_ns = plan.faults.last().map_or(0, |timed| timed.at_ns);
    plan.faults_end_ns = plan.faults_end_ns.max(last_ns + random.between(200, 5000) * MS);
}

/// Replaces all faults with one LAN outage at `node` while clients are active.
pub(super) fn unplug(plan: &mut Plan, random: &mut Random, node: usize) {
    plan.remove_divergence();
    plan.faults.clear();
    let (at_ns, for_ns) = (random.between(30, 300) * MS, random.between(1000, 4000) * MS);
    cut(plan, random, node, (at_ns, for_ns));
    plan.faults_end_ns = at_ns + for_ns + S;
}

fn cut(plan: &mut Plan, random: &mut Random, node: usize, (at_ns, for_ns): (u64, u64)) {
    let directions: &[Direction] =
        random.pick(&[&[Direction::Out, Direction::In], &[Direction::Out], &[Direction::In]]);
    plan.faults.extend(directions.iter().map(|direction| {
        let line = (Station::Lan(node), *direction);
        TimedFault { at_ns, fault: Fault::Cut { line, for_ns } }
    }));
}
