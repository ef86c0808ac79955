//! Tests for the majority commit rule.

use contract::Votes;

use super::*;

fn formed() -> World {
    let config = MemberConfig { by_majority: true, ..MemberConfig::default() };
    World { config, ..World::external(3) }.start_all().form()
}

fn is_frozen(world: &World, side: usize) -> bool {
    world.directive(side).majority.frozen
}

/// Reports that the workers of backup `side` have received the log tail of the only other backup.
fn finish_tail_exchange(world: &mut World, side: usize) {
    let tails = world.directive(side).majority.tails;
    assert_eq!(tails.iter().flatten().count(), 1, "expected exactly one other frozen backup");
    world.reports[side].exchanged = tails.map(|tail| tail.map(|log| log.epoch));
}

/// Reports that a majority of the remaining nodes holds the input for all packets released by primary `side`.
fn report_removal_ready(world: &mut World, side: usize) {
    world.reports[side].removal_ready = world.directive(side).majority.removal;
}

fn votes(world: &World, side: usize) -> Option<Votes> {
    let mut logs = world.directive(A).logs.into_iter().flatten();
    logs.find(|log| log.incarnation == id(side, side as u64 + 1).incarnation).map(|log| log.votes)
}

#[test]
fn takeover_waits_for_another_backups_tail() {
    let mut world = formed();
    world.members[A] = None;
    world.run_ms(200);
    for side in [B, C] {
        assert_eq!(world.role(side), Role::Backup);
        assert!(is_frozen(&world, side) && world.is_in_sync(side));
        assert!(world.happened(side, |e| matches!(e, Event::Frozen { .. })));
    }
    let tails = |side: usize| world.directive(side).majority.tails.into_iter().flatten();
    let (of_b, of_c) = (tails(B).next().unwrap(), tails(C).next().unwrap());
    assert_eq!((of_b.incarnation, of_c.incarnation), (id(C, 3).incarnation, id(B, 2).incarnation));
    assert_eq!((of_b.epoch, of_c.epoch), (world.decided.epoch, world.decided.epoch));
    world.reports[B].exchanged = [None, Some(Epoch(of_b.epoch.0 - 1)), None];
    world.run_ms(50);
    assert_eq!(world.role(B), Role::Backup, "an exchange from an earlier view must not count");
    finish_tail_exchange(&mut world, B);
    world.run_ms(50);
    assert_eq!(world.role(B), OPEN);
    assert!(!world.is_in_sync(C) && world.role(C) != Role::Backup, "c should have to rejoin");
    assert!(!is_frozen(&world, C));
}

#[test]
fn sole_survivor_of_three_waits_and_logs_it() {
    let mut world = formed();
    (world.members[A], world.members[C]) = (None, None);
    world.run_ms(2_000);
    assert_eq!(world.role(B), Role::Backup);
    assert!(world.happened(B, |e| matches!(e, Event::AwaitingTails { needed: 1 })));
    assert!(world.reason(B).contains("1 of the other backups"), "{}", world.reason(B));
    // Once a and c restart, any records that b lacks are lost, so the service starts fresh.
    world.start(A, 4);
    world.start(C, 5);
    world.run_ms(100);
    let dropped_state =
        |event: &Event| matches!(event, Event::BecameSpare { reason: SpareReason::Incomplete, .. });
    assert!(world.happened(B, dropped_state));
    world.run_ms(2 * LONE_START_MS);
    let serves = |side: &usize| world.serves(*side);
    assert_eq!([A, B, C].iter().filter(|side| serves(side)).count(), 1);
}

#[test]
fn removal_is_proposed_after_remaining_nodes_catch_up() {
    let mut world = formed();
    assert_eq!(votes(&world, C), Some(Votes::steady(true)));
    let epoch = world.decided.epoch;
    world.members[C] = None;
    world.run_ms(200);
    assert_eq!(world.decided.epoch, epoch, "no change should be proposed yet");
    assert_ne!(world.directive(A).majority.removal, 0);
    assert_eq!(votes(&world, C), Some(Votes { now: true, next: false }));
    assert_eq!(votes(&world, B), Some(Votes::steady(true)));
    // The votes do not change until the register responds.
    world.responses_lost[A] = true;
    report_removal_ready(&mut world, A);
    world.run_ms(1);
    assert_eq!(votes(&world, C), Some(Votes { now: true, next: false }));
    world.responses_lost[A] = false;
    world.run_ms(20);
    assert!(!world.is_in_sync(C) && world.is_in_sync(B));
    assert_eq!((world.role(A), votes(&world, C)), (CONFIRMED, None));
    assert_eq!(world.directive(A).majority.removal, 0);
    // With two nodes, each has the input for all released packets, so no tail exchange is needed.
    world.members[A] = None;
    world.run_ms(200);
    assert_eq!(world.role(B), OPEN);
}

#[test]
fn lost_backups_are_removed_in_one_change() {
    let mut world = formed();
    world.members[C] = None;
    world.run_ms(200);
    let first = world.directive(A).majority.removal;
    world.members[B] = None;
    world.run_ms(200);
    assert_ne!(world.directive(A).majority.removal, first, "expected a new removal plan");
    world.reports[A].removal_ready = first;
    world.run_ms(20);
    assert_eq!(world.decided.in_sync.len(), 3, "a report for the first plan must not count");
    report_removal_ready(&mut world, A);
    world.run_ms(20);
    assert_eq!(world.decided.in_sync.len(), 1);
    assert_eq!(world.role(A), OPEN);
}

#[test]
fn switchover_aborts_if_successor_dies_during_removal() {
    let mut world = formed();
    let command = RoleCommand::Switchover { to: Some(id(B, 2).name), force: false };
    world.command(A, &command).unwrap();
    world.members[B] = None;
    world.run_ms(200);
    assert!(world.happened(A, |event| matches!(event, Event::SwitchoverFailed { .. })));
    assert_eq!(
        votes(&world, B),
        Some(Votes { now: true, next: false }),
        "b should be scheduled for removal"
    );
    assert_eq!(votes(&world, C), Some(Votes::steady(true)), "c should stay in the set");
    report_removal_ready(&mut world, A);
    world.run_ms(20);
    assert!(!world.is_in_sync(B) && world.is_in_sync(C));
    assert_eq!(world.role(A), CONFIRMED);
}

#[test]
fn false_suspicion_costs_a_rejoin() {
    let mut world = formed();
    world.cut.fill(ALL);
    world.run_ms(110);
    assert!(is_frozen(&world, B) && is_frozen(&world, C));
    world.cut.fill(NONE);
    world.run_ms(20);
    report_removal_ready(&mut world, A);
    world.run_ms(20);
    assert_eq!(world.role(A), OPEN, "a should keep serving");
    for side in [B, C] {
        assert!(!world.is_in_sync(side) && !is_frozen(&world, side));
        assert!(world.happened(side, |e| matches!(e, Event::BecameSpare { .. })));
        assert!(!world.happened(side, |e| matches!(e, Event::TookOver { .. })));
    }
}

#[test]
fn drained_backup_keeps_state_until_removed() {
    let mut world = formed();
    world.command(B, &RoleCommand::Drain).unwrap();
    world.run_ms(100);
    assert_eq!(world.role(B), Role::Backup, "other backups may need the log tail of b");
    report_removal_ready(&mut world, A);
    world.run_ms(20);
    assert_eq!((world.role(B), world.is_in_sync(B)), (Role::Spare, false));
    assert!(
        world.happened(B, |e| matches!(e, Event::BecameSpare { reason: SpareReason::Drained, .. }))
    );
}
