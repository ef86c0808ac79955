//! Tests of faults that never heal: a node that cannot serve yields, and one that is out of sync serves.

use contract::Outcomes;

use super::*;
use crate::world::{LINKS, RegisterType};
use controlplane::fitness::{PathResults, Test};

pub(super) const TIMEOUT_MS: u64 = 3_000;

pub(super) fn unstarted(register: RegisterType) -> World {
    let config = MemberConfig {
        holder_timeout_us: Some(TIMEOUT_MS * 1_000),
        lone_start_us: 10_000_000,
        has_gateway: true,
        ..MemberConfig::default()
    };
    World { config, register, ..World::external(2) }
}

pub(super) fn formed(register: RegisterType) -> World {
    let mut world = unstarted(register).start_all().form();
    world.run_ms(2_000);
    world.reports.iter_mut().for_each(|report| report.remembers = true);
    world
}

/// Returns a pair whose backup has been removed, and cannot rejoin.
pub(super) fn out_of_sync(register: RegisterType) -> World {
    let mut world = formed(register);
    world.cut = [LINKS; 3];
    world.run_ms(200);
    assert_eq!(world.roles(), (OPEN, Role::Spare));
    world
}

/// Returns a pair of which only `side` still runs, without the register.
pub(super) fn last_machine(side: usize) -> World {
    let mut world = formed(RegisterType::External);
    world.members[1 - side] = None;
    world.register_cut[side] = true;
    world.run_ms(2_000);
    world
}

pub(super) fn pause(world: &mut World, side: usize, ms: u64) {
    let paused = world.members[side].take();
    world.run_ms(ms);
    world.members[side] = paused;
}

#[track_caller]
pub(super) fn assert_starts_after(world: &mut World, side: usize, ms: u64) {
    world.run_ms(ms - 100);
    assert!(!world.serves(side), "started early");
    world.run_ms(300);
    assert_eq!((world.role(side), world.directive(side).silent), (OPEN, false));
}

#[test]
fn deaf_node_leaves_the_service_to_its_peer() {
    for deaf in [A, B] {
        for register in [RegisterType::Pair, RegisterType::External] {
            let mut world = formed(register);
            world.cut[1 - deaf] = ALL;
            world.lan_rx_down[deaf] = true;
            world.run_ms(2 * TIMEOUT_MS);

            assert_eq!(world.role(1 - deaf), OPEN);
            assert!(!world.happened(1 - deaf, |event| matches!(event, Event::BecameSpare { .. })));
            assert!(world.directive(deaf).silent && !world.directive(deaf).keeps_forwarding);
        }
    }
}

#[test]
fn backup_replaces_a_primary_that_cannot_update_the_register() {
    let mut world = formed(RegisterType::External);
    world.register_cut[A] = true;
    pause(&mut world, B, 100);
    assert_starts_after(&mut world, B, 1_000);
    assert!(world.happened(B, |event| matches!(event, Event::TookOver { .. })));
}

#[test]
fn primary_that_cannot_remove_its_restarted_backup_stops_announcing() {
    let mut world = formed(RegisterType::External);
    world.register_cut[A] = true;
    world.start(B, 7);
    world.run_ms(1_200);
    assert!(world.directive(A).silent && world.directive(A).keeps_forwarding);
    assert_starts_after(&mut world, B, TIMEOUT_MS - 200);
}

#[test]
fn lone_primary_serves_while_the_addition_of_a_following_backup_is_undecided() {
    let mut world = out_of_sync(RegisterType::External);
    world.cut = [NONE; 3];
    world.reports.iter_mut().for_each(|report| report.transfer = Transfer::Complete);
    world.run_until(|world| world.role(A) == CONFIRMED);

    world.register_cut[A] = true;
    world.reports[A].transfer = Transfer::Settled;
    world.run_ms(3 * TIMEOUT_MS);
    assert_eq!(world.roles(), (CONFIRMED, Role::Joining));
    assert!(!world.directive(A).silent);
}

#[test]
fn successor_that_loses_its_lan_returns_the_service() {
    let mut world = formed(RegisterType::External);
    world.reports.iter_mut().for_each(|report| {
        report.log_applied = true;
        report.quiesced = true;
    });
    world.command(A, &SWITCHOVER).unwrap();
    world.run_until(|world| world.serves(B));

    world.set_unplugged(B, true);
    world.run_ms(1_100);
    assert!(world.serves(A));
}

#[test]
fn pair_without_a_register_resumes_after_a_pause_of_the_backup() {
    let mut world = formed(RegisterType::External);
    world.register_cut = [true; 3];
    pause(&mut world, B, 500);
    assert!(world.directive(A).silent);

    world.run_ms(3 * TIMEOUT_MS);
    assert_eq!(world.roles(), (CONFIRMED, Role::Backup));
    assert!(!world.directive(A).silent);
}

#[test]
fn unfit_primary_without_a_backup_yields_to_a_fit_spare() {
    for is_spare_fit in [true, false] {
        let mut world = out_of_sync(RegisterType::External);
        for (side, is_blocked) in [(A, true), (B, !is_spare_fit)] {
            world.member_mut(side).note_paths(PathResults { is_blocked, ..PathResults::default() });
        }

        world.run_ms(2 * TIMEOUT_MS);
        let (serving, other) = if is_spare_fit { (B, A) } else { (A, B) };
        assert_eq!((world.role(serving), world.role(other)), (OPEN, Role::Spare));
        assert!(!world.directive(serving).silent);
    }
}

#[test]
fn hung_voter_fails_the_disk_test() {
    let mut world = formed(RegisterType::External);
    world.channels[A].as_ref().unwrap().note_iteration();
    world.run_ms(2_100);
    assert!(world.status(B).takeover_obstacle.unwrap().starts_with("a fails the disk test"));
}

#[test]
fn survivor_serves_after_the_short_timeout() {
    for register in [RegisterType::Pair, RegisterType::External] {
        let mut world = out_of_sync(register);
        world.members[A] = None;
        assert_starts_after(&mut world, B, TIMEOUT_MS);
        assert!(world.happened(B, |event| matches!(event, Event::SurvivorStarted { .. })));
    }
}

#[test]
fn survivor_starts_before_the_restarted_primary_once_its_shards_are_gone() {
    let mut world = out_of_sync(RegisterType::External);
    world.reports[B].holds_shards = true;
    world.cut = [NONE; 3];
    world.start(A, 7);
    world.run_ms(500);
    assert_eq!(world.roles(), (Role::Spare, Role::Spare));

    world.reports[B].holds_shards = false;
    world.run_ms(50);
    assert_eq!(world.roles(), (Role::Joining, OPEN));
}

#[test]
fn writers_keep_the_long_timeout() {
    let mut world = out_of_sync(RegisterType::External);
    world.reports[B].has_writers = true;
    world.members[A] = None;
    assert_starts_after(&mut world, B, 60_000);
}

#[test]
fn primary_renews_in_time_for_its_peers_shorter_timeout() {
    let mut world = unstarted(RegisterType::External);
    world.start(B, 2);
    world.config.holder_timeout_us = None;
    world.start(A, 1);
    let mut world = world.form();

    world.cut = [LINKS; 3];
    world.run_ms(200);
    world.cut[A] = ALL;
    world.run_ms(3 * TIMEOUT_MS);
    assert_eq!(world.roles(), (OPEN, Role::Spare));
}

#[test]
fn restored_joining_node_gives_up_on_a_dead_primary() {
    let mut world = out_of_sync(RegisterType::External);
    world.cut = [NONE; 3];
    world.reports[B].transfer = Transfer::Complete;
    world.run_until(|world| world.role(B) == Role::Joining);
    world.members[A] = None;
    assert_starts_after(&mut world, B, TIMEOUT_MS);
}

#[test]
fn stranded_node_of_a_pair_serves_as_a_survivor() {
    let mut world = formed(RegisterType::Pair);
    world.members[A] = None;
    pause(&mut world, B, 1_000);
    assert_starts_after(&mut world, B, TIMEOUT_MS);
    assert!(!world.happened(B, |event| matches!(event, Event::TookOver { .. })));
}

#[test]
fn unplugged_backup_of_a_pair_never_resumes_its_outdated_state() {
    let mut world = formed(RegisterType::Pair);
    world.cut = [ALL; 3];
    world.set_unplugged(B, true);
    world.run_ms(5_000);

    world.members[A] = None;
    world.set_unplugged(B, false);
    assert_starts_after(&mut world, B, 3_000 + TIMEOUT_MS);
    assert!(!world.happened(B, |event| matches!(event, Event::TookOver { .. })));
}

#[test]
fn cold_start_prefers_the_node_with_a_lan() {
    for register in [RegisterType::Pair, RegisterType::External] {
        let mut world = unstarted(register).start_all();
        world.set_unplugged(A, true);
        assert_starts_after(&mut world, B, 1_000);
    }
}

#[test]
fn lone_primary_without_a_lan_admits_its_successor() {
    let mut world = out_of_sync(RegisterType::External);
    world.set_unplugged(A, true);
    world.cut = [NONE; 3];
    world.run_until(|world| world.role(B) == Role::Joining);
}

#[test]
fn forwarding_continues_without_a_majority_until_a_successor_may_exist() {
    for is_seen in [true, false] {
        let mut world = last_machine(A);
        pause(&mut world, A, 100);
        world.run_ms(2 * TIMEOUT_MS);
        assert!(world.directive(A).silent && world.directive(A).keeps_forwarding);
        assert!(world.status(A).silence.unwrap().starts_with("only forwarding"));

        match is_seen {
            true => world.reports[A].served_elsewhere_us = Some(world.now_us),
            false => pause(&mut world, A, 2_000),
        }
        world.run_ms(2 * TIMEOUT_MS);
        assert!(!world.directive(A).keeps_forwarding);
    }
}

#[test]
fn promoted_node_serves_and_later_admits_its_peer() {
    for side in [A, B] {
        let mut world = last_machine(side);
        assert_eq!(world.command(side, &RoleCommand::Promote), Ok(Accepted::Done));
        world.run_ms(2 * TIMEOUT_MS);
        assert_eq!((world.role(side), world.directive(side).silent), (OPEN, false));
        assert_eq!(world.command(side, &RoleCommand::Promote), Ok(Accepted::NothingToDo));

        world.start(1 - side, 7);
        world.run_ms(2 * TIMEOUT_MS);
        assert_eq!(world.role(1 - side), Role::Spare);
        world.register_cut[side] = false;
        world.run_ms(50);
        assert_eq!((world.role(side), world.role(1 - side)), (OPEN, Role::Joining));
    }
}

#[test]
fn promoted_node_reports_that_only_it_is_in_sync() {
    for side in [A, B] {
        let mut world = last_machine(side);
        let epoch = world.status(side).epoch;
        world.command(side, &RoleCommand::Promote).unwrap();
        world.run_ms(2 * TIMEOUT_MS);

        let status = world.status(side);
        assert_eq!(status.primary.as_ref(), Some(&status.node));
        assert_eq!(status.in_sync, [status.node]);
        assert!(!status.peers[0].in_sync);
        assert_eq!(status.epoch, epoch);
    }
}

#[test]
fn promotion_does_not_interrupt_a_primary_that_serves_alone() {
    let mut world = out_of_sync(RegisterType::External);
    world.members[B] = None;
    world.register_cut[A] = true;
    world.run_ms(2 * TIMEOUT_MS);

    assert_eq!(world.command(A, &RoleCommand::Promote), Ok(Accepted::Done));
    world.run_ms(1);
    assert_eq!((world.role(A), world.directive(A).silent), (OPEN, false));
    assert!(world.status(A).promoted);
}

#[test]
fn mistaken_promotion_is_refused_or_undone() {
    let mut world = formed(RegisterType::External);
    let refusal = RoleCommandError::PeerRunning { peer: id(A, 1).name };
    assert_eq!(world.command(B, &RoleCommand::Promote), Err(refusal));

    world.cut = [ALL; 3];
    world.register_cut[B] = true;
    world.run_ms(2_000);
    world.command(B, &RoleCommand::Promote).unwrap();
    world.run_ms(100);
    world.register_cut[B] = false;
    world.run_ms(2 * TIMEOUT_MS);
    assert_eq!(world.roles(), (OPEN, OPEN));

    world.cut = [NONE; 3];
    world.run_ms(50);
    assert_eq!(world.roles(), (OPEN, Role::Joining));
}

#[test]
fn switchover_to_an_unfit_node_needs_force() {
    let mut world = formed(RegisterType::External);
    world.reports[A].networks = Outcomes { failed: 0, passed: 1 };
    world.reports[B].networks = Outcomes { failed: 1, passed: 0 };
    world.run_ms(50);

    let refusal = RoleCommandError::PeerUnfit { peer: id(B, 2).name, test: Test::Networks };
    assert_eq!(world.command(A, &SWITCHOVER), Err(refusal));
    let forced = RoleCommand::Switchover { to: None, force: true };
    assert_eq!(world.command(A, &forced), Ok(Accepted::Began { attempt: 1 }));
}
