//! Measures the cost of the production poll loop on in-memory NICs, in nanoseconds per unit of work. The clients' own
//! work is not counted.
//!
//!     cargo run --release -p counts                              # the overview
//!     cargo run --release -p counts -- --work rpc --node solo --connections 100000
//!
//!     cargo run --release -p counts -- --work takeover --connections 100000 --active 1000
//!
//! - `--work` is rpc, relay, relay-bulk, forward, forward-connect, late-bound, late-bound-connect, http, relay-http,
//!   replay, upload, ack, connect, or takeover (by the backup of a pair).
//! - `--node` is engine (a single shard), solo, pair, or log (only the replication log; ignores `--work`).
//! - `--connections`, `--shards`, `--workers` and `--units` (the total) set the size of the run.
//! - `--encryption none` disables encryption of the log.
//! - `--capture none` enables a packet capture whose filter matches no packets.

use std::process::ExitCode;
use std::time::Duration;

use counts::{
    BenchCluster, Clients, Engine, Log, MAX_WORKERS, Meter, Node, Size, Takeover, WithBackends,
    Workload,
};
use replication::Protection;

/// The maximum number of timing windows in a run. The best and the median window are printed.
const MAX_WINDOWS: u64 = 50;
/// The minimum number of units per window.
const WINDOW_UNITS: u64 = 1000;

/// The component to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// One shard.
    Engine,
    /// A worker.
    Solo,
    /// A worker with its backup.
    Pair,
    /// Only the replication log.
    Log,
    /// A backup that takes over.
    Takeover,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    work: Workload,
    kind: Kind,
    connections: u32,
    shards: u16,
    workers: u16,
    units: u64,
    /// The number of connections that are active when the primary fails.
    active: u32,
    /// Whether the log is encrypted.
    encrypted: bool,
    /// Whether a packet capture that matches no packets is running.
    captures: bool,
}

const RPC: Case = Case {
    work: Workload::Rpc,
    kind: Kind::Solo,
    connections: 64,
    shards: 4,
    workers: 1,
    units: 2_000_000,
    active: 1000,
    encrypted: true,
    captures: false,
};

fn main() -> ExitCode {
    match parse(std::env::args().skip(1)) {
        Ok(Some(case)) => run(case),
        Ok(None) => overview(),
        Err(message) => {
            eprintln!("{message}");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

fn overview() {
    for kind in [Kind::Solo, Kind::Pair] {
        for connections in [64, 100_000] {
            run(Case { kind, connections, ..RPC });
        }
    }
}

fn run(case: Case) {
    let Case { connections, shards, workers, .. } = case;
    let protection = if case.encrypted { counts::sealed() } else { Protection::Checksum };
    match case.kind {
        Kind::Engine => drop(serve(case, Engine::new(connections))),
        Kind::Solo | Kind::Pair => {
            let log = Some(&protection).filter(|_| case.kind == Kind::Pair);
            let node = BenchCluster::new(Size { connections, shards, workers }, log);
            let mut node = serve(case, if case.captures { node.capturing() } else { node });
            println!("{:.2} % of the frames were handed off", node.handed_off_percent());
        }
        Kind::Log => {
            let mut log = Log::new(&protection);
            measure("record", case.units, |units, meter| log.run(units, meter));
        }
        Kind::Takeover => take_over(case),
    }
}

fn take_over(case: Case) {
    let Case { connections, shards, active, .. } = case;
    let active = active.min(connections);
    let takeover = Takeover::run(connections, active, shards);
    let each = takeover.last.as_secs_f64() * 1e9 / f64::from(takeover.kicked.max(1));
    println!("takeover of {connections} connections, {active} of them active, {shards} shards:");
    println!(
        "  first kick at {:.1?}, last active connection at {:.1?} (after {} idle ones), last kick at {:.1?}",
        takeover.first, takeover.last_active, takeover.overtaken_by, takeover.last
    );
    println!(
        "  {each:.1} ns per kick; {} iterations, longest {:.1?}",
        takeover.loops, takeover.longest
    );
}

fn serve<N: Node>(case: Case, node: N) -> N {
    let mut with_backends = WithBackends::new(node);
    let node = &mut with_backends;
    let Case { work, kind, connections, .. } = case;
    let mut clients = Clients::new(work, connections, node);
    clients.run(connections.into(), node, &mut Meter::default());
    let (work, kind) = (format!("{work:?}").to_lowercase(), format!("{kind:?}").to_lowercase());
    let name = format!("{work:8} {kind:7} {connections:7} connections");
    measure(&name, case.units, |units, meter| clients.run(units, node, meter));
    with_backends.into_inner()
}

/// Runs a warm-up, then times `units` units in several windows and prints the result.
fn measure(name: &str, units: u64, mut run: impl FnMut(u64, &mut Meter) -> u64) {
    run(units / 10, &mut Meter::default());
    let count = (units / WINDOW_UNITS).clamp(1, MAX_WINDOWS);
    let mut windows = Vec::new();
    let (mut done, mut iterations) = (0, 0);
    for _ in 0..count {
        let mut meter = Meter::running();
        let in_window = run(units.div_ceil(count), &mut meter);
        done += in_window;
        iterations += meter.iterations();
        let per_unit = |time: Duration| time.as_secs_f64() * 1e9 / in_window as f64;
        windows.push((per_unit(meter.node_time()), per_unit(meter.backup_time())));
    }
    windows.sort_by(|a, b| a.0.total_cmp(&b.0));
    let ((best, _), (median, backup)) = (windows[0], windows[windows.len() / 2]);
    let per_iteration = done as f64 / iterations as f64;
    print!(
        "{name}  {median:8.1} ns each (best {best:.1}), {per_iteration:.1} per iteration, {done} units"
    );
    println!("{}", if backup > 0.0 { format!(", backup {backup:.1} ns") } else { String::new() });
}

/// Parses the arguments into one case. Returns `None` if there are none, which selects the overview.
fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Option<Case>, String> {
    let mut case = RPC;
    let mut given = false;
    while let Some(name) = arguments.next() {
        // Cargo passes this flag to every benchmark.
        if name == "--bench" {
            continue;
        }
        given = true;
        let value = arguments.next().ok_or(format!("missing value for {name}"))?;
        let number = || {
            value.parse::<u32>().map_err(|_| format!("invalid {name} {value}: expected a number"))
        };
        match (name.as_str(), value.as_str()) {
            ("--work", "rpc") => case.work = Workload::Rpc,
            ("--work", "http") => case.work = Workload::Http,
            ("--work", "relay") => case.work = Workload::Relay,
            ("--work", "relay-bulk") => case.work = Workload::RelayBulk,
            ("--work", "relay-http") => case.work = Workload::RelayHttp,
            ("--work", "replay") => case.work = Workload::Replay,
            ("--work", "forward") => case.work = Workload::Forward,
            ("--work", "forward-connect") => case.work = Workload::ForwardConnect,
            ("--work", "late-bound") => case.work = Workload::LateBound,
            ("--work", "late-bound-connect") => case.work = Workload::LateBoundConnect,
            ("--work", "upload") => case.work = Workload::Upload,
            ("--work", "ack") => case.work = Workload::Ack,
            ("--work", "takeover") => case.kind = Kind::Takeover,
            ("--work", "connect") => case.work = Workload::Connect,
            ("--node", "engine") => case.kind = Kind::Engine,
            ("--node", "solo") => case.kind = Kind::Solo,
            ("--node", "pair") => case.kind = Kind::Pair,
            ("--node", "log") => case.kind = Kind::Log,
            ("--encryption", "aes-256-gcm") => case.encrypted = true,
            ("--encryption", "none") => case.encrypted = false,
            ("--capture", "none") => case.captures = true,
            ("--connections", _) => case.connections = number()?,
            ("--active", _) => case.active = number()?,
            ("--units", _) => case.units = number()?.into(),
            ("--workers", _) => {
                let workers = value.parse().ok().filter(|it| (1..=MAX_WORKERS).contains(it));
                case.workers =
                    workers.ok_or(format!("invalid {name}: expected 1 to {MAX_WORKERS}"))?;
            }
            ("--shards", _) => {
                case.shards = u16::try_from(number()?)
                    .map_err(|_| format!("invalid {name}: expected at most 65535"))?;
            }
            _ => {
                return Err(format!(
                    "unknown option {name} {value}: see the usage in testing/counts/src/main.rs"
                ));
            }
        }
    }
    Ok(given.then_some(case))
}
