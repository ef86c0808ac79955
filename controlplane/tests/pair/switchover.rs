//! Tests for switchovers and drains, with faults injected at any point.

use super::*;

#[test]
fn repeated_switchovers_succeed() {
    for_seeds(150, |world| {
        formed(world);
        world.loss_percent = world.random.between(0, 3);
        switch_back_and_forth(world, 3, 60_000);
    });
}

#[test]
fn faults_during_switchover_preserve_invariants() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        world.loss_percent = world.random.between(0, 3);
        world.command(a, SWITCHOVER);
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
        world.loss_percent = world.random.between(0, 2);
        let drained = world.random.pick(&[a, b]);
        world.command(drained, RoleCommand::Drain);
        world.run_us(1_500_000);
        assert_solo(world, drained.other());
        assert_eq!(world.role(drained), Role::Spare);
        world.command(drained, RoleCommand::Undrain);
        world.run_us(1_500_000);
        assert_pair(world, drained.other());
    });
}

#[test]
fn rolling_upgrade_switches_over_by_snapshot() {
    for_seeds(100, |world| {
        let (a, b) = formed(world);
        world.loss_percent = world.random.between(0, 2);
        // Upgrade the backup.
        world.inject(Fault::Crash(b));
        world.run_us(200_000);
        world.log_versions = [2; 2];
        world.start(b);
        world.run_us(1_500_000);
        assert_solo(world, a);
        world.command(a, SWITCHOVER);
        world.run_us(200_000);
        assert_solo(world, b);
        assert_eq!(world.role(a), Role::Spare);
        // Upgrade the old primary.
        world.inject(Fault::Crash(a));
        world.run_us(200_000);
        world.start(a);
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
        world.log_versions = [2; 2];
        world.start(b);
        world.run_us(1_500_000);
        world.command(a, SWITCHOVER);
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
        world.store().isolate(Side::A as usize);
    }
}

#[test]
fn primary_never_mistakes_a_takeover_for_its_switchover() {
    for make in [World::with_witness, World::with_etcd] {
        for_worlds(24, make, |world| {
            world.workers = [world.random.between(1, 3) as u16, 1];
            let (a, b) = formed(world);
            world.command(a, SWITCHOVER);
            isolate_primary(world);
            assert!(world.run_until(2_000_000, |world| serves_alone(world, b)));
            // Node a learns the new view only from the register, not from its peer.
            world.recover_register();
            assert!(world.run_until(2_000_000, |world| world.role(a) == Role::Spare));
            assert_solo(world, b);
        });
    }
}

#[test]
fn partition_during_snapshot_switchover_loses_nothing() {
    for make in [World::new, World::with_fence, World::with_witness, World::with_etcd] {
        for_worlds(40, make, |world| {
            let (a, b) = (Side::A, Side::B);
            world.log_versions = [1, 2];
            world.start(a);
            world.start(b);
            assert!(world.run_until(3_000_000, |world| serves_alone(world, a)));
            world.run_us(50_000);
            world.command(a, SWITCHOVER);
            assert!(world.step_until(500_000, |world| world.has_restored(b)));
            world.run_random_us(0, 1_500);
            isolate_primary(world);
            world.run_random_us(100_000, 400_000);
            world.recover();
            world.run_us(1_500_000);
            assert!(serves_alone(world, a) != serves_alone(world, b));
            assert_eq!(world.tally.fresh_starts, 1, "the connections should survive");
        });
    }
}
