//! Checks the process's capabilities, the permissions of secret files and the admin socket path.

use std::{
    os::unix::{fs::PermissionsExt, net::UnixStream},
    path::Path,
};

use super::finding::Report;
use crate::machine;
use crate::machine::FIX_COMMAND;
use crate::machine::system::{System, is_writable};
use config::{Etcd, NodeConfig, Register};
use hw_profiles::Attach;

const PERMISSIONS: &str = "permissions";
const SOCKET: &str = "admin socket";
const KEYS: &str = "secrets";

/// Capabilities required to open ports and lock memory, with their bit numbers (capabilities(7)).
const CAPABILITIES: [(&str, u32); 3] =
    [("cap_net_admin", 12), ("cap_net_raw", 13), ("cap_ipc_lock", 14)];

/// Additional capabilities required for NICs without an IOMMU, because DPDK must look up physical addresses.
const WITHOUT_IOMMU: [(&str, u32); 2] = [("cap_sys_admin", 21), ("cap_dac_read_search", 2)];

/// Checks that the process runs as root or has the required capabilities.
pub fn permissions(config: Option<&NodeConfig>, system: &System, report: &mut Report) {
    let status = system.read("/proc/self/status").unwrap_or_default();
    let effective = status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))
        .and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok())
        .unwrap_or(0);
    let extra = if has_nic_without_iommu(config, system) { &WITHOUT_IOMMU[..] } else { &[] };
    let needed = CAPABILITIES.iter().chain(extra);
    let all: Vec<&str> = needed.clone().map(|(name, _)| *name).collect();
    let missing: Vec<&str> =
        needed.filter(|(_, bit)| effective >> bit & 1 == 0).map(|(name, _)| *name).collect();
    if missing.is_empty() {
        report.ok(PERMISSIONS, "sufficient to open ports and lock memory");
        return;
    }
    let message = format!("missing capabilities: {}", missing.join(", "));
    let fix = format!(
        "run as root: sudo holdfast run -c node.toml\n\
         or: setcap {}+ep $(command -v holdfast)",
        all.join(",")
    );
    report.error(PERMISSIONS, message, fix);
}

fn has_nic_without_iommu(config: Option<&NodeConfig>, system: &System) -> bool {
    let Some(config) = config else { return false };
    machine::ports(config).any(|machine::Port { device, profile, .. }| {
        let directory = format!("/sys/bus/pci/devices/{device}");
        profile.device.attach == Attach::Pci
            && system.exists(&directory)
            && !system.exists(&format!("{directory}/iommu_group"))
    })
}

/// Checks that files containing secrets are readable only by their owner. `file` is the configuration file.
pub fn secrets(file: &Path, config: &NodeConfig, report: &mut Report) {
    for (path, risk) in key_files(file, config) {
        key_file(path, risk, report);
    }
}

/// Returns the files that contain secrets, each with the risk of exposing it.
pub fn key_files<'a>(file: &'a Path, config: &'a NodeConfig) -> Vec<(&'a Path, &'static str)> {
    let mut files =
        vec![(file, "its secret protects sequence numbers and possibly all traffic between nodes")];
    let mut add = |path: Option<&'a Path>, risk| files.extend(path.map(|path| (path, risk)));
    add(config.key_source.file.as_deref(), "anyone with a key can act as a peer");
    if let Register::Etcd(Etcd { tls, password_file, .. }) = &config.register {
        let risk = "anyone with the password can choose the primary";
        add(password_file.as_deref(), risk);
        let identity = tls.as_ref().and_then(|tls| tls.identity.as_ref());
        let key = identity.map(|identity| identity.key.as_path());
        add(key, "anyone with the key can authenticate to etcd as this node");
    }
    files
}

fn key_file(path: &Path, risk: &str, report: &mut Report) {
    let shown = path.display();
    match path.metadata().map(|data| data.permissions().mode() & 0o077) {
        Ok(0) => report.ok(KEYS, format!("{shown} is readable only by its owner")),
        Ok(_) => {
            let message = format!("{shown} is readable by other users: {risk}");
            report.warn(KEYS, message, format!("chmod 600 {shown}"));
        }
        Err(error) => report.note(KEYS, format!("{shown}: {error}")),
    }
}

pub fn is_running(config: &NodeConfig) -> bool {
    UnixStream::connect(&config.admin_socket).is_ok()
}

/// Reports a problem that the node fixes at startup by `remedy`. It is an error only if the node is running.
pub fn report_fixed_at_startup(
    config: &NodeConfig,
    area: &'static str,
    problem: String,
    remedy: &str,
    report: &mut Report,
) {
    if is_running(config) {
        report.error(area, problem, FIX_COMMAND);
    } else {
        report.note(area, format!("{problem}; the node will {remedy} at startup"));
    }
}

/// Checks that the admin socket's directory is writable, or that a node is already listening on the socket.
pub fn admin_socket(config: &NodeConfig, report: &mut Report) {
    let socket = &config.admin_socket;
    let shown = socket.display();
    let directory = socket.parent().unwrap_or(Path::new("."));
    if is_running(config) {
        report.ok(SOCKET, format!("the node is running: holdfast status -s {shown}"));
        return;
    }
    if socket.exists() {
        report.note(SOCKET, format!("{shown} is a stale socket and will be replaced"));
    }
    let existing =
        directory.ancestors().find(|directory| directory.exists()).unwrap_or(Path::new("/"));
    if is_writable(existing) {
        report.ok(SOCKET, format!("{shown} can be created"));
    } else {
        let message = format!("{} is not writable by this user", existing.display());
        let fix = format!("install -d -m 0750 -o $(id -un) {}", directory.display());
        report.error(SOCKET, message, fix);
    }
}

#[cfg(test)]
mod tests {

    use super::super::finding::Severity;
    use super::*;
    use crate::machine::testing::Machine;

    #[test]
    fn nic_without_an_iommu_needs_more_capabilities() {
        let machine = Machine::empty();
        machine.mkdir("sys/bus/pci/devices/lan0");
        machine.write("proc/self/status", "CapEff:\t0000000000007000\n");
        let config = machine.config("ixgbe");
        let check = || {
            let mut report = Report::default();
            permissions(Some(&config), &machine.system, &mut report);
            report.findings.remove(0).message
        };
        assert_eq!(check(), "missing capabilities: cap_sys_admin, cap_dac_read_search");
        machine.mkdir("sys/bus/pci/devices/lan0/iommu_group");
        assert_eq!(check(), "sufficient to open ports and lock memory");
    }

    #[test]
    fn key_readable_by_others_is_reported() {
        let key = tempfile::NamedTempFile::new().unwrap();
        for (mode, expected) in
            [(0o600, Severity::Ok), (0o640, Severity::Warning), (0o604, Severity::Warning)]
        {
            std::fs::set_permissions(key.path(), PermissionsExt::from_mode(mode)).unwrap();
            let mut report = Report::default();
            key_file(key.path(), "harm", &mut report);
            assert_eq!(report.findings[0].severity, expected, "{mode:o}");
        }
        let mut report = Report::default();
        key_file(Path::new("/nowhere"), "harm", &mut report);
        assert_eq!(report.findings[0].severity, Severity::Note);
    }
}
