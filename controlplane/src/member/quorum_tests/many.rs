//! Tests with more than one backup.

use contract::{GateMode, PeerLog, Role, Transfer};

use crate::events::Event;
use crate::role_command::{Accepted, RoleCommand, RoleCommandError};
use crate::status::LanState;

use super::world::{World, id};

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
const CONFIRMED: Role = Role::Primary(GateMode::Confirmed);

fn logs(world: &World, side: usize) -> Vec<PeerLog> {
    world.node(side).directive.logs.into_iter().flatten().collect()
}

fn is_in_sync(world: &World, side: usize) -> bool {
    world.decided.in_sync.iter().any(|node| node.name == id(side, 1).name)
}

fn run_until_joining(world: &mut World, side: usize) {
    while world.role(side) != Role::Joining {
        assert!(world.now_us < 5_000_000);
        world.run_ms(1);
    }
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
        world.report(joining).transfer = transfer;
        let gated = logs(world, primary).iter().all(|log| log.required);
        let settled = if gated { Transfer::Settled } else { transfer };
        world.report(primary).transfer = settled;
    }
    assert_eq!(world.role(joining), Role::Backup);
    (world.report(primary).transfer, world.report(joining).transfer) = Default::default();
    assert!(is_in_sync(world, joining));
}

#[test]
fn nodes_started_together_are_all_in_sync() {
    let world = World::formed_of(3);
    assert_eq!(world.decided.in_sync.len(), 3);
    let logs = logs(&world, A);
    assert_eq!(logs.len(), 2);
    assert!(logs.iter().all(|log| log.required && !log.carries_state));
    for side in [A, B, C] {
        let status = world.node(side).member.status(world.now_us);
        assert!(status.pair_in_sync && status.peers.len() == 2);
    }
}

/// The dead primary's last heartbeat still admits the node.
#[test]
fn joining_node_joins_successor_of_dead_primary() {
    let mut world = World::formed_of(3);
    world.start(C, 9);
    run_until_joining(&mut world, C);
    world.nodes[A] = None;
    world.run_ms(200);
    run_until_in_sync(&mut world, B, C);
}

#[test]
fn backup_failure_leaves_other_backup_in_sync() {
    let mut world = World::formed_of(3);
    let before = world.node(C).directive;
    world.nodes[B] = None;
    world.run_ms(200);
    assert_eq!((world.role(A), world.role(C)), (CONFIRMED, Role::Backup));
    assert!(is_in_sync(&world, C) && !is_in_sync(&world, B));
    assert_eq!(world.node(C).directive.logs, before.logs, "the log for c should be unchanged");
    assert!(!world.happened(A, |e| matches!(e, Event::GateOpened { .. })));
}

#[test]
fn one_backup_takes_over_and_the_other_joins_it() {
    let mut world = World::formed_of(3);
    world.nodes[A] = None;
    world.run_ms(100);
    let serves = |side: &usize| matches!(world.role(*side), Role::Primary(_));
    let primaries: Vec<usize> = [B, C].into_iter().filter(serves).collect();
    let [primary] = primaries[..] else {
        panic!("expected exactly one primary, got {primaries:?}")
    };
    let other = B + C - primary;
    assert!(
        !is_in_sync(&world, other),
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
        let mut world = World::formed_of(3);
        world.unplugged[unplugged] = true;
        world.run_ms(500);
        let lan = |side| world.node(side).member.status(world.now_us).lan;
        assert_eq!((lan(A), lan(unplugged)), (LanState::Answers, LanState::Silent));
        world.nodes[A] = None;
        world.run_ms(100);
        let other = B + C - unplugged;
        assert!(
            matches!(world.role(other), Role::Primary(_)),
            "node {other} has a working LAN and should take over"
        );
        // A backup without a LAN still takes over if there is no better candidate.
        let mut world = World::formed_of(3);
        world.unplugged[unplugged] = true;
        world.run_ms(500);
        (world.nodes[A], world.nodes[B + C - unplugged]) = (None, None);
        world.run_ms(300);
        assert!(matches!(world.role(unplugged), Role::Primary(_)));
    }
}

#[test]
fn switchover_picks_backup_with_working_lan() {
    for manual in [false, true] {
        let mut world = World::formed_of(3);
        (world.unplugged[A], world.unplugged[B]) = (!manual, true);
        world.report(A).quiesced = true;
        [B, C].into_iter().for_each(|side| world.report(side).log_applied = true);
        if manual {
            world.run_ms(500);
            let (now_us, command) = (world.now_us, RoleCommand::Switchover { to: None });
            let member = &mut world.nodes[A].as_mut().unwrap().member;
            assert_eq!(member.command(now_us, &command), Ok(Accepted::Began { attempt: 1 }));
        }
        world.run_ms(500);
        assert!(matches!(world.role(C), Role::Primary(_)), "manual: {manual}");
    }
}

#[test]
fn node_joins_while_another_backup_is_in_sync() {
    let mut world = World { size: 3, ..World::default() };
    world.start(A, 1);
    world.start(B, 2);
    world.run_ms(50);
    assert_eq!((world.role(A), world.role(B)), (CONFIRMED, Role::Backup));
    let of_b = world.node(B).directive.logs;
    world.start(C, 3);
    run_until_joining(&mut world, C);
    assert_eq!(world.role(A), CONFIRMED, "the gate should still wait for the existing backup");
    let counting = |world: &World| logs(world, A).iter().filter(|log| log.required).count();
    assert_eq!((logs(&world, A).len(), counting(&world)), (2, 1));
    run_until_in_sync(&mut world, A, C);
    assert_eq!(counting(&world), 2);
    assert_eq!((world.role(B), world.node(B).directive.logs), (Role::Backup, of_b));
    // A backup that joined later can take over just like an initial backup.
    (world.nodes[A], world.nodes[B]) = (None, None);
    world.run_ms(200);
    assert!(matches!(world.role(C), Role::Primary(_)));
}

#[test]
fn backup_failure_does_not_disturb_a_join() {
    let mut world = World { size: 3, ..World::default() };
    world.start(A, 1);
    world.start(B, 2);
    world.run_ms(50);
    world.start(C, 3);
    run_until_joining(&mut world, C);
    let log = logs(&world, C)[0];
    world.nodes[B] = None;
    world.run_ms(200);
    assert_eq!(
        world.role(A),
        Role::Primary(GateMode::Open),
        "no backup is in sync, so the gate should open"
    );
    assert!(world.happened(A, |e| matches!(e, Event::GateOpened { .. })));
    assert_eq!((world.role(C), logs(&world, C)[0]), (Role::Joining, log));
    run_until_in_sync(&mut world, A, C);
    assert_eq!(world.role(A), CONFIRMED);
}

#[test]
fn switchover_goes_to_requested_node() {
    let mut world = World::formed_of(3);
    let command = RoleCommand::Switchover { to: Some(id(C, 3).name) };
    let now_us = world.now_us;
    let member = &mut world.nodes[A].as_mut().unwrap().member;
    assert_eq!(member.command(now_us, &command), Ok(Accepted::Began { attempt: 1 }));
    for side in [A, B, C] {
        world.report(side).log_applied = true;
    }
    world.run_ms(20);
    assert_ne!(world.node(A).directive.quiesce, 0);
    world.report(A).quiesced = true;
    world.run_ms(20);
    assert_eq!((world.role(C), world.role(A)), (CONFIRMED, Role::Backup));
    world.report(A).quiesced = false;
    assert!(!is_in_sync(&world, B));
    run_until_in_sync(&mut world, C, B);
    assert_eq!(world.role(A), Role::Backup);
    assert_eq!(world.decided.in_sync.len(), 3);
}

#[test]
fn drain_is_busy_during_join_even_if_other_peer_is_down() {
    let mut world = World::formed_of(3);
    (world.nodes[B], world.nodes[C]) = (None, None);
    world.run_ms(200);
    world.start(C, 5);
    run_until_joining(&mut world, C);
    let now_us = world.now_us;
    let member = &mut world.nodes[A].as_mut().unwrap().member;
    assert_eq!(
        member.command(now_us, &RoleCommand::Drain),
        Err(RoleCommandError::Busy),
        "expected Busy, not an error about the unreachable b"
    );
}
