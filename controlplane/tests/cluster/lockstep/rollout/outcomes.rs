//! The outcomes of reloads, and rollbacks with `--force`.

use controlplane::Outcome;

use super::*;

fn outcome(pair: &World, side: usize) -> Outcome {
    pair.status(side).outcome
}

/// Reloads a file, and checks that the preview has predicted the outcome.
#[track_caller]
fn reload(pair: &mut World, side: usize, offer: Offer) -> Outcome {
    let file = FileStamp { digest: offer.number(), changed_ms: 0 };
    let preview = pair.member(side).preview_reload(pair.now_us, offer.clone(), file);
    pair.reload(side, offer);
    assert_eq!(outcome(pair, side), preview);

    pair.run_ms(50);
    preview
}

fn force(pair: &mut World, side: usize, config: &str, at_ms: u64) {
    let now_us = pair.now_us;
    let origin = Origin::Reload { file: stamp(config, at_ms), force: true };
    pair.member_mut(side).offer(now_us, offer(config), origin);
    pair.run_ms(20);
}

#[track_caller]
fn assert_blocked(outcome: Outcome, remedy: &str) {
    assert!(matches!(&outcome, Outcome::Blocked(reason) if reason.contains(remedy)), "{outcome:?}");
}

fn formed() -> World {
    let mut pair = World::pair(None, None);
    (0..2).for_each(|side| boot(&mut pair, side, "old\n", 100));
    pair.form()
}

fn resized(config: &str) -> Offer {
    Offer { needs_switchover: true, ..offer(config) }
}

#[test]
fn file_waits_for_a_running_peer_unless_that_has_loaded_another_change() {
    let mut pair = formed();
    assert!(matches!(reload(&mut pair, 0, offer("second\n")), Outcome::Waiting(_)));
    assert!(matches!(reload(&mut pair, 1, offer("third\n")), Outcome::Blocked(_)));

    assert_eq!(reload(&mut pair, 0, offer("third\n")), Outcome::Applying);
    assert_eq!([outcome(&pair, 0), outcome(&pair, 1)], [Outcome::InEffect, Outcome::InEffect]);
}

#[test]
fn peer_that_dies_before_its_reload_blocks_the_change() {
    let mut pair = formed();
    reload(&mut pair, 0, offer("new\n"));
    stop(&mut pair, 1);
    pair.run_ms(500);
    assert_blocked(reload(&mut pair, 0, offer("new\n")), "reload --force");

    force(&mut pair, 0, "new\n", 200);
    assert_eq!(outcome(&pair, 0), Outcome::InEffect);
}

#[test]
fn outdated_file_is_blocked_without_the_peer() {
    let mut pair = caught_up();
    stop(&mut pair, 1);
    pair.run_ms(500);
    assert_blocked(reload(&mut pair, 0, offer("old\n")), "--force` to go back");
}

#[test]
fn switchover_is_blocked_without_a_successor() {
    let mut pair = formed();
    pair.command(1, &RoleCommand::Drain).unwrap();
    pair.run_ms(100);
    for side in [0, 1] {
        assert_blocked(reload(&mut pair, side, resized("new\n")), "undrain` on b");
    }

    stop(&mut pair, 1);
    pair.run_ms(500);
    assert_blocked(outcome(&pair, 0), "b is down");
}

#[test]
fn drained_node_does_not_claim_that_its_old_file_is_in_effect() {
    let mut pair = formed();
    pair.command(1, &RoleCommand::Drain).unwrap();
    pair.run_ms(100);
    reload(&mut pair, 0, offer("new\n"));
    assert_blocked(reload(&mut pair, 1, offer("old\n")), "another configuration");
}

#[test]
fn abandoned_change_is_blocked_on_all_nodes_until_it_is_reloaded() {
    let mut pair = formed();
    for _ in 0..2 {
        assert!(matches!(reload(&mut pair, 1, resized("new\n")), Outcome::Waiting(_)));
        reload(&mut pair, 0, resized("new\n"));

        let Some(Action::CheckFit(ticket, _)) = action(&mut pair, 0) else { panic!("no check") };
        let now_us = pair.now_us;
        pair.member_mut(0).respond(now_us, ticket, Err("too small".into()));
        pair.run_ms(50);
        assert_blocked(outcome(&pair, 0), "too small");
        assert_blocked(outcome(&pair, 1), "a has abandoned");
    }
}

#[test]
fn forced_file_lasts_when_the_peer_returns_whatever_the_clocks_show() {
    for forced_at_ms in [0, 900] {
        let mut pair = after_a_missed_edit();
        boot(&mut pair, 1, "bad\n", 500);
        pair.run_ms(3_100);
        stop(&mut pair, 1);

        boot(&mut pair, 0, "old\n", 100);
        pair.run_ms(3_100);
        force(&mut pair, 0, "old\n", forced_at_ms);

        boot(&mut pair, 1, "bad\n", 500);
        pair.run_ms(100);
        assert_eq!(action(&mut pair, 0), None);
        assert!(matches!(action(&mut pair, 1), Some(Action::Load(_, Target::Peer(_)))));
    }
}

#[test]
fn file_that_is_forced_before_the_node_serves_wins_a_cold_start() {
    let mut pair = after_a_missed_edit();
    boot(&mut pair, 0, "old\n", 100);
    force(&mut pair, 0, "old\n", 900);

    boot(&mut pair, 0, "old\n", 100);
    boot(&mut pair, 1, "new\n", 0);
    pair.run_ms(3_500);
    assert_eq!(pair.roles(), (OPEN, Role::Spare));
}

#[test]
fn restored_successor_does_not_count_as_older_than_the_primary() {
    let mut pair = after_a_missed_edit();
    boot(&mut pair, 1, "new\n", 0);
    pair.run_ms(3_100);
    pair.reload(1, resized("old\n"));
    boot(&mut pair, 0, "old\n", 100);
    pair.run_ms(20);

    let Some(Action::CheckFit(ticket, _)) = action(&mut pair, 1) else { panic!("no check") };
    let now_us = pair.now_us;
    pair.member_mut(1).respond(now_us, ticket, Ok(()));
    pair.run_ms(20);

    let mut history = pair.member(0).history().clone();
    history.settle(None, true);
    assert!(history.version().in_effect() > pair.member(1).history().version().in_effect());
}
