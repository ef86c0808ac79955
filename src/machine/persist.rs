//! Files that outlast a boot: what the machine does before the node starts, and which cards it was given.

use super::nic::Nic;
use crate::doctor::system::System;

/// Modules that systemd loads at each boot, one a line.
pub const MODULES: &str = "/etc/modules-load.d/holdfast.conf";
/// Hugepages are easiest to have before memory is in pieces.
pub const PAGES: &str = "/etc/sysctl.d/80-holdfast.conf";
/// Cards that the node may take though the machine has addresses there, one a line.
const TAKEN: &str = "/etc/holdfast/taken-cards";

/// Has a module loaded at each boot; describes the change, if any.
pub fn module(name: &str, system: &System) -> Result<Option<String>, String> {
    let is_new = add_line(MODULES, name, system)?;
    Ok(is_new.then(|| format!("{name} is loaded at each boot: {MODULES}")))
}

/// Has as many hugepages of 2 MiB reserved at each boot.
pub fn pages(count: u64, system: &System) -> Result<Option<String>, String> {
    // Where another size is the default one, this setting would count pages of that size.
    let meminfo = system.read("/proc/meminfo").unwrap_or_default();
    let size = meminfo.lines().find_map(|line| line.strip_prefix("Hugepagesize:"));
    if size.map(str::trim) != Some("2048 kB") {
        return Ok(None);
    }
    system.write_durably(PAGES, &format!("vm.nr_hugepages={count}\n"))?;
    Ok(Some(format!("{count} hugepages are reserved at each boot: {PAGES}")))
}

/// Lets the node have a card from now on, whatever the machine uses it for.
pub fn take(nic: &Nic<'_>, system: &System) -> Result<(), String> {
    add_line(TAKEN, &identity(nic, system), system).map(|_| ())
}

/// Whether an administrator has given this card away.
pub fn is_taken(nic: &Nic<'_>, system: &System) -> bool {
    has_line(&system.read(TAKEN).unwrap_or_default(), &identity(nic, system))
}

/// A new card may give others new places on the bus, so its MAC addresses count, too.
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
    use std::fs;

    use super::*;

    #[test]
    fn module_is_appended_to_existing_list() {
        let root = tempfile::tempdir().unwrap();
        let system = System::under(root.path());
        assert!(module("vfio-pci", &system).unwrap().is_some());
        assert!(module("uio_pci_generic", &system).unwrap().is_some());
        assert_eq!(module("vfio-pci", &system), Ok(None));
        assert_eq!(system.read(MODULES).unwrap(), "vfio-pci\nuio_pci_generic");
    }

    #[test]
    fn pages_persist_only_if_default_size_is_2_mib() {
        let root = tempfile::tempdir().unwrap();
        let system = System::under(root.path());
        fs::create_dir(root.path().join("proc")).unwrap();
        for (size, expected) in [("1048576 kB", None), ("2048 kB", Some("vm.nr_hugepages=600"))] {
            fs::write(root.path().join("proc/meminfo"), format!("Hugepagesize:   {size}\n"))
                .unwrap();
            pages(600, &system).unwrap();
            assert_eq!(system.read(PAGES).as_deref(), expected);
        }
    }
}
