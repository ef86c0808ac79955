//! Generates worlds in which a second fault hits a role change at one of its steps.

use contract::Link;
use random::Random;

use super::changes::can_change;
use super::faults::halt;
use super::{Fault, JobPlan, Level, Plan, Register};
use crate::host::work::{Behavior, ECHO_PORT, Work};
use crate::net::{Direction, Station};
use crate::node::trigger::Halt;
use crate::time::{MS, US};

/// The time of the fault or command that starts the role change.
const BEGIN_NS: u64 = 100 * MS;
/// The role change, and the one that the second fault causes, begin within this time.
const RACE_NS: u64 = 1500 * MS;

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 3400);
    let mut plan = find_cluster(seed, random);
    plan.faults.clear();
    plan.may_lose_state = false;
    plan.faults_end_ns = BEGIN_NS + RACE_NS;

    // A slow register leaves more time between a proposal and its decision.
    if let Register::Binding { delay_ns } | Register::Raft { delay_ns } = &mut plan.register {
        *delay_ns = random.between(500, 5_000) * US;
    }
    keep_log_busy(&mut plan);

    let steps = start_role_change(&mut plan, random);
    for _ in 0..random.between(1, 2) {
        let (node, event) = random.pick(&steps);
        let victim = if random.one_in(2) { node } else { random.index(plan.machines.len()) };
        let faults = interruption(&plan, victim, random);
        plan.add_faults([(0, Fault::After { node, event, faults })]);
    }
    plan
}

fn find_cluster(seed: u64, random: &mut Random) -> Plan {
    let kind = seed % 4;
    let level = if kind == 3 { Level::Routed } else { Level::Mixed };

    Plan::find(random, &[level], |plan| {
        let first = &plan.machines[0];
        let is_of_kind = match kind {
            0 => !plan.register.is_binding(),
            1 => plan.register.is_binding() && !first.member.by_majority,
            2 => plan.majority_ports().any(|port| port == ECHO_PORT),
            _ => plan.machines.len() > 2,
        };
        is_of_kind
            && can_change(plan)
            && plan.groups().len() == 1
            && plan.backends.is_empty()
            && first.tls.ports.is_empty()
            && first.sizing.is_none()
    })
}

/// Replaces the clients with one that keeps sending, so that every step has unconfirmed log and gated packets.
fn keep_log_busy(plan: &mut Plan) {
    let (chunk, pause_ns) = (20, 4 * MS);
    let work = Work::Echo { bytes: chunk * plan.faults_end_ns / pause_ns };

    plan.hosts.iter_mut().for_each(|host| host.jobs.clear());
    plan.hosts[0].jobs.push(JobPlan::new(
        0,
        work,
        Behavior { chunk, pause_ns, ..Behavior::PROMPT },
    ));
    for ((station, _), conditions) in &mut plan.lines {
        if *station == Station::Host(0) {
            (conditions.delay_ns, conditions.jitter_ns) = (200 * US, 0);
        }
    }
}

/// Adds a fault or command. Returns the steps of the role change that it causes, as a node and its event.
fn start_role_change(plan: &mut Plan, random: &mut Random) -> Vec<(usize, &'static str)> {
    let backup = 1 + random.index(plan.machines.len() - 1);
    let join = [(0, "admission_began"), (backup, "joining"), (0, "pair_formed")];
    let for_ns = random.between(60, 200) * MS;

    let (faults, steps) = match random.below(4) {
        0 => (
            vec![Fault::Switchover],
            vec![(0, "switchover_began"), (0, "handed_over"), (1, "switched_over")],
        ),
        1 => (
            vec![Fault::BlockPeer { node: backup, peer: 0, for_ns }],
            [&join[..], &[(0, "path_silent"), (0, "backup_removed")]].concat(),
        ),
        2 => (vec![Fault::Drain { node: backup, for_ns }], join.to_vec()),
        _ => (
            cut_paths_from(plan, 0, for_ns),
            vec![
                (backup, "path_silent"),
                (1, "took_over"),
                (1, "admission_began"),
                (1, "pair_formed"),
            ],
        ),
    };
    plan.add_faults(faults.into_iter().map(|fault| (BEGIN_NS, fault)));
    steps
}

/// Returns faults of one node that begin at about the same time, each with its delay.
pub(super) fn interruption(plan: &Plan, node: usize, random: &mut Random) -> Vec<(u64, Fault)> {
    let mut faults = Vec::new();
    let mut at_ns = random.pick(&[0, 1]) * random.magnitude(10, 20_000) * US;

    for _ in 0..random.between(1, 3) {
        let for_ns = random.magnitude(20, 400) * MS;
        let next = match random.below(8) {
            0 => {
                faults.push((at_ns + for_ns, Fault::Restart { node }));
                vec![halt(random, node, Halt::Crash)]
            }
            1 => vec![halt(random, node, Halt::Freeze(for_ns))],
            2 => vec![Fault::Switchover],
            3 => vec![Fault::CutRegister { node, for_ns }],
            4 => {
                let peers = plan.machines[node].others();
                peers.map(|peer| Fault::BlockPeer { node, peer, for_ns }).collect()
            }
            5 => vec![Fault::Throttle {
                line: (Station::Link(node), Direction::Out),
                bits_per_s: 1 << 30,
                delay_ns: random.between(2, 40) * MS,
                jitter_ns: random.magnitude(1, 5_000) * US,
                for_ns,
            }],
            _ => cut_paths_from(plan, node, for_ns),
        };
        faults.extend(next.into_iter().map(|fault| (at_ns, fault)));
        at_ns += random.pick(&[0, 1]) * random.magnitude(1, 100) * MS;
    }
    faults
}

/// Returns faults that drop a node's heartbeats. A pair without a fence keeps its LAN, because it would split.
fn cut_paths_from(plan: &Plan, node: usize, for_ns: u64) -> Vec<Fault> {
    let links = Link::ALL.into_iter().take(plan.machines[node].links());
    let lan = (plan.register != Register::Pair).then_some(Station::Lan(node));

    let stations = links.map(|link| Station::of_link(link, node)).chain(lan);
    stations.map(|station| Fault::Cut { line: (station, Direction::Out), for_ns }).collect()
}
