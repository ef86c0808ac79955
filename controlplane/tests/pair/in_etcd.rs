//! Tests with the register in etcd, which must give the same guarantees as Raft voters.

use contract::{GateMode, Role};
use controlplane::RoleCommand;

use crate::switchover::{SWITCHOVER, assert_pair};
use crate::world::{Fault, Side, World};
use crate::{DETECTION_US, formed};

/// Time for a takeover or removal to be decided: one possibly delayed request, plus one retry.
const DECISION_US: u64 = 250_000;

fn for_seeds(count: u64, schedule: impl Fn(&mut World)) {
    crate::for_worlds(count, World::with_etcd, schedule);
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
fn surviving_node_serves() {
    for_seeds(60, |world| {
        let (a, b) = formed(world);
        let (dead, survivor) = if world.random.between(0, 1) == 0 { (a, b) } else { (b, a) };
        world.inject(Fault::Crash(dead));
        world.run_us(DETECTION_US + DECISION_US);
        assert!(serves_alone(world, survivor));
    });
}

#[test]
fn roles_do_not_change_while_etcd_is_down() {
    for_seeds(40, |world| {
        let (a, b) = formed(world);
        world.etcd().is_down = true;
        world.run_us(1_000_000);
        assert_pair(world, a);
        world.inject(Fault::Crash(a));
        world.run_us(1_000_000);
        assert_eq!(world.role(b), Role::Backup);
        world.recover_register();
        world.run_us(DECISION_US);
        assert!(serves_alone(world, b));
    });
}

#[test]
fn full_partition_leaves_one_primary() {
    for_seeds(60, |world| {
        let (a, b) = formed(world);
        cut_all_paths(world);
        let cut = world.random.between(0, 2) as usize;
        if cut < 2 {
            world.etcd().cut[cut] = true;
        }
        world.run_us(DETECTION_US + DECISION_US);
        assert!(primaries(world) <= 1);
        let allowed = |side: Side| cut == 2 || cut != side as usize;
        assert!([a, b].iter().any(|side| serves_alone(world, *side) && allowed(*side)));
        world.recover();
        world.run_us(2_500_000);
        assert_eq!(primaries(world), 1);
    });
}

#[test]
fn repeated_switchovers_succeed() {
    for_seeds(40, |world| {
        let (a, b) = formed(world);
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
fn concurrent_faults_preserve_invariants() {
    for_seeds(80, |world| {
        let _roles = formed(world);
        world.loss_percent = world.random.between(0, 3);
        world.etcd().loss_percent = world.loss_percent * 5;
        world.etcd().max_delay_us = world.random.between(5_000, 400_000);
        for _ in 0..world.random.between(2, 12) {
            let side = if world.random.between(0, 1) == 0 { Side::A } else { Side::B };
            let length_us = world.random.between(1_000, 250_000);
            match world.random.between(0, 10) {
                0 => world.inject(Fault::Pause(side, length_us)),
                1 => world.inject(Fault::LinkDown { a_to_b: true, b_to_a: side == Side::B }),
                2 => world.inject(Fault::LanDown { a_to_b: side == Side::A, b_to_a: true }),
                3 => world.etcd().cut[side as usize] = true,
                4 => world.etcd().is_down = true,
                5 => {
                    let until_us = world.now_us + length_us;
                    world.etcd().stall(until_us);
                }
                6 => cut_all_paths(world),
                7 => world.command(side, SWITCHOVER),
                8 => world.command(side, RoleCommand::Drain),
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
