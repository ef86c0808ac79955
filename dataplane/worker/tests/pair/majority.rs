//! Tests the majority commit rule (`quorum`). Packets are released as soon as a majority has their input, and a new
//! primary receives the records that it is missing before it starts serving.

use contract::{Directive, Epoch, MAX_PEERS, Majority, PeerIndex, Report};
use engine::settings::{CommitRule, SettingsBuilder};

use crate::OPEN;
use crate::client::Client;
use crate::cluster::{
    CONFIRMED, FIRST, assert_equal_state, assert_no_fault, cluster_with, directive, gate, manual,
    passive_log, peer_index, released, start_mixed_load, update_directive, update_log,
};
use crate::world::{World, shard_config};

/// Creates a cluster with node 0 as the primary and nodes 1 and 2 as backups, and starts a mixed client load.
fn trio(seed: u64, workers: [u16; 3]) -> World {
    let mut shard: SettingsBuilder = shard_config();
    shard.services.iter_mut().for_each(|service| service.commit = CommitRule::Majority);
    let mut world = cluster_with(&shard, seed, 2, &workers, &[1, 2]);
    start_mixed_load(&mut world);
    world.run_for(5_000);
    world
}

/// Freezes both backups, so that they stop confirming the log and exchange their tails.
fn freeze_backups(world: &World, workers: [u16; 3]) {
    for (backup, other) in [(1, 2), (2, 1)] {
        let mut tails = [None; MAX_PEERS];
        tails[peer_index(other, backup).as_usize()] = Some(passive_log(other, workers[0], FIRST));
        update_directive(world, backup, |own| {
            own.majority = Majority { frozen: true, tails, ..own.majority }
        });
    }
}

fn report(world: &World, node: usize) -> Report {
    manual(world, node).report()
}

fn has_received_tail(world: &World, node: usize, from: usize) -> bool {
    report(world, node).exchanged[peer_index(from, node).as_usize()] == Some(FIRST)
}

/// Kills the primary while the backup `lagging` misses records, and promotes `successor` once it has the other backup's
/// tail. Returns the number of records that the successor took from that tail.
fn take_over(seed: u64, workers: [u16; 3], lagging: usize, successor: usize) -> u64 {
    let mut world = trio(seed, workers);
    world.pause(lagging, 5_000);
    world.run_for(4_000);
    assert!(!world.clients.iter().all(Client::is_done), "clients should still be active");
    world.kill(0);
    world.run_for(500);
    world.discard_link_input(lagging);
    freeze_backups(&world, workers);
    world.run(200_000, |world| has_received_tail(world, successor, 3 - successor));
    let gathered = world.counters(successor).records_gathered;
    manual(&world, successor).set(Directive { epoch: Epoch(2), ..directive(OPEN) });
    world.run(200_000, |world| world.is_serving(successor));
    world.run_clients();
    assert_no_fault(&world);
    gathered
}

#[test]
fn packets_wait_for_the_faster_of_two_backups() {
    for (seed, slow) in (1100..).zip([1, 2]) {
        let mut world = trio(seed, [1, 1, 1]);
        world.pause(slow, 30_000);
        world.run_for(1_000);
        let before = released(&mut world);
        world.run_for(10_000);
        assert!(released(&mut world) > before + 20, "slow node {slow} should not delay packets");
        world.pause(3 - slow, 10_000);
        world.run_for(1_000);
        let (waiting, before) = gate(&mut world);
        assert!(waiting > 0);
        world.run_for(5_000);
        assert_eq!(
            released(&mut world),
            before,
            "no packet should be released while both backups are paused"
        );
        world.run_clients();
        assert_equal_state(&mut world, &[0, 1, 2]);
    }
}

#[test]
fn successor_receives_missing_records() {
    for (seed, workers) in (1110..).zip([[1, 1, 1], [2, 1, 3], [3, 2, 1], [1, 2, 2]]) {
        for successor in [1, 2] {
            assert!(take_over(seed, workers, successor, successor) > 0, "seed {seed}");
        }
    }
}

#[test]
fn up_to_date_successor_applies_no_record_twice() {
    assert_eq!(take_over(1120, [1, 1, 1], 2, 1), 0);
}

#[test]
fn frozen_backup_stops_confirming() {
    let mut world = trio(1130, [1, 1, 1]);
    update_directive(&world, 1, |own| own.majority.frozen = true);
    world.run_for(5_000);
    let is_unconfirmed = |world: &World, backup: usize| {
        let PeerIndex(at) = peer_index(backup, 0);
        report(world, 0).unconfirmed_since_us[usize::from(at)].is_some()
    };
    assert!(is_unconfirmed(&world, 1));
    let before = released(&mut world);
    world.run_for(5_000);
    assert!(released(&mut world) > before, "the other backup should still confirm");
    update_directive(&world, 2, |own| own.majority.frozen = true);
    world.run_for(1_000);
    let before = released(&mut world);
    world.run_for(10_000);
    assert_eq!(released(&mut world), before);
    assert!(is_unconfirmed(&world, 2));
}

#[test]
fn removal_waits_until_the_rest_covers_released_packets() {
    let mut world = trio(1140, [1, 1, 1]);
    world.pause(1, 20_000);
    world.run_for(5_000);
    update_log(&world, 2, |log| log.as_mut().unwrap().votes.next = false);
    update_directive(&world, 0, |own| own.majority.removal = 7);
    world.run_for(5_000);
    assert_eq!(
        report(&world, 0).removal_ready,
        0,
        "the removal should wait while only node 2 covers the released packets"
    );
    world.run(50_000, |world| report(world, 0).removal_ready == 7);
    update_log(&world, 2, |log| *log = None);
    update_directive(&world, 0, |own| own.majority = Majority::NONE);
    world.kill(2);
    world.run_clients();
    assert_equal_state(&mut world, &[0, 1]);
}

#[test]
fn silent_successor_can_remove_a_dead_backup() {
    let mut world = trio(1150, [1, 1, 1]);
    world.kill(0);
    world.run_for(500);
    update_directive(&world, 1, |own| {
        let majority = Majority { removal: 3, ..Majority::NONE };
        *own = Directive { epoch: Epoch(2), silent: true, majority, ..directive(CONFIRMED) };
    });
    world.run(50_000, |world| report(world, 1).removal_ready == 3);
    assert!(!world.is_serving(1));
}
