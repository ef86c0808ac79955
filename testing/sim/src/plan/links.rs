//! Generates a second replication link, and faults on either link.

use contract::Link;

use super::{Fault, Plan, TimedFault};
use crate::net::{Conditions, Direction, Station};
use crate::time::{MS, S, US};
use random::Random;

/// Adds a second replication link to some worlds.
pub(super) fn add(plan: &mut Plan, random: &mut Random) {
    if !random.permille(300) {
        return;
    }
    add_second_link(plan, random);
    let span_ns = random.pick(&[30 * MS, 200 * MS, S, 3 * S]);
    for _ in 0..random.pick(&[0, 1, 1, 2, 4]) {
        let (at_ns, link) = (random.below(span_ns), random.pick(&Link::ALL));
        let for_ns = random.magnitude(1, 1500) * MS;
        cut(plan, random, (at_ns, for_ns), link);
        // Occasionally both links fail almost simultaneously.
        if random.permille(200) {
            let at_ns = at_ns + random.magnitude(1, 60) * MS;
            cut(plan, random, (at_ns, for_ns), link.other());
        }
    }
    if random.permille(300) {
        let node = random.below(plan.machines.len() as u64) as usize;
        let line = (Station::of_link(random.pick(&Link::ALL), node), Direction::Out);
        let permille = random.pick(&[10, 50, 300]);
        let fault = Fault::Loss { line, permille, for_ns: random.magnitude(10, 2000) * MS };
        plan.faults.push(TimedFault { at_ns: random.below(span_ns), fault });
    }
    plan.finalize_faults(random);
}

/// Replaces all faults with failures of one link at a time, with enough time in between to recover.
pub(super) fn alternate_failures(plan: &mut Plan, random: &mut Random) {
    plan.remove_divergence();
    plan.faults.clear();
    add_second_link(plan, random);
    let mut at_ns = random.below(30 * MS);
    for _ in 0..random.between(1, 6) {
        let for_ns = random.magnitude(1, 300) * MS;
        let link = random.pick(&Link::ALL);
        cut(plan, random, (at_ns, for_ns), link);
        at_ns += for_ns + random.between(100, 200) * MS;
    }
    plan.faults_end_ns = at_ns;
    plan.finalize_faults(random);
}

fn add_second_link(plan: &mut Plan, random: &mut Random) {
    for index in 0..plan.machines.len() {
        plan.machines[index].member.links = 2;
        let link = Conditions { delay_ns: random.magnitude(5, 300) * US, ..Conditions::IDEAL };
        plan.lines.push(((Station::SecondLink(index), Direction::Out), link));
    }
}

/// Cuts a link, either from one node or in all directions.
fn cut(plan: &mut Plan, random: &mut Random, (at_ns, for_ns): (u64, u64), link: Link) {
    let nodes = plan.machines.len();
    let one = random.below(nodes as u64) as usize;
    let cut = if random.permille(400) { one..one + 1 } else { 0..nodes };
    plan.faults.extend(cut.map(|node| {
        let line = (Station::of_link(link, node), Direction::Out);
        TimedFault { at_ns, fault: Fault::Cut { line, for_ns } }
    }));
}

/// Enables forward secrecy in half of the worlds: on all nodes, or on only some, as during a rolling restart that
/// enables it.
pub(super) fn add_forward_secrecy(plan: &mut Plan, random: &mut Random) {
    let permille = random.pick(&[0, 0, 500, 1000]);
    for machine in &mut plan.machines {
        machine.member.forward_secrecy = random.permille(permille);
    }
}
