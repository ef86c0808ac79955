//! Tests of routed nodes that lack BGP sessions.

use contract::Outcomes;

use super::*;
use controlplane::fields::Sessions;

const BOTH: u8 = Sessions::IPV4 | Sessions::IPV6;

const OVERLAP_MS: u64 = 300;

fn routed(sessions: &[u8]) -> World {
    let config = MemberConfig { withdrawal_us: Some(100_000), ..MemberConfig::default() };
    let mut world = World { config, ..World::external(sessions.len()) }.start_all().form();
    set_sessions(&mut world, sessions);
    world
}

fn set_sessions(world: &mut World, sessions: &[u8]) {
    for (side, &up) in sessions.iter().enumerate() {
        world.member_mut(side).note_sessions(Sessions { up, down: BOTH & !up });
    }
    world.run_ms(50);
}

/// Asserts that the routes of exactly these nodes reach the router, and that they do not flap.
#[track_caller]
fn assert_next_hops(world: &mut World, names: &[&str]) {
    for _ in 0..200 {
        assert_eq!(world.status(A).announcers.unwrap(), names);
        world.run_ms(1);
    }
}

fn refuses_drain(world: &mut World, side: usize) -> bool {
    matches!(world.command(side, &RoleCommand::Drain), Err(RoleCommandError::LastRoute { .. }))
}

#[test]
fn one_impaired_backup_stands_in_while_the_primary_lacks_a_session() {
    let mut world = routed(&[BOTH; 3]);
    for (side, failed) in [(A, 0), (B, 1), (C, 1)] {
        world.reports[side].checks = Outcomes { failed, passed: !failed };
    }
    world.run_ms(3_000);
    for (sessions, next_hops) in [
        ([BOTH; 3], &["a"][..]),
        ([0, BOTH, BOTH], &["b"]),
        ([0, 0, BOTH], &["c"]),
        ([0, Sessions::IPV4, Sessions::IPV6], &["b", "c"]),
        ([BOTH; 3], &["a"]),
    ] {
        set_sessions(&mut world, &sessions);
        world.run_ms(OVERLAP_MS);
        assert_next_hops(&mut world, next_hops);
    }
}

#[test]
fn impaired_primary_keeps_the_only_route_that_has_a_session() {
    let mut world = routed(&[BOTH, 0]);
    for (side, failed) in [(A, 1), (B, 0)] {
        world.reports[side].checks = Outcomes { failed, passed: !failed };
    }
    world.run_ms(2_500);
    assert_eq!(world.status(A).failed_tests, ["checks"]);
    assert_next_hops(&mut world, &["a"]);
}

#[test]
fn last_session_of_either_ip_version_cannot_be_drained() {
    for (sessions, side) in [([BOTH, 0], A), ([0, BOTH], B), ([BOTH, Sessions::IPV6], A)] {
        let mut world = routed(&sessions);
        assert!(!world.status(side).is_protected());
        assert!(refuses_drain(&mut world, side), "{sessions:?}");
        assert!(!refuses_drain(&mut world, 1 - side), "{sessions:?}");
    }
}

#[test]
fn only_one_of_two_simultaneous_drains_completes() {
    let mut world = routed(&[0, BOTH, BOTH]);
    assert!(!refuses_drain(&mut world, B) && !refuses_drain(&mut world, C));
    world.run_ms(2 * OVERLAP_MS);
    assert_next_hops(&mut world, &["b"]);
    assert_eq!([B, C].map(|side| world.is_in_sync(side)), [true, false]);
    assert!(refuses_drain(&mut world, B) && !refuses_drain(&mut world, C));
}

#[test]
fn drained_node_stands_in_without_a_lease_until_another_route_has_arrived() {
    let mut world = routed(&[BOTH; 2]);
    world.command(B, &RoleCommand::Drain).unwrap();
    world.run_until(|world| world.role(B) == Role::Spare);
    set_sessions(&mut world, &[0, BOTH]);
    assert_next_hops(&mut world, &["b"]);
    assert_eq!(world.member(B).forwards_until_us(), 0);
    set_sessions(&mut world, &[BOTH; 2]);
    assert_next_hops(&mut world, &["a", "b"]);
    world.run_ms(OVERLAP_MS);
    assert_next_hops(&mut world, &["a"]);
}

#[test]
fn lack_of_all_sessions_fails_the_check_only_if_the_cluster_has_used_bgp() {
    let mut world = routed(&[0, 0]);
    assert!(world.status(A).is_protected());
    assert_next_hops(&mut world, &["a", "b"]);
    set_sessions(&mut world, &[BOTH, 0]);
    set_sessions(&mut world, &[0, 0]);
    assert_eq!(world.status(B).failed_tests, ["router"]);
    assert_next_hops(&mut world, &[]);
}
