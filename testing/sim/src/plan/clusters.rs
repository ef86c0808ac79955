//! Generates clusters with binding registers and more than two nodes.

use super::faults::{halt, node_fault, restart};
use super::{Fault, MAX_NODES, Machine, NODES, Plan, Register};
use crate::net::{Conditions, Direction, Station};
use crate::node::trigger::Halt;
use crate::time::{MS, S, US};
use random::Random;
use worker::ConfirmLimits;

/// Gives some worlds a binding register. Most of these get more than two nodes, and additional crashes at random times.
pub(super) fn add(plan: &mut Plan, random: &mut Random) {
    if plan.diverges.is_some() || !random.permille(250) {
        return;
    }
    plan.register = Register::Binding { delay_ns: random.magnitude(50, 5_000) * US };
    let nodes = random.pick(&[NODES, 3, 3, 3, MAX_NODES]);
    for index in NODES..nodes {
        let machine = machine(&plan.machines[0], index, random);
        plan.machines.push(machine);
        let link = Conditions { delay_ns: random.magnitude(5, 300) * US, ..Conditions::IDEAL };
        plan.lines.push(((Station::Link(index), Direction::Out), link));
        plan.lines.extend(
            [Direction::Out, Direction::In]
                .map(|direction| ((Station::Lan(index), direction), Conditions::IDEAL)),
        );
    }
    let commit = ConfirmLimits {
        confirm_every_bytes: random.magnitude(1_000, 1 << 20) as usize,
        confirm_delay_us: random.magnitude(1, 2_000),
        ..ConfirmLimits::default()
    };
    for machine in &mut plan.machines {
        machine.cluster = nodes;
        machine.commit = commit;
    }
    faults(plan, random);
}

fn machine(template: &Machine, index: usize, random: &mut Random) -> Machine {
    Machine {
        index,
        workers: random.pick(&[1, 1, 2, 3]),
        loop_ns: random.magnitude(2, 60) * US,
        clock_ns: random.magnitude(S, 1 << 45),
        drift_ppm: random.between(0, 400) as i64 - 200,
        start_ns: random.below(100) * MS,
        ..template.clone()
    }
}

fn faults(plan: &mut Plan, random: &mut Random) {
    let nodes = plan.machines.len() as u64;
    let any_node = |random: &mut Random| random.below(nodes) as usize;
    let span_ns = random.pick(&[30 * MS, 200 * MS, S, 3 * S]);
    let mut faults = Vec::new();
    for _ in 0..random.pick(&[0, 0, 1, 2]) {
        let node = any_node(random);
        faults.push((random.below(span_ns), node_fault(random, node)));
    }
    for _ in 0..random.pick(&[0, 0, 1, 2]) {
        let node = any_node(random);
        let for_ns = random.magnitude(1, 1500) * MS;
        let station = random.pick(&[Station::Link(node), Station::Lan(node)]);
        let fault = match random.below(3) {
            0 => Fault::CutRegister { node, for_ns },
            1 => Fault::Cut { line: (station, Direction::Out), for_ns },
            _ => Fault::Loss { line: (station, Direction::Out), permille: 50, for_ns },
        };
        faults.push((random.below(span_ns), fault));
    }
    // A larger cluster can lose more nodes, either one after another or almost simultaneously.
    for _ in 0..random.pick(&[0, 1, 1, 2]).min(nodes - 2) {
        let (at_ns, node) = (random.below(span_ns), any_node(random));
        faults.push((at_ns, halt(random, node, Halt::Crash)));
        faults.extend(restart(random, node, at_ns));
    }
    plan.add_faults(faults);
    plan.finalize_faults(random);
}
