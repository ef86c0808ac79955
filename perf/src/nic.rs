//! Opens a card for one poll loop, from the command line and a hardware profile.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use dpdk::{Eal, EalConfig, LongFrames, Mempool, Port, PortConfig, PortError, QueuePair};
use hw_profiles::{Attach, Profile};

/// A memif server that takes a client does so within this time.
const MEMIF_ACCEPT_TIMEOUT: Duration = Duration::from_millis(200);
/// How long to retry a memif server.
const MEMIF_RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// Which card, and how it is used.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// An interface, a PCI address or a socket.
    pub device: &'a str,
    /// The profile's name.
    pub profile: &'a str,
    /// A file that replaces single keys of the profile.
    pub profile_file: Option<&'a Path>,
    /// Largest IP packet in bytes.
    pub mtu: u16,
    /// Processor to run on.
    pub core: Option<u16>,
    /// Keeps this process' DPDK apart from others' on this host.
    pub file_prefix: &'a str,
    /// Memory for DPDK, if not the profile's.
    pub memory_mib: Option<u32>,
}

/// An open card with one queue pair.
#[derive(Debug)]
pub struct Nic {
    pub port: Port,
    pub queues: QueuePair,
    pub pool: Mempool,
    pub profile: Profile,
}

impl Nic {
    /// Starts EAL in this thread, pins the thread and opens the card.
    ///
    /// # Errors
    /// The request is wrong, or the machine lacks a resource. The message names the fix.
    pub fn open(request: &Request<'_>) -> anyhow::Result<Nic> {
        let Request { device, profile: name, mtu, .. } = *request;
        let mut warnings = Vec::new();
        let profile = hw_profiles::load_with_warnings(name, request.profile_file, &mut warnings);
        // Print them first, since they may explain why the profile is invalid.
        for warning in warnings {
            eprintln!("warning: {warning}");
        }
        let profile = profile?;
        let unsupported_mtu = || format!("profile {name} does not carry an MTU of {mtu}");
        let config =
            PortConfig::from_profile(&profile, 0, device, 1, mtu).with_context(unsupported_mtu)?;
        let mempool = config.mempool(&profile).with_context(unsupported_mtu)?;
        let eal = start_eal(request, &profile)?;
        // After EAL, whose own threads must not end up on this core.
        if let Some(core) = request.core {
            crate::system::pin(core)?;
        }
        let open = || -> anyhow::Result<_> {
            let pool = Mempool::new(&eal, "load", &mempool)?;
            // Else the kernel's long segments would be lost.
            let gso_frames = match profile.device.is_interface() {
                true => LongFrames::new(&eal, &profile, device, 1)?,
                false => LongFrames::default(),
            };
            let port = open_port(&eal, &config, &pool, gso_frames, device.contains("role=client"))?;
            Ok((port, pool))
        };
        let (mut port, pool) = open().with_context(|| request.describe())?;
        let queues = port.take_queues().into_iter().next().context("it has no queues")?;
        Ok(Nic { port, queues, pool, profile })
    }
}

/// Opens the port, with retries for memif. A memif server refuses a new client until it notices
/// that the last one is gone, and DPDK's driver tries only once.
fn open_port(
    eal: &Eal,
    config: &PortConfig,
    pool: &Mempool,
    gso_frames: LongFrames,
    is_memif_client: bool,
) -> Result<Port, PortError> {
    let start = Instant::now();
    loop {
        let port = Port::open_with(eal, config, pool, gso_frames)?;
        let attempt_start = Instant::now();
        while is_memif_client && !port.link()?.up && attempt_start.elapsed() < MEMIF_ACCEPT_TIMEOUT
        {
            thread::sleep(Duration::from_millis(1));
        }
        if !is_memif_client || port.link()?.up || start.elapsed() > MEMIF_RETRY_TIMEOUT {
            return Ok(port);
        }
    }
}

impl Request<'_> {
    /// For messages.
    pub fn describe(&self) -> String {
        format!("--device {} (profile {})", self.device, self.profile)
    }
}

fn start_eal(request: &Request<'_>, profile: &Profile) -> anyhow::Result<Eal> {
    let pci = (profile.device.attach == Attach::Pci)
        .then(|| profile.device.template.replace("{device}", request.device));
    let pci = pci.into_iter().collect();
    let mut config = EalConfig::from_profile(&profile.eal, request.file_prefix, pci);
    config.memory_mib = request.memory_mib.unwrap_or(config.memory_mib);
    Eal::init(&config).context("DPDK did not start")
}
