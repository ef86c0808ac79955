//! Tests of interleavings that are too rare for random worlds.

use contract::Votes;

use super::outages::{
    TIMEOUT_MS, assert_starts_after, formed, last_machine, out_of_sync, unstarted,
};
use super::*;
use crate::world::{RegisterType, keys};
use controlplane::message::{Body, Datagram, Message};

/// Runs the state transfer to `side` until the gate waits for it.
fn transfer_state(world: &mut World, side: usize) {
    world.run_until(|world| world.role(side) == Role::Joining);
    world.reports[side].transfer = Transfer::Complete;
    world.reports[A].transfer = Transfer::Complete;
    world.run_until(|world| world.role(A) == CONFIRMED);
}

#[test]
fn removal_that_was_pending_for_a_whole_lease_does_not_renew_it() {
    let mut world = formed(RegisterType::External);
    world.start(B, 7);
    world.register_cut = [true; 3];
    world.run_ms(TIMEOUT_MS - 200);

    world.register_cut[A] = false;
    world.run_ms(1);
    world.register_cut[A] = true;
    world.run_ms(10);
    assert_eq!(world.role(A), OPEN);
    assert!(world.directive(A).silent, "b may have started since the removal was decided");
}

#[test]
fn joining_node_counts_only_toward_the_majority_of_the_next_set() {
    let mut world = out_of_sync(RegisterType::External);
    world.cut = [NONE; 3];
    transfer_state(&mut world, B);
    assert_eq!(world.log(A).unwrap().votes, Votes { now: false, next: true });
}

#[test]
fn deaf_spare_in_the_view_does_not_stop_the_holder_timeout() {
    let mut world = out_of_sync(RegisterType::External);
    world.cut[B] = ALL;
    world.run_ms(2_000);

    world.register_cut[A] = true;
    world.reports[A].holds_shards = true;
    while world.role(A) != Role::Spare {
        world.reports[A].served_elsewhere_us = Some(world.now_us);
        world.run_ms(1);
    }
    assert_starts_after(&mut world, B, TIMEOUT_MS);
}

#[test]
fn joining_node_in_the_view_does_not_stop_the_holder_timeout() {
    let mut world = World { size: 3, ..unstarted(RegisterType::External) }.start_all().form();
    world.reports[B].remembers = true;
    world.cut[B] = ALL;
    world.command(C, &RoleCommand::Drain).unwrap();
    world.run_ms(200);
    world.command(C, &RoleCommand::Undrain).unwrap();
    transfer_state(&mut world, C);

    // Node c never learns that it has been added.
    world.register_cut[C] = true;
    world.cut[A] = ALL;
    world.reports[A].transfer = Transfer::Settled;
    world.run_until(|world| world.decided.has(id(C, 3)));
    world.members[A] = None;
    assert_starts_after(&mut world, B, TIMEOUT_MS);
    assert_eq!(world.role(C), Role::Joining);
}

#[test]
fn promoted_backup_drops_its_state_first() {
    let mut world = last_machine(B);
    world.command(B, &RoleCommand::Promote).unwrap();
    world.reports[B].holds_shards = true;
    world.run_ms(100);
    assert_eq!(world.role(B), Role::Spare);
}

#[test]
fn node_with_a_pending_proposal_accepts_no_invitation() {
    let mut world = unstarted(RegisterType::External).start_all();
    world.run_until(|world| world.decided.has(id(B, 2)));
    world.cut = [ALL; 3];
    world.register_cut[A] = true;
    world.responses_lost[B] = true;
    world.run_until(|world| world.decided.primary == Some(id(B, 2)));

    world.cut = [NONE; 3];
    world.run_ms(20);
    assert_eq!(world.role(B), Role::Spare, "its own view has replaced the invitation");
}

#[test]
fn spare_reports_its_proposal_to_serve() {
    let mut world = out_of_sync(RegisterType::External);
    world.register_cut[B] = true;
    world.start(A, 7);
    world.run_ms(100);

    let (_, datagram) = world.next_from(B);
    let mut opened = Datagram::new();
    let message = Message::decode(&datagram, &keys(), &mut opened).unwrap();
    assert!(matches!(message.body, Body::Heartbeat(beat) if beat.pending));
}

#[test]
fn backup_that_has_withdrawn_does_not_serve_when_its_takeover_wins() {
    let mut world = formed(RegisterType::External);
    world.members[A] = None;
    world.responses_lost[B] = true;
    world.run_until(|world| world.decided.primary == Some(id(B, 2)));

    world.reports[B].log_rejected = true;
    world.run_ms(1);
    world.responses_lost[B] = false;
    world.run_ms(10);
    assert!(!world.happened(B, |event| matches!(event, Event::TookOver { .. })));
}

#[test]
fn successor_with_a_new_register_ignores_the_views_of_a_restarted_pair_node() {
    let mut world =
        World { register: RegisterType::Pair, log_versions: [1, 2, 1], ..World::external(2) };
    world.start(A, 1);
    world.run_until(|world| world.serves(A));

    world.register = RegisterType::NewExternal;
    world.register_cut[B] = true;
    world.start(B, 2);
    world.run_ms(50);

    world.reports.iter_mut().for_each(|report| report.transfer = Transfer::Complete);
    world.reports[A].quiesced = true;
    world.command(A, &SWITCHOVER).unwrap();
    world.run_until(|world| world.serves(B));

    world.register = RegisterType::Pair;
    world.start(A, 3);
    world.run_ms(50);
    assert!(world.serves(B));
}
