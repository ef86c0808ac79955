//! Tests of primaries that cannot confirm their role, and of the last machine.

use contract::decisions::Command;

use super::outages::{formed, out_of_sync, pause};
use super::*;
use crate::world::{RegisterType, keys, sample};
use controlplane::Identity;
use controlplane::fitness::Test;
use controlplane::message::{Body, Datagram, Message};

/// The lease of a cluster with a single writer.
const WRITERS_LEASE_MS: u64 = 25_000;

/// Returns a cluster whose primary serves without a backup, and has lost its peer and the register.
fn lone_primary(has_writers: bool) -> World {
    let mut world = formed(RegisterType::External);
    world.reports.iter_mut().for_each(|report| report.has_writers = has_writers);
    world.run_ms(100);
    world.members[B] = None;
    world.run_ms(500);
    world.register_cut[A] = true;
    world.run_ms(2_000);
    assert!(world.serves(A) && !world.directive(A).silent);
    world
}

/// Lets `side` see an announcement of the VIPs once a second.
fn see_announcements(world: &mut World, side: usize, count: usize) {
    for _ in 0..count {
        world.reports[side].served_elsewhere_us = Some(world.now_us);
        world.run_ms(1_000);
    }
}

fn has_yielded(world: &World, side: usize) -> bool {
    world.happened(side, |event| {
        matches!(event, Event::BecameSpare { reason: SpareReason::Rival, .. })
    })
}

#[test]
fn writers_stop_until_the_role_is_renewed_or_the_node_is_promoted() {
    for is_promoted in [false, true] {
        let mut world = lone_primary(true);
        world.run_ms(WRITERS_LEASE_MS - 3_000);
        assert!(!world.directive(A).stops_writers);
        world.run_ms(1_000);
        assert!(world.directive(A).stops_writers && !world.directive(A).silent);

        if is_promoted {
            assert_eq!(world.command(A, &RoleCommand::Promote), Ok(Accepted::Done));
        } else {
            world.register_cut[A] = false;
        }
        world.run_ms(10);
        assert!(!world.directive(A).stops_writers && world.serves(A));
        assert!(!world.happened(A, |event| matches!(event, Event::BecameSpare { .. })));
    }
}

#[test]
fn writers_continue_without_the_register_while_all_peers_respond() {
    let mut world = out_of_sync(RegisterType::External);
    world.reports[A].has_writers = true;
    world.register_cut = [true; 3];
    world.run_ms(2 * WRITERS_LEASE_MS);
    assert!(world.serves(A) && !world.directive(A).stops_writers);
}

#[test]
fn primary_without_a_majority_pauses_at_one_announcement_and_yields_at_the_next() {
    let mut world = lone_primary(false);
    see_announcements(&mut world, A, 1);
    assert!(world.directive(A).silent && !has_yielded(&world, A));
    see_announcements(&mut world, A, 1);
    assert!(has_yielded(&world, A));
}

#[test]
fn primary_resumes_after_a_stray_announcement_once_it_can_renew() {
    let mut world = lone_primary(false);
    see_announcements(&mut world, A, 1);
    world.register_cut[A] = false;
    world.run_ms(10);
    see_announcements(&mut world, A, 5);
    assert!(world.serves(A) && !world.directive(A).silent && !has_yielded(&world, A));
}

#[test]
fn lease_counts_from_the_last_announcement_before_a_pause() {
    for (pause_ms, is_silent) in [(1_400, false), (1_600, true)] {
        let mut world = lone_primary(false);
        pause(&mut world, A, pause_ms);
        world.run_ms(10);
        assert_eq!(world.directive(A).silent, is_silent, "after {pause_ms} ms");
    }
}

#[test]
fn lower_ranked_primary_of_a_split_pair_yields_to_lasting_announcements() {
    let mut world = formed(RegisterType::Pair);
    world.cut = [ALL; 3];
    world.run_ms(2_000);
    assert_eq!(world.roles(), (OPEN, OPEN));

    see_announcements(&mut world, A, 5);
    see_announcements(&mut world, B, 2);
    assert_eq!(world.roles(), (OPEN, OPEN));
    see_announcements(&mut world, B, 1);
    assert_eq!(world.roles(), (OPEN, Role::Spare));
}

#[test]
fn promoted_node_reloads_and_yields_to_lasting_announcements() {
    let mut world = lone_primary(false);
    world.command(A, &RoleCommand::Promote).unwrap();
    let offer = Offer::new(Manifest::new("new\n"), Manifest::new(""));
    world.reload(A, offer.clone());
    world.run_ms(10);
    assert_eq!(world.directive(A).settings, offer.number());

    see_announcements(&mut world, A, 2);
    assert!(world.serves(A));
    see_announcements(&mut world, A, 1);
    assert!(has_yielded(&world, A));
}

#[test]
fn promoted_node_keeps_its_role_if_a_request_overtakes_the_old_primarys_heartbeat() {
    let mut world = formed(RegisterType::External);
    world.reports[B].log_applied = true;
    (world.cut, world.register_cut) = ([ALL; 3], [true; 3]);
    world.run_ms(2_000);
    world.command(B, &RoleCommand::Promote).unwrap();
    world.run_until(|world| world.serves(B));
    see_announcements(&mut world, A, 2);
    assert!(has_yielded(&world, A));

    // A will request B's new record, and the register accepts A's old proposal to remove B.
    let command = Command { pool: "web".into(), backend: "s1".into(), at_us: 0, weight: None };
    world.member_mut(B).give(0, command);
    world.cut[B] = NONE;
    world.register_cut[A] = false;
    world.run_ms(1);
    assert_eq!(world.decided.primary, Some(id(A, 1)));

    (world.cut[A], world.register_cut[B]) = (NONE, false);
    let keys = keys();
    let mut requests = 0;
    for _ in 0..30 {
        world.sent.retain(|(from, .., bytes)| {
            let mut opened = Datagram::new();
            let body = Message::decode(bytes, &keys, &mut opened).unwrap().body;
            requests += usize::from(*from == A && matches!(body, Body::ManifestRequest { .. }));
            *from == B || !matches!(body, Body::Heartbeat(_))
        });
        world.run_ms(1);
    }
    assert!(requests > 0 && world.serves(B));

    world.run_ms(100);
    assert_eq!(world.decided.primary, Some(id(B, 2)));
}

#[test]
fn survivor_starts_with_the_file_that_its_lost_peer_never_loaded() {
    let mut world = out_of_sync(RegisterType::External);
    let offer = Offer::new(Manifest::new("new\n"), Manifest::new(""));
    world.reload(B, offer.clone());
    world.run_ms(100);
    assert_eq!(world.directive(B).settings, 0);

    world.members[A] = None;
    world.run_ms(3_500);
    assert_eq!((world.role(B), world.directive(B).settings), (OPEN, offer.number()));
}

#[test]
fn survivor_starts_although_the_restarted_primary_has_another_configuration() {
    let mut world = out_of_sync(RegisterType::External);
    let restarted = sample(NAMES[A], 7, [NAMES[B]]);
    world.start_as(A, Identity { config: Manifest::new("new\n"), ..restarted });
    world.run_ms(200);
    assert!(world.happened(B, |event| matches!(event, Event::SurvivorStarted { .. })));
}

#[test]
fn drained_peer_delays_a_restarted_primary_for_only_a_second() {
    let mut world = formed(RegisterType::External);
    world.command(B, &RoleCommand::Drain).unwrap();
    world.run_ms(100);
    world.start(A, 7);
    world.run_ms(1_200);
    assert_eq!(world.role(A), OPEN);
}

#[test]
fn delay_before_a_rejoin_is_shown_and_ends_with_a_drain() {
    let mut world = formed(RegisterType::External);
    pause(&mut world, B, 200);
    world.run_ms(100);
    assert!(world.status(A).reason.unwrap().contains("next attempt to add it is in 1 s"));

    for command in [RoleCommand::Drain, RoleCommand::Undrain] {
        world.command(B, &command).unwrap();
        world.run_ms(20);
    }
    assert_eq!(world.role(B), Role::Joining);
}

#[test]
fn primary_whose_claim_fails_switches_over_and_stays_unfit() {
    let mut world = formed(RegisterType::External);
    world.reports[B].log_applied = true;
    world.reports[A].quiesced = true;
    world.member_mut(A).note_claim(false);
    world.run_ms(2_000);

    assert_eq!(world.roles(), (Role::Backup, CONFIRMED));
    assert!(world.status(B).takeover_obstacle.unwrap().contains(Test::Claim.name()));
}

#[test]
fn roles_stay_if_both_claims_fail() {
    let mut world = formed(RegisterType::External);
    for node in [A, B] {
        world.reports[node].log_applied = true;
        world.reports[node].quiesced = true;
    }
    world.member_mut(A).note_claim(false);
    world.run_ms(2_000);
    world.member_mut(B).note_claim(false);

    let epoch = world.status(B).epoch;
    world.run_ms(60_000);
    assert_eq!((world.roles(), world.status(B).epoch), ((Role::Backup, CONFIRMED), epoch));
    assert!(!world.status(B).is_protected());
}

#[test]
fn switchover_is_refused_while_the_primary_cannot_update_the_register() {
    let mut world = formed(RegisterType::External);
    world.register_cut = [true; 3];
    world.run_ms(1_500);
    assert_eq!(world.command(A, &SWITCHOVER), Err(RoleCommandError::LacksRegister));
}
