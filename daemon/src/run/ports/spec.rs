//! Derives the DPDK settings and the memory needs of each port.

use anyhow::Context;
use config::{IngressSettings, NodeConfig, PortRole, PortSettings};
use dpdk::{LongFrames, MempoolConfig, PortConfig, Steering};
use engine::hash::RSS_KEY;
use worker::WorkerConfig;

pub(super) struct PortSpec<'a> {
    pub settings: PortSettings<'a>,
    /// The index of the port's first device within this process.
    pub index: u16,
    pub workers: u16,
    queues: u16,
    /// The number of devices whose rings can hold this port's frames.
    devices: u16,
    /// Number of frames that each worker may hold in addition to those the profile accounts for.
    extra_frames: u32,
    pub steering: Steering,
}

/// Returns the settings of all ports, in the order of [`NodeConfig::ports`].
pub(super) fn port_specs(config: &NodeConfig) -> Vec<PortSpec<'_>> {
    let workers = u16::try_from(config.node.cores.len()).unwrap_or(u16::MAX);
    let ports = config.ports();

    // A frame of one network may leave on any other, so a worker needs queues on all or none.
    let service_ports = || ports.iter().filter(|port| !port.is_link());
    let queues = service_ports().map(|port| port.profile.queues.pairs).fold(workers, u16::min);
    let devices = service_ports().flat_map(PortSettings::devices).count() as u16;
    let extra_frames = extra_frames(config, service_ports());

    let mut specs = Vec::new();
    let mut index = 0;
    for settings in ports {
        let members = settings.devices().len() as u16;
        specs.push(if settings.is_link() {
            let steering = Steering::new(&RSS_KEY, worker::LINK_HASH_MODULUS, workers).with_udp();
            PortSpec {
                settings,
                index,
                workers,
                queues: workers,
                devices: 1,
                extra_frames: 0,
                steering,
            }
        } else {
            let steering = Steering::new(&RSS_KEY, config.cluster.layout().shards, workers);
            PortSpec { settings, index, workers, queues, devices, extra_frames, steering }
        });
        index += members;
    }
    specs
}

/// A profile accounts for the frames of one gate, and for the rings of one device.
fn extra_frames<'a>(config: &NodeConfig, ports: impl Iterator<Item = &'a PortSettings<'a>>) -> u32 {
    let flood_frames = match config.cluster.ingress {
        IngressSettings::Switch | IngressSettings::Routed => 0,
        IngressSettings::Flood { keep_frames, .. } => keep_frames,
    };
    let rings = ports.flat_map(|port| port.devices().iter().map(|_| &port.profile.queues));
    let in_rings =
        rings.map(|rings| u32::from(rings.rx_descriptors) + u32::from(rings.tx_descriptors));

    let groups = u32::from(config.cluster.groups);
    groups * flood_frames
        + (groups - 1) * WorkerConfig::DEFAULT_GATE_FRAMES as u32
        + in_rings.skip(1).sum::<u32>()
}

impl PortSpec<'_> {
    /// Returns the settings of the port's device, or of each member of its bond.
    pub fn devices(&self) -> anyhow::Result<Vec<PortConfig>> {
        let PortSettings { profile, mtu, .. } = self.settings;
        let configure = |(index, device): (u16, &String)| {
            let port = PortConfig::from_profile(profile, index, device, self.queues, mtu);
            let mut port = port.with_context(|| self.mtu_error())?;
            port.rss_key = profile.offloads.rss.then_some(RSS_KEY);
            Ok(port)
        };
        (self.index..).zip(self.settings.devices()).map(configure).collect()
    }

    pub fn pool(&self) -> anyhow::Result<MempoolConfig> {
        let port = &self.devices()?[0];
        let mut pool = port.mempool(self.settings.profile).with_context(|| self.mtu_error())?;

        // The profile sizes the pool per queue, but every worker holds frames, even if it has no queue.
        let share = pool.mbufs.div_ceil(port.queues.into()) + self.extra_frames;
        pool.mbufs = share * u32::from(self.workers);
        Ok(pool)
    }

    pub fn gso_pools(&self) -> Vec<MempoolConfig> {
        let pools =
            if self.settings.is_link() { LongFrames::small_pools } else { LongFrames::pools };
        pools(&self.gso_profile(), self.workers)
    }

    /// Returns the profile that sizes the GSO pools. Only the LAN's port allocates frames to send.
    pub fn gso_profile(&self) -> hw_profiles::Profile {
        let mut profile = self.settings.profile.clone();
        profile.long_segments.tso &= !matches!(self.settings.role, PortRole::Further(_));

        // A frame can wait in the transmit ring of any device.
        profile.queues.tx_descriptors = profile.queues.tx_descriptors.saturating_mul(self.devices);
        profile
    }

    fn mtu_error(&self) -> String {
        let PortSettings { profile, mtu, .. } = self.settings;
        format!("profile {} does not support an MTU of {mtu}", profile.display_name())
    }
}
