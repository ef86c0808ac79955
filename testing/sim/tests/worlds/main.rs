//! Tests that run whole worlds. They share one binary, so that they link once and run in parallel.

mod determinism;
mod guarantees;

use sim::coverage::Coverage;
use sim::plan::{Level, Plan};
use sim::world::World;

/// Runs a world that must not fail.
fn run(seed: u64, plan: Plan) -> Coverage {
    let report = World::new(plan, false).run();
    assert!(report.failure.is_none(), "seed {seed}: {:?}", report.failure);
    report.coverage
}

/// Under any fault, health checks must not disturb clients, and both nodes must agree on the state of the backends.
#[test]
fn health_checks_do_not_disturb_clients_under_faults() {
    let seeds =
        (0..).filter(|seed| !Plan::at(Level::HealthChecks, *seed).backends.is_empty()).take(20);
    let mut found_down = 0;
    for seed in seeds {
        let coverage = run(seed, Plan::at(Level::HealthChecks, seed));
        found_down += coverage.get("backends", "found down");
    }
    assert!(found_down > 0, "no world detected a failed backend");
}

/// Forwarded connections during node crashes and failovers.
#[test]
fn every_byte_of_a_forwarded_connection_arrives() {
    let forwards = |seed: &u64| Plan::at(Level::Forwarding, *seed).forwards();
    for seed in (0..).filter(forwards).take(20) {
        run(seed, Plan::at(Level::Forwarding, seed));
    }
}

/// Losing one of two links must not remove a node from the in-sync set.
#[test]
fn pair_stays_in_sync_when_one_link_fails_at_a_time() {
    let (mut changes, mut cuts) = (0, 0);
    for seed in 0..12 {
        let coverage = run(seed, Plan::alternating_link_failures(seed));
        for decision in ["link silent", "log unconfirmed", "all paths silent", "process exited"] {
            let name = format!("backup removed: {decision}");
            assert_eq!(coverage.get("decisions", &name), 0, "seed {seed}: {name}");
        }
        assert_eq!(coverage.get("decisions", "took over: all paths silent"), 0, "seed {seed}");
        changes += coverage.get("worker counters", "logs_moved");
        cuts += coverage.get("faults", "link cut one way");
    }
    assert!(changes > 0 && cuts > 5, "{cuts} link cuts, {changes} link changes");
}

/// Runs worlds whose only fault is a LAN outage of several seconds at `node`. Yields each seed and its coverage.
fn lan_outages(node: usize) -> impl Iterator<Item = (u64, Coverage)> {
    (0..12).map(move |seed| {
        let coverage = run(seed, Plan::unplugged(seed, node));
        for decision in ["took over: all paths silent", "backup removed: link silent"] {
            assert_eq!(coverage.get("decisions", decision), 0, "seed {seed}: {decision}");
        }
        (seed, coverage)
    })
}

/// No connection is lost when only a node's service LAN fails.
#[test]
fn primary_switches_over_when_it_loses_its_lan() {
    let moves: Vec<u64> =
        lan_outages(0).map(|(_, coverage)| coverage.get("decisions", "leaves lan")).collect();
    let moved = moves.iter().filter(|moves| **moves > 0).count();
    assert!(moved >= 8 && moves.iter().all(|moves| *moves <= 1), "{moves:?}");
}

#[test]
fn roles_are_unchanged_when_a_backup_loses_its_lan() {
    let mut lost = 0;
    for (seed, coverage) in lan_outages(1) {
        assert_eq!(coverage.get("decisions", "switchover began"), 0, "seed {seed}");
        lost += coverage.get("decisions", "lan lost");
    }
    assert!(lost >= 8, "{lost}");
}

#[test]
fn disconnected_clients_stay_ended_and_others_are_unharmed() {
    let worlds = (0..12).map(|seed| run(seed, Plan::at(Level::Disconnects, seed)));
    assert!(worlds.map(|coverage| coverage.get("disconnects", "confirmed")).sum::<u64>() > 0);
}
