//! `holdfast profiles`: lists the supported hardware, its settings, and the matching NICs in this machine.

use std::{fs, io::Write, path::Path, process::ExitCode};

use hw_profiles::{PciId, Profile};
use serde::Serialize;

use crate::{
    cli::ProfilesArgs,
    exit::Failure,
    output::{self, text::Table},
};

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Nic {
    /// The NIC's interfaces in this network namespace. Empty while the NIC is bound for DPDK.
    pub interfaces: Vec<String>,
    /// The bus address, which is the value of `device` when DPDK drives the NIC.
    pub address: String,
    pub kernel_driver: Option<String>,
    #[serde(skip)]
    pub profile: &'static str,
}

/// A profile and the local NICs that it applies to.
#[derive(Serialize)]
struct ProfileEntry<'a> {
    #[serde(flatten)]
    profile: &'a Profile,
    cards: Vec<&'a Nic>,
}

/// Lists all profiles or shows one.
pub fn profiles(args: &ProfilesArgs) -> anyhow::Result<ExitCode> {
    let text = match (&args.name, args.json) {
        (Some(name), json) => {
            let profile =
                hw_profiles::load(name, None).map_err(|error| Failure::usage(error.to_string()))?;
            if json {
                serde_json::to_string_pretty(&profile)? + "\n"
            } else {
                toml::to_string(&Profile { name: profile.display_name().into(), ..profile })?
            }
        }
        (None, json) => {
            let (profiles, nics) = (hw_profiles::builtin(), nics(Path::new("/sys")));
            if json { list_json(&profiles, &nics)? } else { list(&profiles, &nics) }
        }
    };
    output::stdout().write_all(text.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

fn list_json(profiles: &[Profile], nics: &[Nic]) -> serde_json::Result<String> {
    let listed = profiles.iter().map(|profile| {
        let nics = nics.iter().filter(|nic| nic.profile == profile.display_name()).collect();
        ProfileEntry { profile, cards: nics }
    });
    Ok(serde_json::to_string_pretty(&listed.collect::<Vec<_>>())? + "\n")
}

fn list(profiles: &[Profile], nics: &[Nic]) -> String {
    let mut table = Table::with_headings(&["NAME", "DRIVER", "DETECTION", "MEMORY", "DESCRIPTION"]);
    for profile in profiles {
        table.row([
            profile.display_name().into(),
            profile.device.driver.clone(),
            format!("{} ms", profile.timers.detection_timeout_ms),
            if profile.eal.hugepages { "hugepages" } else { "regular" }.into(),
            profile.description.clone(),
        ]);
    }
    let mut text = table.render(0);
    if !nics.is_empty() {
        text += "\nNICs in this machine (packet_socket works with any interface):\n\n";
        let mut table = Table::with_headings(&["INTERFACE", "ADDRESS", "KERNEL DRIVER", "PROFILE"]);
        for nic in nics {
            let interfaces = nic.interfaces.join(",");
            table.row([
                if interfaces.is_empty() { "-".into() } else { interfaces },
                nic.address.clone(),
                nic.kernel_driver.clone().unwrap_or_else(|| "-".into()),
                nic.profile.into(),
            ]);
        }
        text += &table.render(0);
    }
    text
}

/// Returns the NICs on the PCI bus and on Hyper-V's VMBus. `sys` is the path of `/sys`.
pub fn nics(sys: &Path) -> Vec<Nic> {
    let on_bus = |bus: &str, profile_of: fn(&Path) -> Option<&'static str>| {
        let devices = sys.join("bus").join(bus).join("devices");
        let nic = |address: String| {
            let device = devices.join(&address);
            let profile = profile_of(&device)?;
            let kernel_driver = fs::read_link(device.join("driver")).ok();
            let kernel_driver = kernel_driver
                .and_then(|driver| Some(driver.file_name()?.to_string_lossy().into_owned()));
            Some(Nic { interfaces: interfaces(&device), address, kernel_driver, profile })
        };
        names(&devices).into_iter().filter_map(nic).collect::<Vec<_>>()
    };
    let mut nics = on_bus("pci", pci_profile);
    nics.extend(on_bus("vmbus", vmbus_profile));
    nics
}

/// Returns the profile of a PCI device, or `None` if it is not an Ethernet or InfiniBand NIC.
fn pci_profile(device: &Path) -> Option<&'static str> {
    let class = read(device, "class")?;
    let is_nic = class.starts_with("0x0200") || class.starts_with("0x0207");
    let id = PciId::from_sysfs(&read(device, "vendor")?, &read(device, "device")?)?;
    is_nic.then(|| hw_profiles::for_nic(id, dpdk::RELEASE).unwrap_or(WITHOUT_DPDK))
}

/// Returns the profile of a VMBus device, or `None` if it is not a NIC.
fn vmbus_profile(device: &Path) -> Option<&'static str> {
    (read(device, "class_id")? == VMBUS_NETWORK).then_some("netvsc")
}

/// Returns the interfaces of a device. For virtio, they are one directory level deeper.
fn interfaces(device: &Path) -> Vec<String> {
    let virtio = names(device).into_iter().filter(|name| name.starts_with("virtio"));
    let directories = virtio.map(|name| device.join(name)).chain([device.to_owned()]);
    directories.flat_map(|directory| names(&directory.join("net"))).collect()
}

fn read(device: &Path, file: &str) -> Option<String> {
    fs::read_to_string(device.join(file)).ok().map(|text| text.trim().to_owned())
}

/// Returns the sorted entry names of a directory, or an empty list if it cannot be read.
fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<String> =
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    names
}

/// The profile for NICs that have no DPDK driver.
pub const WITHOUT_DPDK: &str = "packet_socket";
/// The VMBus class ID of network devices.
const VMBUS_NETWORK: &str = "{f8615163-df3e-46c5-913f-f2d2f965ed0e}";

#[cfg(test)]
mod tests {

    use super::*;
    use crate::machine::testing::Machine;

    /// Creates a device in a mock `/sys`, with its attribute files, kernel driver and interface directory.
    fn device(sys: &Machine, at: &str, files: &[(&str, &str)], driver: &str, interface: &str) {
        sys.mkdir(&format!("bus/{at}/{interface}"));
        for (name, text) in files {
            sys.write(&format!("bus/{at}/{name}"), &format!("{text}\n"));
        }
        if !driver.is_empty() {
            sys.bind(&format!("bus/{at}"), driver);
        }
    }

    #[test]
    fn each_nic_is_listed_with_its_profile() {
        let sys = Machine::empty();
        assert_eq!(nics(&sys.path("/")), []);
        let pci = |address: &str, [class, vendor, model]: [&str; 3], driver, interface| {
            let files = [("class", class), ("vendor", vendor), ("device", model)];
            device(&sys, &format!("pci/devices/{address}"), &files, driver, interface);
        };
        pci("0000:00:01.0", ["0x060100", "0x8086", "0x100e"], "", "");
        pci("0000:00:03.0", ["0x020000", "0x1af4", "0x1041"], "virtio-pci", "virtio2/net/eth0");
        pci("0000:04:00.0", ["0x020000", "0x10ec", "0x8168"], "r8169", "net/enp4s0");
        pci("0000:3b:00.0", ["0x020000", "0x8086", "0x10fb"], "vfio-pci", "");
        pci("0000:3b:00.1", ["0x020000", "0x8086", "0x10fb"], "", "");
        let class = [("class_id", VMBUS_NETWORK)];
        device(&sys, "vmbus/devices/7ad3", &class, "hv_netvsc", "net/eth1");

        let profiles = hw_profiles::builtin();
        let nics = nics(&sys.path("/"));
        let text = list(&profiles, &nics);
        let lines: Vec<String> = text
            .lines()
            .skip_while(|line| !line.starts_with("INTERFACE"))
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        assert_eq!(
            lines,
            [
                "INTERFACE ADDRESS KERNEL DRIVER PROFILE",
                "eth0 0000:00:03.0 virtio-pci virtio",
                "enp4s0 0000:04:00.0 r8169 packet_socket",
                "- 0000:3b:00.0 vfio-pci ixgbe",
                "- 0000:3b:00.1 - ixgbe",
                "eth1 7ad3 hv_netvsc netvsc",
            ]
        );
        let json: serde_json::Value =
            serde_json::from_str(&list_json(&profiles, &nics).unwrap()).unwrap();
        let nics_of = |name: &str| {
            let listed = json.as_array().unwrap().iter().find(|profile| profile["name"] == name);
            listed.unwrap()["cards"].clone()
        };
        assert_eq!(nics_of("ixgbe")[1]["address"], "0000:3b:00.1");
        assert_eq!(nics_of("virtio")[0]["interfaces"], serde_json::json!(["eth0"]));
        assert_eq!(nics_of("tap"), serde_json::json!([]));
    }
}
