//! The transport that uses Holdfast's TCP over DPDK. One shard acts as the client in a poll loop on one core, which is
//! designed to saturate a node.
//!
//! The packet path does not allocate, lock, or make system calls except to read the clock. Start reading at [`start`],
//! then at `generator`, which contains the poll loop.

mod backoff;
mod connection_map;
mod device;
mod generator;
mod local_endpoints;
mod neighbor;
mod wire;

#[cfg(test)]
mod tests;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use engine::addr::Endpoint;
use engine::content::Content;
use engine::settings::{ServiceKind, ServiceSettings, Settings, SettingsBuilder, TcpConfig};
use engine::shard::Shard;
use worker::{DpdkNic, Nic};

use crate::cli::load::BackendArgs;
use crate::cli::ranges::AddressRange;
use backoff::IdleBackoff;
use generator::Generator;
pub use local_endpoints::LocalEndpoints;
use neighbor::Neighbor;

/// The transport over a DPDK device.
pub type Engine = Generator<DpdkNic>;

/// Timeout for resolving the target or its gateway. A device's link may need a moment to come up.
const HOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Extra capacity for connections that are closing or in TIME-WAIT.
const SPARE_CONNECTIONS: u32 = 4096;
/// The maximum segment lifetime, which is short on a test network. A local port is reused after twice this time.
const MSL_US: u64 = 1000;
/// The size of each connection's send buffer and receive buffer, in bytes.
const BUFFER_BYTES: u32 = 1 << 20;

/// The error returned if ARP or neighbor discovery times out because the target is down or absent.
#[derive(Debug)]
pub struct Unreachable {
    hop: IpAddr,
    target: IpAddr,
    device: String,
}

impl fmt::Display for Unreachable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Unreachable { hop, target, device } = self;
        let subject = if hop == target { "the target" } else { "the gateway" };
        let query = if hop.is_ipv4() { "ARP" } else { "a neighbor solicitation" };
        let seconds = HOP_TIMEOUT.as_secs();
        write!(
            f,
            "{subject} {hop} did not respond to {query} within {seconds} s on {device}; check that it is "
        )?;
        f.write_str("up and connected to this device, and that the target is the primary")
    }
}

impl std::error::Error for Unreachable {}

/// Opens the device and resolves the next hop to `target`, for a load of up to `connections` concurrent connections.
/// Must be called on the thread that will poll.
///
/// # Errors
/// Returns an error if the arguments are invalid, the machine lacks a required resource, or the target is
/// [`Unreachable`] (see [`anyhow::Error::downcast_ref`]).
pub fn start(args: &BackendArgs, target: SocketAddr, connections: u32) -> anyhow::Result<Engine> {
    let plan = Plan::new(args, target, connections)?;
    let opened = device::open(args)?;
    let device = opened.description.clone();
    let (hop, target) = (plan.neighbor.hop(), plan.target_address);
    let mut engine = plan.generator(opened.nic, opened.backoff, opened.name);
    let nic = opened.device;
    engine.set_device_warnings(move || nic.warnings());
    ensure!(engine.resolve_next_hop(HOP_TIMEOUT), Unreachable { hop, target, device });
    Ok(engine)
}

/// The settings that are computed before the device is opened.
struct Plan {
    config: Arc<Settings>,
    endpoints: LocalEndpoints,
    neighbor: Neighbor,
    target: Endpoint,
    target_address: IpAddr,
}

impl Plan {
    fn new(args: &BackendArgs, target: SocketAddr, connections: u32) -> anyhow::Result<Plan> {
        let network = args.address.context("missing --address")?;
        let sources = args.sources.unwrap_or_else(|| AddressRange::single(network.address));
        let [a, b, c, d, ..] = random_key();
        let endpoints =
            LocalEndpoints::new(sources, args.ports).starting_at(u32::from_le_bytes([a, b, c, d]));
        ensure!(
            connections <= endpoints.total(),
            "cannot open {connections} connections: not enough local addresses and ports \
             ({endpoints}); widen --sources or \
             --ports"
        );
        let neighbor = Neighbor::new(network, sources, args.gateway, target.ip())?;
        let config = config(connections, args);
        let config = config.build()?;
        let target_address = target.ip();
        let target = Endpoint::new(target_address, target.port());
        Ok(Plan { config, endpoints, neighbor, target, target_address })
    }

    fn generator<N: Nic>(self, nic: N, backoff: IdleBackoff, name: String) -> Generator<N> {
        let shard = Shard::with_settings(0, self.config, Arc::new(Content::default()));
        Generator::new(nic, shard, self.endpoints, self.neighbor, self.target, backoff, name)
    }
}

/// Returns a configuration with one service for all connections, buffers large enough for a fast stream, and memory for
/// the expected amount of data in flight.
fn config(connections: u32, args: &BackendArgs) -> SettingsBuilder {
    // With an echo port, the relay connects back to this shard, which doubles the number of connections.
    let connections = connections.saturating_mul(if args.echo_port.is_some() { 2 } else { 1 });
    let mut service = ServiceSettings::new("load", 1, ServiceKind::External);
    service.send_buffer_bytes = BUFFER_BYTES;
    service.recv_buffer_bytes = BUFFER_BYTES;
    let echo = args.echo_port.map(|port| ServiceSettings::new("echo", port, ServiceKind::Echo));
    SettingsBuilder::default().with(|it| {
        it.max_connections = connections.saturating_add(SPARE_CONNECTIONS);
        it.pool_blocks = connections.saturating_mul(2).clamp(32_768, 524_288);
        it.tx_segments = connections.saturating_mul(2).clamp(65_536, 4_194_304);
        it.mtu = args.mtu;
        it.isn_key = random_key();
        it.tcp = TcpConfig { msl_us: MSL_US, ..TcpConfig::default() };
        it.services = std::iter::once(service).chain(echo).collect();
    })
}

/// Returns a random key. The standard library's hash map seed is not meant for this, but is good enough to distinguish
/// runs.
fn random_key() -> [u8; 16] {
    use std::hash::{BuildHasher, RandomState};
    let half = || RandomState::new().hash_one(0_u8).to_le_bytes();
    let (low, high) = (half(), half());
    std::array::from_fn(|i| if i < 8 { low[i] } else { high[i - 8] })
}
