//! Opens the node's ports according to its profiles and configuration.

mod memory;
mod spec;

use std::time::Duration;

use anyhow::{Context, bail};
use config::{BondMode, IngressSettings, NodeConfig, PortRole, PortSettings};
use dpdk::{
    Eal, EalConfig, LongFrames, MacFilter, Mbuf, Mempool, MempoolConfig, Port, PortError, Steering,
};
use hw_profiles::{Attach, IdleStrategy};
use tracing::{info, warn};
use worker::{DpdkNic, nic::tunnels::Tunnels};

use crate::machine::{nic::is_cloud_nic, system::System, tap};
pub use memory::Memory;
use spec::{PortSpec, port_specs};

/// How long a starting node waits for its bonds. LACP needs about three seconds.
const BOND_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Ports {
    pub lan: OpenPort,
    /// The link ports, in configuration order.
    pub links: Vec<OpenPort>,
    /// The ports that carry only further networks.
    pub further: Vec<OpenPort>,
    /// The source MAC for service traffic: the virtual MAC, or the NIC's own address if it cannot use another.
    pub service_mac: [u8; 6],
}

/// A port and the mbuf pool that it shares with its users.
#[derive(Debug)]
pub struct OpenPort {
    pub port: Port,
    pub pool: Mempool,
}

/// Starts EAL with the combined requirements of all profiles.
///
/// # Errors
/// Fails if EAL cannot be initialized. The error includes the remedy.
pub fn start_eal(config: &NodeConfig) -> anyhow::Result<Eal> {
    Eal::init(&eal_config(config)?).context("cannot start DPDK")
}

fn eal_config(config: &NodeConfig) -> anyhow::Result<EalConfig> {
    let profiles = &config.profiles;
    let mut pci = Vec::new();
    for spec in port_specs(config) {
        if spec.settings.profile.device.attach == Attach::Pci {
            pci.extend(spec.devices()?.into_iter().map(|port| port.device));
        }
    }

    let mut args: Vec<String> = Vec::new();
    for profile in profiles.iter() {
        let profile_args = profile.eal.args.iter();
        let more: Vec<String> = profile_args.filter(|arg| !args.contains(arg)).cloned().collect();
        args.extend(more);
    }

    let memory = Memory::of(config, &System::default())?;
    if !args.iter().any(|arg| arg.starts_with("--socket-mem")) {
        args.extend(memory.placement());
    }
    Ok(EalConfig {
        file_prefix: format!("holdfast-{}-{}", config.cluster.name, config.node.name),
        hugepages: memory.needs_hugepages,
        memory_mib: memory.total_mib(),
        pci,
        args,
    })
}

/// The sizes of the tunnel's pools per worker. It never retains a frame, so they only cover one iteration.
const TUNNEL_FRAMES: u32 = 1152;
const TUNNEL_BUNDLES: u32 = 64;

/// Opens all ports, with one queue pair per worker if the device has enough.
///
/// # Errors
/// Fails if a device cannot be opened or does not support the MTU. The error includes the remedy.
pub fn open(eal: &Eal, config: &NodeConfig) -> anyhow::Result<Ports> {
    let specs = port_specs(config);
    let open = |spec: &PortSpec<'_>, lan: Option<&Port>| {
        let PortSettings { key, device, .. } = &spec.settings;
        open_port(eal, config, spec, lan).with_context(|| format!("{key}.device \"{device}\""))
    };

    let lan = open(&specs[0], None)?;
    let mut ports =
        Ports { lan, links: Vec::new(), further: Vec::new(), service_mac: config.cluster.vmac.0 };
    if config.node.host.is_some() {
        // The device delivers every frame, and the service's frames never leave it.
        return Ok(ports);
    }

    ports.service_mac = add_service_macs(&mut ports.lan, config)?;
    for spec in &specs[1..] {
        if spec.settings.is_link() {
            ports.links.push(open(spec, None)?);
        } else {
            ports.further.push(open(spec, Some(&ports.lan.port))?);
        }
    }

    // Health checks would otherwise fail, and the peer would count on a node that cannot serve.
    let service_ports = [&mut ports.lan].into_iter().chain(&mut ports.further);
    let mut service_ports = Vec::from_iter(service_ports.map(|open| &mut open.port));
    if !Port::await_bonds(&mut service_ports, BOND_TIMEOUT)? {
        warn!("a bond has no active member; check its cables, and the LACP settings of the switch");
    }
    Ok(ports)
}

/// Makes the LAN's port receive the service's frames, and returns [`Ports::service_mac`].
fn add_service_macs(lan: &mut OpenPort, config: &NodeConfig) -> anyhow::Result<[u8; 6]> {
    let vmac = config.cluster.vmac.0;
    let service_mac = match lan.port.add_mac(vmac) {
        // With `node.claim`, the network delivers service traffic to the port's own MAC address.
        Err(PortError::OneAddress { .. }) if config.node.claim.is_some() => lan.port.mac()?,
        Ok(MacFilter::Promiscuous) if keeps_own_address(config) => lan.port.mac()?,
        Err(error @ PortError::OneAddress { .. }) if config.cluster.groups > 1 => {
            return Err(error).context("this NIC requires node.claim: remove cluster.groups");
        }
        Err(error @ PortError::OneAddress { .. }) => {
            let advice = "set node.claim to a command that moves the service address to this node";
            return Err(error).context(advice);
        }
        added => added.map(|_| vmac)?,
    };
    for vmac in config.cluster.vmacs().skip(1) {
        let advice = || format!("cannot add {vmac} to the NIC; set cluster.group_by = \"hash\"");
        lan.port.add_mac(vmac.0).with_context(advice)?;
    }
    Ok(service_mac)
}

/// Returns each worker's share of the link in host mode.
///
/// # Errors
/// Fails if EAL has too little memory.
pub fn tunnel_shares(
    eal: &Eal,
    config: &NodeConfig,
    tunnels: Vec<Tunnels<Mbuf>>,
) -> anyhow::Result<Vec<DpdkNic>> {
    let spec = port_specs(config).into_iter().nth(1).context("the node has no link")?;
    let sized = |per_worker: u32, data_room| MempoolConfig {
        mbufs: per_worker * u32::from(spec.workers),
        cache: 32,
        data_room,
    };
    let pool = Mempool::new(eal, "link", &sized(TUNNEL_FRAMES, spec.pool()?.data_room))?;
    // A passed packet of full size needs a large buffer too.
    let bundles = if config.cluster.ingress == IngressSettings::Routed {
        3 * TUNNEL_BUNDLES
    } else {
        TUNNEL_BUNDLES
    };
    let bundles = Mempool::new(eal, "bundles", &sized(bundles, u16::MAX))?;
    Ok(tunnels
        .into_iter()
        .map(|tunnel| DpdkNic::for_tunnel(tunnel, spec.settings.mtu, pool, Some(bundles)))
        .collect())
}

/// Returns whether the LAN delivers only to each NIC's own MAC address and `node.claim` moves the service address.
fn keeps_own_address(config: &NodeConfig) -> bool {
    let (device, profile) = (&config.node.lan.device, &config.profiles.lan);
    let in_cloud = !profile.device.flooded || is_cloud_nic(device, &System::default());
    config.node.claim.is_some() && in_cloud
}

/// Opens a port. A further port gets the port of the service `lan`, whose frames it sends.
fn open_port(
    eal: &Eal,
    config: &NodeConfig,
    spec: &PortSpec<'_>,
    lan: Option<&Port>,
) -> anyhow::Result<OpenPort> {
    let settings = &spec.settings;
    let OpenPort { mut port, pool } = open_device(eal, spec, lan)?;
    if !settings.is_link()
        && let Some(table) = port.rss_table()
        && let Some(warning) = steering_warning(&spec.steering, table, port.queues() as u16)
    {
        warn!("{warning}");
    }

    // With further networks, the workers handle the tags.
    for &vlan in &settings.vlans {
        if settings.is_link() || config.node.networks.is_empty() {
            port.set_vlan(vlan);
        } else {
            port.allow_vlan(vlan);
        }
    }
    if let Some(lan) = lan {
        match_lan(&mut port, lan, config)?;
    }
    if settings.is_tap() && settings.bond.is_none() {
        connect_tap(&port, settings)?;
    }

    info!(
        port = settings.name,
        device = settings.device,
        vlan = settings.vlans.first(),
        driver = port.driver(),
        queues = port.queues(),
        mtu = port.mtu(),
        offloads = offload_names(&port),
        "port opened"
    );
    Ok(OpenPort { port, pool })
}

fn open_device(eal: &Eal, spec: &PortSpec<'_>, lan: Option<&Port>) -> anyhow::Result<OpenPort> {
    let PortSettings { role, profile, bond, .. } = spec.settings;
    let devices = spec.devices()?;
    let device = &devices[0].device;

    // A network's name may be too long for a pool.
    let name = match role {
        PortRole::Further(index) => format!("network{index}"),
        PortRole::Lan | PortRole::Link(_) => spec.settings.name.to_owned(),
    };
    let pool = Mempool::near(eal, &name, &spec.pool()?, device)?;
    let create = if spec.settings.is_link() { LongFrames::small } else { LongFrames::named };
    let mut long = create(eal, &name, &spec.gso_profile(), device, spec.workers)?;
    if let Some(lan) = lan.filter(|_| profile.long_segments.tso) {
        long.send = lan.long_frames().send;
    }

    let steering = Some(spec.steering);
    let open_bond = |mode| Port::open_bond(eal, mode, &devices, &pool, long, steering);
    let port = match bond.map(|bond| bond.mode) {
        Some(BondMode::Lacp) => open_bond(dpdk::BondMode::Lacp)?,
        Some(BondMode::ActiveBackup) => open_bond(dpdk::BondMode::ActiveBackup)?,
        None if profile.idle.strategy == IdleStrategy::Sleep => {
            Port::open_with_interrupts(eal, &devices[0], &pool, long, steering)?
        }
        None => Port::open_steered(eal, &devices[0], &pool, long, steering)?,
    };
    Ok(OpenPort { port, pool })
}

/// Prepares a further port for the workers, which treat it as part of the LAN's port.
fn match_lan(port: &mut Port, lan: &Port, config: &NodeConfig) -> anyhow::Result<()> {
    if port.queues() != lan.queues() {
        bail!(
            "the device has {} queues, but the LAN's has {}; set queues.pairs to the smaller number in a profile_file",
            port.queues(),
            lan.queues()
        );
    }

    for mac in [lan.mac()?, config.cluster.vmac.0] {
        port.add_mac(mac)
            .context("cannot add the LAN's MAC addresses; allow further addresses on this NIC")?;
    }
    Ok(())
}

fn connect_tap(port: &Port, settings: &PortSettings<'_>) -> anyhow::Result<()> {
    let system = System::default();
    let separated = tap::separate_mac(settings.device, port.mac()?, &system);
    let Some(bridge) = settings.bridge else {
        if let Err(error) = separated {
            warn!(device = settings.device, "the TAP device will not work in a bridge: {error}");
        }
        return Ok(());
    };

    separated
        .and_then(|()| tap::join_bridge(settings.device, bridge, &system))
        .map_err(anyhow::Error::msg)
}

/// Returns a warning if the NIC's RSS table delivers some flows to the wrong queue.
fn steering_warning(steering: &Steering, table: &[u16], queues: u16) -> Option<String> {
    let selected = (0..=u16::MAX).zip(table.iter().cycle());
    let wrong = selected.filter(|&(hash, &queue)| queue != steering.queue_of(hash, queues)).count();
    let remedy = match table == steering.table(table.len() as u16, queues) {
        true => format!("set cluster.shards to a power of two up to {}", table.len()),
        false => "use a power of two for both cluster.shards and the number of cores".into(),
    };
    let (shards, cores, percent) =
        (steering.buckets, steering.workers, (wrong * 100).div_ceil(1 << 16));
    (wrong > 0).then(|| {
        format!(
            "the NIC cannot steer {shards} shards to {cores} cores, so {percent}% of the frames will cross between \
             cores; {remedy}"
        )
    })
}

fn offload_names(port: &Port) -> String {
    let (offloads, long) = (port.offloads(), port.long_frames());
    let all = [
        ("rx_checksum", offloads.rx_checksum),
        ("tx_ipv4_checksum", offloads.tx_ipv4_checksum),
        ("tx_tcp_checksum", offloads.tx_tcp_checksum),
        ("tx_udp_checksum", offloads.tx_udp_checksum),
        ("rss", offloads.rss),
        ("tso", long.send.is_some()),
        ("lro", long.receive.is_some()),
    ];
    let names: Vec<&str> = all.iter().filter(|(_, on)| *on).map(|(name, _)| *name).collect();
    if names.is_empty() { "none".into() } else { names.join(",") }
}

#[cfg(test)]
mod tests {
    use engine::hash::RSS_KEY;

    use super::*;
    use config::testing::{GOOD, config_with_profile, read};

    #[test]
    fn nics_get_the_options_of_their_profile() {
        let mut config = config_with_profile("ixgbe");
        config.profiles.lan.device.standard.options.insert("a".into(), "1".into());
        assert_eq!(eal_config(&config).unwrap().pci, ["lan0,a=1", "link0"]);
    }

    #[test]
    fn cloud_nic_keeps_its_mac_with_node_claim() {
        for (profile, claim, expected) in [
            ("netvsc", "claim = [\"/usr/local/sbin/claim\"]", true),
            ("netvsc", "", false),
            ("vmxnet3", "claim = [\"/usr/local/sbin/claim\"]", false),
        ] {
            let lines = format!("profile = \"{profile}\"\n{claim}");
            let text = GOOD.replace("profile = \"af_packet\"", &lines).replace("mtu = 9000", "");
            assert_eq!(keeps_own_address(&read(&text).unwrap()), expected, "{lines}");
        }
    }

    #[test]
    fn rss_table_needs_a_power_of_two_of_shards_or_cores() {
        let fits = |(shards, cores)| {
            let steering = Steering::new(&RSS_KEY, shards, cores);
            steering_warning(&steering, &steering.table(128, cores), cores).is_none()
        };
        assert_eq!([(32, 6), (24, 8), (4096, 16)].map(fits), [true; 3]);
        assert_eq!([(20, 8), (6, 6), (256, 6)].map(fits), [false; 3]);
    }

    #[test]
    fn steering_warning_depends_on_the_actual_table() {
        let steering = Steering::new(&RSS_KEY, 128, 6);
        let small = steering_warning(&steering, &steering.table(64, 6), 6).unwrap();
        assert!(small.contains(" 50% ") && small.ends_with("up to 64"), "{small}");
        let fixed = [0, 1, 2, 3].repeat(32);
        assert!(steering_warning(&steering, &fixed, 4).unwrap().ends_with("number of cores"));
        assert_eq!(steering_warning(&Steering::new(&RSS_KEY, 32, 8), &fixed, 4), None);
    }
}
