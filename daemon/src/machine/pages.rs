//! Counts hugepages and reserves any that the node still needs, on the NUMA nodes of its NICs.

use super::{FIX_COMMAND, Outcome};
use crate::{machine::system::System, run::ports::Memory};
use config::NodeConfig;

const MOUNT: &str = "/dev/hugepages";
/// The page size used for new reservations, in MiB.
const PAGE_MIB: u64 = 2;

/// The reserved hugepages of all sizes.
#[derive(Debug)]
pub struct Pages {
    pub total: u64,
    pub free_mib: u64,
}

impl Pages {
    /// Reads the pages of a NUMA node, or of the whole machine.
    pub fn read(node: Option<u32>, system: &System) -> Self {
        let directory = directory(node);
        let mut pages = Self { total: 0, free_mib: 0 };
        for name in system.names(&directory) {
            let size = name.strip_prefix("hugepages-").and_then(|name| name.strip_suffix("kB"));
            let kib = size.and_then(|size| size.parse::<u64>().ok()).unwrap_or(0);
            let number = |file| system.number(&format!("{directory}/{name}/{file}")).unwrap_or(0);
            pages.total += number("nr_hugepages");
            pages.free_mib += number("free_hugepages") * kib / 1024;
        }
        pages
    }
}

fn directory(node: Option<u32>) -> String {
    match node {
        Some(node) => format!("/sys/devices/system/node/node{node}/hugepages"),
        None => "/sys/kernel/mm/hugepages".to_owned(),
    }
}

/// The hugepages that the node needs on one NUMA node, or anywhere.
#[derive(Debug)]
pub struct Need {
    pub node: Option<u32>,
    pub mib: u64,
    pub present: Pages,
    /// The number of 2 MiB pages that must be reserved there, including those of other programs.
    pub count: u64,
}

impl Need {
    pub fn is_met(&self) -> bool {
        self.present.free_mib >= self.mib
    }

    /// Returns the kernel's file that sets [`count`](Self::count).
    pub fn count_file(&self) -> String {
        count_file(self.node)
    }

    /// Returns the NUMA node as a suffix for a message.
    pub fn location(&self) -> String {
        self.node.map_or(String::new(), |node| format!(" on NUMA node {node}"))
    }
}

fn count_file(node: Option<u32>) -> String {
    format!("{}/hugepages-2048kB/nr_hugepages", directory(node))
}

/// Returns what EAL allocates at startup, which is nothing if the profiles use regular memory.
pub fn needs(config: &NodeConfig, system: &System) -> Vec<Need> {
    let memory = Memory::of(config, system).ok().filter(|memory| memory.needs_hugepages);
    let need = |(node, mib): (Option<u32>, u32)| {
        let (mib, present) = (u64::from(mib), Pages::read(node, system));
        let missing = mib.saturating_sub(present.free_mib).div_ceil(PAGE_MIB);
        Need { node, mib, present, count: system.number(&count_file(node)).unwrap_or(0) + missing }
    };
    memory.into_iter().flat_map(|memory| memory.mib).map(need).collect()
}

/// Returns whether hugetlbfs is mounted, which DPDK requires to allocate hugepages.
pub fn is_mounted(system: &System) -> bool {
    let mounts = system.read("/proc/mounts").unwrap_or_default();
    mounts.lines().any(|line| line.split(' ').nth(2) == Some("hugetlbfs"))
}

/// Reserves any missing hugepages. Returns the node's needs if it has changed a count.
pub fn reserve(config: &NodeConfig, system: &System, outcome: &mut Outcome) -> Option<Vec<Need>> {
    let needs = needs(config, system);
    if !needs.is_empty() && !is_mounted(system) {
        let mounted = system
            .run("mkdir", &["-p", MOUNT])
            .and_then(|_| system.run("mount", &["-t", "hugetlbfs", "none", MOUNT]));
        match mounted {
            Ok(_) => outcome.done.push(format!("mounted hugetlbfs at {MOUNT}")),
            Err(error) => outcome.warnings.push(error),
        }
    }

    for need in needs.iter().filter(|need| !need.is_met()) {
        let (file, count, location) = (need.count_file(), need.count, need.location());
        if let Err(error) = system.write(&file, &count.to_string()) {
            let warning = format!("cannot reserve hugepages: {error}; run as root: {FIX_COMMAND}");
            outcome.warnings.push(warning);
            return None;
        }

        let reserved = system.number(&file).unwrap_or(0);
        if reserved < count {
            outcome.warnings.push(format!(
                "the kernel could reserve only {reserved} of {count} hugepages{location}; run \
                 {FIX_COMMAND} to reserve them at boot, when more memory is available"
            ));
        } else {
            outcome.done.push(format!("reserved {count} hugepages of 2 MiB{location}"));
        }
    }
    (!needs.iter().all(Need::is_met)).then_some(needs)
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::machine::testing::Machine;

    #[test]
    fn missing_pages_are_added_to_existing_reservation() {
        let machine = Machine::empty();
        machine.hugepages(100, 30);
        let config = machine.config("ixgbe");
        let mut outcome = Outcome::default();
        let target = 100 + needs(&config, &machine.system)[0].mib / 2 - 30;
        assert_eq!(reserve(&config, &machine.system, &mut outcome).unwrap()[0].count, target);
        assert_eq!(machine.system.number(&count_file(None)), Some(target));
        assert_eq!(outcome.done, [format!("reserved {target} hugepages of 2 MiB")]);

        machine.hugepages(target, 4000);
        assert!(reserve(&config, &machine.system, &mut outcome).is_none());
        let af_packet = machine.config("af_packet");
        machine.hugepages(target, 0);
        assert!(
            reserve(&af_packet, &machine.system, &mut outcome).is_none(),
            "af_packet does not need hugepages"
        );
    }
}
