//! Generates worlds in which voters are replaced, a pair gains a witness, or `status --check` is put to the test.

use random::Random;

use super::changes::can_change;
use super::faults::halt;
use super::{Fault, Level, Plan, Register};
use crate::net::{Direction, Station};
use crate::node::trigger::Halt;
use crate::time::{MS, S, US};

/// The time within which the nodes and voters detect a lasting fault.
const DETECTION_NS: u64 = 1500 * MS;
const LEVELS: [Level; 4] = [Level::Mixed, Level::Mixed, Level::Tls, Level::Host];

/// An operation on the register. While it is planned, crashed nodes restart, because it needs their votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    /// Voters lose their disks. A `legacy` register starts from version 1 or 2 of `register.state`.
    Replacement { legacy: bool },
    /// The [sizing](super::Machine::sizing) 1 adds a witness to a pair. `delay_ns` is that of [`Register::Raft`].
    Witness { delay_ns: u64 },
}

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 160);
    let mut plan = [replacement, witness, status_check][seed as usize % 3](random);
    plan.finalize_faults(random);
    plan
}

fn replacement(random: &mut Random) -> Plan {
    let mut plan = Plan::find(random, &LEVELS, |it| is_raft(it) && can_change(it));
    plan.transition = Some(Transition::Replacement { legacy: random.permille(400) });
    let mut at_ns = 0;
    for _ in 0..random.between(1, 4) {
        at_ns += random.magnitude(1, 2000) * MS;
        let (voter, for_ns) = (any_voter(&plan, random), random.magnitude(1, 300) * MS);
        plan.add_faults([(at_ns, Fault::LoseDisk { voter, for_ns })]);
        interrupt(&mut plan, at_ns + for_ns + random.magnitude(100, 100_000) * US, random);
    }
    plan
}

fn witness(random: &mut Random) -> Plan {
    let mut plan =
        Plan::find(random, &LEVELS, |it| it.register == Register::Pair && can_change(it));
    plan.transition = Some(Transition::Witness { delay_ns: random.magnitude(50, 5_000) * US });
    plan.machines.iter_mut().for_each(|machine| machine.sizing = Some(0));
    let mut at_ns = 0;
    for node in random.pick(&[[0, 1], [1, 0]]) {
        at_ns += random.magnitude(1, 1000) * MS;
        let restarts = random.permille(400);
        plan.add_faults([(at_ns, Fault::Resize { node, sizing: 1, restarts })]);
    }
    interrupt(&mut plan, at_ns + random.below(300 * MS), random);
    plan
}

/// Adds a crash or a partition.
fn interrupt(plan: &mut Plan, at_ns: u64, random: &mut Random) {
    let (nodes, for_ns) = (plan.machines.len(), random.magnitude(10, 1500) * MS);
    let node = random.below(nodes as u64) as usize;
    let faults = match random.below(4) {
        0 => vec![Fault::CutRegister { node: any_voter(plan, random), for_ns }],
        1 if nodes.is_multiple_of(2) => vec![Fault::WitnessDown { for_ns }],
        // The voters stay connected, so the register could elect either node.
        2 if nodes == 2 => {
            Fault::unplug_host(node, for_ns).filter(|it| matches!(it, Fault::Cut { .. })).collect()
        }
        _ => vec![halt(random, node, Halt::Crash)],
    };
    plan.add_faults(faults.into_iter().map(|fault| (at_ns, fault)));
}

/// Replaces the faults with lasting ones or a change, and checks the status while the clients are busy.
fn status_check(random: &mut Random) -> Plan {
    let needs_raft = random.permille(600);
    let mut plan = Plan::find(random, &[Level::Mixed], |it| {
        // A backend of such a pool can take a node with it at any time.
        it.session_pool().is_none() && can_change(it) && (is_raft(it) || !needs_raft)
    });
    (plan.faults, plan.may_lose_state) = (Vec::new(), false);
    let (nodes, for_ns) = (plan.machines.len(), DETECTION_NS + 2 * S);
    let (faults, check_ns) =
        (random.pick(&[0, 1, 1, 1, nodes - 1]), DETECTION_NS + random.below(100 * MS));
    if faults == 0 {
        let at_ns = check_ns - random.magnitude(10, 200) * MS;
        plan.machines.iter_mut().for_each(|machine| machine.sizing = Some(0));
        plan.add_faults(
            (0..nodes).map(|node| (at_ns, Fault::Resize { node, sizing: 1, restarts: false })),
        );
    }
    for _ in 0..faults {
        let node = random.below(nodes as u64) as usize;
        let fault = match random.below(8) {
            0 => Fault::CutRegister { node, for_ns },
            1 if nodes.is_multiple_of(2) => Fault::WitnessDown { for_ns },
            2 => {
                let direction = random.pick(&[Direction::In, Direction::Out]);
                Fault::Cut { line: (Station::Lan(node), direction), for_ns }
            }
            3 => Fault::Cut { line: (Station::Link(node), Direction::Out), for_ns },
            4 => Fault::Drain { node, for_ns },
            _ => {
                let for_ns = random.pick(&[MS, MS, for_ns]);
                Fault::LoseDisk { voter: any_voter(&plan, random), for_ns }
            }
        };
        plan.add_faults([(0, fault)]);
    }
    let jobs = plan.hosts.iter_mut().flat_map(|host| &mut host.jobs);
    jobs.for_each(|job| job.start_ns += DETECTION_NS);
    plan.add_faults([(check_ns, Fault::KillIfProtected)]);
    plan.faults_end_ns = for_ns;
    plan
}

pub(super) fn is_raft(plan: &Plan) -> bool {
    matches!(plan.register, Register::Raft { .. })
}

pub(super) fn any_voter(plan: &Plan, random: &mut Random) -> usize {
    random.below(plan.machines.len() as u64 | 1) as usize
}
