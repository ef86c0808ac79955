//! The same seed must produce a bit-identical trace.

use sim::plan::Plan;
use sim::world::World;

fn digest(seed: u64) -> u64 {
    World::new(Plan::new(seed), false).run().trace.digest()
}

#[test]
fn same_seed_produces_the_same_trace_on_any_thread() {
    let mut digests: Vec<u64> = Vec::new();
    for seed in 0..6 {
        let first = digest(seed);
        let again = std::thread::spawn(move || digest(seed)).join().unwrap();
        assert_eq!(first, again, "seed {seed}");
        digests.push(first);
    }
    digests.dedup();
    assert_eq!(digests.len(), 6, "each seed should produce a different trace");
}

#[test]
fn recording_the_trace_does_not_change_it() {
    let recorded = World::new(Plan::new(3), true).run().trace;
    assert_eq!(recorded.digest(), digest(3));
}
