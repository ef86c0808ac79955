//! The machine's NUMA nodes.

use super::system::{System, number_list};

pub fn has_several_nodes(system: &System) -> bool {
    number_list(&system.read("/sys/devices/system/node/online").unwrap_or_default()).len() > 1
}

/// Returns the NUMA node of a PCI device, if the firmware names one. `device` may have driver options.
pub fn node_of_device(device: &str, system: &System) -> Option<u32> {
    let directory = format!("/sys/bus/pci/devices/{}", super::nic::pci_address(device));
    system.number(&format!("{directory}/numa_node"))?.try_into().ok()
}
