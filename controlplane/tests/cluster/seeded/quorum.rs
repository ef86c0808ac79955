//! Tests with the register in Raft voters or in etcd, where nothing may be lost even during a partition.

use super::*;
use crate::world::WITNESS;

/// Time for a takeover or removal to be decided: several round trips and disk writes, some of them delayed.
const DECISION_US: u64 = 60_000;
/// The same for etcd: one possibly delayed request, plus one retry.
const ETCD_DECISION_US: u64 = 250_000;

#[test]
fn surviving_node_serves() {
    for (dead, survivor) in BOTH_ORDERS {
        for_worlds(40, World::with_witness, |world| {
            formed(world);
            world.inject(Fault::Crash(dead));
            world.run_us(DETECTION_US + DECISION_US);
            assert!(serves_alone(world, survivor));
        });
    }
}

#[test]
fn witness_failure_does_not_disturb_pair() {
    for_worlds(25, World::with_witness, |world| {
        let (a, _) = formed(world);
        world.trio().crash(WITNESS);
        world.run_us(1_000_000);
        assert_pair(world, a);
        // The two nodes form a quorum as long as both are running.
        world.inject(Fault::LinkDown { a_to_b: true, b_to_a: true });
        world.run_us(3 * DETECTION_US + 1_000_000);
        assert!(serves_alone(world, a));
    });
}

#[test]
fn takeover_without_quorum_waits_for_witness() {
    for_worlds(25, World::with_witness, |world| {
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
    for_worlds(40, World::with_witness, |world| {
        let (a, b) = formed(world);
        cut_all_paths(world);
        // Optionally partition the voters too: isolate one node, or separate the nodes while both still reach the
        // witness.
        match world.random.between(0, 3) {
            0 => world.trio().isolate(a),
            1 => world.trio().isolate(b),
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

/// Runs `fault` several times, often without a repair in between, and checks that the service recovers.
fn run_concurrent_faults(world: &mut World, fault: impl Fn(&mut World, usize)) {
    for _ in 0..world.random.between(2, 12) {
        let side = world.random.pick(&[A, B]);
        fault(world, side);
        if world.random.one_in(2) {
            world.recover();
        }
        world.run_random_us(0, 400_000);
    }
    world.recover();
    world.run_us(6_000_000);
    assert_eq!(primaries(world), 1, "exactly one node should serve after recovery");
}

#[test]
fn concurrent_faults_preserve_invariants() {
    for_worlds(40, World::with_witness, |world| {
        formed(world);
        world.network.loss_percent = world.random.between(0, 3);
        world.trio().loss_percent = world.network.loss_percent * 3;
        run_concurrent_faults(world, |world, side| {
            let (from, to) = (world.random.index(3), world.random.index(3));
            let length_us = world.random.between(1_000, 250_000);
            match world.random.between(0, 11) {
                0 => world.inject(Fault::Pause(side, length_us)),
                1 => world.inject(Fault::LinkDown { a_to_b: true, b_to_a: side == B }),
                2 => world.inject(Fault::LanDown { a_to_b: side == A, b_to_a: true }),
                3 => world.trio().cut[from][to] = true,
                4 => world.trio().isolate(from),
                5 => world.trio().crash(WITNESS),
                6 => world.trio().tear_next_write(from),
                7 => cut_all_paths(world),
                8 => world.inject(Fault::Command(side, SWITCHOVER)),
                9 => world.inject(Fault::Command(side, RoleCommand::Drain)),
                // A node that serves alone has the only copy of the state, so crashing it would drop all connections.
                _ if serves_alone(world, side) => {}
                _ => world.inject(Fault::Crash(side)),
            }
            world.run_us(length_us);
        });
    });
}

#[test]
fn restarted_node_waits_for_its_peer() {
    for_worlds(25, World::with_witness, |world| {
        let (a, b) = formed(world);
        world.checker.ignores_state = true;
        world.inject(Fault::Crash(a));
        world.inject(Fault::Crash(b));
        world.boot(a);
        world.run_us(5_000_000);
        assert_eq!(world.role(a), Role::Spare, "b may hold the connections");
        world.boot(b);
        world.run_us(2_000_000);
        assert_eq!(primaries(world), 1);
    });
}

#[test]
fn repeated_switchovers_succeed_with_or_without_witness() {
    for_worlds(40, World::with_witness, |world| {
        formed(world);
        if world.random.between(0, 1) == 0 {
            world.trio().crash(WITNESS);
        }
        switch_back_and_forth(world, 2, 1_500_000);
    });
}

#[test]
fn faults_during_switchover_preserve_invariants() {
    for_worlds(40, World::with_witness, |world| {
        let (a, b) = formed(world);
        world.network.loss_percent = world.random.between(0, 3);
        world.inject(Fault::Command(a, SWITCHOVER));
        world.run_random_us(0, 8_000);
        let side = world.random.pick(&[a, b]);
        let length_us = world.random.between(1_000, 250_000);
        match world.random.between(0, 5) {
            0 => world.inject(Fault::Pause(side, length_us)),
            1 => world.inject(Fault::LinkDown { a_to_b: true, b_to_a: side == a }),
            2 => cut_all_paths(world),
            3 => {
                cut_all_paths(world);
                world.trio().isolate(side);
            }
            4 => world.trio().crash(WITNESS),
            _ => world.inject(Fault::Crash(side)),
        }
        world.run_us(length_us);
        assert_pair_recovers(world);
    });
}

#[test]
fn surviving_node_serves_with_etcd() {
    for_worlds(60, World::with_etcd, |world| {
        let (a, b) = formed(world);
        let (dead, survivor) = world.random.pick(&[(a, b), (b, a)]);
        world.inject(Fault::Crash(dead));
        world.run_us(DETECTION_US + ETCD_DECISION_US);
        assert!(serves_alone(world, survivor));
    });
}

#[test]
fn roles_do_not_change_while_etcd_is_down() {
    for_worlds(40, World::with_etcd, |world| {
        let (a, b) = formed(world);
        world.etcd().is_down = true;
        world.run_us(1_000_000);
        assert_pair(world, a);
        world.inject(Fault::Crash(a));
        world.run_us(1_000_000);
        assert_eq!(world.role(b), Role::Backup);
        world.recover_register();
        world.run_us(ETCD_DECISION_US);
        assert!(serves_alone(world, b));
    });
}

#[test]
fn full_partition_leaves_one_primary_with_etcd() {
    for_worlds(60, World::with_etcd, |world| {
        let (a, b) = formed(world);
        cut_all_paths(world);
        let cut = world.random.between(0, 2) as usize;
        if cut < 2 {
            world.etcd().cut[cut] = true;
        }
        world.run_us(DETECTION_US + ETCD_DECISION_US);
        assert!(primaries(world) <= 1);
        let allowed = |side: usize| cut == 2 || cut != side;
        assert!([a, b].iter().any(|side| serves_alone(world, *side) && allowed(*side)));
        world.recover();
        world.run_us(2_500_000);
        assert_eq!(primaries(world), 1);
    });
}

#[test]
fn repeated_switchovers_succeed_with_etcd() {
    for_worlds(40, World::with_etcd, |world| {
        formed(world);
        switch_back_and_forth(world, 2, 1_500_000);
    });
}

#[test]
fn concurrent_faults_with_etcd_preserve_invariants() {
    for_worlds(80, World::with_etcd, |world| {
        formed(world);
        world.network.loss_percent = world.random.between(0, 3);
        world.etcd().loss_percent = world.network.loss_percent * 5;
        world.etcd().max_delay_us = world.random.between(5_000, 400_000);
        run_concurrent_faults(world, |world, side| {
            let length_us = world.random.between(1_000, 250_000);
            match world.random.between(0, 10) {
                0 => world.inject(Fault::Pause(side, length_us)),
                1 => world.inject(Fault::LinkDown { a_to_b: true, b_to_a: side == B }),
                2 => world.inject(Fault::LanDown { a_to_b: side == A, b_to_a: true }),
                3 => world.etcd().cut[side] = true,
                4 => world.etcd().is_down = true,
                5 => {
                    let until_us = world.now_us + length_us;
                    world.etcd().stall(until_us);
                }
                6 => cut_all_paths(world),
                7 => world.inject(Fault::Command(side, SWITCHOVER)),
                8 => world.inject(Fault::Command(side, RoleCommand::Drain)),
                // A node that serves alone has the only copy of the state, so crashing it would drop all connections.
                _ if serves_alone(world, side) => {}
                _ => world.inject(Fault::Crash(side)),
            }
            world.run_us(length_us);
        });
    });
}
