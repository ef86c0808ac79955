//! `holdfast doctor --fix`: applies the node's startup preparation now, and persists the settings needed at boot.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::Path,
};

use anyhow::{anyhow, bail};

use super::{finding::Report, process};
use crate::machine::system::System;
use crate::machine::{self, Outcome, nic::Nic, pages, persist};
use config::NodeConfig;

const AREA: &str = "fix";

/// Prepares the machine and returns a description of each change. Failures are added to `report`.
///
/// # Errors
/// Fails if an entry of `take` is not one of the node's NICs.
pub fn fix(
    file: &Path,
    config: &NodeConfig,
    take: &[String],
    system: &System,
    report: &mut Report,
) -> anyhow::Result<Vec<String>> {
    take.iter().try_for_each(|name| allow_taking(name, config, system))?;
    let mut outcome = Outcome::default();
    let mut persisted = Vec::new();
    // A running node has already allocated its hugepages, so they do not show up as free.
    if !process::is_running(config)
        && let Some(needs) = pages::reserve(config, system, &mut outcome)
    {
        persisted.push(persist::pages(&needs, system));
    }
    machine::prepare_ports(config, system, &mut outcome);
    for nic in nics(config, system).filter(Nic::is_ready) {
        // The kernel loads its native driver automatically when it detects the NIC.
        if !nic.target_driver.is_empty() && !nic.target_driver.starts_with("mlx") {
            persisted.push(persist::module(nic.target_driver, system));
        }
    }
    persisted
        .extend(process::key_files(file, config).iter().map(|(path, _)| restrict_to_owner(path)));
    for result in persisted {
        match result {
            Ok(done) => outcome.done.extend(done),
            Err(error) => outcome.warnings.push(error),
        }
    }
    for (area, refusal) in outcome.refused {
        report.error(area, refusal.message, refusal.fix);
    }
    outcome.warnings.into_iter().for_each(|warning| report.note(AREA, warning));
    Ok(outcome.done)
}

fn nics<'a>(config: &'a NodeConfig, system: &'a System) -> impl Iterator<Item = Nic<'a>> {
    machine::ports(config).filter_map(|port| Nic::find(port.device, port.profile, system))
}

/// Records that the node may take the NIC with this PCI address or interface name.
fn allow_taking(name: &str, config: &NodeConfig, system: &System) -> anyhow::Result<()> {
    let is_match =
        |nic: &Nic<'_>| nic.address == name || nic.interfaces().iter().any(|own| own == name);
    let Some(nic) = nics(config, system).find(is_match) else {
        let own: Vec<String> = nics(config, system).map(|nic| nic.address).collect();
        let own = if own.is_empty() { "none".to_owned() } else { own.join(", ") };
        bail!("invalid --take {name}: expected one of this node's DPDK-driven NICs: {own}");
    };
    persist::take(&nic, system).map_err(|error| anyhow!("--take {name}: {error}"))
}

fn restrict_to_owner(path: &Path) -> Result<Option<String>, String> {
    let shown = path.display();
    // A later check reports missing files.
    let Ok(data) = fs::metadata(path) else { return Ok(None) };
    if data.permissions().mode() & 0o077 == 0 {
        return Ok(None);
    }
    fs::set_permissions(path, Permissions::from_mode(0o600))
        .map_err(|error| format!("{shown}: {error}"))?;
    Ok(Some(format!("made {shown} accessible only to its owner")))
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::commands::doctor::finding::Severity;
    use crate::machine::testing::Machine;

    /// Creates a mock machine with NICs lan0 and link0, both bound to vfio-pci, and no free hugepages.
    fn machine() -> Machine {
        let machine = Machine::empty();
        for nic in ["sys/bus/pci/devices/lan0", "sys/bus/pci/devices/link0"] {
            machine.mkdir(&format!("{nic}/iommu_group"));
            machine.bind(nic, "vfio-pci");
        }
        machine.hugepages(0, 0);
        machine.write("proc/meminfo", "Hugepagesize:       2048 kB\n");
        machine.write("node.toml", "");
        machine
    }

    fn run(machine: &Machine, take: &[&str]) -> (anyhow::Result<Vec<String>>, Report) {
        let take: Vec<String> = take.iter().map(|name| (*name).to_owned()).collect();
        let mut report = Report::default();
        let file = machine.path("node.toml");
        let done = fix(&file, &machine.config("ixgbe"), &take, &machine.system, &mut report);
        (done, report)
    }

    #[test]
    fn prerequisites_persist_across_reboots() {
        let machine = machine();
        fs::set_permissions(machine.path("node.toml"), Permissions::from_mode(0o644)).unwrap();
        let (done, report) = run(&machine, &[]);
        let done = done.unwrap();
        assert_eq!(
            done.len(),
            4,
            "expected hugepages, hugepages at boot, module and file mode: {done:?}"
        );
        assert_eq!(report.count(Severity::Error), 0);
        let read = |path: &str| fs::read_to_string(machine.path(path)).unwrap();
        assert_eq!(read("etc/modules-load.d/holdfast.conf"), "vfio-pci\n");
        let count = read("sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages");
        assert_eq!(read("etc/sysctl.d/80-holdfast.conf"), format!("vm.nr_hugepages={count}\n"));
        let mode = machine.path("node.toml").metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn hugepages_are_reserved_on_the_numa_node_of_the_nics() {
        let machine = machine();
        let config = machine.config("ixgbe");
        let count = "/sys/devices/system/node/node1/hugepages/hugepages-2048kB/nr_hugepages";
        machine.write(count, "0\n");
        machine.write("sys/devices/system/node/online", "0-1\n");
        machine.write(&format!("sys/bus/pci/devices/{}/numa_node", config.node.lan.device), "1\n");
        machine.write("etc/sysctl.d/80-holdfast.conf", "vm.nr_hugepages=512\n");
        // All free pages are on the other NUMA node.
        machine.hugepages(4000, 4000);

        run(&machine, &[]).0.unwrap();
        assert_eq!(machine.system.number(count), Some(512));
        let at_boot = machine.system.read("/etc/tmpfiles.d/holdfast-hugepages.conf").unwrap();
        assert_eq!(at_boot, format!("w {count} - - - - 512"));
        assert!(!machine.system.exists("/etc/sysctl.d/80-holdfast.conf"));
    }

    #[test]
    fn take_accepts_only_configured_nics() {
        let machine = machine();
        let (done, _) = run(&machine, &["eth7"]);
        let error = done.unwrap_err().to_string();
        assert!(error.ends_with("DPDK-driven NICs: lan0, link0"), "{error}");
        assert!(run(&machine, &["lan0"]).0.is_ok());
    }
}
