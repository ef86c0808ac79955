//! Suggests `node.toml` settings for this machine: free ports, their profiles and a worker core.

use dpdk::KERNEL_DRIVERS;
use hw_profiles::{Attach, Profile};

use super::finding::Report;
use crate::machine::system::System;
use crate::{
    commands::profiles::{self, WITHOUT_DPDK},
    machine::{
        cores,
        nic::{Nic, is_cloud_nic},
        usage,
    },
};
use config::NodeConfig;

const AREA: &str = "ports";
const NET: &str = "/sys/class/net";

/// A wired Ethernet port of this machine, or its equivalent in a virtual machine.
#[derive(Debug)]
struct Port {
    /// The kernel interface, or `None` while the NIC is bound for DPDK.
    interface: Option<String>,
    /// The PCI address and the DPDK profile of the NIC.
    nic: Option<(String, Profile)>,
    /// The carrier state, or `None` if it is unknown, for example while the interface is down.
    carrier: Option<bool>,
    /// The reason the host needs this port, if it does.
    used: Option<String>,
}

/// Reports the machine's ports, and returns suggested settings if enough of them are free for a node.
pub fn suggest_config(system: &System, report: &mut Report) -> Option<String> {
    let (free, used): (Vec<Port>, Vec<Port>) =
        ports(system).into_iter().partition(|port| port.used.is_none());
    for port in used {
        let reason = port.used.as_deref().unwrap_or_default();
        report.note(AREA, format!("{} is reserved for the host: {reason}", port.name()));
    }
    if !free.is_empty() {
        let names: Vec<String> = free.iter().map(Port::description).collect();
        report.ok(AREA, format!("available for a node: {}", names.join(", ")));
    }
    let [lan, link, ..] = &free[..] else {
        let message = format!(
            "a node needs two free ports, one for clients and one for the link to the other machine; found {}",
            free.len()
        );
        let fix = "remove a port from the host's network configuration, or add a NIC (a USB adapter \
            will do)\nto try out a \
             pair on this machine only: holdfast try";
        report.warn(AREA, message, fix);
        return None;
    };
    Some(toml(lan, link, system))
}

/// Returns candidate `device` values for this profile: the free ports that the node does not use yet.
pub fn devices(profile: &Profile, config: &NodeConfig, system: &System) -> Vec<String> {
    let used = config.ports();
    let is_new = |device: &String| used.iter().all(|port| !port.devices().contains(device));
    let device = |port: Port| match profile.device.attach {
        Attach::Pci => port.nic.map(|(address, _)| address),
        Attach::Vdev => port.interface,
    };
    let free = ports(system).into_iter().filter(|port| port.used.is_none());
    free.filter_map(device).filter(is_new).collect()
}

/// Returns the machine's ports, with those that have a carrier first.
fn ports(system: &System) -> Vec<Port> {
    let mut ports = Vec::new();
    for nic in profiles::nics(&system.path("/sys")) {
        let profile = Some(nic.profile).filter(|name| *name != WITHOUT_DPDK);
        let profile = profile.and_then(|name| hw_profiles::load(name, None).ok());
        let profile = profile.filter(|profile| profile.device.attach == Attach::Pci);
        let on_nic = profile.map(|profile| (nic.address.clone(), profile));
        if nic.interfaces.is_empty() {
            // A NIC without a driver cannot be in use.
            let is_free = nic.kernel_driver.is_none_or(|own| KERNEL_DRIVERS.contains(&&*own));
            let used = if is_free { None } else { usage::in_use_reason(&[], system) };
            let used = used.map(|refusal| refusal.message);
            if on_nic.is_some() {
                ports.push(Port { interface: None, nic: on_nic, carrier: None, used });
            }
            continue;
        }
        let interfaces = nic.interfaces.into_iter().filter(|name| is_ethernet(name, system));
        ports.extend(interfaces.map(|name| Port::new(name, on_nic.clone(), system)));
    }
    // Add ports on other buses, such as USB. Virtual interfaces have no `device` entry.
    let others = system.names(NET).into_iter().filter(|name| {
        system.exists(&format!("{NET}/{name}/device"))
            && is_ethernet(name, system)
            && ports.iter().all(|port| port.interface.as_ref() != Some(name))
    });
    let others: Vec<Port> = others.map(|name| Port::new(name, None, system)).collect();
    ports.extend(others);
    ports.sort_by_key(|port| match port.carrier {
        Some(true) => 0,
        None => 1,
        Some(false) => 2,
    });
    ports
}

/// Returns whether an interface is Ethernet. Excludes InfiniBand, and Wi-Fi and cellular, which set `DEVTYPE`.
fn is_ethernet(name: &str, system: &System) -> bool {
    let event = system.read(&format!("{NET}/{name}/uevent")).unwrap_or_default();
    let kind = system.number(&format!("{NET}/{name}/type"));
    !event.contains("DEVTYPE=") && kind.is_none_or(|kind| kind == 1)
}

impl Port {
    fn new(name: String, nic: Option<(String, Profile)>, system: &System) -> Self {
        let carrier = system.number(&format!("{NET}/{name}/carrier")).map(|carrier| carrier == 1);
        let entries = system.names(&format!("{NET}/{name}"));
        let upper = entries.iter().find_map(|entry| entry.strip_prefix("upper_"));
        let used = usage::in_use_reason(std::slice::from_ref(&name), system)
            .map(|refusal| refusal.message)
            .or_else(|| Some(format!("it is used by {}", upper?.escape_debug())));
        Self { interface: Some(name), nic, carrier, used }
    }

    fn name(&self) -> String {
        let address = self.nic.as_ref().map(|(address, _)| address);
        let name = self.interface.as_ref().or(address);
        name.map(|name| name.escape_debug().to_string()).unwrap_or_default()
    }

    fn description(&self) -> String {
        let state = match (&self.interface, self.carrier) {
            (None, _) => " (no kernel driver)",
            (Some(_), None) => " (down)",
            (Some(_), Some(false)) => " (no carrier)",
            (Some(_), Some(true)) => "",
        };
        self.name() + state
    }

    /// Returns whether this port can be bound for DPDK, assuming that the node's `other` port is bound too.
    fn supports_dpdk(&self, other: &Self, system: &System) -> bool {
        let Some((address, profile)) = &self.nic else { return false };
        let Some(nic) = Nic::find(address, profile, system) else { return false };
        let is_other =
            |address: &String| other.nic.as_ref().is_some_and(|(other, _)| other == address);
        // NICs that cannot carry the standard MTU need additional settings.
        nic.unsupported_reason().is_none()
            && nic.iommu_siblings().iter().all(is_other)
            && profile.device.frames(1500).is_some()
    }

    /// Returns the port's profile and device, and the device to use with `packet_socket` if that differs.
    fn settings(&self, use_dpdk: bool) -> (&str, &str, Option<&str>) {
        match (&self.nic, &self.interface) {
            (Some((address, profile)), interface) if use_dpdk || interface.is_none() => {
                (&profile.name, address, interface.as_deref())
            }
            (_, interface) => (WITHOUT_DPDK, interface.as_deref().unwrap_or_default(), None),
        }
    }
}

/// Renders the node-specific tables, using the addresses from the packaged example.
fn toml(lan: &Port, link: &Port, system: &System) -> String {
    let online = cores::online(system);
    let core = cores::for_worker(lan.nic.as_ref().map(|(address, _)| address.as_str()), system);
    // DPDK drivers busy-poll on one core, so another must remain available.
    let use_dpdk =
        online.len() > 1 && lan.supports_dpdk(link, system) && link.supports_dpdk(lan, system);
    let (profile, lan_device, lan_interface) = lan.settings(use_dpdk);
    let (link_profile, link_device, link_interface) = link.settings(use_dpdk);

    // These values stay empty where they do not apply, which omits their rows.
    let link_override = if link_profile == profile { "" } else { link_profile };
    let in_cloud = lan.interface.as_ref().is_some_and(|name| is_cloud_nic(name, system))
        || lan.nic.as_ref().is_some_and(|(_, profile)| !profile.device.flooded);
    let claim = if in_cloud { "[\"/usr/local/sbin/claim\"]" } else { "" };

    let quoted = |text: &str| toml::Value::from(text).to_string();
    let alternative = |name: Option<&str>| {
        name.map_or(String::new(), |name| format!("with {WITHOUT_DPDK}: {}", quoted(name)))
    };
    let profile_comment = match use_dpdk {
        true => "or \"packet_socket\": slower, but shares the ports with the kernel",
        false => "",
    };
    let rows = [
        ("[node]", String::new(), ""),
        ("name", quoted("left"), "\"right\" on the other machine"),
        ("profile", quoted(profile), profile_comment),
        ("cores", format!("[{core}]"), ""),
        ("claim", claim.to_owned(), "in a cloud: command that moves the VIP here; see clouds.md"),
        ("\n[node.lan]", String::new(), ""),
        ("device", quoted(lan_device), &alternative(lan_interface)),
        ("address", quoted("192.0.2.11/24"), "an unused address in your network"),
        ("gateway", quoted("192.0.2.1"), "your router"),
        ("\n[node.link]", String::new(), ""),
        ("profile", quoted(link_override), "omit with packet_socket"),
        ("device", quoted(link_device), &alternative(link_interface)),
        ("address", quoted("10.78.0.1/24"), "10.78.0.2/24 on the other machine"),
    ];
    render_rows(&rows)
}

/// Renders rows of a key or table header, a value and a comment. Keys without a value are omitted.
fn render_rows(rows: &[(&str, String, &str)]) -> String {
    let mut text = String::new();
    for (key, value, comment) in rows {
        let is_table = key.ends_with(']');
        let is_set = !value.is_empty() && value != "\"\"";
        if !is_table && !is_set {
            continue;
        }

        let line = if value.is_empty() { (*key).to_owned() } else { format!("{key} = {value}") };
        let line = if comment.is_empty() { line } else { format!("{line:<48} # {comment}") };
        text.push_str(&line);
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests;
