//! Opens a NIC for a single poll loop, based on command-line options and a hardware profile.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use dpdk::{Eal, EalConfig, LongFrames, Mempool, Port, PortConfig, PortError, QueuePair};
use hw_profiles::{Attach, Profile};

/// Time within which a memif server is expected to accept a client.
const MEMIF_ACCEPT_TIMEOUT: Duration = Duration::from_millis(200);
/// Total time to keep retrying the connection to a memif server.
const MEMIF_RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// Parameters for opening a NIC.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// An interface name, a PCI address or a socket.
    pub device: &'a str,
    /// Name of the hardware profile.
    pub profile: &'a str,
    /// A file that overrides individual keys of the profile.
    pub profile_file: Option<&'a Path>,
    /// Maximum IP packet size in bytes.
    pub mtu: u16,
    /// CPU core to run on.
    pub core: Option<u16>,
    /// DPDK file prefix, which separates this process from other DPDK processes on the host.
    pub file_prefix: &'a str,
    /// Memory for DPDK in MiB. Overrides the value in the profile.
    pub memory_mib: Option<u32>,
}

/// An open NIC with one queue pair.
#[derive(Debug)]
pub struct Nic {
    pub port: Port,
    pub queues: QueuePair,
    pub pool: Mempool,
    pub profile: Profile,
}

impl Nic {
    /// Initializes the EAL on the calling thread, pins the thread, and opens the NIC.
    ///
    /// # Errors
    /// Fails if the request is invalid or the host lacks a required resource. The message suggests a fix.
    pub fn open(request: &Request<'_>) -> anyhow::Result<Nic> {
        let Request { device, profile: name, mtu, .. } = *request;
        let mut warnings = Vec::new();
        let profile = hw_profiles::load_with_warnings(name, request.profile_file, &mut warnings);
        // Print the warnings first, since they may explain why the profile is invalid.
        for warning in warnings {
            eprintln!("warning: {warning}");
        }
        let profile = profile?;
        let unsupported_mtu = || format!("profile {name} does not support an MTU of {mtu}");
        let config =
            PortConfig::from_profile(&profile, 0, device, 1, mtu).with_context(unsupported_mtu)?;
        let mempool = config.mempool(&profile).with_context(unsupported_mtu)?;
        let eal = start_eal(request, &profile)?;
        // Pin only after initializing the EAL, so that its helper threads do not inherit this core.
        if let Some(core) = request.core {
            crate::system::pin(core)?;
        }
        let open = || -> anyhow::Result<_> {
            let pool = Mempool::new(&eal, "load", &mempool)?;
            // Without large buffers, GSO segments from the kernel would be dropped.
            let gso_frames = match profile.device.is_interface() {
                true => LongFrames::new(&eal, &profile, device, 1)?,
                false => LongFrames::default(),
            };
            let port = open_port(&eal, &config, &pool, gso_frames, device.contains("role=client"))?;
            Ok((port, pool))
        };
        let (mut port, pool) = open().with_context(|| request.describe())?;
        let queues = port.take_queues().into_iter().next().context("the device has no queues")?;
        Ok(Nic { port, queues, pool, profile })
    }
}

/// Opens the port, retrying for memif clients. A memif server rejects a new client until it detects that the previous
/// one has disconnected, and the DPDK driver tries only once.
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
    /// Describes the device for use in messages.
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
    Eal::init(&config).context("cannot initialize DPDK")
}
