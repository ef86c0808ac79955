//! Tests for home nodes and the `copies` limit.

use super::*;

const WAIT_MS: u64 = 500;

/// Returns an unstarted world for one group of a cluster that has one group per node.
fn unstarted(nodes: u8, group: u8, copies: Option<u8>) -> World {
    let home_after_us = Some(WAIT_MS * 1_000);
    let config =
        MemberConfig { group, groups: nodes, copies, home_after_us, ..MemberConfig::default() };
    World { config, ..World::external(nodes.into()) }
}

fn started(world: World) -> World {
    let mut world = world.start_all();
    run_ms(&mut world, 50);
    world
}

/// Advances the world by `ms`, simulating workers that complete every directive immediately.
fn run_ms(world: &mut World, ms: u64) {
    for _ in 0..ms {
        for (member, report) in world.members.iter().zip(&mut world.reports) {
            let Some(member) = member else { continue };
            let directive = member.directive(0);
            let is_gated = directive.logs.iter().flatten().all(|log| log.required);
            report.transfer = match directive.role {
                Role::Primary(_) if is_gated => Transfer::Settled,
                Role::Primary(_) | Role::Joining => Transfer::Complete,
                _ => Transfer::Incomplete,
            };
            report.quiesced = directive.quiesce != 0;
            report.log_applied = true;
        }
        world.run_ms(1);
    }
}

#[track_caller]
fn ms_until(world: &mut World, condition: impl Fn(&World) -> bool) -> u64 {
    (1..5_000)
        .find(|_| {
            run_ms(world, 1);
            condition(world)
        })
        .expect("condition should be met within 5 s")
}

/// Returns the names of the in-sync nodes, starting with the primary.
fn holders(world: &World) -> String {
    let mut in_sync = world.decided.in_sync.clone();
    in_sync.sort_by_key(|node| world.decided.primary != Some(*node));
    in_sync.iter().map(|node| node.name.as_str()).collect()
}

fn move_from_b_to_a(world: &mut World) {
    world.command(B, &SWITCHOVER).unwrap();
    ms_until(world, |world| world.serves(A));
}

#[track_caller]
fn assert_stays_on_a(world: &mut World) {
    run_ms(world, 3 * WAIT_MS);
    assert!(world.serves(A) && !world.happened(A, |e| matches!(e, Event::ReturningHome { .. })));
}

#[test]
fn each_group_forms_at_its_home() {
    for (nodes, group) in [(2, 0), (2, 1), (3, 0), (3, 1), (3, 2)] {
        let (world, home) = (started(unstarted(nodes, group, None)), usize::from(group));
        assert!(world.serves(home), "group {group} of {nodes}");
        assert_eq!(holders(&world).len(), world.size);
        let status = world.status(A);
        assert_eq!(status.home, Some(id(home, 1).name.to_string()));
    }
}

#[test]
fn failback_delay_doubles_until_group_is_stable() {
    let mut world = started(unstarted(2, 1, None));
    for (stay_ms, times) in [(0, 1), (50, 2), (32 * WAIT_MS, 1), (50, 2), (50, 4)] {
        run_ms(&mut world, stay_ms);
        move_from_b_to_a(&mut world);
        let took_ms = ms_until(&mut world, |world| world.serves(B));
        assert!((times * WAIT_MS..times * WAIT_MS + 30).contains(&took_ms), "{times}: {took_ms}");
    }
}

#[test]
fn no_failback_if_disabled_or_home_is_drained() {
    let mut never = unstarted(2, 1, None);
    never.config.home_after_us = None;
    let mut world = started(never);
    move_from_b_to_a(&mut world);
    assert_stays_on_a(&mut world);

    let mut world = started(unstarted(2, 1, None));
    world.command(B, &RoleCommand::Drain).unwrap();
    assert_stays_on_a(&mut world);
}

#[test]
fn failback_delay_restarts_when_home_recovers() {
    let mut world = started(unstarted(2, 1, None));
    move_from_b_to_a(&mut world);
    world.set_unplugged(B, true);
    assert_stays_on_a(&mut world);
    assert_eq!(world.role(B), Role::Backup);
    world.set_unplugged(B, false);
    assert!(ms_until(&mut world, |world| world.serves(B)) >= WAIT_MS);
}

#[test]
fn standby_replaces_failed_node_and_only_home_returns() {
    for (dies, meanwhile, finally, standby) in [(B, "ca", "bc", A), (C, "ba", "ba", C)] {
        let mut world = started(unstarted(3, 1, Some(2)));
        let is_standby = |world: &World, side| world.status(side).standby;
        run_ms(&mut world, WAIT_MS);
        assert_eq!(holders(&world), "bc");
        assert!(is_standby(&world, A) && !is_standby(&world, C));
        world.members[dies] = None;
        ms_until(&mut world, |world| holders(world) == meanwhile);
        world.start(dies, 9);
        for _ in 0..3_000 {
            run_ms(&mut world, 1);
            assert!(holders(&world).len() >= 2, "the number of copies must never drop");
        }
        assert_eq!(holders(&world), finally);
        assert!(world.serves(B) && is_standby(&world, standby));
    }
}

#[test]
fn message_decrypts_only_in_its_own_group() {
    for (from, to) in [(0, 1), (1, 0), (1, 2), (1, 1)] {
        let [mut sender, mut receiver] = [from, to].map(|group| unstarted(3, group, None));
        sender.start(A, 1);
        receiver.start(B, 2);
        ms_until(&mut sender, |world| !world.sent.is_empty());
        let (.., path, bytes) = sender.sent.iter().find(|sent| sent.1 == B).unwrap();
        let result = receiver.member_mut(B).receive(1_000, 0, *path, bytes);
        assert_eq!(result.is_ok(), from == to, "{from} to {to}: {result:?}");
    }
}
