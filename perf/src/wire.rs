//! `holdfast-perf wire`: passes frames between two memif devices.
//!
//! A memif has only two ends, and a pair forms only if its nodes can reach each other on the LAN. `scripts/report`
//! therefore connects their LAN ports until they are in sync, and only then attaches the generator to the primary.

use std::convert::Infallible;
use std::thread;
use std::time::Duration;

use anyhow::Context;
use arrayvec::ArrayVec;
use clap::Args;
use dpdk::{Eal, EalConfig, Mbuf, Mempool, Port, PortConfig, free_burst};
use worker::nic::BURST;

use crate::nic::open_port;

/// Only heartbeats and probes pass, so the cores are left to the nodes.
const POLL_INTERVAL: Duration = Duration::from_micros(200);

/// Arguments of `wire`.
#[derive(Debug, Args)]
pub struct WireArgs {
    /// The two devices, each as role=client,socket=PATH
    #[arg(value_name = "DEVICE", num_args = 2, required = true)]
    devices: Vec<String>,
}

/// Runs until the process is terminated.
///
/// # Errors
/// Fails if a device cannot be opened.
pub fn run(args: &WireArgs) -> anyhow::Result<Infallible> {
    let profile = hw_profiles::load("memif", None)?;
    let eal = Eal::init(&EalConfig::from_profile(&profile.eal, "holdfast-perf-wire", Vec::new()))
        .context("cannot initialize DPDK")?;

    let (mut ports, mut ends) = (Vec::new(), Vec::new());
    for (index, device) in (0..).zip(&args.devices) {
        let unsupported = "the memif profile does not support an MTU of 1500";
        let config =
            PortConfig::from_profile(&profile, index, device, 1, 1500).context(unsupported)?;
        let pool = config.mempool(&profile).context(unsupported)?;
        let pool = Mempool::new(&eal, &format!("wire{index}"), &pool)?;
        let mut port = open_port(|| Port::open(&eal, &config, &pool), true)
            .with_context(|| format!("cannot open {device}"))?;
        ends.extend(port.take_queues());
        ports.push(port);
    }

    let mut frames: ArrayVec<Mbuf, BURST> = ArrayVec::new();
    loop {
        for (from, to) in [(0, 1), (1, 0)] {
            ends[from].rx.receive(&mut frames);
            ends[to].tx.transmit(&mut frames);
            free_burst(&mut frames);
        }
        thread::sleep(POLL_INTERVAL);
    }
}
