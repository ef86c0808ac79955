//! Chooses a core for a worker.

use super::system::{System, number_list};

pub fn online(system: &System) -> Vec<u16> {
    list("/sys/devices/system/cpu/online", system)
}

pub fn isolated(system: &System) -> Vec<u16> {
    list("/sys/devices/system/cpu/isolated", system)
}

/// Picks an isolated core, or otherwise the last one, preferring the NIC's NUMA node.
pub fn for_worker(pci_address: Option<&str>, system: &System) -> u16 {
    let online = online(system);
    let mut near = pci_address
        .and_then(|address| super::numa::node_of_device(address, system))
        .map(|node| list(&format!("/sys/devices/system/node/node{node}/cpulist"), system))
        .unwrap_or_default();
    near.retain(|core| online.contains(core));

    let cores = if near.is_empty() { online } else { near };
    let isolated = isolated(system);
    cores.iter().find(|core| isolated.contains(core)).or(cores.last()).copied().unwrap_or(0)
}

fn list(path: &str, system: &System) -> Vec<u16> {
    number_list(&system.read(path).unwrap_or_default())
}
