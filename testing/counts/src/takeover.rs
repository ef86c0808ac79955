//! Takeover benchmark. Promotes a backup with many connections, most of them idle, and times each poll loop iteration
//! until every connection has been kicked.

use std::time::{Duration, Instant};

use crate::Meter;
use crate::clients::{Clients, Workload};
use crate::nic::PoolFrame;
use crate::node::{BenchCluster, Node};

/// How long the inactive connections have been idle at the takeover, in simulated microseconds.
const IDLE_US: u64 = 2_000_000;
/// Number of consecutive iterations without a kick that ends the measurement.
const QUIET_LOOPS: u32 = 10_000;

/// Takeover measurements, starting at the iteration in which the backup is promoted.
#[derive(Clone, Copy, Debug, Default)]
pub struct Takeover {
    /// Number of connections kicked.
    pub kicked: u32,
    /// Poll loop time until the first kick was passed to the NIC.
    pub first: Duration,
    /// Poll loop time until the last kick of an active connection.
    pub last_active: Duration,
    /// Poll loop time until the last kick of any connection.
    pub last: Duration,
    /// Number of iterations until the last kick.
    pub loops: u32,
    /// Duration of the longest of those iterations.
    pub longest: Duration,
    /// Number of idle connections that were kicked before the last active one.
    pub overtaken_by: u32,
}

impl Takeover {
    /// Opens connections to a pair, pauses, exchanges data on `active` of them, and then kills the primary.
    ///
    /// # Panics
    /// Panics if a connection is not kicked, or is kicked twice.
    #[must_use]
    pub fn run(connections: u32, active: u32, shards: u16) -> Takeover {
        let mut pair = BenchCluster::pair(connections, shards);
        let mut clients = Clients::new(Workload::Rpc, connections, &mut pair);
        // Advance the round robin so that the active connections come from the middle of the list.
        clients.run((connections / 2).into(), &mut pair, &mut Meter::default());
        clients.quiesce(&mut pair);
        pair.pause(IDLE_US);
        let since_us = pair.now_us();
        clients.run(active.into(), &mut pair, &mut Meter::default());
        clients.drain(&mut pair);
        let mut seen = KickTracker::new(clients, since_us);
        pair.kill_primary();
        let mut takeover = Takeover::default();
        let mut output: Vec<PoolFrame> = Vec::new();
        let (mut loops, mut spent) = (Vec::new(), Duration::ZERO);
        let mut quiet = 0;
        while quiet < QUIET_LOOPS {
            let start = Instant::now();
            pair.backup_loop();
            let elapsed = start.elapsed();
            spent += elapsed;
            loops.push(elapsed);
            pair.take_from_backup(&mut output);
            quiet += 1;
            for frame in output.drain(..) {
                if seen.record(&frame, &mut takeover, spent) {
                    quiet = 0;
                    takeover.loops = loops.len() as u32;
                }
            }
        }
        assert_eq!(takeover.kicked, connections, "not every connection was kicked");
        loops.truncate(takeover.loops as usize);
        takeover.longest = loops.iter().copied().max().unwrap_or_default();
        takeover
    }
}

/// Tracks which connections have been kicked.
struct KickTracker {
    clients: Clients,
    since_us: u64,
    kicked: Vec<bool>,
    idle: u32,
}

impl KickTracker {
    fn new(clients: Clients, since_us: u64) -> KickTracker {
        let kicked = vec![false; clients.len()];
        KickTracker { clients, since_us, kicked, idle: 0 }
    }

    /// Records a frame. Returns whether it was a kick.
    fn record(&mut self, frame: &PoolFrame, takeover: &mut Takeover, spent: Duration) -> bool {
        let Some((index, active_us)) = self.clients.activity(frame) else { return false };
        assert!(!std::mem::replace(&mut self.kicked[index], true), "connection kicked twice");
        if takeover.kicked == 0 {
            takeover.first = spent;
        }
        takeover.kicked += 1;
        takeover.last = spent;
        if active_us > self.since_us {
            takeover.last_active = spent;
            takeover.overtaken_by = self.idle;
        } else {
            self.idle += 1;
        }
        true
    }
}
