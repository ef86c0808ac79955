//! Tests switchovers to a successor that the primary cannot follow, due to fewer workers or a different log version.

use contract::Report;

use super::*;
use controlplane::register::View;

/// Returns a world in which a has proposed b as primary, but the register has not received the proposal yet.
fn proposed_by_log(workers: [u16; 3]) -> World {
    let mut world = World { workers, ..World::external(2) }.start_all().form();
    world.reports[B].log_applied = true;
    world.run_ms(20);
    world.register_cut[A] = true;
    world.command(A, &SWITCHOVER).unwrap();
    world.run_ms(5);
    assert_eq!(world.waiting[A].len(), 1);
    world
}

/// Like `proposed_by_log`, but for a switchover by snapshot, after b has restored the snapshots.
fn proposed_by_snapshots() -> World {
    let mut world = World { log_versions: [1, 2, 2], ..World::external(2) };
    world.start(A, 1);
    world.run_ms(3_100);
    world.start(B, 2);
    world.run_ms(100);
    world.command(A, &SWITCHOVER).unwrap();
    world.run_ms(20);
    world.register_cut[A] = true;
    world.reports[A] = Report { quiesced: true, transfer: Transfer::Complete, ..Report::default() };
    world.reports[B].transfer = Transfer::Complete;
    world.run_ms(20);
    assert_eq!((world.waiting[A].len(), world.role(B)), (1, Role::Joining));
    world
}

#[test]
fn successors_proposal_is_not_a_win_for_primary() {
    let cases: [fn() -> World; 3] =
        [|| proposed_by_log([1; 3]), || proposed_by_log([2, 1, 1]), proposed_by_snapshots];
    for (case, proposed) in cases.iter().enumerate() {
        for others in [&[][..], &[id(A, 1)]] {
            let mut world = proposed();
            world.decided = world.decided.next(id(B, 2), others);
            (world.register_cut[A], world.cut) = (false, [ALL; 3]);
            world.run_ms(5);
            let lost = world.happened(A, |event| matches!(event, Event::SwitchoverFailed { .. }));
            assert!(lost, "case {case} with {others:?}");
            assert_eq!(world.role(A), Role::Spare);
        }
    }
}

#[test]
fn successor_serves_after_old_primary_is_removed() {
    for mut world in [proposed_by_log([2, 1, 1]), proposed_by_snapshots()] {
        world.reports[A].quiesced = true;
        world.register_cut = [false, true, true];
        world.run_ms(30);
        assert_eq!(world.role(A), Role::Spare);
        assert!(matches!(world.role(B), Role::Backup | Role::Joining));
        world.register_cut[B] = false;
        world.run_ms(2);
        assert_eq!(world.role(B), OPEN);
        assert_eq!(world.decided.in_sync.as_slice(), [id(B, 2)]);
        assert!(world.happened(B, |event| matches!(event, Event::SwitchedOver { .. })));
    }
}

#[test]
fn successor_accepts_a_view_without_the_old_primary() {
    let mut world = proposed_by_snapshots();
    world.members[A] = None;
    world.decided = world.decided.next(id(B, 2), &[]);
    world.run_ms(2);
    assert_eq!(world.role(B), OPEN);
}

#[test]
fn stored_view_of_version_1_identifies_the_proposer() {
    let world = proposed_by_log([1; 3]);
    let proposed = &world.waiting[A][0].next;
    let (a, b) =
        (r#"{"name":"a","run":"0000000000000001"}"#, r#"{"name":"b","run":"0000000000000002"}"#);
    let stored = format!(r#"{{"version":1,"epoch":2,"primary":{b},"in_sync":[{a},{b}]}}"#);
    assert_eq!(proposed.to_json(), stored);
    assert_eq!(View::from_json(stored.as_bytes()).unwrap(), *proposed);
}

#[test]
fn restored_successor_keeps_state_until_register_decides() {
    for primary_dies in [false, true] {
        let mut world = proposed_by_snapshots();
        world.cut.fill(ALL);
        world.run_ms(5_000);
        world.register_cut[A] = false;
        world.run_ms(1);
        world.members[A].take_if(|_| primary_dies);
        world.run_ms(20);
        assert_eq!(world.role(B), OPEN);
        assert!(world.happened(B, |event| matches!(event, Event::SwitchedOver { .. })));
    }
}

#[test]
fn restored_successor_drops_state_on_fresh_start() {
    let mut world = proposed_by_snapshots();
    world.register_cut[A] = false;
    world.start(A, 7);
    world.run_ms(3_200);
    assert_eq!(world.roles(), (OPEN, Role::Spare));
}
