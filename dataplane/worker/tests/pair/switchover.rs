//! Tests that a switchover is transparent to clients.

use contract::Role;
use worker::Event;

use crate::client::Workload;
use crate::cluster::{CONFIRMED, LOSSY};
use crate::network::Impairments;
use crate::world::{HEARTBEAT_US, World, offer};
use crate::{OPEN, kill_under_load, start_all};

/// Switches over from node `from` to its peer.
fn switch_over(world: &mut World, from: usize) {
    world.begin_switchover(from);
    world.run(200_000, |world| world.role(from) == Role::Backup);
    world.run(200_000, |world| world.is_serving(1 - from));
    assert_eq!(world.role(1 - from), CONFIRMED);
}

fn switch_back_and_forth(seed: u64, workers: [u16; 2], impairments: Impairments) -> World {
    let mut world = World::with_workers(seed, 2, workers);
    world.impairments(impairments);
    start_all(&mut world);
    for turn in 0..6 {
        // Wait until forwarded frames have arrived, because they are never forwarded twice.
        let moment_us = 600 + world.random.below(3_000);
        world.run_for(moment_us);
        // The primary waits for a heartbeat from its new backup. A reload without changes sends one immediately.
        world.reload(&offer(""));
        switch_over(&mut world, turn % 2);
    }
    assert!(!world.clients.iter().all(crate::Client::is_done), "clients should still be active");
    world.run_clients();
    world.run_for(3_000_000);
    assert!(world.converges(0, 1), "seed {seed}");
    let is_mismatch = |event: &Event| matches!(event, Event::DigestMismatch(_));
    assert!(!world.nodes.iter().any(|node| node.event_log.iter().any(is_mismatch)), "seed {seed}");
    world
}

#[test]
fn repeated_switchovers_lose_no_frames() {
    let mut forwarded = 0;
    for seed in 0..20 {
        let mut world = switch_back_and_forth(seed, [1, 1], Impairments::default());
        for node in 0..2 {
            let counters = world.counters(node);
            forwarded += counters.passed_on;
            let lost = counters.drop_not_serving + counters.drop_back_pressure;
            let waiting = counters.drop_neighbour_waiting + counters.drop_gate_discarded;
            assert_eq!((lost, waiting), (0, 0), "seed {seed}, node {node}");
            let kicked = |event: &Event| matches!(event, Event::LastKick { .. });
            assert!(
                !world.nodes[node].event_log.iter().any(kicked),
                "a switchover should not kick any connection"
            );
        }
    }
    assert!(forwarded > 50, "too few late frames were forwarded by the old primary: {forwarded}");
}

#[test]
fn repeated_switchovers_work_with_several_workers() {
    for (seed, workers) in (100..).zip([[2, 2], [1, 2], [3, 3], [1, 3]]) {
        switch_back_and_forth(seed, workers, Impairments::default());
    }
}

#[test]
fn repeated_switchovers_tolerate_a_lossy_network() {
    for seed in random::seeds(200..220) {
        switch_back_and_forth(seed, [1, 1], LOSSY);
    }
}

#[test]
fn switchover_pause_is_a_few_link_round_trips() {
    for seed in random::seeds(300..320) {
        let mut world = World::new(seed, 2);
        start_all(&mut world);
        world.run_up_to(8_000);
        let begin_us = world.now_us;
        switch_over(&mut world, 0);
        let paused_us = world.now_us - begin_us;
        assert!(paused_us < 400, "seed {seed}: {paused_us} us");
        world.run_clients();
    }
}

#[test]
fn all_data_survives_node_failure_during_switchover() {
    for seed in random::seeds(400..460) {
        let mut world = World::new(seed, 2);
        start_all(&mut world);
        world.run_up_to(8_000);
        world.begin_switchover(0);
        world.run_up_to(600);
        let dead = world.random.below(2) as usize;
        world.kill(dead);
        world.run_clients();
        assert_eq!(world.role(1 - dead), OPEN, "seed {seed}");
    }
}

#[test]
fn old_primary_takes_over_if_its_successor_fails() {
    for seed in random::seeds(600..620) {
        let mut world = World::new(seed, 2);
        start_all(&mut world);
        world.run_up_to(8_000);
        switch_over(&mut world, 0);
        world.run_up_to(8_000);
        world.kill(1);
        world.run_clients();
        assert_eq!(world.role(0), OPEN, "seed {seed}");
    }
}

#[test]
fn clients_connect_without_delay_during_switchover() {
    for seed in random::seeds(700..720) {
        let mut world = World::new(seed, 2);
        world.begin_switchover(0);
        world.run_up_to(300);
        for client in 0..2 {
            world.start(client, Workload::Echo(2_000));
        }
        // The limit is shorter than the SYN retransmission timeout.
        world.run(900_000, |world| world.clients.iter().all(crate::Client::is_done));
        assert!(world.is_serving(1), "seed {seed}");
    }
}

/// If the successor cannot follow the primary's log, the primary quiesces and transfers its state as snapshots.
#[test]
fn switchover_by_snapshot_preserves_connections() {
    for (seed, workers) in (800..).zip([1, 1, 1, 1, 1, 1, 2, 2, 3]) {
        let mut world = World::new(seed, 2);
        start_all(&mut world);
        world.run_for(5_000);
        kill_under_load(&mut world, 1);
        world.run(1_000_000, |world| world.role(0) == OPEN);
        world.run_up_to(60_000);
        world.log_version += 1;
        world.restart(1, workers);
        world.run_for(2 * HEARTBEAT_US);
        // The first clients may have finished by now.
        start_all(&mut world);
        world.run_up_to(8_000);
        world.begin_switchover(0);
        world.run(3_000_000, |world| world.is_serving(1));
        assert_eq!((world.role(0), world.role(1)), (Role::Spare, OPEN), "seed {seed}");
        world.run_clients();
    }
}
