//! Tests for commands that a backup forwards to its primary.

use super::*;

fn send(pair: &mut World, text: &str) -> bool {
    let now_us = pair.now_us;
    pair.member_mut(1).send_command(now_us, 0, text.into())
}

/// Drops the datagrams that the members send in their next poll.
fn lose_next_datagrams(pair: &mut World) {
    pair.run_ms(1);
    pair.sent.clear();
}

#[test]
fn command_is_executed_once_despite_lost_messages() {
    let mut pair = World::formed_pair();
    assert!(send(&mut pair, "drain"));
    lose_next_datagrams(&mut pair);
    pair.run_ms(200);
    let (id, text) = pair.member_mut(0).take_command(0).unwrap();
    assert_eq!(text, b"drain");
    pair.run_ms(200);
    assert_eq!(pair.member_mut(1).take_command_outcome(0), None);

    pair.member_mut(0).finish_command(0, id, true);
    lose_next_datagrams(&mut pair);
    pair.run_ms(200);
    assert_eq!(pair.member_mut(1).take_command_outcome(0), Some(true));
    assert_eq!(pair.member_mut(0).take_command(0), None);
}

#[test]
fn late_outcome_does_not_count_for_the_next_command() {
    let mut pair = World::formed_pair();
    assert!(send(&mut pair, "drain"));
    pair.run_ms(1_100);
    assert_eq!(
        pair.member_mut(1).take_command_outcome(0),
        Some(false),
        "the command should have timed out"
    );
    let (first, _) = pair.member_mut(0).take_command(0).unwrap();

    assert!(send(&mut pair, "undrain"));
    pair.member_mut(0).finish_command(0, first, true);
    pair.run_ms(200);
    assert_eq!(pair.member_mut(1).take_command_outcome(0), None);
    let (second, text) = pair.member_mut(0).take_command(0).unwrap();
    assert_eq!(text, b"undrain");
    pair.member_mut(0).finish_command(0, second, false);
    pair.run_ms(5);
    assert_eq!(pair.member_mut(1).take_command_outcome(0), Some(false));
}

#[test]
fn restarted_node_resets_command_numbers() {
    let mut pair = World::formed_pair();
    assert!(send(&mut pair, "before"));
    pair.run_ms(5);
    let (before, _) = pair.member_mut(0).take_command(0).unwrap();
    pair.sent.clear();
    pair.start_as(1, identity("b", 3));
    pair.run_ms(100);

    assert!(send(&mut pair, "after"));
    pair.run_ms(5);
    pair.member_mut(0).finish_command(0, before, true);
    pair.run_ms(5);
    assert_eq!(pair.member_mut(0).take_command(0).unwrap().1, b"after");
    assert_eq!(pair.member_mut(1).take_command_outcome(0), None);
}

#[test]
fn command_is_not_sent_to_primary_of_other_release() {
    let older = Identity { log_version: 5, ..identity("a", 1) };
    let mut pair = World::pair(Some(older), Some(identity("b", 2)));
    pair.run_ms(4_000);
    assert!(pair.happened(0, |event| event.name() == "lone_start"));
    assert!(!send(&mut pair, "drain"));
}
