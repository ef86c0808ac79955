//! Losing one of two links must not remove a node from the in-sync set.

use sim::plan::Plan;
use sim::world::World;

#[test]
fn pair_stays_in_sync_when_one_link_fails_at_a_time() {
    let (mut changes, mut cuts) = (0, 0);
    for seed in 0..12 {
        let report = World::new(Plan::alternating_link_failures(seed), false).run();
        assert!(report.failure.is_none(), "seed {seed}: {:?}", report.failure);
        let coverage = report.coverage;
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
