//! Membership tests with an external register: which actions wait for its decision, and what it decides.

mod backup_timeout;
mod forward_secrecy;
mod leases;
mod majority;
mod many;
mod outages;
mod placement;
mod races;
mod recovery;
mod splits;
mod successor;
mod uplink;

use contract::{Epoch, Incarnation, KeyRing, Role, Transfer};

use crate::world::{A, ALL, B, C, CONFIRMED, NAMES, NONE, OPEN, SWITCHOVER, World};
use controlplane::config::MemberConfig;
use controlplane::events::{Event, SpareReason};
use controlplane::register::{Holder, Usage};
use controlplane::role_command::{Accepted, RoleCommand, RoleCommandError};
use controlplane::{Manifest, NodeId, NodeName, Offer};

const LONE_START_MS: u64 = 3_000;

fn id(side: usize, incarnation: u64) -> NodeId {
    NodeId { name: NodeName::new(NAMES[side]).unwrap(), incarnation: Incarnation(incarnation) }
}

impl World {
    /// Returns a world of three nodes, of which only a and b have started.
    fn formed_without_c() -> World {
        let mut world = World::external(3);
        world.start(A, 1);
        world.start(B, 2);
        world.run_ms(50);
        world
    }

    fn serves(&self, side: usize) -> bool {
        matches!(self.role(side), Role::Primary(_))
    }

    fn is_in_sync(&self, side: usize) -> bool {
        self.decided.in_sync.iter().any(|node| node.name.as_str() == NAMES[side])
    }

    fn reason(&self, side: usize) -> String {
        self.status(side).reason.unwrap_or_default()
    }
}

#[test]
fn pair_forms_only_after_register_decides() {
    let mut world = World { register_cut: [true; 3], ..World::external(2) }.start_all();
    world.run_ms(500);
    assert_eq!(world.roles(), (Role::Spare, Role::Spare));
    assert!(world.reason(A).contains("to form a pair"), "{}", world.reason(A));
    assert!(world.happened(A, |e| matches!(e, Event::RegisterDelayed { .. })));
    world.register_cut = [false; 3];
    world.run_ms(20);
    assert_eq!(world.roles(), (CONFIRMED, Role::Backup));
}

#[test]
fn voter_learns_whether_any_node_may_hold_connections() {
    let usage = |world: &World, side: usize| world.channels[side].as_ref().unwrap().usage();
    let mut world = World::formed(3);
    let epoch = world.decided.epoch;
    world.register_cut = [true; 3];

    world.start(A, 7);
    world.start(B, 8);
    world.run_ms(200);
    assert_eq!(usage(&world, C).holder, Holder::ThisNode);
    assert_eq!(usage(&world, A), Usage { holder: Holder::Peer, epoch });

    world.members[C] = None;
    world.run_ms(1_000);
    assert_eq!(usage(&world, A).holder, Holder::Unknown);

    world.start(C, 9);
    world.run_ms(200);
    assert_eq!(usage(&world, A).holder, Holder::Nobody);
}

#[test]
fn takeover_waits_for_the_register() {
    let mut world = World::formed(2);
    world.members[A] = None;
    world.register_cut[B] = true;
    world.run_ms(2_000);
    assert_eq!(world.role(B), Role::Backup);
    assert!(world.reason(B).contains("to take over"), "{}", world.reason(B));
    world.register_cut[B] = false;
    world.run_ms(2);
    assert_eq!(world.role(B), OPEN);
    let timeline = world.status(B).takeover.unwrap();
    assert!(timeline.epoch_won_us >= timeline.suspected_us + 1_900_000);
}

#[test]
fn gate_opens_only_after_removal_is_decided() {
    let mut world = World::formed(2);
    world.members[B] = None;
    world.register_cut[A] = true;
    world.run_ms(2_000);
    assert_eq!(world.role(A), CONFIRMED);
    assert!(world.directive(A).silent, "b may already be serving");
    world.register_cut[A] = false;
    world.run_ms(2);
    assert_eq!(world.role(A), OPEN);
    assert!(!world.directive(A).silent);
}

#[test]
fn restarted_peer_is_not_in_sync_before_its_removal() {
    for (restarted, survivor) in [(A, B), (B, A)] {
        let mut world = World::formed(2);
        world.register_cut[survivor] = true;
        world.start(restarted, 7);
        world.run_ms(200);
        assert_eq!(world.status(survivor).in_sync, ["a", "b"]);
        assert!(!world.status(survivor).pair_in_sync);
    }
}

#[test]
fn path_of_a_restarted_peer_is_reported_only_after_the_timeout() {
    let mut world = World::formed(2);
    world.set_unplugged(B, true);
    world.start(B, 7);
    world.run_until(|world| world.happened(A, |e| matches!(e, Event::PeerRestarted { .. })));
    world.run_ms(20);
    assert!(!world.happened(A, |e| matches!(e, Event::PathDown { .. })));
    world.run_ms(100);
    assert!(world.happened(A, |e| matches!(e, Event::PathDown { for_us: 50_000.., .. })));
}

#[test]
fn isolated_primary_goes_silent_while_an_admission_is_pending() {
    let mut world = World::formed_without_c();
    world.register_cut[A] = true;
    world.start(C, 3);
    world.run_ms(200);
    let is_delayed =
        |event: &Event| matches!(event, Event::RegisterDelayed { what: "to admit a peer", .. });
    assert!(world.happened(A, is_delayed), "{:?}", world.events[A]);
    assert!(!world.directive(A).silent, "b is still reachable");
    world.members[B] = None;
    world.run_ms(100);
    assert!(world.directive(A).silent, "b may already be serving");
}

#[test]
fn decided_removal_needs_no_acknowledgment() {
    let mut world = World::formed(2);
    world.reports[A].unconfirmed_since_us[0] = Some(world.now_us);
    let removed = |world: &World| world.happened(A, |e| matches!(e, Event::BackupRemoved { .. }));
    while !removed(&world) {
        assert_eq!(world.role(A), CONFIRMED);
        world.run_ms(1);
    }
    assert_eq!(world.role(A), OPEN, "the gate should open immediately");
    world.run_ms(5);
    assert!(matches!(world.role(B), Role::Spare | Role::Joining));
}

#[test]
fn only_one_node_serves_in_partition() {
    let mut world = World::formed(2);
    world.cut.fill(ALL);
    for _ in 0..300 {
        world.run_ms(1);
        let serves = |side| world.role(side) == OPEN;
        assert!(!(serves(A) && serves(B)));
    }
    let roles = [world.role(A), world.role(B)];
    assert!(roles.contains(&OPEN) && roles.contains(&Role::Spare));
}

#[test]
fn isolated_primary_steps_down_on_newer_view() {
    let mut world = World::formed(2);
    world.cut.fill(ALL);
    world.register_cut[A] = true;
    world.run_ms(200);
    assert_eq!(world.role(A), CONFIRMED);
    assert!(world.directive(A).silent);
    assert_eq!(world.role(B), OPEN);
    world.cut.fill(NONE);
    world.run_ms(10);
    assert!(matches!(world.role(A), Role::Spare | Role::Joining));
    let reason = SpareReason::Superseded;
    assert!(world.happened(A, |e| *e == Event::BecameSpare { epoch: Epoch(2), reason }));
}

#[test]
fn old_primary_accepts_view_of_reloaded_successor() {
    let mut world = World::formed(2);
    (world.cut, world.register_cut[A]) = ([ALL; 3], true);
    world.run_ms(200);
    let (config, content) = (Manifest::new("reloaded\n"), Manifest::new(""));
    let offer = Offer::new(config, content);
    world.reload(B, offer);
    world.run_ms(10);
    assert!(world.happened(B, |e| matches!(e, Event::Reloaded { .. })));
    world.cut.fill(NONE);
    world.run_ms(10);
    assert_eq!(world.role(A), Role::Spare);
}

#[test]
fn decided_takeover_completes_even_if_primary_returns() {
    let mut world = World::formed(2);
    world.cut.fill(ALL);
    world.responses_lost[B] = true;
    world.register_cut[A] = true;
    world.run_ms(70);
    assert_eq!(world.decided.primary, Some(id(B, 2)));
    assert_eq!(world.roles(), (CONFIRMED, Role::Backup));
    world.cut.fill(NONE);
    world.register_cut[A] = false;
    world.responses_lost[B] = false;
    world.run_ms(10);
    assert_eq!(world.role(B), OPEN);
    assert_ne!(world.role(A), CONFIRMED);
}

#[test]
fn gate_stays_closed_while_adding_backup_is_pending() {
    let mut world = World::formed(2);
    world.members[A] = None;
    world.run_ms(200);
    world.start(A, 7);
    world.run_ms(100);
    world.reports[A].transfer = Transfer::Complete;
    world.reports[B].transfer = Transfer::Complete;
    world.run_ms(20);
    assert_eq!(world.role(B), CONFIRMED);
    world.register_cut[B] = true;
    world.reports[B].transfer = Transfer::Settled;
    world.run_ms(20);
    world.members[A] = None;
    world.run_ms(500);
    assert_eq!(world.role(B), CONFIRMED, "a may be in sync");
    assert!(world.directive(B).silent, "a may have taken over");
    world.register_cut[B] = false;
    world.run_ms(20);
    assert_eq!(world.role(B), OPEN, "a should have been added and then removed");
}

#[test]
fn stalled_backup_never_takes_over_after_its_removal() {
    let mut world = World::formed(2);
    world.cut.fill(ALL);
    world.register_cut[B] = true;
    world.reports[B].stalled_for_us = 5_000_000;
    world.run_ms(1);
    world.reports[B].stalled_for_us = 0;
    world.run_ms(300);
    assert_eq!(world.role(A), OPEN);
    world.members[A] = None;
    world.register_cut[B] = false;
    world.run_ms(300);
    assert_eq!(world.role(B), Role::Spare);
}

#[test]
fn stalled_backup_takes_over_if_register_accepts() {
    let mut world = World::formed(2);
    world.members[A] = None;
    world.reports[B].stalled_for_us = 5_000_000;
    world.run_ms(1);
    world.reports[B].stalled_for_us = 0;
    world.run_ms(200);
    assert_eq!(world.role(B), OPEN, "the length of the stall should not matter");
    assert!(!world.directive(B).silent);
}

#[test]
fn restarted_node_waits_for_possible_state_holder() {
    let mut world = World::formed(2);
    world.members = [None, None, None];
    world.start(A, 7);
    world.run_ms(10 * LONE_START_MS);
    assert_eq!(world.role(A), Role::Spare);
    assert!(world.reason(A).contains("--assume-ended 0000000000000002"), "{}", world.reason(A));
    let holder = id(B, 2);
    assert!(world.happened(A, |e| *e == Event::AwaitingHolder { holder, left_us: None }));
    // A new incarnation of b proves that the old one has ended.
    world.start(B, 8);
    world.run_ms(100);
    assert_eq!(world.roles(), (CONFIRMED, Role::Backup));
}

#[test]
fn key_mismatch_is_reported_instead_of_advising_to_drop_the_connections() {
    let mut world = World::formed(2);
    world.members[A] = None;
    world.member_mut(B).change_keys(&KeyRing::single("lab", b"other"));
    world.start(A, 7);
    world.run_ms(10 * LONE_START_MS);
    assert!(world.reason(A).contains("key it does not have"), "{}", world.reason(A));
}

#[test]
fn assume_ended_unblocks_fresh_start() {
    let mut world = World::formed(2);
    world.members = [None, None, None];
    world.start(A, 7);
    world.member_mut(A).assume_ended(Incarnation(2));
    world.run_ms(LONE_START_MS + 10);
    assert_eq!(world.role(A), OPEN);
    assert_eq!(world.decided.in_sync.as_slice(), [id(A, 7)]);
}

#[test]
fn node_that_served_alone_may_start_alone_again() {
    let mut world = World::formed(2);
    world.members[B] = None;
    world.run_ms(200);
    world.members[A] = None;
    world.start(A, 7);
    world.run_ms(LONE_START_MS + 10);
    assert_eq!(world.role(A), OPEN);
}

#[test]
fn removed_backup_waits_while_primary_may_be_alive() {
    let mut world = World::formed(2);
    world.members[B] = None;
    world.run_ms(200);
    world.cut.fill(ALL);
    world.start(B, 8);
    world.run_ms(10 * LONE_START_MS);
    assert_eq!(world.role(B), Role::Spare);
    assert!(world.reason(B).contains("waiting for a "), "{}", world.reason(B));
    world.cut.fill(NONE);
    world.run_ms(50);
    assert_eq!(world.role(B), Role::Joining);
}

#[test]
fn spare_starts_fresh_after_all_holders_have_ended() {
    let mut world = World::formed(2);
    world.reports[A].unconfirmed_since_us[0] = Some(world.now_us);
    world.run_ms(60);
    assert_eq!(world.role(A), OPEN, "b should have been removed");
    world.members[A] = None;
    world.run_ms(LONE_START_MS / 2);
    assert_eq!(world.role(B), Role::Spare, "a may still be running");
    world.start(A, 7);
    world.run_ms(100);
    assert!(world.happened(B, |e| matches!(e, Event::FreshStart { .. })));
    assert_eq!(world.roles(), (CONFIRMED, Role::Backup));
}

/// A node that has proposed to serve alone may become primary although it still reports `Starting`.
#[test]
fn peer_with_pending_lone_start_blocks_fresh_start() {
    let mut world = World::external(2);
    (world.cut, world.responses_lost[B]) = ([ALL; 3], true);
    world.start(B, 2);
    world.run_ms(20);
    world.start(A, 1);
    world.run_until(|world| world.decided.epoch != Epoch(0));
    assert_eq!(world.decided.in_sync.as_slice(), [id(B, 2)]);
    // Node a briefly receives heartbeats from b, which has not learned of the decision yet.
    world.cut.fill(NONE);
    world.run_until(|world| world.happened(A, |e| matches!(e, Event::PeerDiscovered { .. })));
    world.cut.fill(ALL);
    world.run_ms(2 * LONE_START_MS);
    assert_eq!(world.role(A), Role::Spare);
    world.responses_lost[B] = false;
    world.run_ms(10);
    assert_eq!(world.role(B), OPEN);
    assert_eq!(world.decided.in_sync.as_slice(), [id(B, 2)]);
}

impl World {
    /// Returns a world in which a has started a switchover to b.
    fn switching_over() -> World {
        let mut world = World::formed(2);
        world.reports[B].log_applied = true;
        world.run_ms(20);
        world.command(A, &SWITCHOVER).unwrap();
        world
    }

    /// Returns a world in which the register names b as primary, while a is quiescing with part of its log unconfirmed.
    fn quiescing() -> World {
        let mut world = World::switching_over();
        world.run_ms(10);
        assert_eq!(world.decided.primary, Some(id(B, 2)));
        assert_ne!(world.directive(A).quiesce, 0);
        world
    }

    fn finish_quiescing(&mut self) {
        self.reports[A].quiesced = true;
        self.run_ms(10);
        self.reports[A].quiesced = false;
    }
}

#[test]
fn primary_serves_until_switchover_is_decided() {
    let mut world = World::switching_over();
    world.register_cut = [true; 3];
    world.run_ms(2_000);
    let a = world.directive(A);
    assert_eq!((a.role, a.quiesce, a.silent), (CONFIRMED, 0, false));
    assert!(world.reason(A).contains("to switch over"), "{}", world.reason(A));
    assert_eq!(world.command(A, &SWITCHOVER), Err(RoleCommandError::Busy));
    world.register_cut = [false; 3];
    world.run_ms(10);
    assert_ne!(world.directive(A).quiesce, 0);
    world.finish_quiescing();
    assert_eq!(world.roles(), (Role::Backup, CONFIRMED));
    assert_eq!(
        world.decided.in_sync.as_slice(),
        [id(A, 1), id(B, 2)],
        "the proposer should be listed first"
    );
    assert_eq!(world.decided.primary, Some(id(B, 2)));
    assert_eq!(world.decided.epoch, Epoch(2), "a switchover should take one register change");
}

#[test]
fn successor_serves_only_after_primary_has_quiesced() {
    let mut world = World::quiescing();
    world.run_ms(50);
    assert_eq!(world.roles(), (CONFIRMED, Role::Backup));
    world.cut.fill(ALL);
    world.reports[A].quiesced = true;
    world.run_ms(5);
    assert_eq!(
        world.roles(),
        (Role::Backup, Role::Backup),
        "b has not received the heartbeat from a yet"
    );
    world.cut.fill(NONE);
    world.run_ms(10);
    assert_eq!(world.roles(), (Role::Backup, CONFIRMED));
    assert!(!world.happened(B, |e| matches!(e, Event::TookOver { .. })));
}

#[test]
fn switchover_is_reverted_if_primary_cannot_quiesce() {
    let mut world = World::quiescing();
    world.register_cut[A] = true;
    world.run_ms(1_050);
    let a = world.directive(A);
    assert_eq!((a.role, a.quiesce), (CONFIRMED, 0), "a should keep serving");
    assert!(world.reason(A).contains("to stay primary"), "{}", world.reason(A));
    assert_eq!(world.role(B), Role::Backup);
    world.register_cut[A] = false;
    world.run_ms(10);
    assert_eq!(world.decided.in_sync.as_slice(), [id(A, 1), id(B, 2)]);
    assert!(world.happened(A, |e| matches!(e, Event::SwitchoverFailed { .. })));
    assert_eq!(world.roles(), (CONFIRMED, Role::Backup));
    // The next switchover succeeds.
    world.command(A, &SWITCHOVER).unwrap();
    world.run_ms(10);
    world.finish_quiescing();
    assert_eq!(world.roles(), (Role::Backup, CONFIRMED));
}

#[test]
fn either_node_may_die_before_old_primary_quiesces() {
    let mut world = World::quiescing();
    world.members[A] = None;
    world.run_ms(300);
    assert_eq!(world.role(B), OPEN);
    assert_eq!(
        world.decided.in_sync.as_slice(),
        [id(B, 2)],
        "serving alone requires a register change"
    );

    let mut world = World::quiescing();
    world.members[B] = None;
    world.register_cut[A] = true;
    world.run_ms(100);
    let a = world.directive(A);
    assert_eq!((a.role, a.quiesce), (CONFIRMED, 0));
    assert!(a.silent, "b may have taken over");
    world.register_cut[A] = false;
    world.run_ms(10);
    assert_eq!(world.role(A), OPEN);
    assert!(!world.directive(A).silent);
}

#[test]
fn either_node_may_die_after_old_primary_quiesces() {
    let mut world = World::quiescing();
    world.finish_quiescing();
    world.members[A] = None;
    world.run_ms(300);
    assert_eq!(world.role(B), OPEN);

    let mut world = World::quiescing();
    world.members[B] = None;
    world.finish_quiescing();
    assert!(world.happened(A, |e| matches!(e, Event::HandedOver { epoch: Epoch(2), .. })));
    world.run_ms(300);
    assert!(world.happened(A, |e| matches!(e, Event::TookOver { epoch: Epoch(3), .. })));
    assert_eq!(world.role(A), OPEN);
}

/// The successor holds the state, but missed both its addition to the in-sync set and its promotion.
#[test]
fn uninformed_successor_waits_for_primary_to_quiesce() {
    let mut world = World::formed(2);
    world.members[B] = None;
    world.run_ms(200);
    world.start(B, 7);
    world.run_ms(1_100);
    assert_eq!(world.role(B), Role::Joining);
    world.reports[A].transfer = Transfer::Complete;
    world.reports[B].transfer = Transfer::Complete;
    world.run_ms(20);
    world.responses_lost[B] = true;
    world.reports[A].transfer = Transfer::Settled;
    world.run_until(|world| world.decided.in_sync.contains(&id(B, 7)));
    assert!(world.now_us <= 3_000_000);
    world.cut.fill(ALL);
    world.command(A, &SWITCHOVER).unwrap();
    world.run_ms(5);
    assert_eq!((world.decided.primary, world.role(B)), (Some(id(B, 7)), Role::Joining));
    world.responses_lost[B] = false;
    world.run_ms(5);
    assert_eq!(world.roles(), (CONFIRMED, Role::Backup));
    world.cut.fill(NONE);
    world.finish_quiescing();
    assert_eq!(world.roles(), (Role::Backup, CONFIRMED));
}

#[test]
fn takeover_wins_against_undecided_switchover() {
    let mut world = World::switching_over();
    (world.register_cut[A], world.cut) = (true, [ALL; 3]);
    world.run_ms(300);
    assert_eq!(world.decided.in_sync.as_slice(), [id(B, 2)], "b should have taken over");
    assert_eq!(world.role(B), OPEN);
    assert!(world.directive(A).silent);
    world.register_cut[A] = false;
    world.run_ms(10);
    assert_eq!(world.role(A), Role::Spare);
}

#[test]
fn drained_backup_stays_while_takeover_is_pending() {
    let mut world = World::formed(2);
    world.cut.fill(ALL);
    world.register_cut = [true; 3];
    world.run_ms(100);
    assert!(world.reason(B).contains("to take over"), "{}", world.reason(B));
    world.command(B, &RoleCommand::Drain).unwrap();
    world.cut.fill(NONE);
    world.run_ms(100);
    assert_eq!(world.role(B), Role::Backup);
    world.register_cut[B] = false;
    world.run_ms(2);
    assert_eq!(world.role(B), OPEN);
}

#[test]
fn withdrawn_node_stays_spare_after_removal_is_decided() {
    let mut world = World::quiescing();
    world.finish_quiescing();
    assert_eq!(world.role(B), CONFIRMED);
    world.members[A] = None;
    world.register_cut[B] = true;
    world.run_ms(200);
    assert!(world.reason(B).contains("to remove a backup"), "{}", world.reason(B));
    // The remaining log cannot be applied.
    world.reports[B].log_rejected = true;
    world.run_ms(2);
    assert_eq!(world.role(B), Role::Spare);
    world.register_cut[B] = false;
    world.run_ms(10);
    assert_eq!(world.decided.in_sync.as_slice(), [id(B, 2)]);
    assert_eq!(world.role(B), Role::Spare);
}

#[test]
fn late_successor_does_not_serve_from_stale_view() {
    let mut world = World::switching_over();
    world.reports[A].quiesced = true;
    world.responses_lost[B] = true;
    world.run_until(|world| world.decided.primary == Some(id(B, 2)));
    let switchover_view = world.decided.clone();
    world.cut.fill(ALL);
    world.run_ms(200);
    assert_eq!(world.decided.in_sync.as_slice(), [id(A, 1)], "a should have taken over again");
    world.members[A] = None;
    world.responses_lost[A] = true;
    world.start(A, 7);
    world.cut.fill(NONE);
    world.run_ms(20);
    assert!(world.happened(B, |e| matches!(e, Event::PeerRestarted { .. })));
    world.channels[B].as_ref().unwrap().views.send_replace(switchover_view);
    world.run_ms(20);
    assert_ne!(world.role(B), OPEN, "b lacks input that clients depend on");
    world.responses_lost[B] = false;
    world.run_ms(2);
    assert_eq!(world.role(B), Role::Spare);
}
