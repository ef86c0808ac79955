//! `smoltcp-server`: the user-space TCP baseline for benchmarks. It offers a node's services using smoltcp, on the same
//! port and core as a node.
//!
//! smoltcp scans all sockets for every received packet, and again to transmit, so `--sockets` should equal the number
//! of connections.

mod link;
mod server;

use std::net::Ipv4Addr;

use anyhow::Context;
use clap::Parser;
use engine::wire::ethernet::Mac;
use link::Link;
use perf::nic::{Nic, Request};
use server::Server;
use smoltcp::time::Instant;

/// Maximum IP packet size in bytes.
const MTU: u16 = 1500;

/// Single-core smoltcp server over DPDK, used as a baseline in benchmarks. Serves echo (port 7), discard (port 9) and
/// an endless stream (port 19).
///
/// The server busy-polls and runs until it is killed.
#[derive(Debug, Parser)]
#[command(name = "smoltcp-server", version)]
struct Args {
    /// Device to use, such as an interface or a socket given as `role=server,socket=PATH`
    #[arg(long, value_name = "DEVICE")]
    device: String,
    /// Hardware profile of the device
    #[arg(long, value_name = "NAME", default_value = "memif")]
    profile: String,
    /// Address to listen on
    #[arg(long, value_name = "IP")]
    address: Ipv4Addr,
    /// Maximum number of concurrent echo connections; further connections are refused
    #[arg(long, value_name = "COUNT", default_value_t = 64,
          value_parser = clap::value_parser!(u32).range(1..=65_536))]
    sockets: u32,
    /// CPU core to run on
    #[arg(long, value_name = "N")]
    core: Option<u16>,
    /// DPDK file prefix, which separates this process from other DPDK processes on the host
    #[arg(long, value_name = "TEXT", default_value = "smoltcp-server")]
    file_prefix: String,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let nic = Nic::open(&Request {
        device: &args.device,
        profile: &args.profile,
        profile_file: None,
        mtu: MTU,
        core: args.core,
        file_prefix: &args.file_prefix,
        memory_mib: None,
    })?;
    let mac = nic.port.mac().context("cannot read the MAC address of the device")?;
    let mut link = Link::new(nic.queues, nic.pool, Mac(mac), args.address, MTU);
    let mut server = Server::new(&mut link, args.address, args.sockets)?;
    let start = std::time::Instant::now();
    loop {
        link.exchange();
        let now = i64::try_from(start.elapsed().as_micros()).unwrap_or(i64::MAX);
        server.poll_once(Instant::from_micros(now), &mut link);
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn command_line_is_consistent() {
        Args::command().debug_assert();
    }
}
