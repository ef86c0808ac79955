//! The transport that uses Holdfast's TCP over DPDK. Each thread has a poll loop and a shard, which acts as the client
//! and optionally as the backend.
//!
//! The packet path does not allocate, lock, or make system calls except to read the clock. Start reading at [`Device`],
//! then at `generator`, which contains the poll loop.

mod backoff;
mod connection_map;
mod device;
mod generator;
mod local_endpoints;
mod neighbor;
mod sharing;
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
use engine::settings::{
    ServiceKind, ServiceSettings, Settings, SettingsBuilder, StreamLength, TcpConfig,
};
use engine::shard::Shard;
use worker::{DpdkNic, Nic};

use crate::cli::load::BackendArgs;
use crate::cli::ranges::AddressRange;
use backoff::IdleBackoff;
pub use device::Device;
use generator::Generator;
pub use local_endpoints::LocalEndpoints;
use neighbor::Neighbor;
use sharing::Sharing;
use wire::Wire;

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

/// Returns a warning for each count that exceeds its `reported` value, which it then replaces.
fn new_warnings<const N: usize>(
    descriptions: [&str; N],
    counts: [u64; N],
    reported: &mut [u64; N],
) -> Vec<String> {
    let before = std::mem::replace(reported, counts);
    let advanced = (0..N).filter(|at| counts[*at] > before[*at]);
    advanced.map(|at| format!("{} {}", counts[at] - before[at], descriptions[at])).collect()
}

/// The settings that are computed before the device is opened.
struct Plan {
    config: Arc<Settings>,
    endpoints: LocalEndpoints,
    neighbor: Neighbor,
    target: Endpoint,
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
        let target = Endpoint::new(target.ip(), target.port());
        Ok(Plan { config, endpoints, neighbor, target })
    }

    fn generator<N: Nic>(
        &self,
        nic: N,
        sharing: Option<Sharing<N::Frame>>,
        backoff: IdleBackoff,
        name: &str,
    ) -> Generator<N> {
        let Plan { config, endpoints, neighbor, target } = self;
        let wire = Wire::new(nic, sharing, !target.addr.is_ipv4());
        let shard = Shard::new(0, Arc::clone(config), Arc::new(Content::default())).into();
        let name = name.to_owned();
        Generator::new(wire, shard, endpoints.clone(), neighbor.clone(), *target, backoff, name)
    }
}

/// Returns a configuration with one service for all connections, buffers large enough for a fast stream, and memory for
/// the expected amount of data in flight.
fn config(connections: u32, args: &BackendArgs) -> SettingsBuilder {
    let service = |name, port, kind| {
        let mut service = ServiceSettings::new(name, port, kind);
        service.send_buffer_bytes = BUFFER_BYTES;
        service.recv_buffer_bytes = BUFFER_BYTES;
        service
    };
    let stream = ServiceKind::Stream { length: StreamLength::Endless, rate_bps: None, seed: 0 };
    let backends = [
        args.echo_port.map(|port| service("echo", port, ServiceKind::Echo)),
        args.discard_port.map(|port| service("discard", port, ServiceKind::Discard)),
        args.stream_port.map(|port| service("stream", port, stream)),
    ];
    let mut services = vec![service("load", 1, ServiceKind::External)];
    services.extend(backends.into_iter().flatten());

    // As a backend, the shard also has the other end of each connection.
    let connections = connections.saturating_mul(if services.len() > 1 { 2 } else { 1 });
    SettingsBuilder::default().with(|it| {
        it.max_connections = connections.saturating_add(SPARE_CONNECTIONS);
        it.pool_blocks = connections.saturating_mul(2).clamp(32_768, 524_288);
        it.tx_segments = connections.saturating_mul(2).clamp(65_536, 4_194_304);
        it.mtu = args.mtu;
        it.isn_key = random_key();
        it.tcp = TcpConfig { msl_us: MSL_US, ..TcpConfig::default() };
        it.services = services;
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
