//! Tests that a restarted node can rejoin while its peer is serving, and can then take over like the original node.

use contract::Role;

use crate::cluster::{CONFIRMED, LOSSY};
use crate::network::Impairments;
use crate::world::World;
use crate::{OPEN, kill_under_load, start_all};

/// Restarts the failed node 0, and waits until it is the backup of node 1.
pub fn rejoin(world: &mut World, workers: u16) {
    world.restart(0, workers);
    world.run(3_000_000, |world| world.role(0) == Role::Backup);
    assert_eq!(world.role(1), CONFIRMED);
}

fn survive_both(seed: u64, workers: [u16; 2], rejoin_workers: u16, impairments: Impairments) {
    let mut world = World::with_workers(seed, 2, workers);
    world.impairments(impairments);
    start_all(&mut world);
    world.run_up_to(20_000);
    kill_under_load(&mut world, 0);
    world.run(1_000_000, |world| world.role(1) == OPEN);
    world.run_up_to(100_000);
    rejoin(&mut world, rejoin_workers);
    start_all(&mut world);
    world.run_up_to(20_000);
    world.kill(1);
    world.run_clients();
    assert_eq!(world.role(0), OPEN, "seed {seed}");
}

#[test]
fn all_data_survives_successive_failures_of_both_nodes() {
    for seed in random::seeds(0..40) {
        survive_both(seed, [1, 1], 1, Impairments::default());
    }
}

#[test]
fn node_can_rejoin_with_a_different_worker_count() {
    for (seed, (workers, rejoin_workers)) in
        (100..).zip([([2, 1], 2), ([1, 3], 2), ([3, 2], 3), ([2, 3], 1)])
    {
        survive_both(seed, workers, rejoin_workers, Impairments::default());
    }
}

#[test]
fn state_transfer_tolerates_a_lossy_network() {
    for seed in random::seeds(200..220) {
        survive_both(seed, [1, 1], 1, LOSSY);
    }
}

#[test]
fn digests_match_after_state_transfer() {
    let mut world = World::new(300, 2);
    start_all(&mut world);
    world.run_for(5_000);
    kill_under_load(&mut world, 0);
    world.run(1_000_000, |world| world.role(1) == OPEN);
    rejoin(&mut world, 1);
    world.run_clients();
    world.run_for(3_000_000);
    assert!(world.converges(0, 1));
    assert!(world.counters(0).digests_equal > 100);
}

#[test]
fn failure_of_a_joining_node_does_not_affect_clients() {
    for seed in random::seeds(400..440) {
        let mut world = World::new(seed, 2);
        start_all(&mut world);
        world.run_for(5_000);
        kill_under_load(&mut world, 0);
        world.run(1_000_000, |world| world.role(1) == OPEN);
        world.restart(0, 1);
        world.run(1_000_000, |world| world.role(0) == Role::Joining);
        if seed % 4 == 0 {
            // The gate waits for the joining node only briefly, so a random time would miss that stage.
            world.run(1_000_000, |world| world.role(1) == CONFIRMED);
            assert_eq!(world.role(0), Role::Joining, "seed {seed}");
        } else {
            world.run_up_to(2_000);
        }
        world.kill(0);
        world.run_clients();
        rejoin(&mut world, 1);
        start_all(&mut world);
        world.run_for(5_000);
        world.kill(1);
        world.run_clients();
    }
}
