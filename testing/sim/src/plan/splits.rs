//! Generates worlds in which a primary of a pair with a witness or etcd cannot confirm its role, or cannot serve.
//!
//! Each world follows one scenario with random timing, and states what it [expects](Expectation) on the way.

use random::Random;

use super::changes::can_change;
use super::outages::{add_lasting_clients, admits_all_clients, configure};
use super::{Fault, Level, Plan};
use crate::net::{Direction, Station};
use crate::node::trigger::Halt;
use crate::time::{MS, S, US};

/// The first primary, and its backup.
const FIRST: usize = 0;
const SECOND: usize = 1;
const BEGIN_NS: u64 = 500 * MS;
/// The first primary serves alone by then, if its backup has left at the beginning.
const ALONE_NS: u64 = 2500 * MS;
/// The shortest holder timeout that applies to a cluster with a single writer.
pub(super) const WRITERS_WAIT_NS: u64 = 30 * S;

/// What must be true at some time of a scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expectation {
    /// Whether the single writer has received data within the last second.
    Writes(bool),
    /// This node serves, and no other.
    Serves(usize),
    /// This node runs the file that it has reloaded.
    HasReloaded(usize),
    /// No pool is held, and every acknowledged command is in effect.
    KeptDecisions,
}

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 3500);
    let scenarios =
        [lone_writer, short_pause, promotion, disputed_survivor, last_machine, failed_claim];
    let number = seed as usize % scenarios.len();

    let mut plan = find_pair(number == 0, random);
    configure(&mut plan, random);
    plan.hosts.iter_mut().for_each(|host| host.jobs.clear());
    plan.faults_end_ns = scenarios[number](&mut plan, random) + MS;
    plan
}

fn find_pair(has_writer: bool, random: &mut Random) -> Plan {
    let levels: &[Level] = if has_writer { &[Level::Limits] } else { &[Level::Mixed, Level::Host] };
    Plan::find(random, levels, |plan| {
        let first = &plan.machines[FIRST];
        let is_writer = first.shard.pools.first().is_some_and(|pool| pool.has_single_writer());
        plan.machines.len() == 2
            && plan.groups().len() == 1
            && plan.register.is_binding()
            && plan.has_exchanges()
            && can_change(plan)
            && admits_all_clients(plan)
            && first.sizing.is_none()
            && (is_writer, plan.has_writers()) == (has_writer, has_writer)
    })
}

/// A primary without a backup loses the register. It must stop writing before a node that it cannot see could start.
fn lone_writer(plan: &mut Plan, _: &mut Random) -> u64 {
    for machine in &mut plan.machines {
        machine.member.holder_timeout_us = Some(WRITERS_WAIT_NS / US);
    }
    let end_ns = WRITERS_WAIT_NS;
    add_lasting_clients(plan, end_ns + S);

    plan.add_faults([
        (BEGIN_NS, Fault::Stop { node: SECOND }),
        (ALONE_NS, Fault::CutRegister { node: FIRST, for_ns: end_ns - ALONE_NS }),
        (end_ns * 2 / 3, Fault::Expect(Expectation::Writes(true))),
        (end_ns - MS, Fault::Expect(Expectation::Writes(false))),
        (end_ns - MS, Fault::Expect(Expectation::Serves(FIRST))),
        (end_ns, Fault::Restart { node: SECOND }),
    ]);
    end_ns
}

/// Only its announcements keep the peer of a lone primary from starting, and it pauses for almost its lease.
fn short_pause(plan: &mut Plan, random: &mut Random) -> u64 {
    let end_ns = 14 * S;
    let (pause_ns, for_ns) = (random.between(4 * S, 5 * S), random.between(2200, 2490) * MS);
    let halt = Halt::Freeze(for_ns);

    separate(plan, ALONE_NS, end_ns);
    plan.add_faults([
        (BEGIN_NS, Fault::Stop { node: SECOND }),
        (ALONE_NS, Fault::CutRegister { node: FIRST, for_ns: end_ns - ALONE_NS }),
        (ALONE_NS + MS, Fault::Restart { node: SECOND }),
        (
            pause_ns,
            Fault::Halt { node: FIRST, target: None, calls: 0, halt, part: 0, nic_dies: false },
        ),
        (end_ns - MS, Fault::Expect(Expectation::Serves(SECOND))),
    ]);
    end_ns
}

/// An operator promotes the backup across a partition. The old primary then reaches the register first.
fn promotion(plan: &mut Plan, random: &mut Random) -> u64 {
    let repair_ns = random.between(8 * S, 9 * S);
    let end_ns = repair_ns + 5 * S;

    separate(plan, ALONE_NS, repair_ns + 2 * S);
    plan.add_faults([
        (BEGIN_NS, Fault::CutRegister { node: FIRST, for_ns: repair_ns - BEGIN_NS }),
        (BEGIN_NS, Fault::CutRegister { node: SECOND, for_ns: repair_ns + 2 * S - BEGIN_NS }),
        (ALONE_NS + 3 * S, Fault::Promote { node: SECOND }),
        (repair_ns - MS, Fault::Expect(Expectation::Serves(SECOND))),
        (end_ns, Fault::Expect(Expectation::Serves(SECOND))),
    ]);
    end_ns
}

/// The backup misses a reload, and the primary then restarts with the new file.
fn disputed_survivor(plan: &mut Plan, random: &mut Random) -> u64 {
    let crash_ns = random.between(ALONE_NS, ALONE_NS + 400 * MS);
    let end_ns = crash_ns + 3 * S;

    plan.add_faults([
        (BEGIN_NS - 200 * MS, Fault::BackendCommand { backend: 0, weight: 2, ends: false }),
        (
            BEGIN_NS,
            Fault::Halt {
                node: SECOND,
                target: None,
                calls: 0,
                halt: Halt::Freeze(crash_ns + 50 * MS - BEGIN_NS),
                part: 0,
                nic_dies: false,
            },
        ),
        (ALONE_NS - 200 * MS, Fault::Reload { node: FIRST, edition: 1 }),
        (crash_ns, Fault::Stop { node: FIRST }),
        (crash_ns + random.magnitude(1, 500) * MS, Fault::Restart { node: FIRST }),
        (end_ns, Fault::Expect(Expectation::Serves(SECOND))),
    ]);
    end_ns
}

/// An operator promotes a primary that still serves, and reloads it.
fn last_machine(plan: &mut Plan, random: &mut Random) -> u64 {
    let promoted_ns = random.between(5 * S, 6 * S);
    let end_ns = promoted_ns + S;

    plan.add_faults([
        (BEGIN_NS, Fault::Stop { node: SECOND }),
        (ALONE_NS, Fault::CutRegister { node: FIRST, for_ns: end_ns - ALONE_NS }),
        (promoted_ns, Fault::Promote { node: FIRST }),
        (promoted_ns + 10 * MS, Fault::Expect(Expectation::Serves(FIRST))),
        (promoted_ns + random.magnitude(20, 500) * MS, Fault::Reload { node: FIRST, edition: 1 }),
        (end_ns - MS, Fault::Expect(Expectation::HasReloaded(FIRST))),
    ]);
    end_ns
}

/// The primary's claim command fails, so it must pass its connections on.
fn failed_claim(plan: &mut Plan, _: &mut Random) -> u64 {
    let end_ns = BEGIN_NS + 3 * S;
    add_lasting_clients(plan, end_ns + S);

    plan.add_faults([
        (BEGIN_NS, Fault::FailClaim { node: FIRST, for_ns: end_ns - BEGIN_NS }),
        (end_ns - MS, Fault::Expect(Expectation::Serves(SECOND))),
    ]);
    end_ns
}

/// Puts a firewall between the nodes, which passes only ARP and NDP.
fn separate(plan: &mut Plan, from_ns: u64, until_ns: u64) {
    let for_ns = until_ns - from_ns;
    for (node, peer) in [(FIRST, SECOND), (SECOND, FIRST)] {
        plan.add_faults([(from_ns, Fault::BlockPeer { node, peer, for_ns })]);
    }

    for ((station, _), conditions) in &mut plan.lines {
        conditions.cuts_only_udp = matches!(station, Station::Lan(_));
    }
    for direction in [Direction::In, Direction::Out] {
        let line = (Station::Lan(FIRST), direction);
        plan.add_faults([(from_ns, Fault::Cut { line, for_ns })]);
    }
}
