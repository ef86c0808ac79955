//! Tests for operator commands: switchover, drain and upgrade.

use super::*;

#[test]
fn switchover_quiesces_and_keeps_both_nodes_in_sync() {
    let mut pair = World::formed_pair();
    assert_eq!(pair.command(0, &SWITCHOVER), Ok(Accepted::Began { attempt: 1 }));
    pair.run_ms(5);
    let directive = pair.directive(0);
    assert_eq!((directive.role, directive.quiesce), (CONFIRMED, 1));
    assert_eq!(pair.role(1), Role::Backup, "steps may still be unconfirmed");
    pair.reports[0].quiesced = true;
    pair.run_ms(1);
    assert_eq!(pair.roles(), (Role::Backup, Role::Backup), "neither node should be serving yet");
    pair.reports[0].quiesced = false;
    pair.run_ms(3);
    let (old, new) = (pair.directive(0), pair.directive(1));
    assert_eq!((old.role, new.role), (Role::Backup, CONFIRMED));
    let logs = [pair.log(0).unwrap(), pair.log(1).unwrap()];
    assert_eq!(logs.map(|log| log.epoch), [Epoch(2); 2], "the new primary should start a new log");
    assert_eq!(logs.map(|log| log.incarnation), [Incarnation(2), Incarnation(1)]);
    assert_eq!((old.forward_to, new.forward_to, old.quiesce), (Some(PeerIndex(0)), None, 0));
    let (old, new) = (pair.status(0), pair.status(1));
    assert!(old.pair_in_sync && new.pair_in_sync);
    let switchover = old.switchover.unwrap();
    assert_eq!((switchover.attempt, switchover.epoch, switchover.failed), (1, Some(2), None));
    assert!(switchover.peer_serves_us >= switchover.handed_over_us);
    assert!(switchover.handed_over_us >= switchover.quiet_us && switchover.quiet_us.is_some());
    assert!(new.takeover.unwrap().planned);
    pair.run_ms(1_100);
    assert_eq!(pair.directive(0).forward_to, None, "forwarding should stop after one second");
    // The old primary is now a full backup and can take over.
    pair.members[1] = None;
    pair.run_ms(200);
    assert_eq!(pair.role(0), OPEN);
}

#[test]
fn either_node_may_die_after_register_change() {
    for dead in [0, 1] {
        let mut pair = World::formed_pair();
        assert!(pair.command(0, &SWITCHOVER).is_ok());
        pair.reports[0].quiesced = true;
        while pair.directive(0).role != Role::Backup {
            pair.run_ms(1);
        }
        pair.members[dead] = None;
        pair.sent.clear();
        pair.run_ms(300);
        assert_eq!(pair.role(1 - dead), OPEN, "after node {dead} died");
    }
}

#[test]
fn switchover_fails_if_backup_does_not_confirm() {
    let mut pair = World::formed_pair();
    assert!(pair.command(0, &SWITCHOVER).is_ok());
    assert_eq!(pair.command(0, &SWITCHOVER), Err(RoleCommandError::Busy));
    pair.run_ms(1_010);
    let directive = pair.directive(0);
    assert_eq!((directive.role, directive.quiesce), (CONFIRMED, 0));
    assert_eq!(directive.epoch, Epoch(1), "the same log should continue");
    assert!(pair.status(0).switchover.unwrap().failed.is_some());
    assert_eq!(pair.command(0, &SWITCHOVER), Ok(Accepted::Began { attempt: 2 }));
    pair.run_ms(1);
    pair.members[1] = None;
    pair.run_ms(200);
    assert_eq!(pair.role(0), OPEN, "a should serve alone after its successor died");
}

#[test]
fn primary_keeps_serving_while_backup_catches_up() {
    let mut pair = World::formed_pair();
    pair.reports[1].log_applied = false;
    pair.run_ms(20);
    assert!(pair.command(0, &SWITCHOVER).is_ok());
    pair.run_ms(500);
    assert_eq!(pair.directive(0).quiesce, 0, "traffic must not pause while the backup catches up");
    pair.reports[1].log_applied = true;
    pair.run_ms(10);
    assert_eq!(pair.directive(0).quiesce, 1);
    pair.reports[1].log_applied = false;
    pair.run_ms(1_010);
    assert!(pair.command(0, &SWITCHOVER).is_ok(), "the first attempt should have failed by now");
    pair.run_ms(1_100);
    let failed = pair.status(0).switchover.unwrap().failed.unwrap();
    assert!(failed.contains("behind"), "{failed}");
    assert_eq!(pair.role(0), CONFIRMED);
}

#[test]
fn invalid_commands_are_rejected_with_reason() {
    let mut pair = World::formed_pair();
    let to =
        |name| RoleCommand::Switchover { to: Some(NodeName::new(name).unwrap()), force: false };
    let primary = Some(NodeName::new("a").unwrap());
    assert_eq!(pair.command(1, &SWITCHOVER), Err(RoleCommandError::NotPrimary { primary }));
    assert_eq!(pair.command(1, &to("b")), Err(RoleCommandError::NotPrimary { primary }));
    assert_eq!(pair.command(0, &to("a")), Ok(Accepted::NothingToDo));
    assert_eq!(pair.command(1, &to("a")), Ok(Accepted::NothingToDo));
    let node = NodeName::new("c").unwrap();
    assert_eq!(pair.command(0, &to("c")), Err(RoleCommandError::UnknownNode { node }));
    let peer = NodeName::new("b").unwrap();
    pair.cut.fill(LAN);
    pair.run_ms(200);
    assert_eq!(pair.role(0), CONFIRMED);
    assert_eq!(pair.command(0, &to("b")), Err(RoleCommandError::PeerUnreachable { peer }));
    pair.cut.fill(NONE);
    pair.members[1] = None;
    pair.run_ms(200);
    assert_eq!(
        pair.command(0, &RoleCommand::Drain),
        Err(RoleCommandError::PeerUnreachable { peer })
    );
    assert!(!pair.status(0).drained);
}

#[test]
fn drained_backup_stays_out_until_undrained() {
    let mut pair = World::formed_pair();
    assert_eq!(pair.command(1, &RoleCommand::Drain), Ok(Accepted::Done));
    pair.run_ms(3_000);
    assert_eq!(pair.roles(), (OPEN, Role::Spare));
    assert!(pair.status(1).drained && pair.status(0).peers[0].drained);
    let peer = NodeName::new("b").unwrap();
    assert_eq!(pair.command(0, &SWITCHOVER), Err(RoleCommandError::PeerDrained { peer }));
    assert_eq!(pair.command(1, &RoleCommand::Undrain), Ok(Accepted::Done));
    pair.run_ms(50);
    assert_eq!(pair.role(1), Role::Joining);
    assert_eq!(pair.command(1, &RoleCommand::Undrain), Ok(Accepted::NothingToDo));
}

fn switching_over_to_fewer_workers() -> World {
    let b = Identity { workers: 1, ..identity("b", 2) };
    let mut pair = World::pair(Some(identity("a", 1)), Some(b)).form();
    assert!(pair.command(0, &SWITCHOVER).is_ok());
    pair
}

#[test]
fn successor_drained_during_switchover_keeps_state() {
    let mut pair = switching_over_to_fewer_workers();
    pair.run_ms(5);
    pair.reports[0].quiesced = true;
    assert_eq!(pair.command(1, &RoleCommand::Drain), Ok(Accepted::Done));
    pair.run_ms(10);
    assert_eq!(pair.role(1), OPEN);
    assert!(pair.status(1).drained, "only an operator ends the drain");
}

#[test]
fn drained_primary_switches_over_before_leaving() {
    let mut pair = World::formed_pair();
    assert_eq!(pair.command(0, &RoleCommand::Drain), Ok(Accepted::Began { attempt: 1 }));
    pair.reports[0].quiesced = true;
    pair.run_ms(20);
    assert_eq!(pair.roles(), (Role::Spare, OPEN));
    assert!(pair.happened(0, |e| matches!(e, Event::HandedOver { epoch: Epoch(2), .. })));
    let left = |e: &Event| {
        matches!(e, Event::BackupRemoved { removal: Removal::Left, epoch: Epoch(3), .. })
    };
    assert!(pair.happened(1, left));
    pair.run_ms(3_000);
    assert_eq!(pair.role(0), Role::Spare);
}

#[test]
fn old_primary_rejoins_successor_with_fewer_workers() {
    let mut pair = switching_over_to_fewer_workers();
    pair.reports[0].quiesced = true;
    pair.run_ms(10);
    assert_eq!(pair.role(1), OPEN);
    let reason = SpareReason::HandedOver;
    assert!(
        pair.happened(0, |e| matches!(e, Event::BecameSpare { reason: r, .. } if *r == reason))
    );
    pair.run_ms(50);
    assert_eq!(pair.roles(), (Role::Joining, OPEN));
}

/// Returns a pair in which a serves alone, and b has a different log version and snapshot version `snapshots`.
fn upgraded(snapshots: u16) -> World {
    upgraded_to(Identity { log_version: 2, snapshot_version: snapshots, ..identity("b", 2) })
}

fn upgraded_to(b: Identity) -> World {
    let mut pair = World::serving_alone();
    pair.start_as(1, b);
    pair.run_ms(500);
    assert_eq!(pair.roles(), (OPEN, Role::Spare));
    pair
}

#[test]
fn different_log_version_switches_over_by_snapshot() {
    let mut pair = upgraded(1);
    assert_eq!(pair.command(0, &SWITCHOVER), Ok(Accepted::Began { attempt: 1 }));
    pair.run_ms(20);
    let (old, new) = (pair.directive(0), pair.directive(1));
    let logs = [pair.log(0).unwrap(), pair.log(1).unwrap()];
    assert!(logs[0].carries_state && old.quiesce == 1);
    assert_eq!((new.role, logs[1].epoch), (Role::Joining, logs[0].epoch));
    pair.reports[0] = Report { quiesced: true, transfer: Transfer::Complete, ..Report::default() };
    pair.run_ms(20);
    assert_eq!(pair.role(1), Role::Joining, "b has not restored the snapshots yet");
    pair.reports[1].transfer = Transfer::Complete;
    pair.run_ms(10);
    assert_eq!(pair.roles(), (Role::Spare, OPEN));
    assert!(pair.directive(0).forward_to.is_some());
    pair.run_ms(2_000);
    assert_eq!(pair.role(0), Role::Spare, "a cannot follow the newer log");
}

/// Starts a switchover by snapshot, and lets the successor confirm one more byte every nine seconds for 36 s.
fn transferring_slowly() -> World {
    let mut pair = upgraded(1);
    pair.command(0, &SWITCHOVER).unwrap();
    pair.run_ms(20);
    assert!(!pair.status(0).is_transferring(), "b has confirmed nothing yet");

    for _ in 0..4 {
        pair.reports[0].transferred_bytes += 1;
        pair.run_ms(9_000);
        assert_eq!((pair.directive(0).quiesce, pair.role(1)), (1, Role::Joining));
        assert!(pair.status(0).is_transferring());
    }
    pair
}

#[test]
fn state_transfer_that_makes_progress_does_not_time_out() {
    let mut pair = transferring_slowly();
    pair.reports[0].quiesced = true;
    pair.reports.iter_mut().for_each(|report| report.transfer = Transfer::Complete);
    pair.run_ms(20);

    assert_eq!(pair.roles(), (Role::Spare, OPEN));
    assert!(!pair.status(0).is_transferring());
}

#[test]
fn stalled_state_transfer_ends_and_the_primary_resumes() {
    let mut never_started = upgraded(1);
    never_started.command(0, &SWITCHOVER).unwrap();
    never_started.run_ms(9_000);

    for mut pair in [never_started, transferring_slowly()] {
        assert_eq!(pair.directive(0).quiesce, 1);
        pair.run_ms(1_100);
        assert_eq!((pair.directive(0).quiesce, pair.roles()), (0, (OPEN, Role::Spare)));

        let status = pair.status(0);
        assert!(!status.is_transferring());
        assert_eq!(status.switchover.unwrap().failed.unwrap(), "the state transfer stalled");
    }
}

#[test]
fn restored_successor_keeps_state_while_primary_is_silent() {
    let mut pair = upgraded(1);
    pair.command(0, &SWITCHOVER).unwrap();
    pair.run_ms(20);
    pair.reports[1].transfer = Transfer::Complete;
    pair.run_ms(20);
    pair.cut.fill(ALL);
    pair.reports[0] = Report { quiesced: true, transfer: Transfer::Complete, ..Report::default() };
    pair.run_ms(1_000);
    assert_eq!(pair.roles(), (Role::Spare, Role::Joining));
    pair.cut.fill(NONE);
    pair.run_ms(20);
    assert_eq!(pair.roles(), (Role::Spare, OPEN));
}

#[test]
fn other_release_with_another_configuration_is_refused() {
    let config = Manifest::new("timeout = 2\n");
    let mut pair = upgraded_to(Identity { log_version: 2, config, ..identity("b", 2) });
    assert!(pair.happened(1, |e| matches!(e, Event::Refused { what: Difference::Config, .. })));
    assert!(pair.command(0, &SWITCHOVER).is_err());
}

#[test]
fn switchover_is_rejected_for_incompatible_snapshots() {
    let mut pair = upgraded(2);
    let refused = pair.command(0, &SWITCHOVER).unwrap_err();
    assert!(matches!(&refused, RoleCommandError::PeerIncompatible { .. }), "{refused}");
    assert!(refused.to_string().contains("log version"), "{refused}");
}
