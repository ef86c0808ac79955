//! `scripts/drill scale-out`: measures how the capacity of routed mode grows with the number of nodes.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use harness::{Lab, Node, Service, elapse};

/// While this is 1, the kernel accounts for the run time of BPF programs.
const BPF_STATISTICS: &str = "/proc/sys/kernel/bpf_stats_enabled";
const WARM_UP_MS: u64 = 2000;
const CHUNK_BYTES: usize = 1 << 16;

/// Measure forwarded downloads through one to four routed nodes, each of which has a rate-limited link
#[derive(clap::Args)]
pub struct Args {
    /// Largest number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=4))]
    nodes: u8,
    /// Rate of each node's link, in Mbit/s
    #[arg(long, default_value_t = 500, value_parser = crate::positive())]
    rate: u64,
    /// Number of downloads
    #[arg(long, default_value_t = 48, value_parser = crate::positive())]
    connections: u64,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 10, value_parser = crate::positive())]
    seconds: u64,
}

/// A node's counters.
struct Usage {
    process_ns: u64,
    bpf_ns: u64,
    offloaded: u64,
    passed_in: u64,
    samples_in: u64,
}

impl Usage {
    fn read(lab: &Lab, node: Node) -> Usage {
        let pid = lab.pid(node).expect("the node has exited");
        let sum =
            |line: String| lab.sh(&line).lines().map(|number| number.parse::<u64>().unwrap()).sum();
        let status = lab.node(node);
        Usage {
            process_ns: sum(format!("cut -d' ' -f1 /proc/{pid}/task/*/schedstat")),
            bpf_ns: sum(format!(
                "{{ grep -hs run_time_ns /proc/{pid}/fdinfo/* || true; }} | cut -f2"
            )),
            offloaded: status.worker_counter("offloaded"),
            passed_in: status.worker_counter("passed_in"),
            samples_in: status.worker_counter("samples_in"),
        }
    }
}

struct BpfStatistics(String);

impl Drop for BpfStatistics {
    fn drop(&mut self) {
        let _ = fs::write(BPF_STATISTICS, &self.0);
    }
}

/// Runs `work` beside the downloads, and passes it the number of bytes that they have delivered.
fn with_downloads<T>(lab: &Lab, count: u64, work: impl FnOnce(&AtomicU64) -> T) -> T {
    let listener = lab.within("hf-backend", || TcpListener::bind("0.0.0.0:9000").unwrap());
    let open = |_| {
        [
            lab.as_client(|| TcpStream::connect("10.81.0.100:1000").unwrap()),
            listener.accept().unwrap().0,
        ]
    };
    let (connections, bytes) = (Vec::from_iter((0..count).map(open)), &AtomicU64::new(0));
    std::thread::scope(|scope| {
        for [mut client, mut backend] in connections.iter().map(|ends| ends.each_ref()) {
            scope.spawn(move || while backend.write_all(&[0; CHUNK_BYTES]).is_ok() {});
            scope.spawn(move || {
                let mut buffer = [0; CHUNK_BYTES];
                while let Ok(len @ 1..) = client.read(&mut buffer) {
                    bytes.fetch_add(len as u64, Relaxed);
                }
            });
        }
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(bytes)));
        connections.iter().flatten().for_each(|end| drop(end.shutdown(Shutdown::Both)));
        result.unwrap()
    })
}

pub fn run(args: &Args) -> bool {
    let _restore = BpfStatistics(fs::read_to_string(BPF_STATISTICS).unwrap());
    fs::write(BPF_STATISTICS, "1").expect("cannot enable the kernel's BPF statistics");
    let service =
        Service::relay("bulk", 1000).pool_keys("forward = true").backend("x", "10.77.0.20:9000");
    let lab = Lab::up_with(&["--routed", "--backend", "--nodes", &args.nodes.to_string()])
        .serving(service);
    let (primary, mut nodes) = (lab.primary(), Vec::from_iter(lab.nodes()));
    nodes.sort_by_key(|node| *node != primary);
    for node in &nodes {
        lab.sh_on(
            node,
            &format!(
                "tc qdisc add dev lan0 root tbf rate {}mbit burst 256k latency 20ms",
                args.rate
            ),
        );
        if *node != primary {
            lab.holdfast("drain", node, &["--wait=20"]);
        }
    }
    println!(
        "| nodes | total | ratio | CPU of each node's process | CPU of its BPF program | backups' packets passed to the primary | samples |"
    );
    println!("|--:|--:|--:|---|---|--:|--:|");
    let mut baseline = None;
    with_downloads(&lab, args.connections, |bytes| {
        (1..=nodes.len()).all(|count| {
            let active = &nodes[..count];
            lab.holdfast("undrain", active[count - 1], &[]);
            lab.await_next_hops(count);
            elapse(WARM_UP_MS);
            let read = || {
                (
                    Instant::now(),
                    bytes.load(Relaxed),
                    Vec::from_iter(active.iter().map(|node| Usage::read(&lab, node))),
                )
            };
            let (start, bytes_before, before) = read();
            elapse(args.seconds * 1000);
            let (end, bytes_after, after) = read();
            let growth = |of: fn(&Usage) -> u64| {
                Vec::from_iter(
                    before
                        .iter()
                        .zip(&after)
                        .map(|(before, after)| (of(after) - of(before)) as f64),
                )
            };
            let seconds = (end - start).as_secs_f64();
            let load = |of| {
                Vec::from_iter(growth(of).iter().map(|ns| format!("{:.1} %", ns / seconds / 1e7)))
                    .join(", ")
            };
            let rate = (bytes_after - bytes_before) as f64 * 8.0 / seconds / 1e6;
            let offloaded = growth(|usage| usage.offloaded);
            println!(
                "| {count} | {rate:.0} Mbit/s | {:.2} | {} | {} | {:.2} % | {:.0}/s |",
                rate / *baseline.get_or_insert(rate),
                load(|usage| usage.process_ns),
                load(|usage| usage.bpf_ns),
                100.0 * growth(|usage| usage.passed_in)[0]
                    / offloaded[1..].iter().sum::<f64>().max(1.0),
                growth(|usage| usage.samples_in)[0] / seconds,
            );
            lab.primary() == primary && offloaded.iter().all(|packets| *packets > 0.0)
        })
    })
}
