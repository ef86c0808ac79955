//! Tests for switchovers and drains, with faults injected at any point.

use super::*;

#[test]
fn repeated_switchovers_succeed() {
    for_seeds(150, |world| {
        formed(world);
        world.network.loss_percent = world.random.between(0, 3);
        switch_back_and_forth(world, 3, 60_000);
    });
}

#[test]
fn faults_during_switchover_preserve_invariants() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        world.network.loss_percent = world.random.between(0, 3);
        world.inject(Fault::Command(a, SWITCHOVER));
        world.run_random_us(0, 4_000);
        let side = world.random.pick(&[a, b]);
        let length_us = world.random.between(1_000, 250_000);
        match world.random.between(0, 4) {
            0 => world.inject(Fault::Pause(side, length_us)),
            1 => world.inject(Fault::LinkDown { a_to_b: true, b_to_a: side == a }),
            2 => world.inject(Fault::LanDown { a_to_b: side == a, b_to_a: true }),
            _ => world.inject(Fault::Crash(side)),
        }
        world.run_us(length_us);
        assert_pair_recovers(world);
    });
}

#[test]
fn drained_node_leaves_and_rejoins_when_undrained() {
    for_seeds(100, |world| {
        let (a, b) = formed(world);
        world.network.loss_percent = world.random.between(0, 2);
        let drained = world.random.pick(&[a, b]);
        world.inject(Fault::Command(drained, RoleCommand::Drain));
        world.run_us(1_500_000);
        assert_solo(world, peer_of(drained));
        assert_eq!(world.role(drained), Role::Spare);
        world.inject(Fault::Command(drained, RoleCommand::Undrain));
        world.run_us(1_500_000);
        assert_pair(world, peer_of(drained));
    });
}

#[test]
fn rolling_upgrade_switches_over_by_snapshot() {
    for_seeds(100, |world| {
        let (a, b) = formed(world);
        world.network.loss_percent = world.random.between(0, 2);
        // Upgrade the backup.
        world.inject(Fault::Crash(b));
        world.run_us(200_000);
        world.log_versions.fill(2);
        world.boot(b);
        world.run_us(1_500_000);
        assert_solo(world, a);
        world.inject(Fault::Command(a, SWITCHOVER));
        world.run_us(200_000);
        assert_solo(world, b);
        assert_eq!(world.role(a), Role::Spare);
        // Upgrade the old primary.
        world.inject(Fault::Crash(a));
        world.run_us(200_000);
        world.boot(a);
        world.run_us(1_500_000);
        assert_pair(world, b);
    });
}

#[test]
fn primary_survives_peer_failure_in_snapshot_switchover() {
    for_seeds(200, |world| {
        let (a, b) = formed(world);
        world.inject(Fault::Crash(b));
        world.run_us(200_000);
        world.log_versions.fill(2);
        world.boot(b);
        world.run_us(1_500_000);
        world.inject(Fault::Command(a, SWITCHOVER));
        world.run_random_us(0, 15_000);
        match world.random.between(0, 2) {
            0 => world.inject(Fault::Pause(b, 300_000)),
            1 => world.inject(Fault::LinkDown { a_to_b: true, b_to_a: true }),
            _ => world.inject(Fault::Crash(b)),
        }
        world.run_us(400_000);
        assert_solo(world, a);
    });
}

/// Cuts the primary off from its peer and from the register.
fn isolate_primary(world: &mut World) {
    cut_all_paths(world);
    if world.has_store() {
        world.store().isolate(A);
    }
}

#[test]
fn primary_never_mistakes_a_takeover_for_its_switchover() {
    for make in [World::with_witness, World::with_etcd] {
        for_worlds(24, make, |world| {
            world.workers[A] = world.random.between(1, 3) as u16;
            let (a, b) = formed(world);
            world.inject(Fault::Command(a, SWITCHOVER));
            isolate_primary(world);
            assert!(world.run_at_most(2_000_000, |world| serves_alone(world, b)));
            // Node a learns the new view only from the register, not from its peer.
            world.recover_register();
            assert!(world.run_at_most(2_000_000, |world| world.role(a) == Role::Spare));
            assert_solo(world, b);
        });
    }
}

#[test]
fn partition_during_snapshot_switchover_loses_nothing() {
    for make in [World::seeded, World::with_fence, World::with_witness, World::with_etcd] {
        for_worlds(40, make, |world| {
            let (a, b) = (A, B);
            world.log_versions[B] = 2;
            world.boot(a);
            world.boot(b);
            assert!(world.run_at_most(3_000_000, |world| serves_alone(world, a)));
            world.run_us(50_000);
            world.inject(Fault::Command(a, SWITCHOVER));
            assert!(world.step_at_most(500_000, |world| world.has_restored(b)));
            world.run_random_us(0, 1_500);
            isolate_primary(world);
            world.run_random_us(100_000, 400_000);
            world.recover();
            world.run_us(1_500_000);
            assert!(serves_alone(world, a) != serves_alone(world, b));
            assert_eq!(world.checker.tally.fresh_starts, 1, "the connections should survive");
        });
    }
}
