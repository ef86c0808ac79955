//! Checks for available memory and, if the profiles need them, hugepages.

use super::{finding::Report, process};
use crate::machine::system::System;
use crate::{
    machine::{FIX_COMMAND, pages},
    run::{host_mode::MAX_OFFLOADED, ports::Memory},
};
use config::NodeConfig;

const AREA: &str = "hugepages";
const MEMORY: &str = "memory";

/// The measured memory for an entry of each table, including its indexes and timers.
const TERMINATED_BYTES: u64 = 720;
const FORWARDED_BYTES: u64 = 400;
const OFFLOADED_BYTES: u64 = 256;
/// An entry of the sticky table, with its index and its share of the ledger.
const STICKY_BYTES: u64 = 145;

/// Checks regular memory for connections, buffers and, without hugepages, for DPDK. Served files need additional memory.
pub fn available(config: &NodeConfig, system: &System, report: &mut Report) {
    let meminfo = system.read("/proc/meminfo").unwrap_or_default();
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    let Some(free_mib) = kib.map(|kib| kib / 1024) else {
        report.note(MEMORY, "cannot determine the amount of available memory");
        return;
    };
    let dpdk = Memory::of(config, system).ok().filter(|memory| !memory.needs_hugepages);
    let connections_mib = connections_mib(config);
    let buffer_mib = config.cluster.buffer_mib;
    let needed_mib = connections_mib
        + u64::from(buffer_mib + buffer_mib / worker::BUFFERS_PER_BACKLOG)
        + dpdk.map_or(0, |memory| u64::from(memory.total_mib()));
    if free_mib < needed_mib {
        let message = format!(
            "{free_mib} MiB available, but up to {needed_mib} MiB plus the served files are needed"
        );
        let fix = "lower cluster.max_connections or cluster.buffer_mib (on both nodes), or free some memory";
        report.warn(MEMORY, message, fix);
    } else {
        let message = format!(
            "{free_mib} MiB available, up to {needed_mib} MiB needed, \
             including {connections_mib} MiB for connections"
        );
        report.ok(MEMORY, message);
    }
}

/// Estimates the memory of full tables. A forwarding pool can fill both, because it may relay.
fn connections_mib(config: &NodeConfig) -> u64 {
    let capacity = config.cluster.connection_capacity();
    let mut bytes = capacity * TERMINATED_BYTES;
    if config.cluster.pools.iter().any(|pool| pool.forwards()) {
        bytes += capacity * FORWARDED_BYTES;
    }
    if config.node.host.as_ref().is_some_and(|host| host.fast_path) {
        bytes += capacity.min(MAX_OFFLOADED.into()) * OFFLOADED_BYTES;
    }
    if config.cluster.pools.iter().any(|pool| pool.is_sticky()) {
        bytes += sticky_entries(capacity, config.cluster.shards.into()) * STICKY_BYTES;
    }
    bytes.div_ceil(1 << 20)
}

/// Returns the size that `engine/src/sticky` gives its tables: the idle entries, and one for each
/// relayed and forwarded connection.
fn sticky_entries(connections: u64, shards: u64) -> u64 {
    (8 * connections).min(shards << 17).max(connections) + 2 * connections
}

/// Checks the number of free hugepages and the hugetlbfs mount that DPDK allocates from.
pub fn hugepages(config: Option<&NodeConfig>, system: &System, report: &mut Report) {
    let needs = config.map(|config| pages::needs(config, system));
    match needs.as_deref() {
        Some([]) => return report.ok(AREA, "not needed: this node's profiles use regular memory"),
        Some(needs) => {
            let is_running = config.is_some_and(process::is_running);
            needs.iter().for_each(|need| check_need(need, is_running, report));
        }
        None => match pages::Pages::read(None, system) {
            pages::Pages { total: 0, .. } => {
                let message = "none reserved; a node that needs hugepages reserves them at startup";
                return report.note(AREA, message);
            }
            pages::Pages { total, free_mib } => {
                report.ok(AREA, format!("{total} pages, {free_mib} MiB free"));
            }
        },
    }

    if pages::is_mounted(system) {
        report.ok(AREA, "hugetlbfs is mounted");
    } else {
        report.note(AREA, "hugetlbfs is not mounted; the node will mount it at startup");
    }
}

fn check_need(need: &pages::Need, is_running: bool, report: &mut Report) {
    let pages::Pages { total, free_mib } = need.present;
    let pages = format!("{total} pages{}", need.location());
    if need.is_met() {
        report.ok(AREA, format!("{pages}, {free_mib} MiB free"));
    } else if is_running {
        report.ok(AREA, format!("{pages}; the running node has already allocated its share"));
    } else {
        let message = format!("{pages}, {free_mib} MiB free, but {} MiB needed", need.mib);
        let fix = format!(
            "{FIX_COMMAND}\nor, until the next boot: echo {} > {}",
            need.count,
            need.count_file()
        );
        report.error(AREA, message, fix);
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::commands::doctor::finding::Severity;
    use crate::machine::testing::Machine;

    fn errors(machine: &Machine, profile: &str) -> usize {
        let mut report = Report::default();
        hugepages(Some(&machine.config(profile)), &machine.system, &mut report);
        report.count(Severity::Error)
    }

    fn machine(free_pages: u64, mounted: bool) -> Machine {
        let machine = Machine::empty();
        machine.hugepages(1024, free_pages);
        if !mounted {
            machine.write("proc/mounts", "");
        }
        machine
    }

    #[test]
    fn pages_used_by_running_node_are_not_missing() {
        let machine = machine(10, true);
        let _node = std::os::unix::net::UnixListener::bind(machine.path("node.sock")).unwrap();
        assert_eq!(errors(&machine, "ixgbe"), 0);
    }

    #[test]
    fn physical_nic_requires_hugepages() {
        assert_eq!(errors(&machine(1024, true), "ixgbe"), 0);
        assert_eq!(errors(&machine(10, true), "ixgbe"), 1);
        assert_eq!(
            errors(&machine(1024, false), "ixgbe"),
            0,
            "the node mounts hugetlbfs at startup"
        );
    }

    #[test]
    fn too_little_memory_is_a_warning() {
        let machine = machine(0, false);
        let config = machine.config("af_packet");
        let mut report = Report::default();
        for available in ["MemAvailable:  8388608 kB\n", "MemAvailable:    65536 kB\n"] {
            machine.write("proc/meminfo", available);
            super::available(&config, &machine.system, &mut report);
        }
        assert_eq!(report.count(Severity::Ok), 1);
        assert_eq!(report.count(Severity::Warning), 1);
    }

    #[test]
    fn estimate_includes_the_connections() {
        let machine = machine(0, false);
        machine.write("proc/meminfo", "MemAvailable:  8388608 kB\n");
        let mut config = machine.config("af_packet");
        config.cluster.max_connections = 16_000_000;
        let mut report = Report::default();
        available(&config, &machine.system, &mut report);
        assert_eq!(report.count(Severity::Warning), 1);
    }

    #[test]
    fn estimate_includes_the_sticky_table() {
        let mut config = machine(0, false).config("af_packet");
        config.cluster.max_connections = 20_000;
        config.cluster.shards = 4;
        config.cluster.pools = vec![engine::settings::PoolSettings::new("web", &[])];
        let without = connections_mib(&config);

        config.cluster.pools[0].sticky_us = 1;
        assert!((42..=44).contains(&(connections_mib(&config) - without)));
    }

    #[test]
    fn kernel_interface_needs_no_hugepages() {
        assert_eq!(errors(&machine(0, false), "af_packet"), 0);
    }
}
