//! Tests clusters with several backups. Packets to clients wait for every backup, and each backup can leave or join
//! without affecting the others.

use contract::{Directive, Epoch, PeerLog, Role, Transfer};
use worker::Counters;

use crate::client::{Client, Workload};
use crate::cluster::{
    CONFIRMED, LOSSY, assert_equal_state, assert_no_fault, cluster, directive, gate, log_with,
    manual, peer_index, start_mixed_load, update_directive, update_log,
};
use crate::world::World;
use crate::{OPEN, start_all};

/// Creates a cluster of three nodes, and runs it briefly under a mixed load.
fn under_load(seed: u64, in_sync: &[usize]) -> World {
    let mut world = cluster(seed, 2, &[1, 1, 1], in_sync);
    start_mixed_load(&mut world);
    world.run_for(5_000);
    world
}

#[test]
fn packets_wait_for_the_slower_of_two_backups() {
    for slow in [1, 2] {
        let mut world = under_load(900, &[1, 2]);
        let (_, before) = gate(&mut world);
        assert!(before > 20);
        world.pause(slow, 30_000);
        // Let the packets that were already confirmed drain from the gate.
        world.run_for(1_000);
        let (waiting, released) = gate(&mut world);
        assert!(waiting > 0);
        world.run_for(10_000);
        let (_, later) = gate(&mut world);
        assert_eq!(later, released, "no packet should be released before node {slow} confirms");
        let unconfirmed = manual(&world, 0).report().unconfirmed_since_us;
        let fast = 3 - slow;
        assert!(unconfirmed[peer_index(slow, 0).as_usize()].is_some());
        assert_eq!(unconfirmed[peer_index(fast, 0).as_usize()], None);
        world.run_for(30_000);
        assert!(gate(&mut world).1 > later);
        world.run_clients();
        assert_equal_state(&mut world, &[0, 1, 2]);
        for backup in [1, 2] {
            assert!(world.counters(backup).digests_equal > 100);
        }
    }
}

#[test]
fn backups_follow_on_lossy_network_with_any_worker_count() {
    for (seed, workers) in (910..).zip([[1, 1, 1], [2, 1, 3], [3, 2, 2], [1, 2, 1]]) {
        let mut world = cluster(seed, 2, &workers, &[1, 2]);
        world.impairments(LOSSY);
        start_all(&mut world);
        world.run_clients();
        assert_equal_state(&mut world, &[0, 1, 2]);
    }
}

#[test]
fn packets_wait_for_remaining_backup_after_a_removal() {
    for (seed, removed) in (920..).zip([1, 2, 1, 2]) {
        let other = 3 - removed;
        let mut world = under_load(seed, &[1, 2]);
        world.kill(removed);
        world.pause(other, 20_000);
        world.run_for(5_000);
        let (waiting, released) = gate(&mut world);
        assert!(waiting > 0);
        update_log(&world, removed, |log| *log = None);
        world.run_for(5_000);
        assert_eq!(
            gate(&mut world),
            (waiting, released),
            "packets should still wait for the remaining backup"
        );
        world.run_for(12_000);
        let (_, later) = gate(&mut world);
        assert!(
            later >= released + waiting as u64,
            "{later} packets released, expected at least {released} + {waiting}"
        );
        assert_eq!(world.counters(0).drop_gate_discarded, 0);
        world.run_clients();
        assert_equal_state(&mut world, &[0, other]);
    }
}

#[test]
fn packets_are_released_when_the_last_backup_is_removed() {
    let mut world = under_load(930, &[1, 2]);
    [1, 2].into_iter().for_each(|backup| world.kill(backup));
    world.run_for(5_000);
    let (waiting, released) = gate(&mut world);
    assert!(waiting > 0);
    manual(&world, 0).set(directive(OPEN));
    world.run_for(1_000);
    assert_eq!(gate(&mut world), (0, released + waiting as u64));
    world.run_clients();
}

/// Starts a state transfer to node 2 while node 1 is in sync. `workers` contains each node's worker count.
fn start_joining(world: &World, workers: &[u16], epoch: Epoch) {
    let log = PeerLog { required: false, carries_state: true, ..log_with(2, workers[2], epoch) };
    update_log(world, 2, |own| *own = Some(log));
    update_directive(world, 2, |joining| {
        joining.role = Role::Joining;
        let log = PeerLog { required: false, ..log_with(0, workers[0], epoch) };
        joining.logs[peer_index(0, 2).as_usize()] = Some(log);
    });
}

fn transfer(world: &World, node: usize) -> Transfer {
    manual(world, node).report().transfer
}

fn is_transferred(world: &World) -> bool {
    [0, 2].iter().all(|node| transfer(world, *node) == Transfer::Complete)
}

/// Waits for the state transfer to complete, and adds node 2 to the in-sync set.
fn finish_joining(world: &mut World) {
    world.run(1_000_000, is_transferred);
    update_log(world, 2, |log| log.as_mut().unwrap().required = true);
    world.run(1_000_000, |world| transfer(world, 0) == Transfer::Settled);
    update_directive(world, 2, |joining| joining.role = Role::Backup);
}

#[test]
fn joiner_is_not_in_sync_until_it_covers_released_packets() {
    let mut world = cluster(935, 2, &[1, 1, 1], &[1]);
    start_mixed_load(&mut world);
    start_joining(&world, &[1, 1, 1], Epoch(2));
    world.run(1_000_000, is_transferred);
    world.pause(2, 20_000);
    let (_, before) = gate(&mut world);
    world.run_for(5_000);
    let (_, released) = gate(&mut world);
    assert!(released > before, "packets should not wait for the joining node yet");
    update_log(&world, 2, |log| log.as_mut().unwrap().required = true);
    world.run_for(5_000);
    assert!(gate(&mut world).0 > 0);
    assert_eq!(
        transfer(&world, 0),
        Transfer::Complete,
        "the transfer should be complete but not settled"
    );
    world.run_for(15_000);
    assert_eq!(transfer(&world, 0), Transfer::Settled);
    world.run_clients();
}

#[test]
fn node_that_joined_as_second_backup_takes_over() {
    let all_workers = [[1, 1, 1], [2, 1, 2], [1, 3, 2], [3, 1, 2]];
    for seed in random::seeds(940..960) {
        let workers = all_workers[seed as usize % 4];
        let mut world = cluster(seed, 2, &workers, &[1]);
        if seed % 3 == 0 {
            world.impairments(LOSSY);
        }
        start_mixed_load(&mut world);
        world.run_up_to(5_000);
        start_joining(&world, &workers, Epoch(2));
        finish_joining(&mut world);
        world.run_up_to(10_000);
        assert!(world.counters(2).digests_equal > 0, "seed {seed}");
        assert!(!world.clients.iter().all(Client::is_done), "clients should still be active");
        world.kill(0);
        world.kill(1);
        manual(&world, 2).set(Directive { epoch: Epoch(3), ..directive(OPEN) });
        world.run_clients();
        assert!(world.is_serving(2), "seed {seed}");
        assert_no_fault(&world);
    }
}

#[test]
fn states_match_after_a_second_backup_joins() {
    let mut world = cluster(971, 2, &[2, 1, 3], &[1]);
    start_all(&mut world);
    world.run_for(5_000);
    let (_, before) = gate(&mut world);
    start_joining(&world, &[2, 1, 3], Epoch(2));
    finish_joining(&mut world);
    let (_, after) = gate(&mut world);
    assert!(after > before + 20, "the gate should keep releasing packets during the transfer");
    // From now on, packets also wait for node 2.
    world.pause(2, 10_000);
    world.run_for(1_000);
    let (waiting, released) = gate(&mut world);
    world.run_for(5_000);
    assert!(waiting > 0);
    assert_eq!(gate(&mut world).1, released);
    world.run_clients();
    assert_equal_state(&mut world, &[0, 1, 2]);
    assert!(world.counters(2).digests_equal > 100);
}

#[test]
fn failure_of_a_joining_node_does_not_delay_packets() {
    for seed in random::seeds(980..990) {
        let mut world = under_load(seed, &[1]);
        start_joining(&world, &[1, 1, 1], Epoch(2));
        world.run_up_to(2_000);
        world.kill(2);
        let (_, before) = gate(&mut world);
        world.run_for(20_000);
        assert!(gate(&mut world).1 > before + 20, "seed {seed}");
        update_log(&world, 2, |log| *log = None);
        world.run_clients();
        let Counters { drop_gate_discarded, drop_back_pressure, .. } = world.counters(0);
        assert_eq!((drop_gate_discarded, drop_back_pressure), (0, 0));
        assert_equal_state(&mut world, &[0, 1]);
    }
}

/// The primary keeps logging until the joining node's log is full.
#[test]
fn stalled_joiner_fails_only_its_own_transfer() {
    let mut world = cluster(991, 2, &[1, 1, 1], &[1]);
    start_joining(&world, &[1, 1, 1], Epoch(2));
    world.run(1_000_000, |world| transfer(world, 0) == Transfer::Complete);
    world.kill(2);
    for client in 0..2 {
        world.start(client, Workload::Upload(8_000_000));
    }
    world.run_clients();
    assert_eq!(transfer(&world, 0), Transfer::Failed);
    assert_eq!(manual(&world, 0).report().unconfirmed_since_us[peer_index(1, 0).as_usize()], None);
    assert_equal_state(&mut world, &[0, 1]);
}

/// Switches over from node 0 to node 2. Node 1 is in sync until then, and would have to rejoin afterward.
#[test]
fn switchover_forwards_late_frames_to_the_chosen_backup() {
    let mut forwarded = 0;
    for seed in 1000..1012 {
        let mut world = cluster(seed, 2, &[1, 1, 1], &[1, 2]);
        start_all(&mut world);
        let moment_us = 600 + world.random.below(8_000);
        world.run_for(moment_us);
        update_directive(&world, 0, |primary| primary.quiesce = 1);
        world.run(200_000, |world| manual(world, 0).report().quiesced);
        let epoch = Epoch(2);
        update_directive(&world, 1, |other| *other = directive(Role::Spare));
        update_directive(&world, 0, |old| {
            *old = Directive { epoch, ..directive(Role::Backup) };
            let log = PeerLog { required: false, ..log_with(2, 1, epoch) };
            old.logs[peer_index(2, 0).as_usize()] = Some(log);
        });
        update_directive(&world, 2, |new| {
            *new = Directive { epoch, ..directive(CONFIRMED) };
            new.logs[peer_index(0, 2).as_usize()] = Some(log_with(0, 1, epoch));
        });
        world.run(200_000, |world| world.is_serving(2));
        update_directive(&world, 0, |old| old.forward_to = Some(peer_index(2, 0)));
        world.run_clients();
        forwarded += world.counters(0).passed_on;
        let lost = [0, 1].map(|node| world.counters(node).drop_not_serving);
        assert_eq!(lost, [0, 0], "seed {seed}: late frames should be forwarded to the new primary");
        assert_equal_state(&mut world, &[2, 0]);
    }
    assert!(forwarded > 10, "too few late frames were forwarded by the old primary: {forwarded}");
}
