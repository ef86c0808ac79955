//! Tests the latency histograms of a pair, and of the surviving node after a takeover.

use crate::OPEN;
use crate::client::Workload;
use crate::world::{World, shard_config};

#[test]
fn latency_is_recorded_with_and_without_the_gate() {
    let mut world = World::new(31, 1);
    world.start(0, Workload::Echo(100_000));
    world.run_clients();

    let primary = world.latency(0);
    // Nearly all packets of an echo are responses to a segment. The rest are delayed ACKs.
    let (responses, gate) = (primary.rx_to_tx_ns.len(), primary.gate_ns.len());
    assert!(
        responses <= gate && gate - responses < gate / 4 && responses > 50,
        "{responses} of {gate} packets"
    );
    let link_ns = primary.link_rtt_ns.min();
    assert!(link_ns > 0 && link_ns <= primary.gate_ns.min(), "{link_ns} ns");
    assert!(primary.gate_ns.min() <= primary.rx_to_tx_ns.min());

    let backup = world.latency(1);
    assert!(backup.rx_to_tx_ns.is_empty() && backup.gate_ns.is_empty());
    let (batches, polls) = (backup.batch_segments.len(), backup.poll_ns.len());
    assert!(batches > 0 && polls >= batches, "{batches} batches in {polls} polls");

    world.kill(0);
    world.run(1_000_000, |world| world.role(1) == OPEN);
    world.start(0, Workload::Echo(100_000));
    world.run_clients();
    let standalone = world.latency(1);
    assert!(
        standalone.rx_to_tx_ns.len() > 50 && standalone.gate_ns.is_empty(),
        "a primary without a backup should record latencies but no gate delay"
    );
}

#[test]
fn burst_size_limits_the_segments_per_poll() {
    let largest_batch = |burst_size| {
        let mut world = World::customized(31, 1, [1, 1], &shard_config(), |_, config| {
            config.burst_size = burst_size;
        });
        world.start(0, Workload::Echo(100_000));
        world.run_clients();
        world.latency(0).batch_segments.max()
    };
    assert!(largest_batch(32) > 2);
    assert_eq!(largest_batch(2), 2);
}
