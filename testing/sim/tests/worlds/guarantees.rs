//! One test per case of `docs/failures.md`, showing which failures a connection survives with each register.

use sim::host::work::{Behavior, Ending, Work};
use sim::net::{Direction, Station};
use sim::node::trigger::Halt;
use sim::plan::{Fault, FencePlan, JobPlan, Level, Plan, Register};
use sim::time::{MS, S};
use sim::world::{Excuse, World};
use worker::Split;

const PAIR: Register = Register::Pair;
const FENCE: Register =
    Register::Fenced(FencePlan { delay_ns: 300 * MS, command_ns: 20 * MS, off_ns: None });
const ETCD: Register = Register::Binding { delay_ns: MS };
const RAFT: Register = Register::Raft { delay_ns: MS };
const SURVIVES: Option<Excuse> = None;

/// A list of faults, each with its time in milliseconds. Node 0 is the initial primary.
type Faults = Vec<(u64, Fault)>;

fn node_fault(node: usize, node_fault: Halt) -> Fault {
    Fault::Halt { node, target: None, calls: 0, halt: node_fault, part: 0, nic_dies: true }
}

fn crash(node: usize) -> Fault {
    node_fault(node, Halt::Crash)
}

fn freeze(node: usize, ms: u64) -> Fault {
    node_fault(node, Halt::Freeze(ms * MS))
}

fn cut(location: Station, direction: Direction) -> Fault {
    Fault::Cut { line: (location, direction), for_ns: 2 * S }
}

fn cut_link(at_ms: u64) -> Faults {
    (0..2).map(|node| (at_ms, cut(Station::Link(node), Direction::Out))).collect()
}

fn cut_lan(at_ms: u64, node: usize) -> Faults {
    [Direction::In, Direction::Out]
        .map(|direction| (at_ms, cut(Station::Lan(node), direction)))
        .to_vec()
}

/// Runs a world in which every client sends and receives throughout the faults. Returns for each group why it was lost,
/// or `None` if it survived.
fn run(mut plan: Plan, faults: &Faults) -> Vec<Option<Excuse>> {
    let habits = Behavior {
        chunk: 100,
        pause_ns: 30 * MS,
        read_pause_ns: 0,
        silence_ns: 0,
        half_close_ns: None,
        ending: Ending::Orderly,
    };
    plan.machines.iter_mut().for_each(|machine| machine.start_ns = 0);
    for host in &mut plan.hosts {
        host.jobs = vec![JobPlan::new(0, Work::Echo { bytes: 10_000 }, habits.clone())];
        host.msl_us = Some(100_000);
    }
    let faults_end_ns = plan.faults_end_ns.max(3 * S);
    let mut plan = Plan { faults: Vec::new(), faults_end_ns, may_lose_state: true, ..plan };
    plan.add_faults(faults.iter().map(|(at_ms, fault)| (at_ms * MS, fault.clone())));
    let register = plan.register;
    let report = World::new(plan, false).run();
    assert_eq!(report.failure, None, "{register:?}, {faults:?}");
    report.excuses
}

fn pair(register: Register, workers: [u16; 2]) -> Plan {
    let mut plan = Plan { register, ..Plan::faultless(1) };
    plan.machines.iter_mut().zip(workers).for_each(|(machine, workers)| machine.workers = workers);
    plan
}

/// Returns the outcome for two nodes with each register: pair, fence, etcd and Raft.
fn outcomes(faults: &Faults) -> [Option<Excuse>; 4] {
    [PAIR, FENCE, ETCD, RAFT].map(|register| run(pair(register, [1, 1]), faults)[0])
}

/// Returns the first plan of `level` that has no backends and satisfies `predicate`.
fn find(level: Level, predicate: impl Fn(&Plan) -> bool) -> Plan {
    let mut plans = (0..10_000).map(|seed| Plan::at(level, seed));
    plans
        .find(|plan| plan.backends.is_empty() && predicate(plan))
        .expect("no seed produces a matching plan")
}

#[test]
fn crash_of_one_node() {
    for node in 0..2 {
        assert_eq!(outcomes(&vec![(500, crash(node))]), [SURVIVES; 4]);
    }
}

#[test]
fn crash_of_the_other_node_after_a_rejoin() {
    let faults = vec![(200, crash(0)), (700, Fault::Restart { node: 0 }), (2500, crash(1))];
    assert_eq!(outcomes(&faults), [SURVIVES; 4]);
}

#[test]
fn freeze_of_one_node() {
    for (node, ms) in [(0, 120), (0, 1500), (1, 1500)] {
        assert_eq!(outcomes(&vec![(500, freeze(node, ms))]), [SURVIVES; 4]);
    }
}

#[test]
fn loss_of_one_path() {
    for faults in [cut_link(500), cut_lan(500, 0)] {
        assert_eq!(outcomes(&faults), [SURVIVES; 4]);
    }
}

#[test]
fn loss_of_all_paths() {
    for gap_ms in [0, 40] {
        let faults = [cut_link(500), cut_lan(500 + gap_ms, 1)].concat();
        assert_eq!(outcomes(&faults), [Some(Excuse::Partition), SURVIVES, SURVIVES, SURVIVES]);
    }
}

#[test]
fn loss_of_the_link_then_of_all_paths() {
    let faults = [cut_link(500), cut_lan(800, 1)].concat();
    let lost = [Some(Excuse::Partition), Some(Excuse::AllKilled)];
    assert_eq!(outcomes(&faults), [lost[0], lost[1], SURVIVES, SURVIVES]);
}

fn host_outcomes(faults: &Faults) -> [Option<Excuse>; 4] {
    [PAIR, FENCE, ETCD, RAFT].map(|register| run(pair(register, [1, 1]).in_host_mode(), faults)[0])
}

#[test]
fn host_mode_with_either_or_both_machines_unplugged() {
    for nodes in [0..1, 1..2, 0..2] {
        let faults = nodes.flat_map(|node| Fault::unplug_host(node, 2 * S));
        assert_eq!(host_outcomes(&faults.map(|fault| (500, fault)).collect()), [SURVIVES; 4]);
    }
}

#[test]
fn host_mode_with_a_partition_that_probes_do_not_detect() {
    let lose =
        |it| (500, Fault::Loss { line: (Station::Lan(1), it), permille: 1000, for_ns: 2 * S });
    let faults = [cut_link(500), [Direction::In, Direction::Out].map(lose).into()].concat();
    assert_eq!(host_outcomes(&faults), [Some(Excuse::Partition), SURVIVES, SURVIVES, SURVIVES]);
}

#[test]
fn crash_of_both_nodes() {
    assert_eq!(outcomes(&vec![(500, crash(0)), (900, crash(1))]), [Some(Excuse::AllKilled); 4]);
}

/// Node 1 restarts, and only the register connects it with node 0. That node freezes for `frozen_ms`, and
/// cannot reach the register for a while after it thaws. Its probes do not detect the partition, or it would yield.
fn absent_holder(register: Register, at_ms: u64, frozen_ms: u64) -> Option<Excuse> {
    let mut plan = Plan { faults_end_ns: 14 * S, ..pair(register, [1, 1]).in_host_mode() };
    for machine in &mut plan.machines {
        machine.member.holder_timeout_us = Some(6_000_000);
        // The partition outlasts the keepalive probes.
        std::sync::Arc::make_mut(&mut machine.shard)
            .services
            .iter_mut()
            .for_each(|service| service.keepalive = None);
    }
    let for_ns = plan.faults_end_ns;
    let lose =
        |direction| Fault::Loss { line: (Station::Lan(0), direction), permille: 1000, for_ns };
    let block = |node| Fault::BlockPeer { node, peer: 1 - node, for_ns };
    let partition = [lose(Direction::In), lose(Direction::Out), block(0), block(1)];
    let mut faults = vec![(100, crash(1)), (500, Fault::Restart { node: 1 })];
    faults.extend(partition.map(|fault| (500, fault)));
    let cut_off = Fault::CutRegister { node: 0, for_ns: (frozen_ms + 100) * MS };
    faults.extend([(at_ms, freeze(0, frozen_ms)), (at_ms, cut_off)]);
    run(plan, &faults)[0]
}

#[test]
fn absence_of_the_only_holder() {
    for register in [ETCD, RAFT] {
        assert_eq!(absent_holder(register, 2000, 1000), SURVIVES);
        assert_eq!(absent_holder(register, 2000, 8000), Some(Excuse::GivenUp));
    }
    // A shorter freeze suffices if it begins just before a renewal.
    for at_ms in (3000..5000).step_by(400) {
        absent_holder(ETCD, at_ms, 4900);
    }
}

#[test]
fn long_freeze_and_crash_of_the_other_node() {
    let faults = vec![(500, freeze(0, 400)), (510, crash(1))];
    let quarantined = Some(Excuse::Quarantined);
    assert_eq!(outcomes(&faults), [quarantined, quarantined, SURVIVES, SURVIVES]);
}

/// The new primary's heartbeats are lost, so the paused node never learns of the takeover. An appliance would notice the
/// loss, and would not take over.
#[test]
fn short_freeze_then_crash_of_the_new_primary() {
    let mut faults = vec![(500, freeze(0, 150)), (630, crash(1))];
    let lose = |at| Fault::Loss { line: (at, Direction::Out), permille: 1000, for_ns: 2 * S };
    faults.extend([Station::Link(1), Station::Lan(1)].map(|at| (510, lose(at))));

    assert_eq!(run(pair(PAIR, [1, 1]).in_host_mode(), &faults), [Some(Excuse::ShortFreeze)]);
    assert_eq!(run(pair(ETCD, [1, 1]).in_host_mode(), &faults), [Some(Excuse::AllKilled)]);
    assert_eq!(run(pair(PAIR, [1, 1]), &faults), [SURVIVES]);
}

#[test]
fn switchover_then_crash_of_the_successor() {
    let faults = vec![(500, Fault::Switchover), (520, crash(1))];
    assert_eq!(outcomes(&faults), [SURVIVES; 4]);
    let to_fewer_workers =
        |ms| run(pair(ETCD, [2, 1]), &vec![(500, Fault::Switchover), (ms, crash(1))]);
    assert!((501..520).any(|ms| to_fewer_workers(ms) == [Some(Excuse::FewerWorkers)]));
}

#[test]
fn crash_of_the_primary_before_it_removes_a_drained_backup() {
    let faults =
        vec![(499, freeze(0, 20)), (500, Fault::Drain { node: 1, for_ns: S }), (510, crash(0))];
    assert_eq!(outcomes(&faults), [SURVIVES; 4]);
}

/// The restarted node receives a state transfer, and the primary crashes at a range of times shortly afterward.
#[test]
fn crash_of_the_primary_before_its_backup_knows() {
    let outcome = |register, after_ms: u64| {
        let mut plan = pair(register, [1, 1]);
        let link = plan
            .lines
            .iter_mut()
            .filter(|((location, _), _)| matches!(location, Station::Link(_) | Station::Lan(_)));
        link.for_each(|(_, conditions)| conditions.delay_ns = 2 * MS);

        let mut faults =
            vec![(200, crash(1)), (1500, Fault::Restart { node: 1 }), (1500 + after_ms, crash(0))];
        // The primary's last heartbeats are lost.
        let paths = [Station::Link(0), Station::Lan(0)];
        faults.extend(paths.map(|at| (1499 + after_ms, cut(at, Direction::Out))));
        run(plan, &faults)[0]
    };
    let lost = |register| {
        (10..70).map(|ms| outcome(register, ms)).take_while(Option::is_some).collect::<Vec<_>>()
    };
    assert!(lost(PAIR).contains(&Some(Excuse::Unaware)));
    assert!(!lost(ETCD).contains(&Some(Excuse::Unaware)));
}

#[test]
fn crash_of_the_primary_of_a_diverged_backup() {
    let plan = find(Level::Pair, |plan| plan.diverges.is_some());
    assert_ne!(run(plan, &vec![(500, crash(0))]), [SURVIVES]);
}

#[test]
fn crash_of_two_nodes_of_three() {
    let faults = vec![(500, crash(0)), (500, crash(1))];
    for (by_majority, expected) in [(false, SURVIVES), (true, Some(Excuse::MajorityKilled))] {
        let predicate = |plan: &Plan| {
            plan.machines.len() == 3 && plan.machines[0].member.by_majority == by_majority
        };
        assert_eq!(run(find(Level::Datapath, predicate), &faults), [expected]);
    }
}

/// Kills both copies of the first of three groups.
fn lose_first_group(predicate: impl Fn(&Plan) -> bool) -> Vec<Option<Excuse>> {
    let plan = find(Level::Groups, |plan| {
        let member = &plan.machines[0].member;
        member.copies == Some(2) && member.groups == 3 && !member.by_majority && predicate(plan)
    });
    run(plan, &vec![(500, crash(0)), (500, crash(1))])
}

#[test]
fn loss_of_one_group() {
    let lost = lose_first_group(|plan| plan.machines[0].split == Split::Address);
    assert_eq!(lost, [Some(Excuse::AllKilled), SURVIVES, SURVIVES]);
}

#[test]
fn loss_of_the_dispatching_group() {
    let lost = lose_first_group(Plan::dispatches);
    assert_eq!((lost[0], lost[2]), (Some(Excuse::AllKilled), Some(Excuse::NoDispatcher)));
}
