//! Tests for a restarted node that rejoins by state transfer.

use super::*;

/// Returns a pair in which a has died and restarted, while b is serving alone.
fn with_restarted_node() -> World {
    let mut pair = World::formed_pair();
    pair.members[0] = None;
    pair.run_ms(200);
    assert_eq!(pair.role(1), OPEN);
    pair.start_as(0, identity("a", 7));
    pair.run_ms(100);
    pair
}

/// Returns a pair in which b has closed its gate for a, which is not yet in sync.
fn with_transferred_state() -> World {
    let mut pair = with_restarted_node();
    pair.reports.fill(Report { transfer: Transfer::Complete, ..Report::default() });
    pair.run_ms(20);
    assert_eq!(pair.role(1), CONFIRMED);
    pair
}

#[test]
fn restarted_node_receives_state_and_becomes_backup() {
    let mut pair = with_restarted_node();
    let (primary, joining) = (pair.log(1).unwrap(), pair.log(0).unwrap());
    assert_eq!(pair.role(1), OPEN);
    assert!(primary.carries_state && !primary.required);
    assert_eq!(pair.role(0), Role::Joining);
    assert_eq!(primary.epoch, joining.epoch, "both nodes should open the same log");
    // The gate closes only when both nodes report completion.
    pair.reports[1].transfer = Transfer::Complete;
    pair.run_ms(20);
    assert_eq!(pair.role(1), OPEN);
    pair.reports[0].transfer = Transfer::Complete;
    pair.run_ms(20);
    assert_eq!(pair.role(1), CONFIRMED);
    assert_eq!(pair.role(0), Role::Joining, "a must first have the log for all released packets");
    pair.reports[1].transfer = Transfer::Settled;
    pair.run_ms(20);
    assert_eq!(pair.role(0), Role::Backup);
    let logs = [pair.log(0).unwrap(), pair.log(1).unwrap()];
    assert!(
        logs[0].is_same(&joining) && logs[1].epoch == joining.epoch,
        "the same log should continue"
    );
    // The rejoined backup can take over just like the original one.
    pair.members[1] = None;
    pair.run_ms(200);
    assert_eq!(pair.role(0), OPEN);
    assert!(pair.directive(0).epoch > joining.epoch);
}

#[test]
fn joining_node_never_takes_over() {
    let mut pair = with_transferred_state();
    pair.members[1] = None;
    pair.run_ms(1_000);
    assert_eq!(pair.role(0), Role::Spare, "a was never added to the in-sync set");
}

#[test]
fn node_stalled_while_being_added_does_not_take_over() {
    let mut pair = with_transferred_state();
    // Node a's receive queue keeps the heartbeat that adds it to the set, and drops those that remove it.
    let stalled = pair.members[0].take();
    pair.reports[1].transfer = Transfer::Settled;
    pair.run_ms(1);
    let queued = pair.sent.clone();
    pair.run_ms(500);
    assert_eq!(pair.role(1), OPEN);
    (pair.members, pair.sent) = ([stalled, None, None], queued);
    pair.run_ms(500);
    assert_eq!(pair.role(0), Role::Backup, "a must not take over with a stale state");
}

#[test]
fn isolated_spare_starts_fresh_then_yields_to_primary() {
    let mut pair = with_restarted_node();
    let serving = pair.directive(1).epoch;
    pair.reports[0].transfer = Transfer::Failed;
    pair.run_ms(20);
    assert_eq!(pair.role(0), Role::Spare);
    // All paths are down, but the primary is still running.
    pair.cut.fill(ALL);
    pair.reports.fill(Report::default());
    pair.run_ms(MemberConfig::default().lone_start_us / 1000 - 100);
    assert_eq!(pair.role(0), Role::Spare);
    pair.run_ms(200);
    assert_eq!(pair.role(0), OPEN);
    assert!(pair.directive(0).epoch < serving);
    pair.cut.fill(NONE);
    pair.run_ms(50);
    let role = pair.role(0);
    assert!(
        matches!(role, Role::Spare | Role::Joining),
        "a should step down and discard its own state: {role:?}"
    );
    assert!(matches!(pair.role(1), Role::Primary(_)));
}

#[test]
fn spare_and_restarted_primary_pair_in_later_epoch() {
    let mut pair = with_restarted_node();
    let before = pair.directive(0).epoch;
    pair.command(0, &RoleCommand::Drain).unwrap();
    pair.run_ms(20);
    pair.start_as(1, identity("b", 8));
    pair.run_ms(50);
    pair.command(0, &RoleCommand::Undrain).unwrap();
    for _ in 0..50 {
        pair.run_ms(1);
        // A poll loop runs more often than heartbeats arrive.
        let in_flight = std::mem::take(&mut pair.sent);
        pair.poll_once();
        pair.sent.splice(..0, in_flight);
    }
    assert_eq!(pair.roles(), (CONFIRMED, Role::Backup));
    assert_eq!(pair.directive(0).epoch, before.next());
    let reason = SpareReason::Superseded;
    assert!(
        !pair.happened(0, |e| matches!(e, Event::BecameSpare { reason: r, .. } if *r == reason))
    );
}

#[test]
fn gate_opens_again_when_the_joining_node_dies() {
    let mut pair = with_transferred_state();
    pair.members[0] = None;
    pair.run_ms(200);
    assert_eq!((pair.role(1), pair.log(1)), (OPEN, None));
    assert!(pair.happened(1, |e| matches!(e, Event::AdmissionAbandoned { .. })));
}

#[test]
fn gate_opens_again_when_the_joining_node_stops_confirming() {
    let mut pair = with_transferred_state();
    pair.reports[1].unconfirmed_since_us[0] = Some(pair.now_us);
    pair.run_ms(45);
    assert_eq!(pair.role(1), CONFIRMED);
    pair.run_ms(15);
    assert_eq!((pair.role(1), pair.log(1)), (OPEN, None));
}

#[test]
fn join_retry_uses_new_epoch_after_backoff() {
    let mut pair = with_restarted_node();
    let first = pair.log(1).unwrap().epoch;
    pair.reports[0].transfer = Transfer::Failed;
    pair.run_ms(50);
    assert_eq!(pair.roles(), (Role::Spare, OPEN));
    pair.reports[0].transfer = Transfer::Incomplete;
    pair.run_ms(500);
    assert_eq!(pair.role(0), Role::Spare, "the retry should wait for the backoff");
    pair.run_ms(3_000);
    assert_eq!(pair.role(0), Role::Joining);
    assert!(pair.log(0).unwrap().epoch > first);
}

#[test]
fn node_with_different_config_is_not_admitted() {
    let mut pair = World::formed_pair();
    pair.members[0] = None;
    pair.run_ms(200);
    let config = Manifest::new("shards = 8\n");
    let other = Identity { config, ..identity("a", 7) };
    pair.start_as(0, other);
    pair.run_ms(5_000);
    assert_eq!(pair.role(0), Role::Spare);
    assert_eq!(pair.log(1), None);
}

#[test]
fn flapping_peer_is_admitted_with_growing_backoff() {
    let mut pair = World::formed_pair();
    pair.reports[0].transfer = Transfer::Complete;
    for _ in 0..20_000 {
        pair.run_ms(1);
        let settled = pair.role(0) == CONFIRMED;
        pair.reports[0].transfer = if settled { Transfer::Settled } else { Transfer::Complete };
        pair.reports[1].transfer = Transfer::Complete;
        pair.reports[1].digest_mismatch = (pair.role(1) == Role::Backup).then_some(MISMATCH);
    }
    let admissions = pair.events[0].iter().filter(|e| matches!(e, Event::AdmissionBegan { .. }));
    assert!((3..=5).contains(&admissions.count()), "expected retries after 1, 2, 4 and 8 s");
}

#[test]
fn restarted_nodes_form_pair_immediately() {
    let mut pair = World::serving_alone();
    let changed = |identity| Identity { config: Manifest::new("shards = 8\n"), ..identity };
    pair.start_with(1, MemberConfig::default(), changed(identity("b", 2)), 0);
    pair.run_ms(500);
    assert_eq!(pair.roles(), (OPEN, Role::Spare));
    // Restarting a drops its connections, so the nodes need not wait for the lone-start time.
    pair.start_with(0, MemberConfig::default(), changed(identity("a", 3)), 0);
    pair.run_ms(100);
    assert_eq!(pair.roles(), (CONFIRMED, Role::Backup));
}
