//! Opens the device that the command line names, and reports its error counters.

use crate::nic;
use anyhow::Context;
use dpdk::Port;
use engine::wire::ethernet::Mac;
use worker::DpdkNic;

use super::backoff::IdleBackoff;
use crate::cli::load::BackendArgs;

/// An open card and its description.
pub(super) struct OpenedDevice {
    pub nic: DpdkNic,
    pub backoff: IdleBackoff,
    /// The profile's name.
    pub name: String,
    /// For messages.
    pub description: String,
    pub device: Device,
}

/// The device itself.
pub(super) struct Device(Port);

/// Starts EAL in this thread, pins the thread and opens the device.
pub(super) fn open(args: &BackendArgs) -> anyhow::Result<OpenedDevice> {
    let name = args.profile.as_deref().context("--profile is missing")?;
    let prefix = format!("holdfast-perf-{}", std::process::id());
    let request = nic::Request {
        device: args.device.as_deref().context("--device is missing")?,
        profile: name,
        profile_file: args.profile_file.as_deref(),
        mtu: args.mtu,
        core: args.core,
        file_prefix: args.file_prefix.as_deref().unwrap_or(&prefix),
        memory_mib: args.eal_memory_mib,
    };
    let nic::Nic { port, queues, pool, profile } = nic::Nic::open(&request)?;
    let nic = DpdkNic::new(&port, Mac(port.mac()?), Some(queues), pool);
    Ok(OpenedDevice {
        nic,
        backoff: IdleBackoff::new(profile.idle),
        name: name.to_owned(),
        description: request.describe(),
        device: Device(port),
    })
}

impl Device {
    /// The device's error counters, as remarks.
    pub fn warnings(&self) -> Vec<String> {
        let Ok(stats) = self.0.stats() else { return Vec::new() };
        let counts = [
            (stats.rx_missed, "frames were missed by the device: its receive queue was full"),
            (stats.rx_no_mbuf, "frames were missed for want of a free mbuf (`mempool.mbufs`)"),
            (stats.rx_errors, "frames came in with an error, says the device"),
            (stats.tx_errors, "frames could not be sent, says the device"),
        ];
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        counts.map(|(count, description)| format!("{count} {description}")).collect()
    }
}
