//! Checks for available memory and, if the profiles need them, hugepages.

use super::{finding::Report, process};
use crate::machine::system::System;
use crate::{
    machine::{FIX_COMMAND, pages, persist},
    run::ports,
};
use config::NodeConfig;

const AREA: &str = "hugepages";
const MEMORY: &str = "memory";

/// Checks regular memory for buffers and, without hugepages, for DPDK. Served files need additional memory.
pub fn available(config: &NodeConfig, system: &System, report: &mut Report) {
    let meminfo = system.read("/proc/meminfo").unwrap_or_default();
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    let Some(free_mib) = kib.map(|kib| kib / 1024) else {
        report.note(MEMORY, "cannot determine the amount of available memory");
        return;
    };
    let profiles = &config.profiles;
    let no_hugepages = !profiles.iter().any(|profile| profile.eal.hugepages);
    let dpdk_mib = ports::memory_mib(config).unwrap_or(0);
    let needed_mib =
        u64::from(config.cluster.buffer_mib) + if no_hugepages { u64::from(dpdk_mib) } else { 0 };
    if free_mib < needed_mib {
        let message = format!(
            "{free_mib} MiB available, but up to {needed_mib} MiB plus the served files are needed"
        );
        let fix = "lower cluster.buffer_mib (on both nodes), or free some memory";
        report.warn(MEMORY, message, fix);
    } else {
        report.ok(MEMORY, format!("{free_mib} MiB available, up to {needed_mib} MiB needed"));
    }
}

/// Checks the number of free hugepages and the hugetlbfs mount that DPDK allocates from.
pub fn hugepages(config: Option<&NodeConfig>, system: &System, report: &mut Report) {
    let pages::Pages { total, free_mib } = pages::Pages::read(system);
    let needed_mib = config.map_or(0, pages::needed_mib);
    match (config.is_some(), needed_mib) {
        (true, 0) => {
            report.ok(AREA, "not needed: this node's profiles use regular memory");
            return;
        }
        (false, _) if total == 0 => {
            report
                .note(AREA, "none reserved; a node that needs hugepages reserves them at startup");
            return;
        }
        (_, needed) if free_mib < needed && config.is_some_and(process::is_running) => {
            let message =
                format!("{total} pages; the running node has already allocated its share");
            report.ok(AREA, message);
        }
        (_, needed) if free_mib < needed => {
            let pages = config.and_then(|config| pages::target_count(config, system)).unwrap_or(0);
            let message = format!("{total} pages, {free_mib} MiB free, but {needed} MiB needed");
            let fix = format!(
                "{FIX_COMMAND}\n\
                     or: echo {pages} > /sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages\n\
                     to make this permanent: echo vm.nr_hugepages={pages} > {}",
                persist::PAGES
            );
            report.error(AREA, message, fix);
        }
        _ => report.ok(AREA, format!("{total} pages, {free_mib} MiB free")),
    }
    if pages::is_mounted(system) {
        report.ok(AREA, "hugetlbfs is mounted");
    } else {
        report.note(AREA, "hugetlbfs is not mounted; the node will mount it at startup");
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::commands::doctor::finding::Severity;
    use config::testing;

    fn machine(free_pages: u64, mounted: bool) -> (tempfile::TempDir, System) {
        let root = tempfile::tempdir().unwrap();
        let pool = root.path().join("sys/kernel/mm/hugepages/hugepages-2048kB");
        fs::create_dir_all(&pool).unwrap();
        fs::create_dir_all(root.path().join("proc")).unwrap();
        fs::write(pool.join("nr_hugepages"), "1024\n").unwrap();
        fs::write(pool.join("free_hugepages"), format!("{free_pages}\n")).unwrap();
        let mount = if mounted { "none /dev/hugepages hugetlbfs rw 0 0\n" } else { "" };
        fs::write(root.path().join("proc/mounts"), mount).unwrap();
        let system = System::under(root.path());
        (root, system)
    }

    fn errors(profile: &str, free_pages: u64, mounted: bool) -> usize {
        let (_root, system) = machine(free_pages, mounted);
        let config = testing::config_with_profile(profile);
        let mut report = Report::default();
        hugepages(Some(&config), &system, &mut report);
        report.count(Severity::Error)
    }

    #[test]
    fn pages_used_by_running_node_are_not_missing() {
        let (root, system) = machine(10, true);
        let mut config = testing::config_with_profile("ixgbe");
        config.admin_socket = root.path().join("a.sock");
        let _node = std::os::unix::net::UnixListener::bind(&config.admin_socket).unwrap();
        let mut report = Report::default();
        hugepages(Some(&config), &system, &mut report);
        assert_eq!(report.count(Severity::Error), 0, "{report:?}");
    }

    #[test]
    fn physical_nic_requires_hugepages() {
        assert_eq!(errors("ixgbe", 1024, true), 0);
        assert_eq!(errors("ixgbe", 10, true), 1);
        assert_eq!(errors("ixgbe", 1024, false), 0, "the node mounts hugetlbfs at startup");
    }

    #[test]
    fn too_little_memory_is_a_warning() {
        let (root, system) = machine(0, false);
        let config = testing::config_with_profile("af_packet");
        let mut report = Report::default();
        for available in ["MemAvailable:  8388608 kB\n", "MemAvailable:    65536 kB\n"] {
            fs::write(root.path().join("proc/meminfo"), available).unwrap();
            super::available(&config, &system, &mut report);
        }
        assert_eq!(report.count(Severity::Ok), 1);
        assert_eq!(report.count(Severity::Warning), 1);
    }

    #[test]
    fn kernel_interface_needs_no_hugepages() {
        assert_eq!(errors("af_packet", 0, false), 0);
    }
}
