//! No connection is lost when only a node's service LAN fails. If that node is a backup, no roles change.

use sim::coverage::Coverage;
use sim::plan::Plan;
use sim::world::World;

/// Runs worlds whose only fault is a LAN outage of several seconds at `node`. Yields each seed and its coverage.
fn worlds(node: usize) -> impl Iterator<Item = (u64, Coverage)> {
    (0..12).map(move |seed| {
        let report = World::new(Plan::unplugged(seed, node), false).run();
        assert!(report.failure.is_none(), "seed {seed}: {:?}", report.failure);
        let coverage = report.coverage;
        for decision in ["took over: all paths silent", "backup removed: link silent"] {
            assert_eq!(coverage.get("decisions", decision), 0, "seed {seed}: {decision}");
        }
        (seed, coverage)
    })
}

#[test]
fn primary_switches_over_when_it_loses_its_lan() {
    let moves: Vec<u64> =
        worlds(0).map(|(_, coverage)| coverage.get("decisions", "leaves lan")).collect();
    let moved = moves.iter().filter(|moves| **moves > 0).count();
    assert!(moved >= 8 && moves.iter().all(|moves| *moves <= 1), "{moves:?}");
}

#[test]
fn roles_are_unchanged_when_a_backup_loses_its_lan() {
    let mut lost = 0;
    for (seed, coverage) in worlds(1) {
        assert_eq!(coverage.get("decisions", "switchover began"), 0, "seed {seed}");
        lost += coverage.get("decisions", "lan lost");
    }
    assert!(lost >= 8, "{lost}");
}
