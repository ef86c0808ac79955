//! Opens the device that the command line names, and reports its error counters.

use crate::card;
use anyhow::Context;
use dpdk::Port;
use engine::wire::ethernet::Mac;
use worker::DpdkNic;

use super::rest::Rest;
use crate::cli::load::BackendArgs;

/// An open card and its description.
pub(super) struct Opened {
    pub nic: DpdkNic,
    pub rest: Rest,
    /// The profile's name.
    pub name: String,
    /// For messages.
    pub description: String,
    pub card: Card,
}

/// The device itself.
pub(super) struct Card(Port);

/// Starts EAL in this thread, pins the thread and opens the device.
pub(super) fn open(args: &BackendArgs) -> anyhow::Result<Opened> {
    let name = args.profile.as_deref().context("--profile is missing")?;
    let prefix = format!("holdfast-perf-{}", std::process::id());
    let request = card::Request {
        device: args.device.as_deref().context("--device is missing")?,
        profile: name,
        profile_file: args.profile_file.as_deref(),
        mtu: args.mtu,
        core: args.core,
        file_prefix: args.file_prefix.as_deref().unwrap_or(&prefix),
        memory_mib: args.eal_memory_mib,
    };
    let card::Card { port, queues, pool, profile } = card::Card::open(&request)?;
    let nic = DpdkNic::new(&port, Mac(port.mac()?), Some(queues), pool);
    Ok(Opened {
        nic,
        rest: Rest::new(profile.idle),
        name: name.to_owned(),
        description: request.describe(),
        card: Card(port),
    })
}

impl Card {
    /// The device's error counters, as remarks.
    pub fn remarks(&self) -> Vec<String> {
        let Ok(stats) = self.0.stats() else { return Vec::new() };
        let counted = [
            (stats.rx_missed, "frames were missed by the device: its receive queue was full"),
            (stats.rx_no_mbuf, "frames were missed for want of a free mbuf (`mempool.mbufs`)"),
            (stats.rx_errors, "frames came in with an error, says the device"),
            (stats.tx_errors, "frames could not be sent, says the device"),
        ];
        let counted = counted.into_iter().filter(|(count, _)| *count > 0);
        counted.map(|(count, what)| format!("{count} {what}")).collect()
    }
}
