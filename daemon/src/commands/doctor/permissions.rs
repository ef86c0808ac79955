//! Checks that this user has the privileges that the configured node needs. Being root does not imply them in a container.

use std::path::{Path, PathBuf};

use config::{NodeConfig, Register};
use engine::settings::PoolSettings;
use hw_profiles::Attach;

use super::finding::Report;
use crate::{
    machine::{
        self,
        system::{System, is_writable, nearest_existing},
    },
    output::text::shell_word,
    run::{check_commands, state_directory},
};

const AREA: &str = "permissions";

/// A name and its bit number (capabilities(7)).
type Capability = (&'static str, u32);

const DAC_READ_SEARCH: Capability = ("cap_dac_read_search", 2);
const NET_ADMIN: Capability = ("cap_net_admin", 12);
const NET_RAW: Capability = ("cap_net_raw", 13);
const IPC_LOCK: Capability = ("cap_ipc_lock", 14);
const SYS_ADMIN: Capability = ("cap_sys_admin", 21);

pub fn check(config: Option<&NodeConfig>, system: &System, report: &mut Report) {
    capabilities(config, system, report);
    let Some(config) = config else { return };

    directories(config, system, report);
    if config.node.host.is_some() {
        forwarding(config, system, report);
    }
    if let Err(error) = check_commands::verify(config) {
        report.error(AREA, format!("{error:#}"), "correct that, or the pool's checks will fail");
    }
}

fn capabilities(config: Option<&NodeConfig>, system: &System, report: &mut Report) {
    let status = system.read("/proc/self/status").unwrap_or_default();
    let effective = status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))
        .and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok())
        .unwrap_or(0);
    let (mode, further) = config.map_or(("any node", &[][..]), |config| needs(config, system));
    let needed = [&[NET_ADMIN, NET_RAW], further].concat();
    let missing = needed.iter().filter(|(_, bit)| effective >> bit & 1 == 0);
    let missing = Vec::from_iter(missing.map(|(name, _)| *name));

    if missing.is_empty() {
        let mode = config.map_or("an appliance with virtual devices", |_| mode);
        return report.ok(AREA, format!("this process has the capabilities for {mode}"));
    }
    // The capabilities of an executable file do not pass to the tools that the node runs, such as nft.
    let all = Vec::from_iter(needed.iter().map(|(name, _)| name.to_uppercase())).join(" ");
    let fix = format!(
        "run as root, and add these capabilities to a container\n\
         or, for another user, in the systemd unit: AmbientCapabilities={all}"
    );
    report.error(AREA, format!("missing capabilities for {mode}: {}", missing.join(", ")), fix);
}

/// Returns the node's mode, and the capabilities that it needs beyond those for opening ports.
fn needs(config: &NodeConfig, system: &System) -> (&'static str, &'static [Capability]) {
    let nics = machine::ports(config).filter(|port| port.profile.device.attach == Attach::Pci);
    let nics = Vec::from_iter(nics.map(|port| format!("/sys/bus/pci/devices/{}", port.device)));
    let lacks_iommu =
        |nic: &String| system.exists(nic) && !system.exists(&format!("{nic}/iommu_group"));

    if config.node.host.is_some() {
        // The node's end of its device is in a private network namespace.
        ("host mode", &[SYS_ADMIN])
    } else if nics.iter().any(lacks_iommu) {
        // DPDK must look up physical addresses.
        ("a NIC without an IOMMU", &[IPC_LOCK, SYS_ADMIN, DAC_READ_SEARCH])
    } else if !nics.is_empty() {
        ("a PCI NIC", &[IPC_LOCK])
    } else if machine::ports(config).any(|port| exceeds_lock_limit(&port, config, system)) {
        ("net_af_packet with rings above `ulimit -l`", &[IPC_LOCK])
    } else {
        ("an appliance with virtual devices", &[])
    }
}

/// DPDK's AF_PACKET driver locks a receive and a transmit ring for each queue.
fn exceeds_lock_limit(port: &machine::Port, config: &NodeConfig, system: &System) -> bool {
    let limits = system.read("/proc/self/limits").unwrap_or_default();
    let limit = limits.lines().find_map(|line| line.strip_prefix("Max locked memory"));
    let limit = limit.and_then(|values| values.split_whitespace().next()?.parse::<u64>().ok());

    let frames = port.profile.device.frames(port.mtu);
    let option =
        |name| frames.and_then(|frames| frames.options.get(name)?.parse().ok()).unwrap_or(0);
    let queues = config.node.cores.len().min(port.profile.queues.pairs.into()) as u64;
    let bytes =
        [option("framesz"), option("framecnt")].into_iter().fold(2 * queues, u64::saturating_mul);

    port.profile.device.driver == "net_af_packet" && limit.is_some_and(|limit| bytes > limit)
}

/// Checks the directories that the node writes to.
fn directories(config: &NodeConfig, system: &System, report: &mut Report) {
    let problem = |directory: &Path, purpose: &str| {
        let shown = shell_word(&directory.display().to_string());
        let message = format!("this user cannot write to {shown}, which holds {purpose}");
        let fix = format!(
            "make its file system writable, and run as root: install -d -m 0700 -o USER {shown}"
        );
        (!is_writable(nearest_existing(directory))).then_some((message, fix))
    };

    let mut required = Vec::new();
    if config.node.host.is_some() {
        required.push((system.path(host::RECORD_DIRECTORY), "the changes to the host"));
    }
    if let Register::Raft(raft) = &config.register {
        required.push((raft.directory.clone(), "the register"));
    }
    for (message, fix) in required.iter().filter_map(|(path, purpose)| problem(path, purpose)) {
        report.error(AREA, message, fix);
    }

    let state = PathBuf::from_iter(&state_directory::path(&config.node.name, ""));
    if let Some((message, fix)) = problem(&state, "the node's state") {
        let fix = format!("{fix}\nor set STATE_DIRECTORY to another directory");
        // Otherwise the node starts, and only changes of its state fail.
        match config.cluster.pools.iter().any(PoolSettings::is_stateful) {
            true => report.error(AREA, message, fix),
            false => report.warn(AREA, message, fix),
        }
    }
}

/// Checks that the node can turn on IP forwarding, unless it is on already. A container's `/proc/sys` is read-only.
fn forwarding(config: &NodeConfig, system: &System, report: &mut Report) {
    for (version, is_ipv4) in [("ipv4", true), ("ipv6", false)] {
        let key = format!("net.{version}.conf.all.forwarding");
        let path = format!("/proc/sys/{}", key.replace('.', "/"));
        let is_used = config.cluster.vips.iter().any(|vip| vip.address.is_ipv4() == is_ipv4);

        if is_used && system.number(&path) == Some(0) && !is_writable(&system.path(&path)) {
            let message = format!("IP forwarding is off, and this process cannot write {path}");
            report.error(
                AREA,
                message,
                format!("set {key}=1 beforehand; in Docker: --sysctl {key}=1"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use config::testing::{in_host_mode, read};

    use super::*;
    use crate::machine::testing::Machine;

    #[test]
    fn capabilities_depend_on_the_mode() {
        let machine = Machine::empty();
        machine.mkdir("sys/bus/pci/devices/lan0");
        machine.write("proc/self/status", "CapEff:\t0000000000003000\n");
        let missing = |config: &NodeConfig| {
            let mut report = Report::default();
            capabilities(Some(config), &machine.system, &mut report);
            Some(report.findings[0].message.split_once(": ")?.1.to_owned())
        };

        assert_eq!(missing(&machine.config("af_packet")), None);
        assert_eq!(missing(&read(&in_host_mode()).unwrap()).unwrap(), "cap_sys_admin");

        let with_rings = machine.config("af_packet_dpdk");
        for (limit, expected) in [("unlimited", None), ("65536", Some("cap_ipc_lock"))] {
            machine.write(
                "proc/self/limits",
                &format!("Max locked memory  {limit}  unlimited  bytes\n"),
            );
            assert_eq!(missing(&with_rings).as_deref(), expected);
        }

        let with_nic = machine.config("ixgbe");
        assert_eq!(missing(&with_nic).unwrap(), "cap_ipc_lock, cap_sys_admin, cap_dac_read_search");
        machine.mkdir("sys/bus/pci/devices/lan0/iommu_group");
        assert_eq!(missing(&with_nic).unwrap(), "cap_ipc_lock");
    }
}
