//! Tests for a pair with a fence. All invariants are checked, even during a partition.

use super::*;
use crate::world::Behavior;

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
    for_worlds(200, World::with_fence, |world| {
        let (a, b) = formed(world);
        let winner = world.random.pick(&[a, b]);
        world.fence_threads.behavior[peer_of(winner)] = Behavior::FAILING;
        cut_in_turn(world);
        world.run_us(2 * DETECTION_US);
        assert_solo(world, winner);
        assert!(!world.is_running(peer_of(winner)));
    });
}

#[test]
fn nothing_is_released_or_lost_while_both_fences_fail() {
    for_worlds(100, World::with_fence, |world| {
        let (a, _) = formed(world);
        world.fence_threads.behavior = [Behavior::FAILING; 2];
        cut_in_turn(world);
        world.run_us(3 * DETECTION_US);
        assert_pair(world, a);
        world.inject(Fault::Heal);
        world.run_us(DETECTION_US);
        assert!(matches!(world.role(a), Role::Primary(_)) && !world.directive(a).silent);
    });
}

#[test]
fn slow_backup_fence_loses_nothing_if_lan_recovers() {
    for_worlds(40, World::with_fence, |world| {
        let (_, b) = formed(world);
        let slow = Behavior { off_after_us: Some(400_000), ..Behavior::WORKING };
        world.fence_threads.behavior = [Behavior::FAILING, slow];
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
    for_worlds(4, World::with_fence, |world| {
        formed(world);
        world.fence_threads.behavior =
            [Behavior { off_after_us: Some(200_000), ..Behavior::WORKING }; 2];
        cut_in_turn(world);
        world.run_us(500_000);
        assert!(!world.is_running(A) && !world.is_running(B));
    });
}

/// Known limitation: a node without the state cannot distinguish a dead primary from an unreachable one.
#[test]
fn isolated_spare_fences_primary_and_starts_fresh() {
    for_worlds(4, World::with_fence, |world| {
        let (a, b) = formed(world);
        world.inject(Fault::LinkDown { a_to_b: true, b_to_a: true });
        world.run_us(2 * DETECTION_US);
        assert_eq!(world.role(b), Role::Spare);
        world.inject(Fault::LanDown { a_to_b: true, b_to_a: true });
        world.run_us(LONE_START_US + DETECTION_US);
        assert!(!world.is_running(a));
        assert_solo(world, b);
    });
}
