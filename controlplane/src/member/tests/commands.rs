//! Tests for commands that a backup forwards to its primary.

use super::pair::{Pair, identity};
use crate::config::MemberConfig;
use crate::identity::Identity;
use crate::member::Member;

fn member(pair: &mut Pair, side: usize) -> &mut Member {
    pair.members[side].as_mut().unwrap()
}

fn send(pair: &mut Pair, text: &str) -> bool {
    let now_us = pair.now_us;
    member(pair, 1).send_command(now_us, text.into())
}

/// Drops the datagrams that the members send in their next poll.
fn lose_next_datagrams(pair: &mut Pair) {
    pair.run_ms(1);
    pair.sent.clear();
}

#[test]
fn command_is_executed_once_despite_lost_messages() {
    let mut pair = Pair::formed();
    assert!(send(&mut pair, "drain"));
    lose_next_datagrams(&mut pair);
    pair.run_ms(200);
    let (id, text) = member(&mut pair, 0).take_command().unwrap();
    assert_eq!(text, b"drain");
    pair.run_ms(200);
    assert_eq!(member(&mut pair, 1).take_command_outcome(), None);

    member(&mut pair, 0).finish_command(id, true);
    lose_next_datagrams(&mut pair);
    pair.run_ms(200);
    assert_eq!(member(&mut pair, 1).take_command_outcome(), Some(true));
    assert_eq!(member(&mut pair, 0).take_command(), None);
}

#[test]
fn late_outcome_does_not_count_for_the_next_command() {
    let mut pair = Pair::formed();
    assert!(send(&mut pair, "drain"));
    pair.run_ms(1_100);
    assert_eq!(
        member(&mut pair, 1).take_command_outcome(),
        Some(false),
        "the command should have timed out"
    );
    let (first, _) = member(&mut pair, 0).take_command().unwrap();

    assert!(send(&mut pair, "undrain"));
    member(&mut pair, 0).finish_command(first, true);
    pair.run_ms(200);
    assert_eq!(member(&mut pair, 1).take_command_outcome(), None);
    let (second, text) = member(&mut pair, 0).take_command().unwrap();
    assert_eq!(text, b"undrain");
    member(&mut pair, 0).finish_command(second, false);
    pair.run_ms(5);
    assert_eq!(member(&mut pair, 1).take_command_outcome(), Some(false));
}

#[test]
fn restarted_node_resets_command_numbers() {
    let mut pair = Pair::formed();
    assert!(send(&mut pair, "before"));
    pair.run_ms(5);
    let (before, _) = member(&mut pair, 0).take_command().unwrap();
    pair.sent.clear();
    pair.members[1] =
        Some(Member::new(MemberConfig::default(), identity("b", 3), pair.now_us).unwrap());
    pair.run_ms(100);

    assert!(send(&mut pair, "after"));
    pair.run_ms(5);
    member(&mut pair, 0).finish_command(before, true);
    pair.run_ms(5);
    assert_eq!(member(&mut pair, 0).take_command().unwrap().1, b"after");
    assert_eq!(member(&mut pair, 1).take_command_outcome(), None);
}

#[test]
fn command_is_not_sent_to_primary_of_other_release() {
    let older = Identity { log_version: 5, ..identity("a", 1) };
    let mut pair = Pair::new(Some(older), Some(identity("b", 2)));
    pair.run_ms(4_000);
    assert!(pair.happened(0, |event| event.name() == "lone_start"));
    assert!(!send(&mut pair, "drain"));
}
