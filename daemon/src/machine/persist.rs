//! Settings that persist across reboots: boot-time setup, and the NICs that were released to the node.

use super::{nic::Nic, pages::Need};
use crate::machine::system::System;

/// The list of modules that systemd loads at boot, one per line.
pub const MODULES: &str = "/etc/modules-load.d/holdfast.conf";
/// The sysctl file that reserves hugepages at boot, before memory becomes fragmented.
const PAGES: &str = "/etc/sysctl.d/80-holdfast.conf";
/// The file that does so on particular NUMA nodes, for which there is no sysctl.
const NUMA_PAGES: &str = "/etc/tmpfiles.d/holdfast-hugepages.conf";
/// The list of NICs that the node may take even though the host has addresses on them, one per line.
const TAKEN: &str = "/etc/holdfast/taken-cards";

/// Configures a module to load at boot. Returns a description of the change, if any.
pub fn module(name: &str, system: &System) -> Result<Option<String>, String> {
    let is_new = add_line(MODULES, name, system)?;
    Ok(is_new.then(|| format!("configured {name} to load at boot in {MODULES}")))
}

/// Configures hugepages of 2 MiB to be reserved at boot.
pub fn pages(needs: &[Need], system: &System) -> Result<Option<String>, String> {
    if let [Need { node: None, count, .. }] = needs {
        return pages_anywhere(*count, system);
    }

    let line = |need: &Need| format!("w {} - - - - {}\n", need.count_file(), need.count);
    system.write_durably(NUMA_PAGES, &String::from_iter(needs.iter().map(line)))?;
    // The sysctl would also reserve pages on the other NUMA nodes.
    let _absent = std::fs::remove_file(system.path(PAGES));

    let count: u64 = needs.iter().map(|need| need.count).sum();
    Ok(Some(format!("configured {count} hugepages to be reserved at boot in {NUMA_PAGES}")))
}

fn pages_anywhere(count: u64, system: &System) -> Result<Option<String>, String> {
    // `vm.nr_hugepages` counts pages of the default size, so skip it if that size is not 2 MiB.
    let meminfo = system.read("/proc/meminfo").unwrap_or_default();
    let size = meminfo.lines().find_map(|line| line.strip_prefix("Hugepagesize:"));
    if size.map(str::trim) != Some("2048 kB") {
        return Ok(None);
    }
    system.write_durably(PAGES, &format!("vm.nr_hugepages={count}\n"))?;
    Ok(Some(format!("configured {count} hugepages to be reserved at boot in {PAGES}")))
}

/// Permanently allows the node to take a NIC, even if the host uses it.
pub fn take(nic: &Nic<'_>, system: &System) -> Result<(), String> {
    add_line(TAKEN, &identity(nic, system), system).map(|_| ())
}

/// Returns whether an administrator has released this NIC to the node.
pub fn is_taken(nic: &Nic<'_>, system: &System) -> bool {
    has_line(&system.read(TAKEN).unwrap_or_default(), &identity(nic, system))
}

/// Identifies a NIC by PCI address and MAC addresses, because adding a NIC can renumber the bus.
fn identity(nic: &Nic<'_>, system: &System) -> String {
    let mac = |name: &String| system.read(&format!("/sys/class/net/{name}/address"));
    let macs: Vec<String> = nic.interfaces().iter().filter_map(mac).collect();
    format!("{} {}", nic.address, macs.join(" "))
}

fn has_line(text: &str, expected: &str) -> bool {
    text.lines().any(|line| line.trim() == expected.trim())
}

fn add_line(path: &str, line: &str, system: &System) -> Result<bool, String> {
    let text = system.read(path).unwrap_or_default();
    if has_line(&text, line) {
        return Ok(false);
    }
    let text = if text.is_empty() { text } else { text + "\n" };
    system.write_durably(path, &format!("{text}{line}\n")).map(|()| true)
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::machine::testing::Machine;

    #[test]
    fn module_is_appended_to_existing_list() {
        let machine = Machine::empty();
        assert!(module("vfio-pci", &machine.system).unwrap().is_some());
        assert!(module("uio_pci_generic", &machine.system).unwrap().is_some());
        assert_eq!(module("vfio-pci", &machine.system), Ok(None));
        assert_eq!(machine.system.read(MODULES).unwrap(), "vfio-pci\nuio_pci_generic");
    }

    #[test]
    fn pages_persist_only_if_default_size_is_2_mib() {
        let machine = Machine::empty();
        for (size, expected) in [("1048576 kB", None), ("2048 kB", Some("vm.nr_hugepages=600"))] {
            machine.write("proc/meminfo", &format!("Hugepagesize:   {size}\n"));
            pages_anywhere(600, &machine.system).unwrap();
            assert_eq!(machine.system.read(PAGES).as_deref(), expected);
        }
    }
}
