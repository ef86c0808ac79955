//! Tests for a pair with a fence. All invariants are checked, even during a partition.

use contract::{GateMode, Role};

use crate::fence::Behavior;
use crate::world::{Fault, Side, World};
use crate::{DETECTION_US, assert_solo, formed};

fn for_seeds(count: u64, schedule: impl Fn(&mut World)) {
    crate::for_worlds(count, World::with_fence, schedule);
}

/// Cuts both paths in both directions, one after the other.
fn cut_in_turn(world: &mut World) {
    let (a_to_b, b_to_a) = (true, true);
    let faults = [Fault::LinkDown { a_to_b, b_to_a }, Fault::LanDown { a_to_b, b_to_a }];
    let first = usize::from(world.random.between(0, 3) == 0);
    world.inject(faults[first]);
    world.run_random_us(0, 45_000);
    world.inject(faults[1 - first]);
}

#[test]
fn node_with_working_fence_survives_partition() {
    for_seeds(200, |world| {
        let (a, b) = formed(world);
        let winner = if world.random.between(0, 1) == 0 { a } else { b };
        world.fences().behavior[winner.other() as usize] = Behavior::FAILING;
        cut_in_turn(world);
        world.run_us(2 * DETECTION_US);
        assert_solo(world, winner);
        assert!(!world.is_running(winner.other()));
    });
}

#[test]
fn nothing_is_released_or_lost_while_both_fences_fail() {
    for_seeds(100, |world| {
        let (a, b) = formed(world);
        world.fences().behavior = [Behavior::FAILING; 2];
        cut_in_turn(world);
        world.run_us(3 * DETECTION_US);
        assert_eq!(world.role(a), Role::Primary(GateMode::Confirmed));
        assert_eq!(world.role(b), Role::Backup);
        world.inject(Fault::Heal);
        world.run_us(DETECTION_US);
        assert!(matches!(world.role(a), Role::Primary(_)) && !world.silent(a));
    });
}

#[test]
fn slow_backup_fence_loses_nothing_if_lan_recovers() {
    for_seeds(40, |world| {
        let (_, b) = formed(world);
        let slow = Behavior { off_after_us: Some(400_000), ..Behavior::WORKING };
        world.fences().behavior = [Behavior::FAILING, slow];
        cut_in_turn(world);
        world.run_us(2 * DETECTION_US);
        world.inject(Fault::LanDown { a_to_b: false, b_to_a: false });
        world.run_us(400_000);
        assert_solo(world, b);
    });
}

/// Known limitation: the lower-ranked node's delay must be longer than the other node's fence command takes.
#[test]
fn racing_fences_power_off_both_nodes() {
    for_seeds(4, |world| {
        formed(world);
        world.fences().behavior =
            [Behavior { off_after_us: Some(200_000), ..Behavior::WORKING }; 2];
        cut_in_turn(world);
        world.run_us(500_000);
        assert!(!world.is_running(Side::A) && !world.is_running(Side::B));
    });
}

/// Known limitation: a node without the state cannot distinguish a dead primary from an unreachable one.
#[test]
fn isolated_spare_fences_primary_and_starts_fresh() {
    for_seeds(4, |world| {
        let (a, b) = formed(world);
        world.inject(Fault::LinkDown { a_to_b: true, b_to_a: true });
        world.run_us(2 * DETECTION_US);
        assert_eq!(world.role(b), Role::Spare);
        world.inject(Fault::LanDown { a_to_b: true, b_to_a: true });
        world.run_us(crate::LONE_START_US + DETECTION_US);
        assert!(!world.is_running(a));
        assert_solo(world, b);
    });
}
