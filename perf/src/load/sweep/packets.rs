//! The run of `sweep --packets`, which floods forwarded connections with the smallest possible packets.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use dpdk::ThreadRegistration;
use serde_json::json;

use crate::backend::Backend;
use crate::bare::{DATA, Hosts, PORTS};
use crate::cli::sweep::SweepArgs;
use crate::load::driver::{Gate, unix_us};
use crate::result::{Connections, GeneratorLoad, RunResult};
use crate::system::{CpuTimes, pin};

/// The endpoints of the run.
#[derive(Debug, Clone, Copy)]
pub struct Packets {
    service: SocketAddrV4,
    client: Ipv4Addr,
}

#[derive(Debug, Default)]
struct Totals {
    elapsed: Duration,
    busy: Duration,
    longest_poll: Duration,
    received: u64,
}

impl Packets {
    /// Returns `None` if the sweep has no such run.
    pub fn new(args: &SweepArgs) -> anyhow::Result<Option<Packets>> {
        let Some(port) = args.packets else { return Ok(None) };
        let own = args.backend.address.map(|network| network.address);
        let (IpAddr::V4(vip), Some(IpAddr::V4(client))) = (args.target.ip(), own) else {
            bail!("invalid --packets: requires IPv4");
        };
        // Only the first thread's queue is polled, and a memif has no other.
        let has_one_queue = args.backend.threads == 1
            || args.backend.profile.as_deref().is_some_and(|name| name.ends_with("memif"));
        ensure!(has_one_queue, "invalid --packets: requires a single thread, or the profile memif");
        ensure!(
            args.connections <= PORTS,
            "invalid --packets: requires at most {PORTS} connections"
        );
        Ok(Some(Packets { service: SocketAddrV4::new(vip, port), client }))
    }

    /// `at_gate` is called just before and just after the measurement.
    pub fn measure(
        self,
        backend: &mut Backend,
        args: &SweepArgs,
        label: String,
        interrupted: &AtomicBool,
        mut at_gate: impl FnMut(Gate) + Send,
    ) -> anyhow::Result<RunResult> {
        let Backend::Dpdk(device) = backend else { bail!("invalid --packets: requires --device") };
        let (eal, nic, pool) = device.bare().context("the device was lost in an earlier run")?;
        let flood = || -> anyhow::Result<_> {
            let _registration = ThreadRegistration::new(eal);
            let mut hosts = Hosts::new(nic, pool, self.service, self.client)?;
            hosts.open(args.connections)?;
            at_gate(Gate::Start);
            args.backend.core.map(pin).transpose()?;

            let (started_unix_us, cpu_times) = (unix_us(), CpuTimes::read());
            let totals = flood(&mut hosts, args.duration, interrupted);
            let machine_busy = cpu_times.and_then(CpuTimes::busy_since);
            at_gate(Gate::End);
            hosts.reset()?;
            Ok((started_unix_us, totals, machine_busy))
        };
        // A separate thread keeps --core from pinning the threads of later runs.
        let flooded = thread::scope(|scope| scope.spawn(flood).join());
        let (started_unix_us, totals, machine_busy) =
            flooded.map_err(|_| anyhow!("the workload thread panicked"))??;

        let profile = args.backend.profile.as_deref().unwrap_or_default();
        let parameters = json!({ "target": self.service, "connections": args.connections });
        let count = u64::from(args.connections);
        let rate = totals.received as f64 / totals.elapsed.as_secs_f64().max(1e-9);
        Ok(RunResult {
            started_unix_us,
            duration_us: totals.elapsed.as_micros() as u64,
            connections: Connections {
                asked: count,
                opened: count,
                alive: count,
                resets: 0,
                errors: 0,
            },
            requests: totals.received,
            bytes_up: totals.received * DATA.len() as u64,
            requests_per_second: rate,
            throughput_bps: rate * 8.0 * DATA.len() as f64,
            generator: Some(GeneratorLoad {
                threads: 1,
                busy_ns: totals.busy.as_nanos() as u64,
                late_ns: totals.longest_poll.as_nanos() as u64,
                machine_busy,
            }),
            ..RunResult::new(label, "packets", profile, parameters)?
        })
    }
}

fn flood(hosts: &mut Hosts<'_>, duration: Duration, interrupted: &AtomicBool) -> Totals {
    let (start, mut totals) = (Instant::now(), Totals::default());
    while totals.elapsed < duration && !interrupted.load(Ordering::Relaxed) {
        let moved = hosts.flood();
        let poll = start.elapsed().saturating_sub(totals.elapsed);

        totals.elapsed += poll;
        totals.longest_poll = totals.longest_poll.max(poll);
        totals.received += moved.received as u64;
        if moved.sent + moved.received > 0 {
            totals.busy += poll;
        }
    }
    totals
}
