//! Configures the kernel's end of a TAP device, which exists only while the node runs.

use config::MacAddress;

use super::system::System;
use super::{Refusal, netdev};

pub const DRIVER: &str = "net_tap";

/// Fails if another kind of interface has the name, which DPDK reports only as an invalid argument.
pub fn check_name(device: &str, system: &System) -> Result<(), Refusal> {
    let link = netdev::link(system, None, device);
    if link.is_ok_and(|link| link.info.kind.as_deref() != Some("tun")) {
        return Err(Refusal {
            message: format!("cannot create tap {device}: another interface has that name"),
            fix: format!(
                "set device to an unused name, and bridge to a bridge that contains {device}"
            ),
        });
    }
    Ok(())
}

/// Fails unless `bridge` is an existing Linux bridge.
pub fn check_bridge(bridge: &str, system: &System) -> Result<(), String> {
    let link = netdev::link(system, None, bridge)
        .map_err(|_| format!("bridge {bridge} does not exist"))?;
    if link.info.kind.as_deref() != Some("bridge") {
        return Err(format!("interface {bridge} is not a bridge"));
    }
    Ok(())
}

pub fn bridge_remedy(bridge: &str) -> String {
    format!("create it at every boot, for example with: ip link add name {bridge} up type bridge")
}

/// DPDK gives both ends the same MAC address, so a bridge would keep the node's frames for itself.
pub fn separate_mac(device: &str, mut mac: [u8; 6], system: &System) -> Result<(), String> {
    // A bridge adopts the lowest address among its ports, and this one must not displace it.
    mac[0] = if mac[0] == 0xfe { 0xfa } else { 0xfe };
    let mac = MacAddress(mac).to_string();
    system.run("ip", &["link", "set", "dev", device, "address", &mac]).map(drop)
}

pub fn join_bridge(device: &str, bridge: &str, system: &System) -> Result<(), String> {
    check_bridge(bridge, system).map_err(|error| format!("{error}; {}", bridge_remedy(bridge)))?;
    system.run("ip", &["link", "set", "dev", device, "master", bridge, "up"]).map(drop)
}
