//! Opens the node's ports according to its profiles and configuration.

use anyhow::Context;
use config::{IngressSettings, NodeConfig};
use dpdk::{
    Eal, EalConfig, LongFrames, MacFilter, Mbuf, Mempool, MempoolConfig, Port, PortConfig,
    PortError, Steering,
};
use engine::hash::RSS_KEY;
use hw_profiles::{Attach, IdleStrategy, Profile};
use replication::MAX_LINKS;
use tracing::{info, warn};
use worker::{DpdkNic, nic::tunnels::Tunnels};

use crate::{machine::nic::is_cloud_nic, machine::system::System};

#[derive(Debug)]
pub struct Ports {
    pub lan: OpenPort,
    /// The link ports, in configuration order.
    pub links: Vec<OpenPort>,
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
    let is_pci = |spec: &PortSpec<'_>| spec.profile.device.attach == Attach::Pci;
    let pci: anyhow::Result<Vec<String>> =
        port_specs(config).filter(is_pci).map(|spec| Ok(spec.port()?.device)).collect();
    let mut args: Vec<String> = Vec::new();
    for profile in profiles.iter() {
        let profile_args = profile.eal.args.iter();
        let more: Vec<String> = profile_args.filter(|arg| !args.contains(arg)).cloned().collect();
        args.extend(more);
    }
    Ok(EalConfig {
        file_prefix: format!("holdfast-{}-{}", config.cluster.name, config.node.name),
        hugepages: profiles.iter().any(|profile| profile.eal.hugepages),
        memory_mib: memory_mib(config)?,
        pci: pci?,
        args,
    })
}

/// Returns the memory in MiB that DPDK needs for the mbufs of all ports, or a profile's setting if that is larger.
///
/// # Errors
/// Fails if a profile does not support its port's MTU.
pub fn memory_mib(config: &NodeConfig) -> anyhow::Result<u32> {
    // Without hugepages, DPDK reserves whole pages for each mbuf.
    let alignment = if config.profiles.iter().any(|it| it.eal.hugepages) { 1 } else { 4096 };
    let mut bytes = 0;
    for spec in port_specs(config) {
        let pool = spec.pool(&spec.port()?)?;
        let mbuf_bytes = MempoolConfig { mbufs: 1, ..pool }.bytes();
        bytes += u64::from(pool.mbufs) * mbuf_bytes.next_multiple_of(alignment);
        bytes += match spec.is_lan() {
            true => LongFrames::bytes(spec.profile, spec.workers),
            false => LongFrames::small_bytes(spec.profile, spec.workers),
        };
    }
    let configured = config.profiles.iter().map(|profile| profile.eal.memory_mib).max();
    let needed = u32::try_from(bytes >> 20).unwrap_or(u32::MAX).saturating_add(DRIVERS_MIB);
    Ok(configured.unwrap_or(0).max(needed))
}

/// Memory for queues, driver tables and alignment overhead, in MiB.
const DRIVERS_MIB: u32 = 128;
/// The sizes of the tunnel's pools per worker. It never retains a frame, so they only cover one iteration.
const TUNNEL_FRAMES: u32 = 1152;
const TUNNEL_BUNDLES: u32 = 64;
/// The names of the link ports in log messages and pool names.
const LINK_NAMES: [&str; MAX_LINKS] = ["link", "link2"];

/// Opens all ports, with one queue pair per worker if the device has enough.
///
/// # Errors
/// Fails if a device cannot be opened or does not support the MTU. The error includes the remedy.
pub fn open(eal: &Eal, config: &NodeConfig) -> anyhow::Result<Ports> {
    let mut ports = port_specs(config).map(|spec| {
        let key = if spec.is_lan() { "node.lan" } else { "node.link" };
        open_port(eal, &spec).with_context(|| format!("{key}.device \"{}\"", spec.device))
    });
    let mut lan = ports.next().context("the node has no service LAN port")??;
    let vmac = config.cluster.vmac.0;
    if config.node.host.is_some() {
        // The device delivers every frame, and the service's frames never leave it.
        return Ok(Ports { lan, links: Vec::new(), service_mac: vmac });
    }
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
    Ok(Ports { lan, links: ports.collect::<anyhow::Result<_>>()?, service_mac })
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
    let spec = port_specs(config).nth(1).context("the node has no link")?;
    let sized = |per_worker: u32, data_room| MempoolConfig {
        mbufs: per_worker * u32::from(spec.workers),
        cache: 32,
        data_room,
    };
    let pool =
        Mempool::new(eal, "link", &sized(TUNNEL_FRAMES, spec.pool(&spec.port()?)?.data_room))?;
    // A passed packet of full size needs a large buffer too.
    let bundles = if config.cluster.ingress == IngressSettings::Routed {
        3 * TUNNEL_BUNDLES
    } else {
        TUNNEL_BUNDLES
    };
    let bundles = Mempool::new(eal, "bundles", &sized(bundles, u16::MAX))?;
    Ok(tunnels
        .into_iter()
        .map(|tunnel| DpdkNic::for_tunnel(tunnel, spec.mtu, pool, Some(bundles)))
        .collect())
}

/// Returns whether the LAN delivers only to each NIC's own MAC address and `node.claim` moves the service address.
fn keeps_own_address(config: &NodeConfig) -> bool {
    let (device, profile) = (&config.node.lan.device, &config.profiles.lan);
    let in_cloud = !profile.device.flooded || is_cloud_nic(device, &System::default());
    config.node.claim.is_some() && in_cloud
}

struct PortSpec<'a> {
    profile: &'a Profile,
    device: &'a str,
    vlan: Option<u16>,
    /// The port's index within this process.
    index: u16,
    /// The port's name in log messages and pool names.
    name: &'static str,
    workers: u16,
    mtu: u16,
    /// Number of frames that each worker may hold in addition to those the profile accounts for.
    extra_frames: u32,
    steering: Steering,
}

/// Returns the settings of all ports: the service LAN port first, then the links.
fn port_specs(config: &NodeConfig) -> impl Iterator<Item = PortSpec<'_>> {
    let (node, profiles) = (&config.node, &config.profiles);
    let workers = u16::try_from(node.cores.len()).unwrap_or(u16::MAX);
    let flood_frames = match config.cluster.ingress {
        IngressSettings::Switch | IngressSettings::Routed => 0,
        IngressSettings::Flood { keep_frames, .. } => keep_frames,
    };
    // The profile already accounts for the frames of one gate.
    let (groups, gate) =
        (u32::from(config.cluster.groups), worker::WorkerConfig::DEFAULT_GATE_FRAMES as u32);
    let extra_frames = groups * flood_frames + (groups - 1) * gate;
    let (profile, device) = (&profiles.lan, node.lan.device.as_str());
    let (vlan, mtu) = (node.lan.vlan, config.cluster.mtu);
    let steering = Steering::new(&RSS_KEY, config.cluster.layout().shards, workers);
    let (index, name) = (0, "lan");
    let lan = PortSpec { profile, device, vlan, index, name, workers, mtu, extra_frames, steering };
    let steering = Steering::new(&RSS_KEY, worker::LINK_HASH_MODULUS, workers).with_udp();
    let links = (1..).zip(node.links.iter().zip(&profiles.links).zip(LINK_NAMES));
    let links = links.map(move |(index, ((link, profile), name))| {
        let (device, vlan, mtu) = (link.device.as_str(), link.vlan, link.mtu);
        PortSpec { profile, device, vlan, index, name, workers, mtu, extra_frames: 0, steering }
    });
    [lan].into_iter().chain(links)
}

impl PortSpec<'_> {
    fn is_lan(&self) -> bool {
        self.index == 0
    }

    fn port(&self) -> anyhow::Result<PortConfig> {
        let PortSpec { profile, device, index, workers, mtu, .. } = *self;
        let port = PortConfig::from_profile(profile, index, device, workers, mtu);
        let mut port = port.with_context(|| self.mtu_error())?;
        port.rss_key = profile.offloads.rss.then_some(RSS_KEY);
        Ok(port)
    }

    fn pool(&self, port: &PortConfig) -> anyhow::Result<MempoolConfig> {
        let mut pool = port.mempool(self.profile).with_context(|| self.mtu_error())?;
        // The profile sizes the pool per queue, but every worker holds frames, even if it has no queue.
        let share = pool.mbufs.div_ceil(port.queues.into()) + self.extra_frames;
        pool.mbufs = share * u32::from(self.workers);
        Ok(pool)
    }

    fn mtu_error(&self) -> String {
        format!("profile {} does not support an MTU of {}", self.profile.name, self.mtu)
    }
}

fn open_port(eal: &Eal, spec: &PortSpec<'_>) -> anyhow::Result<OpenPort> {
    let config = spec.port()?;
    let pool = Mempool::near(eal, spec.name, &spec.pool(&config)?, &config.device)?;
    let long = match spec.is_lan() {
        true => LongFrames::new(eal, spec.profile, &config.device, spec.workers)?,
        false => LongFrames::small(eal, spec.name, spec.profile, &config.device, spec.workers)?,
    };
    let sleeps = spec.profile.idle.strategy == IdleStrategy::Sleep;
    let open = if sleeps { Port::open_with_interrupts } else { Port::open_steered };
    let mut port = open(eal, &config, &pool, long, Some(spec.steering))?;
    if spec.is_lan()
        && let Some(table) = port.rss_table()
        && let Some(warning) = steering_warning(&spec.steering, table, port.queues() as u16)
    {
        warn!("{warning}");
    }
    if let Some(vlan) = spec.vlan {
        port.set_vlan(vlan);
    }
    info!(
        port = spec.name,
        device = spec.device,
        vlan = spec.vlan,
        driver = port.driver(),
        queues = port.queues(),
        mtu = port.mtu(),
        offloads = offload_names(&port),
        "port opened"
    );
    Ok(OpenPort { port, pool })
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
    use super::*;
    use config::testing::{GOOD, config_with_profile, read, with};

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

    #[test]
    fn memory_is_enough_for_the_frames_of_all_workers() {
        let memory = |cores| memory_mib(&with("cores = [0]", cores).unwrap()).unwrap();
        assert_eq!(memory("cores = [0]"), 512, "the profile's setting applies");
        assert!(memory("cores = [0, 1, 2, 3]") > 600);
    }
}
