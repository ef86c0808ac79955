//! Under any fault, health checks must not disturb clients, and both nodes must agree on the state of the backends.

use sim::plan::{Level, Plan};
use sim::world::World;

#[test]
fn health_checks_do_not_disturb_clients_under_faults() {
    let seeds = (0..).filter(|seed| !Plan::at(Level::Checked, *seed).backends.is_empty()).take(20);
    let mut found_down = 0;
    for seed in seeds {
        let report = World::new(Plan::at(Level::Checked, seed), false).run();
        assert!(report.failure.is_none(), "seed {seed}: {:?}", report.failure);
        found_down += report.coverage.get("backends", "found down");
    }
    assert!(found_down > 0, "no world detected a failed backend");
}
