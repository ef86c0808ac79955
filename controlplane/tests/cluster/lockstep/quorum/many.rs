//! Tests with more than one backup.

use contract::PeerLog;

use super::*;
use controlplane::status::LanState;

fn logs(world: &World, side: usize) -> Vec<PeerLog> {
    world.directive(side).logs.into_iter().flatten().collect()
}

/// Runs until the joining node is in sync. The simulated state transfer completes immediately.
fn run_until_in_sync(world: &mut World, primary: usize, joining: usize) {
    for _ in 0..5_000 {
        world.run_ms(1);
        let transfer = match world.role(joining) {
            Role::Backup => break,
            Role::Joining => Transfer::Complete,
            _ => Transfer::Incomplete,
        };
        world.reports[joining].transfer = transfer;
        let gated = logs(world, primary).iter().all(|log| log.required);
        let settled = if gated { Transfer::Settled } else { transfer };
        world.reports[primary].transfer = settled;
    }
    assert_eq!(world.role(joining), Role::Backup);
    (world.reports[primary].transfer, world.reports[joining].transfer) = Default::default();
    assert!(world.is_in_sync(joining));
}

#[test]
fn nodes_started_together_are_all_in_sync() {
    let world = World::formed(3);
    assert_eq!(world.decided.in_sync.len(), 3);
    let logs = logs(&world, A);
    assert_eq!(logs.len(), 2);
    assert!(logs.iter().all(|log| log.required && !log.carries_state));
    for side in [A, B, C] {
        let status = world.status(side);
        assert!(status.pair_in_sync && status.peers.len() == 2);
    }
}

/// The dead primary's last heartbeat still admits the node.
#[test]
fn joining_node_joins_successor_of_dead_primary() {
    let mut world = World::formed(3);
    world.start(C, 9);
    world.run_until(|world| world.role(C) == Role::Joining);
    world.members[A] = None;
    world.run_ms(200);
    run_until_in_sync(&mut world, B, C);
}

#[test]
fn backup_failure_leaves_other_backup_in_sync() {
    let mut world = World::formed(3);
    let before = world.directive(C);
    world.members[B] = None;
    world.run_ms(200);
    assert_eq!((world.role(A), world.role(C)), (CONFIRMED, Role::Backup));
    assert!(world.is_in_sync(C) && !world.is_in_sync(B));
    assert_eq!(world.directive(C).logs, before.logs, "the log for c should be unchanged");
    assert!(!world.happened(A, |e| matches!(e, Event::GateOpened { .. })));
}

#[test]
fn one_backup_takes_over_and_the_other_joins_it() {
    let mut world = World::formed(3);
    world.members[A] = None;
    world.run_ms(100);
    let serves = |side: &usize| world.serves(*side);
    let primaries: Vec<usize> = [B, C].into_iter().filter(serves).collect();
    let [primary] = primaries[..] else {
        panic!("expected exactly one primary, got {primaries:?}")
    };
    let other = B + C - primary;
    assert!(
        !world.is_in_sync(other),
        "the other backup may have applied more of the log than the new primary"
    );
    assert_ne!(world.role(other), Role::Backup);
    run_until_in_sync(&mut world, primary, other);
    // The restarted node joins too.
    world.start(A, 4);
    run_until_in_sync(&mut world, primary, A);
    assert_eq!(world.role(other), Role::Backup, "the existing backup should be unaffected");
    assert_eq!(world.decided.in_sync.len(), 3);
    assert!(logs(&world, primary).iter().all(|log| log.required));
}

#[test]
fn backup_without_lan_defers_takeover() {
    for unplugged in [B, C] {
        let mut world = World::formed(3);
        world.set_unplugged(unplugged, true);
        world.run_ms(500);
        let lan = |side| world.status(side).lan;
        assert_eq!((lan(A), lan(unplugged)), (LanState::Answers, LanState::Silent));
        world.members[A] = None;
        world.run_ms(100);
        let other = B + C - unplugged;
        assert!(world.serves(other), "node {other} has a working LAN and should take over");
        // A backup without a LAN still takes over if there is no better candidate.
        let mut world = World::formed(3);
        world.set_unplugged(unplugged, true);
        world.run_ms(500);
        (world.members[A], world.members[B + C - unplugged]) = (None, None);
        world.run_ms(300);
        assert!(
            !world.serves(unplugged),
            "an unreachable peer with a LAN should get the time to act first"
        );
        world.run_ms(400);
        assert!(world.serves(unplugged));
    }
}

#[test]
fn switchover_picks_backup_with_working_lan() {
    for manual in [false, true] {
        let mut world = World::formed(3);
        world.set_unplugged(A, !manual);
        world.set_unplugged(B, true);
        world.reports[A].quiesced = true;
        [B, C].into_iter().for_each(|side| world.reports[side].log_applied = true);
        if manual {
            world.run_ms(500);
            assert_eq!(world.command(A, &SWITCHOVER), Ok(Accepted::Began { attempt: 1 }));
        }
        world.run_ms(500);
        assert!(world.serves(C), "manual: {manual}");
    }
}

#[test]
fn node_joins_while_another_backup_is_in_sync() {
    let mut world = World::formed_without_c();
    assert_eq!(world.roles(), (CONFIRMED, Role::Backup));
    let of_b = world.directive(B).logs;
    world.start(C, 3);
    world.run_until(|world| world.role(C) == Role::Joining);
    assert_eq!(world.role(A), CONFIRMED, "the gate should still wait for the existing backup");
    let counting = |world: &World| logs(world, A).iter().filter(|log| log.required).count();
    assert_eq!((logs(&world, A).len(), counting(&world)), (2, 1));
    run_until_in_sync(&mut world, A, C);
    assert_eq!(counting(&world), 2);
    assert_eq!((world.role(B), world.directive(B).logs), (Role::Backup, of_b));
    // A backup that joined later can take over just like an initial backup.
    (world.members[A], world.members[B]) = (None, None);
    world.run_ms(200);
    assert!(world.serves(C));
}

#[test]
fn backup_failure_does_not_disturb_a_join() {
    let mut world = World::formed_without_c();
    world.start(C, 3);
    world.run_until(|world| world.role(C) == Role::Joining);
    let log = logs(&world, C)[0];
    world.members[B] = None;
    world.run_ms(200);
    assert_eq!(world.role(A), OPEN, "no backup is in sync, so the gate should open");
    assert!(world.happened(A, |e| matches!(e, Event::GateOpened { .. })));
    assert_eq!((world.role(C), logs(&world, C)[0]), (Role::Joining, log));
    run_until_in_sync(&mut world, A, C);
    assert_eq!(world.role(A), CONFIRMED);
}

#[test]
fn switchover_goes_to_requested_node() {
    let mut world = World::formed(3);
    let command = RoleCommand::Switchover { to: Some(id(C, 3).name), force: false };
    assert_eq!(world.command(A, &command), Ok(Accepted::Began { attempt: 1 }));
    for side in [A, B, C] {
        world.reports[side].log_applied = true;
    }
    world.run_ms(20);
    assert_ne!(world.directive(A).quiesce, 0);
    world.reports[A].quiesced = true;
    world.run_ms(20);
    assert_eq!((world.role(C), world.role(A)), (CONFIRMED, Role::Backup));
    world.reports[A].quiesced = false;
    assert!(!world.is_in_sync(B));
    run_until_in_sync(&mut world, C, B);
    assert_eq!(world.role(A), Role::Backup);
    assert_eq!(world.decided.in_sync.len(), 3);
}

#[test]
fn drain_is_busy_during_join_even_if_other_peer_is_down() {
    let mut world = World::formed(3);
    (world.members[B], world.members[C]) = (None, None);
    world.run_ms(200);
    world.start(C, 5);
    world.run_until(|world| world.role(C) == Role::Joining);
    assert_eq!(
        world.command(A, &RoleCommand::Drain),
        Err(RoleCommandError::Busy),
        "expected Busy, not an error about the unreachable b"
    );
}
