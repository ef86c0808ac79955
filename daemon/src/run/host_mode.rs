//! Sets up a node in host mode: the heartbeat socket, the link's tunnel, the [agent](host::agent) and the fast path.

use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use admin::FastPathStatus;
use anyhow::Context;
use config::{Host, IngressSettings, NodeConfig};
use dpdk::Mbuf;
use engine::addr::{Addr, Endpoint};
use fastpath::{FastPath, OffReason, Program};
use host::{Attachment, Peers, Plan};
use runner::{HostPlane, Request};
use worker::{
    Clock, MonotonicClock, WakingSender, WorkerConfig,
    flow_cache::{FlowCache, HashKeys},
    nic::tunnel::{self, Tunnel},
    nic::tunnels::Tunnels,
};

use super::{Signals, random_bytes};

/// The most connections in the fast path's table. Each takes 224 bytes of the kernel's memory.
pub const MAX_OFFLOADED: u32 = 1 << 20;

/// Runs `holdfast host-agent`.
pub fn agent(plan: Option<&str>) -> anyhow::Result<ExitCode> {
    // systemd signals all processes of the service, but the agent must outlive its node.
    let _ignored = Signals::catch()?;
    plan.map_or_else(host::clean_up, host::agent::run)?;
    Ok(ExitCode::SUCCESS)
}

/// The poll loops' ends of the connections to the peers and the agent.
pub struct Sockets {
    pub plane: HostPlane,
    /// The tunnels of each worker.
    pub tunnels: Vec<Tunnels<Mbuf>>,
}

/// Opens the sockets, and then prepares the host.
pub fn attach(config: &NodeConfig, host: &Host) -> anyhow::Result<(Attachment, Sockets)> {
    let (node, port) = (&config.node, config.cluster.control_port);
    let cannot_listen = |port| {
        format!(
            "cannot listen on UDP {}: node.address must belong to this host, and \
             cluster.control_port and the next port must be free",
            SocketAddr::new(host.address, port)
        )
    };
    let heartbeats = UdpSocket::bind((host.address, port)).with_context(|| cannot_listen(port))?;
    let is_routed = config.cluster.ingress == IngressSettings::Routed;
    let streams = node.cores.len() as u16 * (1 + u16::from(is_routed));
    let sockets = tunnel::bind((host.address, port + 1).into(), streams)
        .with_context(|| cannot_listen(port + 1))?;
    host::tune(&heartbeats, true)?;
    sockets.iter().try_for_each(|socket| host::tune(socket, false))?;
    let inner =
        |address: IpAddr| Addr::from(address).as_ipv4().expect("the internal link uses IPv4");
    let ends = || config.peers.iter().map(|peer| inner(peer.links[0])).zip(host.peers_at(port + 1));
    let tunnel = |(stream, socket)| {
        Tunnel::new(stream, socket, inner(node.links[0].address.address), ends())
    };
    let (mut all, mut tunnels) = ((0..).zip(sockets).map(tunnel), Vec::new());
    while let Some(log) = all.next() {
        tunnels.push(Tunnels::new(log, if is_routed { all.next() } else { None })?);
    }
    let tag = u64::from_le_bytes(*random_bytes()?);
    let probe_tag = (host.path_probe && host::PathProber::is_supported(port)).then_some(tag);
    let attachment = Attachment::new(&Plan { probe_tag, ..plan(config, host) }, "host-agent")?;
    for warning in attachment.warnings() {
        tracing::warn!("{warning}");
    }
    let lease = host::LeaseClient::new(peers(host), config.member().detection_timeout_us);
    let plane = HostPlane::new(heartbeats, port, attachment.requests()?, lease);
    Ok((attachment, Sockets { plane, tunnels }))
}

pub fn plan(config: &NodeConfig, host: &Host) -> Plan {
    let (cluster, node) = (&config.cluster, &config.node);
    Plan {
        device: node.lan.device.clone(),
        mac: cluster.vmac.0,
        mtu: cluster.mtu,
        vips: cluster.vips.iter().map(|vip| vip.address).collect(),
        internal: node.lan.addresses.iter().map(|own| own.address).collect(),
        address: host.address,
        timeout: Duration::from_millis(cluster.detection_timeout_ms.into()),
        detects_conflicts: config.probes_vips(),
        port: cluster.control_port,
        probe_tag: None,
    }
}

/// What the status reports about the kernel's fast path.
#[derive(Debug)]
pub struct FastPathState {
    off_reason: OffReason,
    cache: Option<Arc<FlowCache>>,
}

impl FastPathState {
    pub fn status(&self, is_capturing: bool) -> FastPathStatus {
        let paused = is_capturing.then(|| "a capture is running, and needs every packet".into());
        let entries = self.cache.as_ref().map_or(0, |cache| cache.entries());
        FastPathStatus {
            off_reason: self.off_reason.get().or(paused),
            connections: entries.div_ceil(2) as u64,
        }
    }
}

/// Starts the kernel's fast path, and gives its table to the workers. If that fails, the node runs without it.
pub fn start_fast_path(
    host: &Host,
    attachment: &Attachment,
    mut clock: MonotonicClock,
    workers: &mut WorkerConfig,
) -> (Option<FastPath>, FastPathState) {
    if !host.fast_path {
        return (
            None,
            FastPathState { off_reason: OffReason::chosen("node.fast_path is false"), cache: None },
        );
    }

    let plan = attachment.plan().clone();
    let shard = &workers.groups[0].shard;
    let off_reason = OffReason::default();
    let records = shard.max_connections.saturating_mul(shard.shards.into()).min(MAX_OFFLOADED);
    let start = || {
        let random = random_bytes::<{ size_of::<HashKeys>() }>()?;
        let keys = std::array::from_fn(|index| u64::from_le_bytes(random.as_chunks().0[index]));
        let program = Program::load(&plan, attachment.device(), records, keys, || clock.now_ns())?;
        workers.flow_cache = Some(Arc::clone(program.cache()));
        Ok(FastPath::start(program, plan, off_reason.clone())?)
    };
    let fast_path = start().map_err(|error| off_reason.set(Err(error))).ok();
    (fast_path, FastPathState { off_reason, cache: workers.flow_cache.clone() })
}

pub fn peers(host: &Host) -> Peers {
    std::array::from_fn(|index| host.peers.get(index).copied())
}

/// Returns the MAC address with which a node in host mode announces `vip`.
pub fn mac_of(config: &NodeConfig, vip: IpAddr) -> Option<config::MacAddress> {
    let own = config.node.host.as_ref()?.address;
    host::Topology::read().ok()?.interface_for(vip, own)?.mac().map(config::MacAddress)
}

/// Passes the agent's reports to the control plane. A node without its agent is unreachable, so it then exits.
pub fn watch(attachment: &Attachment, control: WakingSender<Request>) -> std::io::Result<()> {
    attachment.watch(move |status| match status {
        Some(status) => {
            let request: Request =
                Box::new(move |control, now_us| control.note_host_status(now_us, status));
            drop(control.send_timeout(request, Duration::from_secs(1)));
        }
        None => {
            eprintln!(
                "holdfast: the host agent has failed; exiting so that the peer can take over"
            );
            // Exit handlers must not run while the workers do.
            signal_hook::low_level::exit(crate::exit::PROBLEM.into())
        }
    })
}

/// Returns the addresses from which a backend may receive this host's health checks, with the likeliest first.
pub fn check_sources(config: &NodeConfig, backend: Endpoint) -> Vec<Addr> {
    let Some(host) = &config.node.host else { return Vec::new() };
    // Connecting a UDP socket selects a source address without sending anything.
    let routed = || {
        let socket =
            UdpSocket::bind(if backend.addr.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
        socket.connect((backend.addr.to_ip(), backend.port)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    let routed = backend.addr.is_host().then(routed).flatten();
    let vips = config.cluster.vips.iter().map(|vip| vip.address);
    routed.into_iter().chain([host.address]).chain(vips).map(Addr::from).collect()
}
