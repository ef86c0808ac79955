//! The memory that DPDK needs on each NUMA node. The node allocates these amounts, and `doctor` reserves them.

use std::collections::BTreeMap;

use config::NodeConfig;

use super::spec::port_specs;
use crate::machine::{numa, system::System};

const MIB: u64 = 1 << 20;
const PAGE_BYTES: u64 = 4096;
/// Larger pages waste less.
const HUGEPAGE_BYTES: u64 = 2 * MIB;
/// The memory for EAL's and the drivers' tables, on each NUMA node that has a port.
const TABLES_BYTES: u64 = 96 * MIB;
/// The memory for a descriptor, the driver's record of it, and its share of a bond's LACP pool.
const DESCRIPTOR_BYTES: u64 = 512;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Memory {
    pub needs_hugepages: bool,
    /// The MiB on each NUMA node. The only key is `None` if the location does not matter.
    pub mib: BTreeMap<Option<u32>, u32>,
}

impl Memory {
    /// Calculates the memory for all ports. The profiles' `eal.memory_mib` is the minimum.
    ///
    /// # Errors
    /// Fails if a profile does not support its port's MTU.
    pub fn of(config: &NodeConfig, system: &System) -> anyhow::Result<Memory> {
        let needs_hugepages = config.profiles.iter().any(|profile| profile.eal.hugepages);
        let page_bytes = if needs_hugepages { HUGEPAGE_BYTES } else { PAGE_BYTES };

        // A virtual device has no location, so it uses the memory of the first NIC.
        let specs = port_specs(config);
        let is_located = needs_hugepages && numa::has_several_nodes(system);
        let locate = |device: &String| numa::node_of_device(device, system).filter(|_| is_located);
        let home = specs.iter().flat_map(|spec| spec.settings.devices()).find_map(locate);

        let mut bytes = BTreeMap::new();
        let mut add = |device, amount| {
            *bytes.entry(locate(device).or(home)).or_insert(TABLES_BYTES) += amount;
        };
        for spec in &specs {
            let devices = spec.settings.devices();
            for pool in spec.gso_pools().into_iter().chain([spec.pool()?]) {
                add(&devices[0], pool.bytes_in_pages(page_bytes));
            }
            for (device, port) in devices.iter().zip(spec.devices()?) {
                let descriptors = u64::from(port.rx_descriptors) + u64::from(port.tx_descriptors);
                add(device, u64::from(port.queues) * descriptors * DESCRIPTOR_BYTES);
            }
        }

        let to_mib = |bytes: u64| bytes.next_multiple_of(HUGEPAGE_BYTES) / MIB;
        let mib = bytes
            .into_iter()
            .map(|(node, bytes)| (node, to_mib(bytes).try_into().unwrap_or(u32::MAX)));
        let mut memory = Memory { needs_hugepages, mib: mib.collect() };

        let minimum = config.profiles.iter().map(|profile| profile.eal.memory_mib).max();
        let missing = minimum.unwrap_or(0).saturating_sub(memory.total_mib());
        *memory.mib.entry(home).or_default() += missing;
        Ok(memory)
    }

    pub fn total_mib(&self) -> u32 {
        self.mib.values().fold(0, |total, mib| total.saturating_add(*mib))
    }

    /// Returns the EAL argument that places the memory. Without it, EAL divides the total among the NUMA nodes.
    pub(super) fn placement(&self) -> Option<String> {
        let last = (*self.mib.keys().next_back()?)?;
        let amount = |node| self.mib.get(&Some(node)).unwrap_or(&0).to_string();
        Some(format!("--socket-mem={}", Vec::from_iter((0..=last).map(amount)).join(",")))
    }
}

#[cfg(test)]
mod tests {
    use config::testing::{GOOD, read, with};

    use super::*;
    use crate::machine::testing::Machine;

    /// Returns a node with 16 workers, a bond for each of two networks, and a link.
    fn large_node() -> NodeConfig {
        let cores = format!("cores = {:?}", Vec::from_iter(1..=16));
        let text = GOOD
            .replace("af_packet", "i40e")
            .replace("cores = [0]", &cores)
            .replace("mtu = 9000", "")
            .replace("[cluster]", "[cluster]\nshards = 16")
            .replace("\"lan0\"", "['0000:3b:00.0', '0000:3b:00.1']\nbond = 'lacp'")
            .replace("link0", "0000:3b:00.2");
        let back = "[[node.network]]\ndevice = ['0000:af:00.0', '0000:af:00.1']\nbond = 'lacp'\n\
                    address = '10.30.0.1/24'\n";
        read(&(text + back)).unwrap()
    }

    #[test]
    fn memory_is_enough_for_the_frames_of_all_workers() {
        let system = Machine::empty().system;
        let memory = |cores| Memory::of(&with("cores = [0]", cores).unwrap(), &system).unwrap();
        assert_eq!(memory("cores = [0]").total_mib(), 512, "the profile's setting applies");
        assert!(memory("cores = [0, 1, 2, 3]").total_mib() > 600);
    }

    #[test]
    fn large_node_needs_less_than_5_gib() {
        let memory = Memory::of(&large_node(), &Machine::empty().system).unwrap();
        assert!((4096..5120).contains(&memory.total_mib()), "{memory:?}");
        assert_eq!(memory.placement(), None);
    }

    #[test]
    fn each_port_has_its_memory_on_its_own_numa_node() {
        let machine = Machine::empty();
        machine.write("sys/devices/system/node/online", "0-2\n");
        for (device, node) in [("3b:00.0", 2), ("3b:00.1", 2), ("af:00.0", 1), ("af:00.1", 1)] {
            machine.write(
                &format!("sys/bus/pci/devices/0000:{device}/numa_node"),
                &format!("{node}\n"),
            );
        }

        let memory = Memory::of(&large_node(), &machine.system).unwrap();
        let [back, lan] = [1, 2].map(|node| memory.mib[&Some(node)]);
        assert!(back > 900 && lan > 3 * back, "{memory:?}");
        assert_eq!(memory.placement().unwrap(), format!("--socket-mem=0,{back},{lan}"));
    }
}
