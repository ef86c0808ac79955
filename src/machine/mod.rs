//! Prepares the machine for a node: interfaces, NIC drivers, hugepages and the priority of soft interrupts. None of these
//! settings survives a reboot, so the node applies them at each start.

pub mod interface;
pub mod nic;
pub mod pages;
pub mod persist;
mod softirq;
pub mod usage;

use std::path::Path;

use anyhow::bail;
use hw_profiles::Profile;
use tracing::{info, warn};

use crate::{
    config::{LinkSettings, NodeConfig},
    doctor::system::System,
};
use nic::Nic;

/// The command that does the same by hand, where the node itself may not; [`with_config_path`] names the file.
pub const FIX_COMMAND: &str = "holdfast doctor -c FILE --fix";

/// Puts the node's file where a text names [`FIX_COMMAND`].
pub fn with_config_path(text: &str, file: &Path) -> String {
    text.replace("doctor -c FILE", &format!("doctor -c {}", file.display()))
}

/// What became of it.
#[derive(Debug, Default)]
pub struct Outcome {
    /// What was changed.
    pub done: Vec<String>,
    /// What a node may run without.
    pub warnings: Vec<String>,
    /// Cards that the node can't have, by the place of their port in the configuration.
    pub refused: Vec<(&'static str, Refusal)>,
}

/// Why the node can't have a card, and what to do.
#[derive(Debug)]
pub struct Refusal {
    pub message: String,
    pub fix: String,
}

/// Makes the machine ready for a node that starts with this `file`.
///
/// # Errors
/// The machine itself uses one of the node's cards, or a card can't be had.
pub fn prepare(config: &NodeConfig, file: &Path) -> anyhow::Result<()> {
    let system = System::default();
    let mut outcome = Outcome::default();
    pages::reserve(config, &system, &mut outcome);
    prepare_ports(config, &system, &mut outcome);
    softirq::match_priority(&config.node.cores, &system, &mut outcome);
    outcome.done.iter().for_each(|done| info!("{done}"));
    outcome.warnings.iter().for_each(|warning| warn!("{}", with_config_path(warning, file)));
    if let Some((area, Refusal { message, fix })) = outcome.refused.first() {
        bail!(
            "node.{area}.device: {message}. {}",
            with_config_path(&fix.replace('\n', "; "), file)
        );
    }
    Ok(())
}

/// One port of a node, as the machine has to know it.
#[derive(Debug)]
pub struct Port<'a> {
    /// Its place in the configuration, below `node`.
    pub area: &'static str,
    pub device: &'a str,
    /// Bytes.
    pub mtu: u16,
    pub profile: &'a Profile,
}

/// All ports of a node: that on the service LAN, then the links.
pub fn ports(config: &NodeConfig) -> impl Iterator<Item = Port<'_>> {
    let (node, profiles) = (&config.node, &config.profiles);
    let (device, mtu) = (node.lan.device.as_str(), config.cluster.mtu);
    let lan = Port { area: "lan", device, mtu, profile: &profiles.lan };
    let links = node.links.iter().zip(&profiles.links).enumerate();
    let links = links.map(|(index, (link, profile))| {
        let LinkSettings { device, mtu, .. } = link;
        Port { area: LinkSettings::name(index), device, mtu: *mtu, profile }
    });
    [lan].into_iter().chain(links)
}

/// Changes what is not as the node's ports need it, and nothing else.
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
        } else if let Some(nic) = Nic::find(port.device, port.profile, system) {
            match nic.bind_for_dpdk() {
                Ok(done) => outcome.done.extend(done),
                Err(refusal) => outcome.refused.push((port.area, refusal)),
            }
        }
    }
}
