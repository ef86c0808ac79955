//! Prepares the machine for a node: interfaces, NIC drivers, hugepages and the priority of soft interrupts. None of
//! these settings survives a reboot, so the node applies them at each start.

pub mod cores;
pub mod interface;
pub mod netdev;
pub mod nic;
pub mod numa;
pub mod pages;
pub mod persist;
mod softirq;
pub mod system;
pub mod tap;
#[cfg(test)]
pub mod testing;
pub mod usage;
pub mod veth;

use std::path::Path;

use anyhow::bail;
use config::{Cidr, LinkSettings, NodeConfig, PortRole};
use host::Blackhole;
use hw_profiles::Profile;
use tracing::{info, warn};

use crate::machine::system::System;
use nic::Nic;

/// The command that performs this setup manually if the node lacks permission. [`with_config_path`] fills in FILE.
pub const FIX_COMMAND: &str = "holdfast doctor -c FILE --fix";

/// Substitutes the configuration file's path wherever `text` contains [`FIX_COMMAND`].
pub fn with_config_path(text: &str, file: &Path) -> String {
    text.replace("doctor -c FILE", &format!("doctor -c {}", file.display()))
}

#[derive(Debug, Default)]
pub struct Outcome {
    /// Descriptions of the changes made.
    pub done: Vec<String>,
    /// Problems that do not prevent the node from running.
    pub warnings: Vec<String>,
    /// NICs that the node cannot use, each with the name of its port in the configuration.
    pub refused: Vec<(&'static str, Refusal)>,
}

/// The reason the node cannot use a NIC, and the remedy.
#[derive(Debug)]
pub struct Refusal {
    pub message: String,
    pub fix: String,
}

/// A shard would abort the process if the kernel refused its buffers.
fn check_buffer_memory(config: &NodeConfig) -> anyhow::Result<()> {
    let bytes = config.settings(0).pool_blocks as usize * engine::buffer::BLOCK_BYTES;
    let mut probe = Vec::<u8>::new();
    // The margin covers the padding of each block.
    if probe.try_reserve_exact(bytes + bytes / 16).is_err() {
        bail!(
            "cannot allocate {} MiB of buffers for each shard; lower cluster.buffer_mib",
            bytes >> 20
        );
    }
    std::hint::black_box(probe);
    Ok(())
}

/// Prepares the machine for a node that is starting with the configuration in `file`. Returns the routing rules that must
/// exist while it runs.
///
/// # Errors
/// Fails if the machine has too little memory, or if one of the node's NICs is in use by the host or cannot be bound.
pub fn prepare(config: &NodeConfig, file: &Path) -> anyhow::Result<Vec<Blackhole>> {
    check_buffer_memory(config)?;
    let system = System::default();
    let mut outcome = Outcome::default();
    pages::reserve(config, &system, &mut outcome);
    prepare_ports(config, &system, &mut outcome);
    check_veth_peers(config, &system, &mut outcome);
    softirq::match_priority(&config.node.cores, &system, &mut outcome);
    let rules = block_forwarding(config, &mut outcome);
    outcome.done.iter().for_each(|done| info!("{done}"));
    outcome.warnings.iter().for_each(|warning| warn!("{}", with_config_path(warning, file)));
    if let Some((area, Refusal { message, fix })) = outcome.refused.first() {
        bail!(
            "node.{area}.device: {message}. {}",
            with_config_path(&fix.replace('\n', "; "), file)
        );
    }
    Ok(rules)
}

/// Links are exempt, because their frames come from a node and not from a kernel.
fn check_veth_peers(config: &NodeConfig, system: &System, outcome: &mut Outcome) {
    for port in ports(config).filter(|port| !port.is_link) {
        if port.profile.device.is_interface() && !port.profile.takes_kernel_offloads() {
            outcome.warnings.extend(veth::offload_warning(port.device, system));
        }
    }
}

/// Stops the kernel, which also receives the frames of a shared interface, from routing them. Forwarding may be enabled
/// at any time, for example when Docker starts.
fn block_forwarding(config: &NodeConfig, outcome: &mut Outcome) -> Vec<Blackhole> {
    let mut rules = Vec::new();
    for port in ports(config).filter(|port| port.profile.device.is_interface()) {
        let device = port.device;
        for address in port.addresses.iter().map(|cidr| cidr.address) {
            match Blackhole::add(device, address) {
                Ok(rule) => rules.push(rule),
                Err(error) => outcome.warnings.push(format!(
                    "cannot stop the kernel from forwarding packets for {address}: {error}; \
                     keep IP forwarding off on {device}"
                )),
            }
        }
    }
    rules
}

/// The settings of a node's port that are relevant to machine setup.
#[derive(Debug)]
pub struct Port<'a> {
    /// The name of the port's table under `node` in the configuration.
    pub area: &'static str,
    pub device: &'a str,
    pub mtu: u16,
    pub profile: &'a Profile,
    pub bridge: Option<&'a str>,
    pub is_link: bool,
    /// The addresses for which the port may receive packets.
    pub addresses: Vec<Cidr>,
}

const NETWORK_AREAS: [&str; worker::networks::MAX_NETWORKS - 1] = [
    "network[0]",
    "network[1]",
    "network[2]",
    "network[3]",
    "network[4]",
    "network[5]",
    "network[6]",
];

/// Returns all devices of a node, including each member of a bond. There are none in host mode.
pub fn ports(config: &NodeConfig) -> impl Iterator<Item = Port<'_>> {
    let ports = config.ports().into_iter().filter(|_| config.node.host.is_none());
    ports.flat_map(|port| {
        let area = match port.role {
            PortRole::Lan => "lan",
            PortRole::Link(index) => LinkSettings::name(index),
            PortRole::Further(index) => NETWORK_AREAS[index],
        };
        let vips = if port.is_link() { &[][..] } else { &config.cluster.vips };

        port.devices().iter().map(move |device| Port {
            area,
            device,
            mtu: port.mtu,
            profile: port.profile,
            bridge: port.bridge,
            is_link: port.is_link(),
            addresses: [&port.addresses, vips].concat(),
        })
    })
}

/// Prepares the node's ports, changing only the settings that do not already meet its requirements.
pub fn prepare_ports(config: &NodeConfig, system: &System, outcome: &mut Outcome) {
    for port in ports(config) {
        if port.profile.device.is_interface() {
            interface::prepare(
                port.device,
                port.mtu,
                port.profile.takes_kernel_offloads(),
                system,
                outcome,
            );
        } else if port.profile.device.driver == tap::DRIVER {
            if let Err(refusal) = tap::check_name(port.device, system) {
                outcome.refused.push((port.area, refusal));
            }
        } else if let Some(nic) = Nic::find(port.device, port.profile, system) {
            match nic.bind_for_dpdk() {
                Ok(done) => outcome.done.extend(done),
                Err(refusal) => outcome.refused.push((port.area, refusal)),
            }
        }
    }
}
