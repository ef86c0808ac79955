//! `forward-rate`: measures how many packets or connections a node forwards per second, with [`perf::bare`].

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Parser;
use perf::bare::{CLIENTS, Hosts};
use perf::nic::{Nic, Request};

const WARM_UP: Duration = Duration::from_millis(300);

/// Measures a node's forwarding rate by emulating both the clients and the backends.
#[derive(Debug, Parser)]
#[command(name = "forward-rate", version)]
struct Args {
    /// Device to use, such as role=client,socket=PATH
    #[arg(long)]
    device: String,
    /// File that overrides individual keys of the memif profile
    #[arg(long)]
    profile_file: Option<PathBuf>,
    /// CPU core to run on
    #[arg(long)]
    core: Option<u16>,
    /// Address of the service
    #[arg(long)]
    vip: Ipv4Addr,
    /// Port of the service
    #[arg(long)]
    port: u16,
    /// First of four consecutive client addresses
    #[arg(long)]
    client: Ipv4Addr,
    /// Number of concurrent connections
    #[arg(long, default_value_t = 64, value_parser = 1..=i64::from(CLIENTS))]
    connections: i64,
    /// Count connections instead of packets, with one request and one response per connection
    #[arg(long)]
    crr: bool,
    /// Duration of the measurement, in seconds
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let mut nic = Nic::open(&Request {
        device: &args.device,
        profile: "memif",
        profile_file: args.profile_file.as_deref(),
        bridge: None,
        mtu: 1500,
        threads: 1,
        file_prefix: "hf-bench-forward",
        memory_mib: None,
    })?;
    if let Some(core) = args.core {
        perf::pin(core)?;
    }

    let service = SocketAddrV4::new(args.vip, args.port);
    let mut hosts = Hosts::new(&mut nic.shares[0], nic.pool, service, args.client)?;
    let connections = args.connections as u32;
    if args.crr {
        measure(args.seconds, "connections/s", || hosts.cycle(connections).into());
        return hosts.finish_cycles();
    }
    hosts.open(connections)?;
    measure(args.seconds, "packets/s", || hosts.flood().received as u64);
    Ok(())
}

/// Runs `poll` repeatedly, and prints the rate and the total of the counts that it returns.
fn measure(seconds: f64, unit: &str, mut poll: impl FnMut() -> u64) {
    let [warm_up, counted] = [WARM_UP.as_secs_f64(), seconds].map(|seconds| {
        let (start, mut count) = (Instant::now(), 0);
        while start.elapsed().as_secs_f64() < seconds {
            count += (0..16).map(|_| poll()).sum::<u64>();
        }
        count
    });
    let (value, requests) = (counted as f64 / seconds, warm_up + counted);
    println!("{}", serde_json::json!({ "value": value, "unit": unit, "requests": requests }));
}
