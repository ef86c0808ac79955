//! Generates worlds that combine all features. Each feature is drawn independently, unless the product rejects the
//! combination.

use contract::Link;

use super::{
    Fault, FencePlan, Level, Plan, Register, divergence, groups, offload, relays, reload, replay,
    standby,
};
use crate::net::{Direction, Station};
use crate::node::offloads::Capabilities;
use crate::time::{MS, S, US};
use random::Random;

/// Generates a world. If `has_standby` is set, it has a pool with a standby in place of the optional pool with replay.
pub(super) fn plan(seed: u64, has_standby: bool) -> Plan {
    let mut plan = Plan::at(Level::BuiltInServices, seed);
    let stream = |nth: u64| Random::new(seed, 30 + nth);
    add_register(&mut plan, &mut stream(0));
    offload(&mut plan, &mut stream(1));
    if has_standby {
        plan.remove_divergence();
    }
    divergence::only_in_timers(&mut plan);
    if plan.diverges.is_none() {
        add_pools(&mut plan, &mut stream(2), has_standby);
        add_partition(&mut plan, &mut stream(3));
    }
    let random = &mut stream(4);
    if plan.diverges.is_none() && random.permille(600) {
        reload::add(&mut plan, random);
    }
    if random.permille(600) {
        groups::divide(&mut plan, random);
    }
    // `holdfast check` rejects a stateful standby pool unless every node holds every group.
    for machine in
        plan.machines.iter_mut().filter(|it| it.standby().is_some_and(|(_, it)| !it.is_stateless))
    {
        machine.member.copies = None;
    }
    // Our engine drops unread data when TIME-WAIT ends, so TIME-WAIT must outlast a client's pauses.
    plan.hosts.iter_mut().for_each(|host| host.msl_us = Some(2_000_000));
    plan.finalize_faults(random);
    add_link_offloads(&mut plan, &mut stream(5));
    plan
}

/// Gives most link NICs offloads, so that nodes send their logs in bundles.
fn add_link_offloads(plan: &mut Plan, random: &mut Random) {
    for machine in &mut plan.machines {
        machine.link_offloads =
            Capabilities { tso: random.permille(700), lro: random.permille(500) };
    }
}

fn add_register(plan: &mut Plan, random: &mut Random) {
    let raft = Register::Raft { delay_ns: random.magnitude(50, 5_000) * US };
    let fenced = Register::Fenced(FencePlan {
        delay_ns: random.between(200, 2000) * MS,
        command_ns: random.magnitude(1, 150) * MS,
        off_ns: random.permille(600).then(|| random.magnitude(300, 2000) * MS),
    });
    plan.register = match plan.register {
        Register::Pair => random.pick(&[Register::Pair, fenced, fenced, raft, raft]),
        binding => random.pick(&[binding, raft, raft, raft]),
    };
    let (at_ns, for_ns) = (random.below(plan.faults_end_ns), random.magnitude(10, 2000) * MS);
    let node = random.below(plan.machines.len() as u64) as usize;
    let outage = match plan.register {
        Register::Fenced(_) => Fault::FenceDown { for_ns },
        Register::Raft { .. } if plan.machines.len().is_multiple_of(2) && random.permille(500) => {
            Fault::WitnessDown { for_ns }
        }
        Register::Raft { .. } | Register::Binding { .. } => Fault::CutRegister { node, for_ns },
        Register::Pair => return,
    };
    if random.permille(400) {
        plan.add_faults([(at_ns, outage)]);
    }
}

fn add_pools(plan: &mut Plan, random: &mut Random, has_standby: bool) {
    if random.permille(800) {
        relays::add_pool(plan, random);
        relays::add_client_aborts(plan, random);
        match random.below(10) {
            0..4 if plan.machines[0].lan.len() == 1 => relays::forward_directly(plan),
            0..7 => relays::forward(plan),
            _ => {}
        }
    }
    if has_standby {
        standby::add_pool(plan, random, |job| job % 3 != 2);
    } else if random.permille(600) {
        replay::add_pool(plan, random, |job| job % 2 == 1);
    }
    if random.permille(600) {
        // With six backends, more frequent health checks would use most of the CPU time.
        relays::add_health_checks(plan, random, &[200_000, 500_000]);
    }
}

/// Cuts all paths of a node in sequence, at intervals on the order of the detection timeout.
fn add_partition(plan: &mut Plan, random: &mut Random) {
    let is_guaranteed = plan.register != Register::Pair;
    if !random.permille(500) || !is_guaranteed && !plan.may_lose_state {
        return;
    }
    let node = random.below(plan.machines.len() as u64) as usize;
    let span_ns = random.pick(&[30 * MS, 200 * MS, S]);
    let (at_ns, for_ns) = (random.below(span_ns), random.between(60, 1500) * MS);
    let both = &[Direction::Out, Direction::In];
    let directions: &[Direction] = random.pick(&[both, both, &[Direction::Out], &[Direction::In]]);
    let (link_ns, lan_ns) = (at_ns + random.below(30 * MS), at_ns + random.below(90 * MS));
    for direction in directions {
        plan.add_faults([(lan_ns, Fault::Cut { line: (Station::Lan(node), *direction), for_ns })]);
        let on_links: Vec<Fault> = match direction {
            Direction::Out => {
                let links = Link::ALL.into_iter().take(plan.machines[0].links());
                let lines = links.map(|link| (Station::of_link(link, node), Direction::Out));
                lines.map(|line| Fault::Cut { line, for_ns }).collect()
            }
            Direction::In => plan.machines[node]
                .others()
                .map(|to| Fault::BlockPeer { node, peer: to, for_ns })
                .collect(),
        };
        plan.add_faults(on_links.into_iter().map(|fault| (link_ns, fault)));
    }
}
