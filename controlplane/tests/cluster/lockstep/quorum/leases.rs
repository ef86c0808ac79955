//! Tests of the forwarding leases of routed mode.

use super::*;

/// A time after which a lease has ended, unless it was renewed.
const EXPIRY_MS: u64 = 200;

/// Returns a routed cluster of `size` nodes, of which the first `started` are in sync.
fn routed(size: usize, started: usize) -> World {
    let config = MemberConfig { withdrawal_us: Some(1_000), ..MemberConfig::default() };
    let mut world = World { config, ..World::external(size) };
    (0..started).for_each(|side| world.start(side, side as u64 + 1));
    world.run_ms(100);
    assert!((0..started).all(|side| has_lease(&world, side)));
    world
}

fn has_lease(world: &World, side: usize) -> bool {
    world.member(side).forwards_until_us() > world.now_us
}

/// Runs a join up to the point at which only the primary's proposal is missing.
fn transfer_state(world: &mut World, side: usize) {
    world.run_until(|world| world.role(side) == Role::Joining);
    world.reports[side].transfer = Transfer::Complete;
    world.reports[A].transfer = Transfer::Complete;
    world.run_ms(5);
    world.reports[A].transfer = Transfer::Settled;
}

#[test]
fn backup_needs_the_grant_of_the_other_backup() {
    let mut world = routed(3, 3);
    world.register_cut = [true; 3];
    world.cut[C] = ALL;
    world.run_ms(EXPIRY_MS);
    assert!(!has_lease(&world, B), "c may have taken over");
}

#[test]
fn grant_that_echoes_an_old_heartbeat_renews_nothing() {
    let mut world = routed(2, 2);
    world.register_cut = [true; 3];
    world.cut[B] = ALL;
    world.run_ms(EXPIRY_MS);
    assert!(!has_lease(&world, B), "a counts the lease from the last heartbeat of b");
}

#[test]
fn primary_grants_nothing_while_an_addition_is_undecided() {
    let mut world = routed(3, 2);
    world.start(C, 3);
    transfer_state(&mut world, C);
    world.register_cut[A] = true;
    world.run_ms(EXPIRY_MS);
    assert!(!has_lease(&world, B), "c may be in sync, and has granted nothing");
}

#[test]
fn new_member_waits_for_the_lease_of_a_node_that_it_never_saw() {
    let mut world = routed(3, 2);
    world.cut[B] = ALL;
    world.register_cut[B] = true;
    world.run_until(|world| world.role(A) == OPEN);

    world.start(C, 3);
    world.reports[C].log_applied = true;
    transfer_state(&mut world, C);
    world.run_until(|world| world.role(C) == Role::Backup);
    world.run_ms(5);
    world.reports[A].quiesced = true;
    world.command(A, &SWITCHOVER).unwrap();
    world.run_until(|world| world.serves(C));

    let holds_syns = |world: &World| world.directive(C).routed.unwrap().holds_syns;
    assert!(holds_syns(&world), "b may still have a lease");
    world.run_ms(EXPIRY_MS);
    assert!(!holds_syns(&world));
}

#[test]
fn node_that_rejoins_needs_new_grants() {
    let mut world = routed(2, 2);
    world.command(B, &RoleCommand::Drain).unwrap();
    world.run_until(|world| world.role(B) == Role::Spare);
    world.command(B, &RoleCommand::Undrain).unwrap();
    transfer_state(&mut world, B);

    world.cut[A] = ALL;
    world.run_until(|world| world.role(B) == Role::Backup);
    assert!(!has_lease(&world, B), "a knows that b has given up its earlier lease");
}
