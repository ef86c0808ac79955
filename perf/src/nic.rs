//! Opens a NIC for one or more poll loops, based on command-line options and a hardware profile.

use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use dpdk::{Eal, EalConfig, LongFrames, Mempool, Port, PortConfig, PortError, Steering};
use engine::hash::RSS_KEY;
use engine::wire::ethernet::Mac;
use hw_profiles::{Attach, Profile};
use worker::DpdkNic;

/// Time within which a memif server is expected to accept a client.
const MEMIF_ACCEPT_TIMEOUT: Duration = Duration::from_millis(200);
/// Total time to keep retrying the connection to a memif server.
const MEMIF_RETRY_TIMEOUT: Duration = Duration::from_secs(3);
const TAP_DRIVER: &str = "net_tap";
/// The number of hash values that are dealt out to the threads. Nearly every NIC's RSS table has this many entries.
const STEERING_BUCKETS: u16 = 64;

/// Parameters for opening a NIC.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// An interface name, a PCI address or a socket.
    pub device: &'a str,
    /// Name of the hardware profile.
    pub profile: &'a str,
    /// A file that overrides individual keys of the profile.
    pub profile_file: Option<&'a Path>,
    /// The Linux bridge that a TAP device joins.
    pub bridge: Option<&'a str>,
    /// Maximum IP packet size in bytes.
    pub mtu: u16,
    /// The number of poll loops.
    pub threads: u16,
    /// DPDK file prefix, which separates this process from other DPDK processes on the host.
    pub file_prefix: &'a str,
    /// Memory for DPDK in MiB. Overrides the value in the profile.
    pub memory_mib: Option<u32>,
}

/// An open NIC.
#[derive(Debug)]
pub struct Nic {
    pub eal: Eal,
    pub port: Port,
    /// Each thread's handle. Only the first ones have queues if the device has too few.
    pub shares: Vec<DpdkNic>,
    /// Selects the thread that handles a flow.
    pub steering: Steering,
    pub pool: Mempool,
    pub profile: Profile,
}

impl Nic {
    /// Initializes the EAL and opens the NIC.
    ///
    /// # Errors
    /// Fails if the request is invalid or the host lacks a required resource. The message suggests a fix.
    pub fn open(request: &Request<'_>) -> anyhow::Result<Nic> {
        let Request { device, profile: name, mtu, threads, .. } = *request;
        let profile = hw_profiles::load(name, request.profile_file)?;
        let is_tap = profile.device.driver == TAP_DRIVER;
        ensure!(is_tap || request.bridge.is_none(), "invalid --bridge: requires --profile net_tap");

        let unsupported_mtu = || format!("profile {name} does not support an MTU of {mtu}");
        let mut config = PortConfig::from_profile(&profile, 0, device, threads, mtu)
            .with_context(unsupported_mtu)?;
        config.rss_key = (config.queues > 1).then_some(RSS_KEY);
        let mut mempool = config.mempool(&profile).with_context(unsupported_mtu)?;
        mempool.mbufs += u32::from(threads - config.queues) * profile.mempool.mbufs;
        let steering = Steering::new(&RSS_KEY, STEERING_BUCKETS, threads);

        let eal = start_eal(request, &profile)?;
        let open = || -> anyhow::Result<_> {
            let pool = Mempool::new(&eal, "load", &mempool)?;
            // Without large buffers, GSO segments from the kernel would be dropped.
            let gso_frames = match profile.device.is_interface() {
                true => LongFrames::new(&eal, &profile, device, threads)?,
                false => LongFrames::default(),
            };
            let steering = (threads > 1).then_some(steering);
            let open = || Port::open_steered(&eal, &config, &pool, gso_frames, steering);
            Ok((open_port(open, device.contains("role=client"))?, pool))
        };
        let (mut port, pool) = open().with_context(|| request.describe())?;

        let mac = Mac(port.mac()?);
        if is_tap {
            connect_tap(request, mac)?;
        }
        ensure!(port.queues() > 0, "the device has no queues");
        let mut queues = port.take_queues().into_iter();
        let shares = (0..threads).map(|_| DpdkNic::new(&port, mac, queues.next(), pool)).collect();
        Ok(Nic { eal, port, shares, steering, pool, profile })
    }
}

/// Configures the kernel's end of a TAP device. DPDK gives both ends the same MAC address, so a bridge would keep the
/// generator's frames for itself.
fn connect_tap(request: &Request<'_>, Mac(mut mac): Mac) -> anyhow::Result<()> {
    // A bridge adopts the lowest address among its ports, and this one must not displace it.
    mac[0] = if mac[0] == 0xfe { 0xfa } else { 0xfe };
    let mac = mac.map(|byte| format!("{byte:02x}")).join(":");

    let mut ip = Command::new("ip");
    ip.args(["link", "set", "dev", request.device, "address", &mac, "up"]);
    ip.args(request.bridge.into_iter().flat_map(|bridge| ["master", bridge]));
    let output = ip.output().context("cannot run ip; install iproute2")?;
    ensure!(
        output.status.success(),
        "cannot configure TAP device {}: {}; check that --bridge names an existing Linux bridge",
        request.device,
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

/// Opens the port, retrying for memif clients. A memif server rejects a new client until it detects that the previous
/// one has disconnected, and the DPDK driver tries only once.
pub(crate) fn open_port(
    open: impl Fn() -> Result<Port, PortError>,
    is_memif_client: bool,
) -> Result<Port, PortError> {
    let start = Instant::now();
    loop {
        let port = open()?;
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
