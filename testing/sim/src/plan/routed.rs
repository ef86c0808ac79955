//! Generates worlds in routed mode.

use random::Random;

use super::fast_path::forwards_first_client;
use super::{Fault, Level, OutageKind, Plan, Register};
use crate::host::work::{Behavior, Work};
use crate::net::{Conditions, Direction, Station};
use crate::time::{MS, S, US};

#[derive(Clone, Copy, Debug)]
pub struct RoutedPlan {
    /// How long the router takes to notice that a route has changed, or that a node has failed.
    pub convergence_ns: u64,
    /// The interval at which the router changes its hash function.
    pub rehash_ns: u64,
    /// Whether only the first two nodes and a witness are Raft voters.
    pub has_learners: bool,
}

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 180);
    if seed % 8 == 6 {
        return outlive_writer(random);
    }

    let (needs_writer, min_nodes) = (seed.is_multiple_of(4), random.pick(&[2, 3]));
    let needs_forwarding = needs_writer || random.permille(700);
    let isolates = random.permille(if needs_writer { 800 } else { 400 });
    let levels = match needs_writer {
        true => &[Level::Limits][..],
        false => &[
            Level::Mixed,
            Level::Tls,
            Level::Limits,
            Level::ConfigChanges,
            Level::Fitness,
            Level::FastPath,
        ],
    };
    let mut plan = Plan::find(random, levels, |plan| {
        is_valid(plan)
            && (!isolates || plan.register.is_binding())
            && plan.machines.len() >= min_nodes
            && (!needs_forwarding || forwards_first_client(plan))
            && (!needs_writer || plan.machines[0].shard.pools[0].has_single_writer())
    })
    .in_host_mode();
    add_router(&mut plan, isolates, random);

    if isolates {
        let at_ns = if needs_writer {
            replace_writer(&mut plan, random)
        } else {
            random.magnitude(1, 1000) * MS
        };
        isolate(&mut plan, at_ns, random);
    } else if random.one_in(4) {
        let node = random.below(plan.machines.len() as u64) as usize;
        let (at_ns, for_ns) = (random.magnitude(1, 1000) * MS, random.between(1500, 4500) * MS);
        if random.one_in(2) {
            plan.add_faults([(at_ns, Fault::RoutingDown { node, for_ns })]);
        } else {
            // The only node that keeps its session is drained, before or after the others lose theirs.
            let others = Vec::from_iter(plan.machines[node].others());
            plan.add_faults(
                others.into_iter().map(|node| (at_ns, Fault::RoutingDown { node, for_ns })),
            );
            plan.add_faults([(random.below(2 * at_ns), Fault::Drain { node, for_ns })]);
        }
        plan.finalize_faults(random);
        plan.faults_end_ns = plan.faults_end_ns.max(at_ns + for_ns);
    }
    plan
}

/// Generates a world in which clients miss their resets, and retransmit to a writer that has been replaced.
fn outlive_writer(random: &mut Random) -> Plan {
    let mut plan = Plan::find(random, &[Level::Limits], |plan| {
        is_valid(plan)
            && plan.register.is_binding()
            && forwards_first_client(plan)
            && plan.machines[0].shard.pools[0].has_single_writer()
    })
    .in_host_mode();
    plan.faults.clear();
    plan.lines.iter_mut().for_each(|(_, conditions)| *conditions = Conditions::IDEAL);
    add_router(&mut plan, true, random);

    // Half of the clients are uploading when the writer fails. The SYNs of the others reveal its successor.
    let fails_ns = 200 * MS;
    for (index, job) in plan.hosts.iter_mut().flat_map(|host| &mut host.jobs).enumerate() {
        let Work::Exchange(exchange) = &mut job.work else { continue };
        exchange.up = 2000;
        job.behavior = Behavior { chunk: 100, pause_ns: 50 * MS, ..Behavior::PROMPT };
        job.start_ns =
            if index % 2 == 0 { random.below(fails_ns / 2) } else { fails_ns + random.below(S) };
    }

    // After a restart, the connections are closed. After a refusal, an isolated node still has them in its table.
    let kind = random.pick(&[OutageKind::Restart, OutageKind::Refusal]);
    plan.add_faults([
        (fails_ns, Fault::Cut { line: (Station::Host(0), Direction::In), for_ns: 2 * S }),
        (fails_ns, Fault::Backend { backend: 0, kind, for_ns: 2 * S }),
    ]);
    if kind == OutageKind::Refusal {
        isolate(&mut plan, fails_ns, random);
    } else {
        plan.finalize_faults(random);
    }
    plan.faults_end_ns = plan.faults_end_ns.max(fails_ns + 2 * S);

    plan
}

/// Puts the nodes behind a router. If `isolates` is set, a cut of a node's LAN spares the clients' packets.
fn add_router(plan: &mut Plan, isolates: bool, random: &mut Random) {
    let convergence_ns = random.pick(&[1, 5, 20, 100, 300]) * MS;
    let has_learners = plan.machines.len() > 2
        && matches!(plan.register, Register::Raft { .. })
        && random.permille(600);
    plan.routed = Some(RoutedPlan {
        convergence_ns,
        rehash_ns: random.magnitude(1, 5000) * MS,
        has_learners,
    });
    for machine in &mut plan.machines {
        machine.member.withdrawal_us = Some(convergence_ns / US + 10_000);
        machine.offloaded_per_shard = random.pick(&[0, 2, 64, 64, 64, 64]);
    }
    plan.faults.retain(|timed| match timed.fault {
        // A lease relies on the rate of the clocks.
        Fault::ClockJump { .. } => false,
        Fault::FailDisk { .. } => !has_learners,
        _ => true,
    });

    for ((station, _), conditions) in &mut plan.lines {
        match station {
            // The link's tunnel fragments.
            Station::Link(_) => conditions.mtu = u16::MAX,
            Station::Lan(_) => conditions.cuts_only_udp = isolates,
            _ => {}
        }
    }
}

/// Returns whether `holdfast check` would accept the world's settings in routed mode.
fn is_valid(plan: &Plan) -> bool {
    let first = &plan.machines[0];
    plan.groups().len() == 1
        && first.links() == 1
        && !first.member.by_majority
        && !plan.floods()
        && !plan.is_direct()
}

/// Makes the writer fail while clients keep arriving. Returns a time close to the detection of the failure.
fn replace_writer(plan: &mut Plan, random: &mut Random) -> u64 {
    plan.faults.iter_mut().for_each(|timed| timed.at_ns += S);
    for job in plan.hosts.iter_mut().flat_map(|host| &mut host.jobs).skip(1) {
        job.start_ns = random.below(700 * MS);
    }
    let (fails_ns, at_ns) = (200 * MS, random.between(200, 400) * MS);
    plan.add_faults([
        (fails_ns, Fault::Backend { backend: 0, kind: OutageKind::Refusal, for_ns: 700 * MS }),
        // These clients miss their resets, and keep sending to the old writer.
        (
            at_ns,
            Fault::Cut {
                line: (Station::Host(0), Direction::In),
                for_ns: random.between(1, 400) * MS,
            },
        ),
    ]);
    at_ns
}

/// Cuts a node off from its peers and the register, but not from the router.
fn isolate(plan: &mut Plan, at_ns: u64, random: &mut Random) {
    let (node, for_ns) =
        (random.below(plan.machines.len() as u64) as usize, random.between(100, 1500) * MS);
    let lines = [
        (Station::Lan(node), Direction::In),
        (Station::Lan(node), Direction::Out),
        (Station::Link(node), Direction::Out),
    ];
    let mut faults = Vec::from(lines.map(|line| Fault::Cut { line, for_ns }));
    faults.extend(plan.machines[node].others().map(|peer| Fault::BlockPeer { node, peer, for_ns }));
    faults.push(Fault::CutRegister { node, for_ns });
    plan.add_faults(faults.into_iter().map(|fault| (at_ns, fault)));
    plan.finalize_faults(random);
}
