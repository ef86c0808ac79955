//! Measures the cost of the hot path. Nodes run on in-memory NICs and are loaded by simulated clients, whose own work
//! is not measured.
//!
//! A [`Node`] is a single shard, a worker, or a worker with its backup. [`Clients`] generate one [`Workload`], and a
//! [`Meter`] times the node's iterations. `log` measures the replication log in isolation. The measured code runs in
//! functions named `counted_…`, which are never inlined so that a profiler can find them by name.
//!
//! `main` prints timings in nanoseconds, and `scripts/counts` counts
//! instructions.

mod backend;
mod clients;
mod log;
mod nic;
mod node;
mod rss;
mod takeover;

pub use backend::WithBackends;
pub use clients::{Clients, Workload};
pub use log::Log;
pub use nic::PoolFrame;
pub use node::{BenchCluster, Engine, MAX_WORKERS, Node, Size};
pub use takeover::Takeover;

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use contract::KeyRing;
use engine::addr::{Addr, Endpoint};
use engine::settings::{
    PoolMode, PoolSettings, ReplaySettings, ServiceKind, ServiceSettings, SettingsBuilder,
};
use engine::wire::ethernet::Mac;
use replication::Protection;

const LAN_MTU: u16 = 1500;
const LINK_MTU: u16 = 9000;
const VMAC: Mac = Mac([2, 0x48, 0x46, 0, 0, 0x64]);
const VIP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);
const ECHO_PORT: u16 = 7;
const DISCARD_PORT: u16 = 9;
const HTTP_PORT: u16 = 80;
/// The contents of `/small.txt`.
const SMALL_FILE: &[u8] = &[b'x'; 100];
const RELAY_PORT: u16 = 443;
/// The port of the service that forwards connections to the backend.
const FORWARD_PORT: u16 = 444;
/// The port of the service that relays connections to the backend with replay.
const REPLAY_PORT: u16 = 445;
/// The port of the service that always sends SYN cookies, so that its clients are bound late.
const LATE_BOUND_PORT: u16 = 446;
/// The address of the backend.
const BACKEND: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 250);
const BACKEND_PORT: u16 = 8443;
/// The simulated duration of one iteration in microseconds, so that timers fire realistically.
const ITERATION_US: u64 = 10;

/// Returns the default protection of the log, which is authenticated encryption.
#[must_use]
pub fn sealed() -> Protection {
    Protection::Sealed(KeyRing::single("bench", b"secret"))
}

/// Returns a shard configuration with capacity for `connections` in total across `shards`.
fn shard_config(connections: u32, shards: u16) -> SettingsBuilder {
    // Leave headroom, because flows are not spread evenly and relayed connections have two legs.
    let per_shard = connections.div_ceil(shards.into()) * 3 + 64;
    let default = SettingsBuilder::default();
    let http = ServiceKind::Http { root: "www".to_owned(), directory_index: false };
    default.clone().with(|it| {
        it.vips = vec![Addr::from(VIP)];
        it.shards = shards;
        it.max_connections = per_shard;
        // Each connection may have a response in flight.
        it.pool_blocks = default.pool_blocks.max(2 * per_shard);
        it.tx_segments = default.tx_segments.max(2 * per_shard);
        it.services = vec![
            ServiceSettings::new("echo", ECHO_PORT, ServiceKind::Echo),
            ServiceSettings::new("discard", DISCARD_PORT, ServiceKind::Discard),
            ServiceSettings::new("http", HTTP_PORT, http),
            ServiceSettings::new("relay", RELAY_PORT, ServiceKind::Relay { pool: 0 }),
            ServiceSettings::new("forward", FORWARD_PORT, ServiceKind::Relay { pool: 1 }),
            ServiceSettings::new("replay", REPLAY_PORT, ServiceKind::Relay { pool: 2 }),
            ServiceSettings::new("late", LATE_BOUND_PORT, ServiceKind::Relay { pool: 1 })
                .with(|it| it.cookies_above = 0),
        ];
        it.pools = vec![
            PoolSettings::new("servers", &[Endpoint::new(BACKEND, BACKEND_PORT)]),
            PoolSettings::new("forward", &[Endpoint::new(BACKEND, BACKEND_PORT + 1)])
                .with(|it| it.mode = PoolMode::Forward),
            PoolSettings::new("replay", &[Endpoint::new(BACKEND, BACKEND_PORT + 2)])
                .with(|it| it.mode = PoolMode::Replay(ReplaySettings::default())),
        ];
    })
}

/// An iteration that takes longer than this multiple of the median is assumed to have been preempted.
const OUTLIER_FACTOR: u32 = 10;

/// Records the duration of each measured iteration.
#[derive(Clone, Debug, Default)]
pub struct Meter {
    enabled: bool,
    node: Vec<Duration>,
    backup: Vec<Duration>,
}

impl Meter {
    /// Returns an enabled meter. The default meter is disabled.
    #[must_use]
    pub fn running() -> Meter {
        Meter { enabled: true, ..Meter::default() }
    }

    /// Returns the number of node iterations recorded so far.
    #[must_use]
    pub fn iterations(&self) -> usize {
        self.node.len()
    }

    /// Returns the total time of the node's iterations, corrected for preemption.
    #[must_use]
    pub fn node_time(&self) -> Duration {
        total_without_outliers(&self.node)
    }

    /// Returns the total time of the backup's iterations, corrected for preemption.
    #[must_use]
    pub fn backup_time(&self) -> Duration {
        total_without_outliers(&self.backup)
    }

    fn node<R>(&mut self, measured: impl FnOnce() -> R) -> R {
        timed(measured, &mut self.node)
    }

    fn backup<R>(&mut self, measured: impl FnOnce() -> R) -> R {
        timed(measured, &mut self.backup)
    }
}

fn timed<R>(run: impl FnOnce() -> R, iterations: &mut Vec<Duration>) -> R {
    let start = Instant::now();
    let result = run();
    iterations.push(start.elapsed());
    result
}

fn total_without_outliers(iterations: &[Duration]) -> Duration {
    let mut sorted = iterations.to_vec();
    sorted.sort_unstable();
    let Some(median) = sorted.get(sorted.len() / 2) else { return Duration::ZERO };
    let bound = *median * OUTLIER_FACTOR;
    let kept: Vec<Duration> =
        sorted.into_iter().take_while(|duration| *duration <= bound).collect();
    kept.iter().sum::<Duration>().mul_f64(iterations.len() as f64 / kept.len().max(1) as f64)
}
