//! Criterion benchmarks of the hot path. Each workload runs on a shard, a worker, and a worker with a backup. Only the
//! measured node's time is counted, not that of the backup or the clients.
//!
//!     cargo bench -p bench --bench hot_path -- [FILTER]

#![allow(missing_docs, reason = "this is a benchmark, not a library")]

use std::time::Duration;

use bench::{BenchCluster, Clients, Engine, Log, Meter, Node, Workload};
use criterion::{
    BenchmarkGroup, Criterion, criterion_group, criterion_main, measurement::WallTime,
};

const CONNECTIONS: u32 = 64;
const SHARDS: u16 = 4;
const WORKLOADS: [(Workload, &str); 4] = [
    (Workload::Upload, "received data segment"),
    (Workload::Ack, "received ACK"),
    (Workload::Rpc, "64 B request and response"),
    (Workload::Connect, "connection set-up and close"),
];

fn hot_path(criterion: &mut Criterion) {
    for (work, name) in WORKLOADS {
        let mut group = criterion.benchmark_group(name);
        measure(&mut group, "engine", work, &mut Engine::new(CONNECTIONS));
        measure(&mut group, "solo", work, &mut BenchCluster::solo(CONNECTIONS, SHARDS));
        measure(&mut group, "pair", work, &mut BenchCluster::pair(CONNECTIONS, SHARDS));
        group.finish();
    }
    let mut group = criterion.benchmark_group("replicated record");
    let mut log = Log::new(&bench::sealed());
    group.bench_function("sent", |bencher| {
        bencher.iter_custom(|units| timed(units, |m| log.run(units, m), Meter::node_time));
    });
    group.bench_function("received", |bencher| {
        bencher.iter_custom(|units| timed(units, |m| log.run(units, m), Meter::backup_time));
    });
    group.finish();
}

fn measure(
    group: &mut BenchmarkGroup<'_, WallTime>,
    name: &str,
    work: Workload,
    node: &mut impl Node,
) {
    // Use one connection for uploads, whose segments arrive in bursts from the same connection.
    let connections = if work == Workload::Upload { 1 } else { CONNECTIONS };
    let mut clients = Clients::new(work, connections, node);
    group.bench_function(name, |bencher| {
        bencher.iter_custom(|units| {
            timed(units, |meter| clients.run(units, node, meter), Meter::node_time)
        });
    });
}

/// Returns the elapsed time scaled to exactly `units`, since `run` may complete a few more.
fn timed(
    units: u64,
    run: impl FnOnce(&mut Meter) -> u64,
    time: impl FnOnce(&Meter) -> Duration,
) -> Duration {
    let mut meter = Meter::running();
    let done = run(&mut meter);
    time(&meter).mul_f64(units as f64 / done as f64)
}

criterion_group!(benches, hot_path);
criterion_main!(benches);
