//! Turns `--lan` and `--link` into profiles and devices, and checks that this machine has them.

use anyhow::{Context, anyhow, bail, ensure};
use hw_profiles::{Attach, Profile};

use crate::commands::profiles::{self, WITHOUT_DPDK};
use crate::machine::nic::{self, Nic};
use crate::machine::{Port, cores, netdev, system::System, tap};

const STANDARD_MTU: u32 = 1500;

/// The keys of `[node.lan]` or `[node.link]` that depend on the hardware.
#[derive(Debug)]
pub(super) struct Device {
    pub name: String,
    pub bridge: Option<String>,
    pub mtu: u32,
}

impl Device {
    /// Interprets the value of the option `--{area}` for a profile.
    pub fn new(area: &str, value: &str, profile: &Profile, system: &System) -> Device {
        let link = netdev::link(system, None, value);
        let mtu = link.map_or(STANDARD_MTU, |link| link.mtu.min(STANDARD_MTU));
        if profile.device.driver == tap::DRIVER {
            return Device { name: format!("holdfast-{area}"), bridge: Some(value.into()), mtu };
        }

        // A NIC loses its interface name when it is bound for DPDK.
        let address =
            nic::address_of(value, system).filter(|_| profile.device.attach == Attach::Pci);
        Device { name: address.unwrap_or_else(|| value.into()), bridge: None, mtu }
    }

    pub fn keys(&self) -> String {
        let line = |key, value: &str| format!("{key} = {}\n", toml::Value::from(value));
        let bridge = self.bridge.as_ref().map(|bridge| line("bridge", bridge));
        line("device", &self.name) + &bridge.unwrap_or_default()
    }
}

/// Chooses the profiles of the LAN and the link. DPDK drives the NICs only if it can have both.
pub(super) fn default_profiles(values: [&str; 2], system: &System) -> [&'static str; 2] {
    let addresses = values.map(|value| nic::address_of(value, system).unwrap_or(value.into()));
    let can_bind = |address: &String| {
        let profile = hw_profiles::load(profile_of_nic(address, system)?, None).ok()?;
        let nic = Nic::find(address, &profile, system)?;
        let is_separable = nic.iommu_siblings().iter().all(|sibling| addresses.contains(sibling));
        Some(is_separable && nic.unsupported_reason().is_none() && nic.used_by_host().is_none())
    };
    // A worker on a PCI driver polls continuously, so another core must remain for the system.
    let use_dpdk = cores::online(system).len() > 1
        && addresses.iter().all(|address| can_bind(address) == Some(true));

    [0, 1].map(|index| match profile_of_nic(&addresses[index], system) {
        Some(profile) if use_dpdk || addresses[index] == values[index] => profile,
        _ if tap::check_bridge(values[index], system).is_ok() => tap::DRIVER,
        _ => WITHOUT_DPDK,
    })
}

/// Returns the DPDK profile of the NIC at a PCI address, whose domain may be omitted.
fn profile_of_nic(address: &str, system: &System) -> Option<&'static str> {
    let is_match = |own: &str| own == address || own.strip_prefix("0000:") == Some(address);
    let nic =
        profiles::nics(&system.path("/sys")).into_iter().find(|nic| is_match(&nic.address))?;
    Some(nic.profile).filter(|profile| *profile != WITHOUT_DPDK)
}

/// Fails if a node could not open the port on this machine.
pub(super) fn check(port: &Port<'_>, system: &System) -> anyhow::Result<()> {
    let Port { device, profile, .. } = *port;
    if let Some(bridge) = port.bridge {
        return tap::check_bridge(bridge, system).map_err(|error| {
            anyhow!("{error}; net_tap needs a bridge that contains the uplink, as in appliance.md")
        });
    }
    if profile.device.is_interface() {
        let exists = netdev::link(system, None, device).is_ok();
        ensure!(exists, "interface {device} does not exist; `ip link` lists the interfaces");
    }
    if profile.device.attach != Attach::Pci {
        return Ok(());
    }

    let nic = Nic::find(device, profile, system).with_context(|| {
        format!("{device} is not a PCI NIC; `holdfast profiles` lists the NICs")
    })?;
    if let Some(needed) = profile_of_nic(&nic.address, system) {
        let name = &profile.name;
        ensure!(needed == name, "{device} needs the profile {needed} instead of {name}");
    }
    if let Some(refusal) = nic.unsupported_reason().or_else(|| nic.used_by_host()) {
        bail!("{}; choose another NIC, or the profile {WITHOUT_DPDK}", refusal.message);
    }
    Ok(())
}
