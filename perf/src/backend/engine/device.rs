//! Opens the device given on the command line and reports its error counters.

use crate::nic;
use anyhow::Context;
use dpdk::Port;
use engine::wire::ethernet::Mac;
use worker::DpdkNic;

use super::backoff::IdleBackoff;
use crate::cli::load::BackendArgs;

/// An open NIC and its description.
pub(super) struct OpenedDevice {
    pub nic: DpdkNic,
    pub backoff: IdleBackoff,
    /// Name of the hardware profile.
    pub name: String,
    /// Description of the device for use in messages.
    pub description: String,
    pub device: Device,
}

/// The DPDK port, retained to read its error counters.
pub(super) struct Device(Port);

/// Initializes the EAL on the calling thread, pins the thread, and opens the device.
pub(super) fn open(args: &BackendArgs) -> anyhow::Result<OpenedDevice> {
    let name = args.profile.as_deref().context("missing required option --profile")?;
    let prefix = format!("holdfast-perf-{}", std::process::id());
    let request = nic::Request {
        device: args.device.as_deref().context("missing required option --device")?,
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
    /// Returns a warning for each nonzero error counter of the device.
    pub fn warnings(&self) -> Vec<String> {
        let Ok(stats) = self.0.stats() else { return Vec::new() };
        let counts = [
            (stats.rx_missed, "frames dropped by the device: receive queue full"),
            (stats.rx_no_mbuf, "frames dropped by the device: no free mbuf (see `mempool.mbufs`)"),
            (stats.rx_errors, "receive errors reported by the device"),
            (stats.tx_errors, "transmit errors reported by the device"),
        ];
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        counts.map(|(count, description)| format!("{count} {description}")).collect()
    }
}
