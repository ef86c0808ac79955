//! Opens the device given on the command line, creates a generator for each thread, and reports the error counters.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use dpdk::{Eal, Mempool, Port};
use worker::{DpdkNic, Nic as _};

use super::backoff::IdleBackoff;
use super::sharing::Sharing;
use super::{Engine, HOP_TIMEOUT, Plan, Unreachable};
use crate::cli::load::BackendArgs;
use crate::nic::{Nic, Request};

const ERRORS: [&str; 4] = [
    "frames dropped by the device: receive queue full",
    "frames dropped by the device: no free mbuf (see `mempool.mbufs`)",
    "receive errors reported by the device",
    "transmit errors reported by the device",
];
/// The time for which one thread's queue is polled before the next, while the next hop is resolved.
const RESOLVE_SLICE: Duration = Duration::from_millis(50);

/// An open device.
#[derive(Debug)]
pub struct Device {
    /// One generator per thread. A run takes them, and puts them back.
    pub generators: Vec<Engine>,
    pub eal: Eal,
    port: Port,
    pool: Mempool,
    /// The counts of [`ERRORS`] that have been reported.
    reported: [u64; ERRORS.len()],
}

impl Device {
    /// Opens the device and resolves the next hop to `target`, for a load of up to `connections` connections.
    ///
    /// # Errors
    /// Returns an error if the arguments are invalid, the machine lacks a required resource, or the target is
    /// [`Unreachable`] (see [`anyhow::Error::downcast_ref`]).
    pub fn open(
        args: &BackendArgs,
        target: SocketAddr,
        connections: u32,
    ) -> anyhow::Result<Device> {
        let plan = Plan::new(args, target, connections)?;
        let name = args.profile.as_deref().context("missing required option --profile")?;
        let prefix = format!("holdfast-perf-{}", std::process::id());
        let request = Request {
            device: args.device.as_deref().context("missing required option --device")?,
            profile: name,
            profile_file: args.profile_file.as_deref(),
            bridge: args.bridge.as_deref(),
            mtu: args.mtu,
            threads: args.threads,
            file_prefix: args.file_prefix.as_deref().unwrap_or(&prefix),
            memory_mib: args.eal_memory_mib,
        };
        let Nic { eal, port, shares, steering, pool, profile } = Nic::open(&request)?;

        let queues = shares.iter().filter(|share| share.has_queues()).count();
        let mut sharings = Sharing::among(steering, queues).into_iter();
        let generator =
            |nic| plan.generator(nic, sharings.next(), IdleBackoff::new(profile.idle), name);
        let mut generators: Vec<Engine> = shares.into_iter().map(generator).collect();

        let mut is_resolved = || {
            let unresolved = generators.iter_mut().map(|one| !one.resolve_next_hop(RESOLVE_SLICE));
            unresolved.filter(|is_unresolved| *is_unresolved).count() == 0
        };
        let start = Instant::now();
        while !is_resolved() {
            let (hop, device) = (plan.neighbor.hop(), request.describe());
            ensure!(
                start.elapsed() < HOP_TIMEOUT,
                Unreachable { hop, target: target.ip(), device }
            );
        }
        Ok(Device { generators, eal, port, pool, reported: [0; ERRORS.len()] })
    }

    /// Returns what a workload needs in order to send its own frames on the first thread's queues.
    pub fn bare(&mut self) -> Option<(&Eal, &mut DpdkNic, Mempool)> {
        Some((&self.eal, self.generators.first_mut()?.nic(), self.pool))
    }

    /// Returns a warning for each error counter of the device that has advanced since the last call.
    pub fn take_warnings(&mut self) -> Vec<String> {
        let Ok(stats) = self.port.stats() else { return Vec::new() };
        let counts = [stats.rx_missed, stats.rx_no_mbuf, stats.rx_errors, stats.tx_errors];
        super::new_warnings(ERRORS, counts, &mut self.reported)
    }
}
