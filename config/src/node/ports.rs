//! The devices of an appliance: single ports, bonds, and TAP devices in a bridge.

use std::slice;

use hw_profiles::{Attach, Profile};
use serde::Serialize;

use crate::addresses::link_key;
use crate::checker::Checker;
use crate::{Cidr, NodeConfig};

const TAP_DRIVER: &str = "net_tap";
/// DPDK has 32 ports by default, and a bond needs one for itself and one for each member.
const MAX_DPDK_PORTS: usize = 32;
const MAX_MEMBERS: usize = 8;
/// The names of the link ports in the status, the metrics and the log.
pub(crate) const LINK_NAMES: [&str; contract::MAX_LINKS] = ["link", "link2"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum BondMode {
    Lacp,
    ActiveBackup,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Bond {
    pub mode: BondMode,
    pub members: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortRole {
    Lan,
    /// The link with this index.
    Link(usize),
    /// A further port, with the index of its first network in `node.network`.
    Further(usize),
}

/// One of the node's ports, with everything that it carries.
#[derive(Debug, Clone)]
pub struct PortSettings<'a> {
    pub role: PortRole,
    /// The name in the status, the metrics and the log.
    pub name: &'a str,
    /// The path of the port's table in the file.
    pub key: String,
    /// The device, or the members of a bond joined by `+`.
    pub device: &'a String,
    pub bond: Option<&'a Bond>,
    pub bridge: Option<&'a str>,
    pub profile: &'a Profile,
    pub mtu: u16,
    pub vlans: Vec<u16>,
    /// The node's own addresses.
    pub addresses: Vec<Cidr>,
}

impl<'a> PortSettings<'a> {
    /// Returns the port's device, or the members of its bond.
    pub fn devices(&self) -> &'a [String] {
        self.bond.map_or(slice::from_ref(self.device), |bond| &bond.members)
    }

    pub fn is_link(&self) -> bool {
        matches!(self.role, PortRole::Link(_))
    }

    pub fn is_tap(&self) -> bool {
        self.profile.device.driver == TAP_DRIVER
    }
}

impl NodeConfig {
    /// Returns the service LAN's port, the links, and then any further ports.
    pub fn ports(&self) -> Vec<PortSettings<'_>> {
        let NodeConfig { node, profiles, cluster, .. } = self;
        let mut ports = vec![PortSettings {
            role: PortRole::Lan,
            name: "lan",
            key: "node.lan".into(),
            device: &node.lan.device,
            bond: node.lan.bond.as_ref(),
            bridge: node.lan.bridge.as_deref(),
            profile: &profiles.lan,
            mtu: cluster.mtu,
            vlans: node.lan.vlan.into_iter().collect(),
            addresses: node.lan.addresses.clone(),
        }];

        for (index, (link, profile)) in node.links.iter().zip(&profiles.links).enumerate() {
            ports.push(PortSettings {
                role: PortRole::Link(index),
                name: LINK_NAMES[index],
                key: link_key(index, node.links.len()),
                device: &link.device,
                bond: None,
                bridge: link.bridge.as_deref(),
                profile,
                mtu: link.mtu,
                vlans: link.vlan.into_iter().collect(),
                addresses: vec![link.address],
            });
        }

        for (index, network) in node.networks.iter().enumerate() {
            let mut candidates = ports.iter_mut().filter(|port| !port.is_link());
            if let Some(shared) = candidates.find(|port| *port.device == network.device) {
                shared.vlans.extend(network.vlan);
                shared.addresses.extend(&network.addresses);
                continue;
            }

            ports.push(PortSettings {
                role: PortRole::Further(index),
                name: &network.name,
                key: format!("node.network[{index}]"),
                device: &network.device,
                bond: network.bond.as_ref(),
                bridge: network.bridge.as_deref(),
                profile: &profiles.networks[index],
                mtu: cluster.mtu,
                vlans: network.vlan.into_iter().collect(),
                addresses: network.addresses.clone(),
            });
        }
        ports
    }
}

/// Checks the `device` key of the table `key`, and returns [`PortSettings::device`].
pub(crate) fn device(devices: &[String], key: &str, check: &mut Checker) -> String {
    let hint =
        "expected an interface name, a PCI address or a socket path, depending on the profile";
    let is_named = !devices.is_empty() && devices.iter().all(|device| !device.trim().is_empty());
    check.require(is_named, &format!("{key}.device"), "is empty", hint);
    devices.join("+")
}

pub(crate) fn bond(
    devices: &[String],
    mode: Option<&str>,
    key: &str,
    check: &mut Checker,
) -> Option<Bond> {
    let device_key = format!("{key}.device");
    let count = devices.len();
    let Some(mode) = mode else {
        let hint = "set bond = \"lacp\" or bond = \"active-backup\"";
        check.require(count <= 1, &device_key, format!("lists {count} devices"), hint);
        return None;
    };

    if count > MAX_MEMBERS {
        let hint = format!("expected at most {MAX_MEMBERS} members in a bond");
        check.fail(&device_key, format!("lists {count} devices"), hint);
        return None;
    }

    let modes = [("lacp", BondMode::Lacp), ("active-backup", BondMode::ActiveBackup)];
    let mode = check.choice(&format!("{key}.bond"), mode, &modes)?;
    Some(Bond { mode, members: devices.to_vec() })
}

pub(crate) fn vlan(vlan: Option<u16>, device: &str, key: &str, check: &mut Checker) -> Option<u16> {
    let vlan = check.range(&format!("{key}.vlan"), vlan?, 1, 4094);
    // Detect kernel VLAN interface names such as `eth0.120`. PCI addresses also have a dot, but contain a colon.
    let interface = device.rsplit_once('.').filter(|_| !device.contains(':'));
    if let Some((parent, _)) = interface.filter(|(_, number)| number.parse() == Ok(vlan)) {
        let message = format!(
            "\"{device}\" is already the interface for that VLAN, so its frames are untagged"
        );
        let hint = format!("remove it, or write device = \"{parent}\"");
        check.fail(&format!("{key}.vlan"), message, hint);
    }
    Some(vlan)
}

/// Checks that the ports have distinct devices, whose drivers support their settings.
pub(crate) fn cross_check(config: &NodeConfig, check: &mut Checker) {
    let ports = config.ports();
    let mut used: Vec<(&String, &str)> = Vec::new();
    for port in &ports {
        for device in port.devices() {
            if let Some((_, user)) = used.iter().find(|(other, _)| *other == device) {
                let message = format!("\"{device}\" is already used by {user}");
                check.fail(
                    &format!("{}.device", port.key),
                    message,
                    "each device can belong to only one port",
                );
            }
            used.push((device, &port.key));
        }

        check_bond(port, check);
        check_bridge(port, check);
    }

    let count = used.len() + ports.iter().filter(|port| port.bond.is_some()).count();
    let hint = format!("expected at most {MAX_DPDK_PORTS}");
    let message = format!("the node has {count} devices and bonds");
    check.require(count <= MAX_DPDK_PORTS, "node.network", message, &hint);
}

fn check_bond(port: &PortSettings<'_>, check: &mut Checker) {
    // A cloud's NICs always report a link, and accept only their own MAC address. A bond of
    // vmxnet3 NICs never notices an unplugged member.
    let device = &port.profile.device;
    let reports_link = port.is_tap()
        || device.attach == Attach::Pci && device.flooded && device.driver != "net_vmxnet3";
    if port.bond.is_none() || reports_link {
        return;
    }

    let message =
        format!("driver {} cannot report a member's lost link to the bond", device.driver);
    let hint = if device.is_interface() {
        "create a bond in the kernel, and set device to its name"
    } else {
        "use a single device, or the profile of a physical NIC"
    };
    check.fail(&format!("{}.bond", port.key), message, hint);
}

fn check_bridge(port: &PortSettings<'_>, check: &mut Checker) {
    let Some(bridge) = port.bridge else { return };
    let key = format!("{}.bridge", port.key);

    let message = format!("profile \"{}\" creates no TAP device", port.profile.display_name());
    check.require(port.is_tap(), &key, message, "remove it, or set profile = \"net_tap\"");

    let hint = "use a single TAP device, and bond the bridge's uplinks in the kernel";
    check.require(port.bond.is_none(), &key, "a Linux bridge cannot terminate a bond", hint);

    let is_name = (1..16).contains(&bridge.len())
        && bridge.chars().all(|letter| letter.is_ascii_graphic() && !"/:".contains(letter));
    let message = format!("invalid interface name \"{bridge}\"");
    check.require(is_name, &key, message, "expected the name of a bridge, e.g. \"br0\"");
}
