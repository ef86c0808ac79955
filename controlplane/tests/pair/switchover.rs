//! Switchovers and drains, with faults at any moment of them.

use contract::{GateMode, Role};
use controlplane::Order;

use crate::world::{Fault, Side, World};
use crate::{assert_solo, for_seeds, for_worlds, formed};

const PAIRED: Role = Role::Primary(GateMode::Confirmed);
pub const SWITCHOVER: Order = Order::Switchover { to: None };

#[track_caller]
pub fn assert_pair(world: &World, primary: Side) {
    let roles = (world.role(primary), world.role(primary.other()));
    assert_eq!(roles, (PAIRED, Role::Backup), "{primary:?} serves, the other one follows");
}

#[test]
fn the_service_goes_to_and_fro() {
    for_seeds(150, |world| {
        let (a, b) = formed(world);
        world.loss_percent = world.random(0, 3);
        for _ in 0..3 {
            world.order(a, SWITCHOVER);
            world.run_us(60_000);
            assert_pair(world, b);
            world.order(b, SWITCHOVER);
            world.run_us(60_000);
            assert_pair(world, a);
        }
    });
}

#[test]
fn faults_during_a_switchover_lose_no_promise() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        world.loss_percent = world.random(0, 3);
        world.order(a, SWITCHOVER);
        world.run_random_us(0, 4_000);
        let side = if world.random(0, 1) == 0 { a } else { b };
        let length_us = world.random(1_000, 250_000);
        match world.random(0, 4) {
            0 => world.inflict(Fault::Freeze(side, length_us)),
            1 => world.inflict(Fault::LinkDown { a_to_b: true, b_to_a: side == a }),
            2 => world.inflict(Fault::LanDown { a_to_b: side == a, b_to_a: true }),
            _ => world.inflict(Fault::Crash(side)),
        }
        world.run_us(length_us);
        world.inflict(Fault::Heal);
        if !world.runs(side) {
            world.start(side);
        }
        world.run_us(6_000_000);
        let roles = [a, b].map(|side| world.role(side));
        assert!(roles.contains(&PAIRED) && roles.contains(&Role::Backup), "{roles:?}");
    });
}

#[test]
fn a_drained_node_leaves_and_comes_back_when_it_may() {
    for_seeds(100, |world| {
        let (a, b) = formed(world);
        world.loss_percent = world.random(0, 2);
        let drained = if world.random(0, 1) == 0 { a } else { b };
        world.order(drained, Order::Drain);
        world.run_us(1_500_000);
        assert_solo(world, drained.other());
        assert_eq!(world.role(drained), Role::Spare);
        world.order(drained, Order::Undrain);
        world.run_us(1_500_000);
        assert_pair(world, drained.other());
    });
}

#[test]
fn a_peer_with_another_log_is_given_the_state_with_the_service() {
    for_seeds(100, |world| {
        let (a, b) = formed(world);
        world.loss_percent = world.random(0, 2);
        // The backup is upgraded.
        world.inflict(Fault::Crash(b));
        world.run_us(200_000);
        world.log_versions = [2; 2];
        world.start(b);
        world.run_us(1_500_000);
        assert_solo(world, a);
        world.order(a, SWITCHOVER);
        world.run_us(200_000);
        assert_solo(world, b);
        assert_eq!(world.role(a), Role::Spare);
        // The other node, too.
        world.inflict(Fault::Crash(a));
        world.run_us(200_000);
        world.start(a);
        world.run_us(1_500_000);
        assert_pair(world, b);
    });
}

#[test]
fn a_peer_with_another_log_may_fail_while_it_takes_the_state() {
    for_seeds(200, |world| {
        let (a, b) = formed(world);
        world.inflict(Fault::Crash(b));
        world.run_us(200_000);
        world.log_versions = [2; 2];
        world.start(b);
        world.run_us(1_500_000);
        world.order(a, SWITCHOVER);
        world.run_random_us(0, 15_000);
        match world.random(0, 2) {
            0 => world.inflict(Fault::Freeze(b, 300_000)),
            1 => world.inflict(Fault::LinkDown { a_to_b: true, b_to_a: true }),
            _ => world.inflict(Fault::Crash(b)),
        }
        world.run_us(400_000);
        assert_solo(world, a);
    });
}

/// Cuts the primary off from its peer and from the register.
fn isolate_primary(world: &mut World) {
    world.inflict(Fault::LinkDown { a_to_b: true, b_to_a: true });
    world.inflict(Fault::LanDown { a_to_b: true, b_to_a: true });
    if world.has_store() {
        world.store().isolate(Side::A as usize);
    }
}

fn serves_alone(world: &World, side: Side) -> bool {
    world.role(side) == Role::Primary(GateMode::Open)
}

#[test]
fn primary_never_mistakes_a_takeover_for_its_switchover() {
    for make in [World::with_witness, World::with_etcd] {
        for_worlds(24, make, |world| {
            world.workers = [world.random(1, 3) as u16, 1];
            let (a, b) = formed(world);
            world.order(a, SWITCHOVER);
            isolate_primary(world);
            assert!(world.run_until(2_000_000, |world| serves_alone(world, b)));
            // It learns the new view from the register, and nothing from its peer.
            world.recover_register();
            assert!(world.run_until(2_000_000, |world| world.role(a) == Role::Spare));
            assert_solo(world, b);
        });
    }
}

#[test]
fn partition_during_a_switchover_by_snapshots_loses_nothing() {
    for make in [World::new, World::with_fence, World::with_witness, World::with_etcd] {
        for_worlds(40, make, |world| {
            let (a, b) = (Side::A, Side::B);
            world.log_versions = [1, 2];
            world.start(a);
            world.start(b);
            assert!(world.run_until(3_000_000, |world| serves_alone(world, a)));
            world.run_us(50_000);
            world.order(a, SWITCHOVER);
            assert!(world.step_until(500_000, |world| world.has_restored(b)));
            world.run_random_us(0, 1_500);
            isolate_primary(world);
            world.run_random_us(100_000, 400_000);
            world.recover();
            world.run_us(1_500_000);
            assert!(serves_alone(world, a) != serves_alone(world, b));
            assert_eq!(world.tally.fresh_starts, 1, "the connections survive");
        });
    }
}
