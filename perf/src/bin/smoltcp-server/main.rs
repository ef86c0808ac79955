//! `smoltcp-server`: the baseline for a TCP in user space. It offers a node's services with
//! smoltcp's TCP, on the same port and core as a node.
//!
//! smoltcp scans all its sockets for each packet, and again to send. So `--sockets` should equal
//! the number of connections.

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

/// Largest IP packet in bytes.
const MTU: u16 = 1500;

/// Echo (port 7), discard (9) and an endless stream (19) with smoltcp's TCP on one core, over DPDK:
/// what a node is measured against.
///
/// It never sleeps, and runs until it is killed.
#[derive(Debug, Parser)]
#[command(name = "smoltcp-server", version)]
struct Args {
    /// The device: a socket as `role=server,socket=PATH`, an interface, ...
    #[arg(long, value_name = "DEVICE")]
    device: String,
    /// What kind of device
    #[arg(long, value_name = "NAME", default_value = "memif")]
    profile: String,
    /// Address to serve
    #[arg(long, value_name = "IP")]
    address: Ipv4Addr,
    /// Connections to the echo at a time; more are refused
    #[arg(long, value_name = "COUNT", default_value_t = 64,
          value_parser = clap::value_parser!(u32).range(1..=65_536))]
    sockets: u32,
    /// Processor to run on
    #[arg(long, value_name = "N")]
    core: Option<u16>,
    /// Keeps this process' DPDK apart from others' on this host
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
    let mac = nic.port.mac().context("the device has no address")?;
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
