//! Tests of unfit nodes, the holder timeout and clones.

use contract::Outcomes;

use super::*;
use controlplane::fitness::PathResults;

const TIMEOUT_MS: u64 = 6_000;

fn block(world: &mut World, side: usize, is_blocked: bool) {
    world.member_mut(side).note_paths(PathResults { is_blocked, ..PathResults::default() });
}

/// Returns a cluster whose workers are always ready for a switchover.
fn formed(size: usize) -> World {
    let config =
        MemberConfig { holder_timeout_us: Some(TIMEOUT_MS * 1_000), ..MemberConfig::default() };
    let mut world = World { config, ..World::external(size) }.start_all().form();
    world
        .reports
        .iter_mut()
        .for_each(|report| (report.log_applied, report.quiesced) = (true, true));
    world
}

fn switchovers(world: &World) -> usize {
    world.events.iter().flatten().filter(|event| matches!(event, Event::HandedOver { .. })).count()
}

#[test]
fn unfit_backup_fails_the_check_on_all_nodes_but_still_takes_over() {
    let mut world = formed(2);
    assert!(world.status(A).is_protected());
    block(&mut world, B, true);
    world.run_ms(20);
    for side in [A, B] {
        assert!(
            world
                .status(side)
                .takeover_obstacle
                .unwrap()
                .starts_with("b fails the forwarding test")
        );
    }
    assert_eq!(
        world.command(A, &SWITCHOVER),
        Err(RoleCommandError::PeerUnfit {
            peer: id(B, 2).name,
            test: controlplane::fitness::Test::Forwarding
        })
    );
    world.members[A] = None;
    world.run_ms(200);
    assert_eq!(world.role(B), OPEN);
}

#[test]
fn unfit_primary_moves_to_the_fit_backup_and_only_to_that() {
    let mut world = formed(3);
    for side in [A, B, C] {
        block(&mut world, side, true);
        world.run_ms(500);
    }
    world.run_ms(20_000);
    assert!(world.serves(A), "nothing moves while all nodes are unfit");
    block(&mut world, C, false);
    world.run_ms(2_000);
    assert!(world.serves(C));
}

#[test]
fn fit_backup_takes_over_first() {
    let mut world = formed(3);
    block(&mut world, B, true);
    world.run_ms(20);
    world.members[A] = None;
    world.run_ms(500);
    assert!(world.serves(C));
}

#[test]
fn impairment_that_follows_the_role_does_not_make_it_flap() {
    let mut world = formed(2);
    for _ in 0..2_000 {
        for side in [A, B] {
            let failed = u32::from(world.serves(side));
            world.reports[side].checks = Outcomes { failed, passed: !failed };
        }
        world.run_ms(100);
    }
    assert!((2..=8).contains(&switchovers(&world)), "{}", switchovers(&world));
}

/// Returns a pair in which node a serves alone, and b has just started without reaching it.
fn with_unreachable_holder() -> World {
    let mut world = formed(2);
    world.members[B] = None;
    world.run_ms(200);
    world.cut = [ALL; 3];
    world.start(B, 7);
    world
}

#[test]
fn node_starts_without_a_dead_holder_only_after_the_timeout() {
    let mut world = with_unreachable_holder();
    world.members[A] = None;
    // Neither of these periods counts.
    world.register_cut[B] = true;
    world.run_ms(2 * TIMEOUT_MS);
    world.register_cut[B] = false;
    world.run_ms(TIMEOUT_MS - 100);
    world.reports[B].served_elsewhere_us = Some(world.now_us);
    world.run_ms(TIMEOUT_MS - 100);
    assert!(world.reason(B).contains("starting without them in 1 s"), "{}", world.reason(B));
    world.run_ms(200);
    assert_eq!(world.role(B), OPEN);
}

#[test]
fn holder_that_reaches_the_register_is_never_replaced() {
    let mut world = with_unreachable_holder();
    world.run_ms(3 * TIMEOUT_MS);
    assert_eq!((world.roles(), world.directive(A).silent), ((OPEN, Role::Spare), false));
}

#[test]
fn holder_that_returns_too_late_sends_nothing() {
    for is_paused in [true, false] {
        let mut world = with_unreachable_holder();
        world.register_cut[A] = true;
        world.note_carrier(A, is_paused);
        let paused = world.members[A].take_if(|_| is_paused);
        world.run_ms(TIMEOUT_MS + 100);
        assert_eq!(world.role(B), OPEN);
        world.members[A] = paused.or(world.members[A].take());
        world.note_carrier(A, true);
        for _ in 0..1_000 {
            world.run_ms(1);
            assert!(world.directive(A).silent);
        }
        world.register_cut[A] = false;
        world.run_ms(5);
        assert_eq!(world.role(A), Role::Spare);
    }
}

#[test]
fn lone_primary_needs_the_register_only_after_a_long_absence() {
    let mut world = with_unreachable_holder();
    (world.members[B], world.register_cut[A]) = (None, true);
    world.run_ms(2 * TIMEOUT_MS);
    assert!(!world.directive(A).silent);
    let paused = world.members[A].take();
    world.run_ms(TIMEOUT_MS);
    (world.members[A], world.register_cut[A]) = (paused, false);
    world.run_ms(5);
    assert!(world.happened(A, |event| *event == Event::LeaseLapsed));
    assert_eq!((world.role(A), world.directive(A).silent), (OPEN, false));
}

#[test]
fn nobody_waits_for_a_node_that_has_recorded_its_stop() {
    let mut world = formed(2);
    assert!(
        world.member_mut(A).record_stop() && world.decided.in_sync.len() == 2,
        "b would take over"
    );
    world.members[B] = None;
    world.run_ms(200);
    while !world.member_mut(A).record_stop() {
        world.decide(A);
    }
    world.members[A] = None;
    world.start(B, 7);
    world.run_ms(LONE_START_MS + 100);
    assert_eq!(world.role(B), OPEN);
}

#[test]
fn original_rejoins_after_its_clone_has_disappeared() {
    let mut world = World::external(2);
    (world.config.forward_secrecy, world.allows_rejections) = (true, true);
    let start = |world: &mut World, side, incarnation: u8| {
        world.start(side, incarnation.into());
        world.member_mut(side).seed_key_exchange(0, &[incarnation; 32]);
    };
    start(&mut world, A, 1);
    start(&mut world, B, 2);
    let mut world = world.form();
    let original = (world.members[B].take(), world.channels[B].take());
    start(&mut world, B, 3);
    world.run_ms(30);
    (world.members[B], world.channels[B]) = original;
    world.reports.iter_mut().for_each(|report| report.transfer = Transfer::Complete);
    world.run_until(|world| world.role(B) == Role::Joining);
    assert!(
        world.happened(A, |event| *event
            == Event::Duplicate { peer: id(B, 2), other: Incarnation(3) })
    );
    let secret = |side| {
        super::forward_secrecy::fingerprint(world.member(side).link_secrets(0)[0].clone().unwrap())
    };
    assert_eq!(secret(A), secret(B));
}
