//! Tests with a witness, where nothing may be lost even during a partition.

use contract::{GateMode, Role};
use controlplane::RoleCommand;

use crate::switchover::{SWITCHOVER, assert_pair};
use crate::trio::WITNESS;
use crate::world::{Fault, Side, World};
use crate::{DETECTION_US, formed};

/// Time for a takeover or removal to be decided: several round trips and disk writes, some of them delayed.
const DECISION_US: u64 = 60_000;

fn for_seeds(count: u64, schedule: impl Fn(&mut World)) {
    crate::for_worlds(count, World::with_witness, schedule);
}

fn serves_alone(world: &World, side: Side) -> bool {
    world.is_running(side) && world.role(side) == Role::Primary(GateMode::Open)
}

fn primaries(world: &World) -> usize {
    let is_primary = |side: &Side| {
        world.is_running(*side)
            && matches!(world.role(*side), Role::Primary(_))
            && !world.silent(*side)
    };
    [Side::A, Side::B].iter().filter(|side| is_primary(side)).count()
}

fn cut_all_paths(world: &mut World) {
    world.inject(Fault::LinkDown { a_to_b: true, b_to_a: true });
    world.inject(Fault::LanDown { a_to_b: true, b_to_a: true });
}

#[test]
fn backup_takes_over_when_the_primary_dies() {
    for_seeds(40, |world| {
        let (a, b) = formed(world);
        world.inject(Fault::Crash(a));
        world.run_us(DETECTION_US + DECISION_US);
        assert!(serves_alone(world, b));
    });
}

#[test]
fn primary_opens_its_gate_when_the_backup_dies() {
    for_seeds(40, |world| {
        let (a, b) = formed(world);
        world.inject(Fault::Crash(b));
        world.run_us(DETECTION_US + DECISION_US);
        assert!(serves_alone(world, a));
    });
}

#[test]
fn witness_failure_does_not_disturb_pair() {
    for_seeds(25, |world| {
        let (a, b) = formed(world);
        world.trio().crash(WITNESS);
        world.run_us(1_000_000);
        assert_eq!(world.role(a), Role::Primary(GateMode::Confirmed));
        assert_eq!(world.role(b), Role::Backup);
        // The two nodes form a quorum as long as both are running.
        world.inject(Fault::LinkDown { a_to_b: true, b_to_a: true });
        world.run_us(3 * DETECTION_US + 1_000_000);
        assert!(serves_alone(world, a));
    });
}

#[test]
fn takeover_without_quorum_waits_for_witness() {
    for_seeds(25, |world| {
        let (a, b) = formed(world);
        world.trio().crash(WITNESS);
        world.run_random_us(0, 300_000);
        world.inject(Fault::Crash(a));
        world.run_us(1_000_000);
        assert_eq!(world.role(b), Role::Backup);
        world.trio().start(WITNESS);
        world.run_us(1_500_000);
        assert!(serves_alone(world, b));
    });
}

#[test]
fn full_partition_leaves_one_primary() {
    for_seeds(40, |world| {
        let (a, b) = formed(world);
        cut_all_paths(world);
        // Optionally partition the voters too: isolate one node, or separate the nodes while both still reach the
        // witness.
        match world.random.between(0, 3) {
            0 => world.trio().isolate(a as usize),
            1 => world.trio().isolate(b as usize),
            2 => {
                world.trio().cut[0][1] = true;
                world.trio().cut[1][0] = true;
            }
            _ => {}
        }
        world.run_us(DETECTION_US + 1_500_000);
        assert!(primaries(world) <= 1);
        assert!(serves_alone(world, a) || serves_alone(world, b));
        world.inject(Fault::Heal);
        world.trio().heal();
        world.run_us(2_500_000);
        assert_eq!(primaries(world), 1);
    });
}

#[test]
fn concurrent_faults_preserve_invariants() {
    for_seeds(40, |world| {
        let _roles = formed(world);
        world.loss_percent = world.random.between(0, 3);
        world.trio().loss_percent = world.loss_percent * 3;
        for _ in 0..world.random.between(2, 12) {
            let side = if world.random.between(0, 1) == 0 { Side::A } else { Side::B };
            let (from, to) =
                (world.random.between(0, 2) as usize, world.random.between(0, 2) as usize);
            let length_us = world.random.between(1_000, 250_000);
            match world.random.between(0, 11) {
                0 => world.inject(Fault::Pause(side, length_us)),
                1 => world.inject(Fault::LinkDown { a_to_b: true, b_to_a: side == Side::B }),
                2 => world.inject(Fault::LanDown { a_to_b: side == Side::A, b_to_a: true }),
                3 => world.trio().cut[from][to] = true,
                4 => world.trio().isolate(from),
                5 => world.trio().crash(WITNESS),
                6 => world.trio().tear_next_write(from),
                7 => cut_all_paths(world),
                8 => world.command(side, SWITCHOVER),
                9 => world.command(side, RoleCommand::Drain),
                // A node that serves alone has the only copy of the state, so crashing it would drop all connections.
                _ if serves_alone(world, side) => {}
                _ => world.inject(Fault::Crash(side)),
            }
            world.run_us(length_us);
            if world.random.between(0, 1) == 0 {
                world.recover();
            }
            world.run_random_us(0, 400_000);
        }
        world.recover();
        world.run_us(6_000_000);
        assert_eq!(primaries(world), 1, "exactly one node should serve after recovery");
    });
}

#[test]
fn simultaneous_restart_forms_new_pair() {
    for_seeds(30, |world| {
        let (a, b) = formed(world);
        world.checks_state = false; // Restarting both nodes always loses the connections.
        world.inject(Fault::Crash(a));
        world.inject(Fault::Crash(b));
        world.run_random_us(0, 50_000);
        world.start(b);
        world.start(a);
        world.run_us(2_000_000);
        assert_eq!(world.role(a), Role::Primary(GateMode::Confirmed));
        assert_eq!(world.role(b), Role::Backup);
    });
}

#[test]
fn restarted_node_waits_for_its_peer() {
    for_seeds(25, |world| {
        let (a, b) = formed(world);
        world.checks_state = false;
        world.inject(Fault::Crash(a));
        world.inject(Fault::Crash(b));
        world.start(a);
        world.run_us(5_000_000);
        assert_eq!(world.role(a), Role::Spare, "b may hold the connections");
        world.start(b);
        world.run_us(2_000_000);
        assert_eq!(primaries(world), 1);
    });
}

#[test]
fn repeated_switchovers_succeed_with_or_without_witness() {
    for_seeds(40, |world| {
        let (a, b) = formed(world);
        if world.random.between(0, 1) == 0 {
            world.trio().crash(WITNESS);
        }
        for _ in 0..2 {
            world.command(a, SWITCHOVER);
            world.run_us(1_500_000);
            assert_pair(world, b);
            world.command(b, SWITCHOVER);
            world.run_us(1_500_000);
            assert_pair(world, a);
        }
    });
}

#[test]
fn faults_during_switchover_preserve_invariants() {
    for_seeds(40, |world| {
        let (a, b) = formed(world);
        world.loss_percent = world.random.between(0, 3);
        world.command(a, SWITCHOVER);
        world.run_random_us(0, 8_000);
        let side = if world.random.between(0, 1) == 0 { a } else { b };
        let length_us = world.random.between(1_000, 250_000);
        match world.random.between(0, 5) {
            0 => world.inject(Fault::Pause(side, length_us)),
            1 => world.inject(Fault::LinkDown { a_to_b: true, b_to_a: side == a }),
            2 => cut_all_paths(world),
            3 => {
                cut_all_paths(world);
                world.trio().isolate(side as usize);
            }
            4 => world.trio().crash(WITNESS),
            _ => world.inject(Fault::Crash(side)),
        }
        world.run_us(length_us);
        world.recover();
        world.run_us(6_000_000);
        let roles = [a, b].map(|side| world.role(side));
        let paired = Role::Primary(GateMode::Confirmed);
        assert!(roles.contains(&paired) && roles.contains(&Role::Backup), "{roles:?}");
    });
}
