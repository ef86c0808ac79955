//! Counts hugepages and reserves any that the node still needs.

use super::{FIX_COMMAND, Outcome};
use crate::{machine::system::System, run::ports};
use config::NodeConfig;

const DIRECTORY: &str = "/sys/kernel/mm/hugepages";
const MOUNT: &str = "/dev/hugepages";
/// The page size used for new reservations, in MiB.
const PAGE_MIB: u64 = 2;
const COUNT: &str = "/sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages";

/// The reserved hugepages of all sizes.
#[derive(Debug)]
pub struct Pages {
    pub total: u64,
    pub free_mib: u64,
}

impl Pages {
    pub fn read(system: &System) -> Self {
        let mut pages = Self { total: 0, free_mib: 0 };
        for name in system.names(DIRECTORY) {
            let size = name.strip_prefix("hugepages-").and_then(|name| name.strip_suffix("kB"));
            let kib = size.and_then(|size| size.parse::<u64>().ok()).unwrap_or(0);
            let number = |file| system.number(&format!("{DIRECTORY}/{name}/{file}")).unwrap_or(0);
            pages.total += number("nr_hugepages");
            pages.free_mib += number("free_hugepages") * kib / 1024;
        }
        pages
    }
}

/// Returns the hugepage memory that EAL allocates at startup, in MiB.
pub fn needed_mib(config: &NodeConfig) -> u64 {
    let with_pages = config.profiles.iter().any(|profile| profile.eal.hugepages);
    if with_pages { ports::memory_mib(config).unwrap_or(0).into() } else { 0 }
}

/// Returns the total number of 2 MiB pages to reserve for this node, or `None` if enough are free already.
pub fn target_count(config: &NodeConfig, system: &System) -> Option<u64> {
    let missing =
        needed_mib(config).checked_sub(Pages::read(system).free_mib).filter(|mib| *mib > 0)?;
    Some(system.number(COUNT).unwrap_or(0) + missing.div_ceil(PAGE_MIB))
}

/// Returns whether hugetlbfs is mounted, which DPDK requires to allocate hugepages.
pub fn is_mounted(system: &System) -> bool {
    let mounts = system.read("/proc/mounts").unwrap_or_default();
    mounts.lines().any(|line| line.split(' ').nth(2) == Some("hugetlbfs"))
}

/// Reserves any missing hugepages. Returns the requested page count if it changed.
pub fn reserve(config: &NodeConfig, system: &System, outcome: &mut Outcome) -> Option<u64> {
    if needed_mib(config) > 0 && !is_mounted(system) {
        let mounted = system
            .run("mkdir", &["-p", MOUNT])
            .and_then(|_| system.run("mount", &["-t", "hugetlbfs", "none", MOUNT]));
        match mounted {
            Ok(_) => outcome.done.push(format!("mounted hugetlbfs at {MOUNT}")),
            Err(error) => outcome.warnings.push(error),
        }
    }
    let target = target_count(config, system)?;
    if let Err(error) = system.write(COUNT, &target.to_string()) {
        outcome
            .warnings
            .push(format!("cannot reserve hugepages: {error}; run as root: {FIX_COMMAND}"));
        return None;
    }
    let reserved = system.number(COUNT).unwrap_or(0);
    if reserved < target {
        outcome.warnings.push(format!(
            "the kernel could reserve only {reserved} of {target} hugepages; run {FIX_COMMAND} to \
             reserve them at boot, when \
             more memory is available"
        ));
    } else {
        outcome.done.push(format!("reserved {target} hugepages of 2 MiB"));
    }
    Some(target)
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
        let target = 100 + needed_mib(&config) / 2 - 30;
        assert_eq!(reserve(&config, &machine.system, &mut outcome), Some(target));
        assert_eq!(machine.system.number(COUNT), Some(target));
        assert_eq!(outcome.done, [format!("reserved {target} hugepages of 2 MiB")]);

        machine.hugepages(target, 4000);
        assert_eq!(reserve(&config, &machine.system, &mut outcome), None);
        let af_packet = machine.config("af_packet");
        machine.hugepages(target, 0);
        assert_eq!(
            reserve(&af_packet, &machine.system, &mut outcome),
            None,
            "af_packet does not need hugepages"
        );
    }
}
