//! PCI cards that DPDK drives itself: beside which kernel driver they are, and how they get there.

use std::{
    thread,
    time::{Duration, Instant},
};

use dpdk::KERNEL_DRIVERS;
use hw_profiles::{Attach, Profile};

use super::{FIX_COMMAND, Refusal, persist, usage};
use crate::{doctor::system::System, profiles};

const DEVICES: &str = "/sys/bus/pci/devices";
const DRIVERS: &str = "/sys/bus/pci/drivers";
/// DPDK's drivers for cards without the interrupts that `uio_pci_generic` wants.
const WITHOUT_INTX: [&str; 3] = ["net_iavf", "net_ixgbe_vf", "net_gve"];
/// For a driver that takes its devices in the background.
const BIND_TIMEOUT: Duration = Duration::from_secs(2);

/// A card on the PCI bus, and the kernel driver that the node needs there.
#[derive(Debug)]
pub struct Nic<'a> {
    pub address: String,
    /// The profile's driver, or what takes its place without an IOMMU.
    pub target_driver: &'a str,
    directory: String,
    system: &'a System,
}

/// The kernel's interfaces on a PCI device; those of virtio cards are one level further down.
fn interfaces(directory: &str, system: &System) -> Vec<String> {
    let inner = system.names(directory).into_iter().filter(|name| name.starts_with("virtio"));
    let directories = inner.map(|name| format!("{directory}/{name}")).chain([directory.to_owned()]);
    directories.flat_map(|directory| system.names(&format!("{directory}/net"))).collect()
}

/// The PCI address of the card that an interface is on.
pub fn address_of(interface: &str, system: &System) -> Option<String> {
    let has_interface = |address: &String| {
        interfaces(&format!("{DEVICES}/{address}"), system).iter().any(|name| name == interface)
    };
    system.names(DEVICES).into_iter().find(has_interface)
}

/// Whether an interface is that of a card whose network delivers to the card's own address alone, as clouds do.
pub fn is_cloud_nic(interface: &str, system: &System) -> bool {
    let nics = profiles::nics(&system.path("/sys"));
    let nic = nics.iter().find(|nic| nic.interfaces.iter().any(|name| name == interface));
    let profile = nic.and_then(|nic| hw_profiles::load(nic.profile, None).ok());
    profile.is_some_and(|profile| !profile.device.flooded)
}

impl<'a> Nic<'a> {
    /// Nothing: the port is no PCI card, or the card is not there.
    pub fn find(device: &str, profile: &'a Profile, system: &'a System) -> Option<Self> {
        // Options of DPDK's driver may follow, and the domain may be left out.
        let address = device.split(',').next().unwrap_or(device);
        let address = match address.matches(':').count() {
            1 => format!("0000:{address}"),
            _ => address.to_owned(),
        };
        let directory = format!("{DEVICES}/{address}");
        if profile.device.attach != Attach::Pci
            || address.contains('/')
            || !system.exists(&directory)
        {
            return None;
        }
        let unprotected = "/sys/module/vfio/parameters/enable_unsafe_noiommu_mode";
        let has_vfio = system.exists(&format!("{directory}/iommu_group"))
            || system.read(unprotected).as_deref() == Some("Y");
        let target_driver = match profile.device.kernel_driver.as_str() {
            "vfio-pci" if !has_vfio && WITHOUT_INTX.contains(&&*profile.device.driver) => "igb_uio",
            "vfio-pci" if !has_vfio => "uio_pci_generic",
            driver => driver,
        };
        Some(Self { address, target_driver, directory, system })
    }

    /// The kernel driver that has the card.
    pub fn driver(&self) -> Option<String> {
        self.system.link_name(&format!("{}/driver", self.directory))
    }

    /// Whether DPDK can use the card as it is.
    pub fn is_ready(&self) -> bool {
        // DPDK's drivers for these cards work through the kernel's own, and through no other.
        let through_kernel = self.target_driver.starts_with("mlx");
        self.target_driver.is_empty()
            || self.driver().is_some_and(|driver| {
                driver == self.target_driver
                    || !through_kernel && KERNEL_DRIVERS.contains(&driver.as_str())
            })
    }

    /// Whether the kernel has the wanted driver, so that no module needs loading.
    pub fn has_module(&self) -> bool {
        self.system.exists(&format!("{DRIVERS}/{}", self.target_driver))
    }

    /// Why this machine can't give the card to DPDK at all, and what works.
    pub fn unsupported_reason(&self) -> Option<Refusal> {
        let Self { address, target_driver, .. } = self;
        if self.is_ready() {
            return None;
        }
        let lockdown = self.system.read("/sys/kernel/security/lockdown").unwrap_or_default();
        let obstacle = if !self.may_have_module() {
            "this kernel does not have"
        } else if self.lacks_iommu() && !lockdown.is_empty() && !lockdown.contains("[none]") {
            // kernel_lockdown(7): no direct access to PCI devices.
            "Secure Boot keeps from it"
        } else {
            return None;
        };
        let interface = self.interfaces().into_iter().next();
        let interface = toml::Value::from(interface.unwrap_or_else(|| "its interface".into()));
        let mut fix =
            format!("leave it to the kernel: profile = \"af_packet\", device = {interface}");
        let mut condition = "";
        if self.lacks_iommu() {
            condition = "without an IOMMU ";
            fix += "\nor switch the IOMMU on, in the BIOS (VT-d, AMD-Vi) or the hypervisor";
        }
        let message = format!(
            "{address} can't be given to DPDK: {condition}it needs the kernel module {target_driver}, which {obstacle}"
        );
        Some(Refusal { message, fix })
    }

    fn lacks_iommu(&self) -> bool {
        self.target_driver.contains("uio")
    }

    fn may_have_module(&self) -> bool {
        let release = self.system.read("/proc/sys/kernel/osrelease").unwrap_or_default();
        let modules = self.system.read(&format!("/lib/modules/{release}/modules.dep"));
        // Without the list only `modprobe` knows.
        self.has_module()
            || modules
                .is_none_or(|modules| modules.contains(&format!("/{}.ko", self.target_driver)))
    }

    /// Cards that must leave the kernel together with this one, since they share its IOMMU group.
    pub fn iommu_siblings(&self) -> Vec<String> {
        if self.target_driver != "vfio-pci" {
            return Vec::new();
        }
        let must_unbind = |address: &String| {
            let driver = self.system.link_name(&format!("{DEVICES}/{address}/driver"));
            // Bridges may keep theirs.
            let may_stay = |driver: &str| driver == "pcieport" || KERNEL_DRIVERS.contains(&driver);
            *address != self.address && driver.is_some_and(|driver| !may_stay(&driver))
        };
        let group = self.system.names(&format!("{}/iommu_group/devices", self.directory));
        group.into_iter().filter(must_unbind).collect()
    }

    /// The kernel's interfaces on this card.
    pub fn interfaces(&self) -> Vec<String> {
        interfaces(&self.directory, self.system)
    }

    /// Interfaces that DPDK takes from the kernel. Where both drive the card, the kernel's one receives nothing for its
    /// own address any more (DPDK's guide to mlx5), and only the first port is used.
    fn taken_interfaces(&self) -> Vec<String> {
        let is_first = |name: &String| {
            let index = self.system.number(&format!("/sys/class/net/{name}/dev_port"));
            !self.is_ready() || index.is_none_or(|index| index == 0)
        };
        self.interfaces().into_iter().filter(is_first).collect()
    }

    /// Why the node must not take the card, unless an administrator has given it away.
    pub fn used_by_host(&self) -> Option<Refusal> {
        // Without a driver nobody uses it.
        let driver = self.driver()?;
        let interfaces = self.taken_interfaces();
        if self.is_ready() && interfaces.is_empty() || persist::is_taken(self, self.system) {
            return None;
        }
        let reason = usage::in_use_reason(&interfaces, self.system)?;
        let address = &self.address;
        let message = match self.is_ready() {
            true => format!("{address} can't serve a node as well: {reason}"),
            false => format!("{address} stays with the kernel's driver {driver}: {reason}"),
        };
        Some(Refusal {
            message,
            fix: format!(
                "choose another card, or take this one out of the machine's network configuration\n\
                 if the machine has another way in: {FIX_COMMAND} --take {address}"
            ),
        })
    }

    /// Gives the card to the driver that DPDK needs; describes the change, if any.
    pub fn bind_for_dpdk(&self) -> Result<Option<String>, Refusal> {
        if let Some(refusal) = self.used_by_host() {
            return Err(refusal);
        }
        if self.is_ready() {
            return Ok(None);
        }
        if let Some(refusal) = self.unsupported_reason() {
            return Err(refusal);
        }
        let Self { address, target_driver, .. } = self;
        let refuse = |error: String, fix: &str| {
            let message = format!("{address} can't be given to {target_driver}: {error}");
            Refusal { message, fix: fix.to_owned() }
        };
        if !self.has_module() {
            let loaded = self.system.run("modprobe", &[target_driver]);
            loaded.map_err(|error| refuse(error, &format!("as root: {FIX_COMMAND}")))?;
        }
        let before = self.driver();
        self.bind(before.is_some()).map_err(|error| {
            // Better the former driver than none.
            let _ = self.system.write(&format!("{}/driver_override", self.directory), "\n");
            let _ = self.system.write("/sys/bus/pci/drivers_probe", address);
            refuse(error, "`dmesg` may say why; as root, /sys must be writable")
        })?;
        let before = before.map_or(String::new(), |driver| format!(", which {driver} had,"));
        Ok(Some(format!("gave {address}{before} to {target_driver}")))
    }

    fn bind(&self, is_bound: bool) -> Result<(), String> {
        let Self { address, target_driver, directory, system } = self;
        system.write(&format!("{directory}/driver_override"), target_driver)?;
        if is_bound {
            system.write(&format!("{directory}/driver/unbind"), address)?;
        }
        system.write("/sys/bus/pci/drivers_probe", address)?;
        let deadline = Instant::now() + BIND_TIMEOUT;
        while self.driver().as_deref() != Some(*target_driver) {
            if Instant::now() > deadline {
                return Err("the driver did not take it".to_owned());
            }
            thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::unix::fs::symlink,
        path::{Path, PathBuf},
        process::Command,
    };

    use super::*;

    const ADDRESS: &str = "0000:00:03.0";
    const DEVICE: &str = "sys/bus/pci/devices/0000:00:03.0";

    /// A machine with a virtio card that has the interface eth1, and a kernel that binds it.
    fn machine(iommu: bool) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let device = root.path().join(DEVICE);
        fs::create_dir_all(device.join("virtio1/net/eth1")).unwrap();
        fs::write(device.join("driver_override"), "(null)\n").unwrap();
        if iommu {
            fs::create_dir(device.join("iommu_group")).unwrap();
        }
        for driver in ["virtio-pci", "vfio-pci", "uio_pci_generic"] {
            fs::create_dir_all(root.path().join("sys/bus/pci/drivers").join(driver)).unwrap();
        }
        symlink("../../drivers/virtio-pci", device.join("driver")).unwrap();
        let interface = root.path().join("sys/class/net/eth1");
        fs::create_dir_all(&interface).unwrap();
        fs::write(interface.join("address"), "52:54:00:00:00:01\n").unwrap();
        root
    }

    /// Does what the kernel does with one card: unbinds it, then binds it to `driver_override`.
    fn start_kernel(root: &Path) -> thread::JoinHandle<()> {
        let pipe = |path: &str| -> PathBuf {
            let path = root.join("sys/bus/pci").join(path);
            assert!(Command::new("mkfifo").arg(&path).status().unwrap().success());
            path
        };
        let (unbind, probe) = (pipe("drivers/virtio-pci/unbind"), pipe("drivers_probe"));
        let device = root.join(DEVICE);
        thread::spawn(move || {
            assert_eq!(fs::read_to_string(unbind).unwrap(), ADDRESS);
            fs::remove_file(device.join("driver")).unwrap();
            assert_eq!(fs::read_to_string(probe).unwrap(), ADDRESS);
            let driver = fs::read_to_string(device.join("driver_override")).unwrap();
            symlink(Path::new("../../drivers").join(driver), device.join("driver")).unwrap();
        })
    }

    fn no_addresses(program: &str, _: &[&str]) -> Result<String, String> {
        if program == "ip" { Ok(String::new()) } else { Err(format!("unexpected: {program}")) }
    }

    fn default_route(_: &str, args: &[&str]) -> Result<String, String> {
        let text = if args.contains(&"route") { "default via 192.0.2.1 dev eth1" } else { "" };
        Ok(text.to_owned())
    }

    #[test]
    fn driver_choice_depends_on_iommu() {
        let profile = hw_profiles::load("virtio", None).unwrap();
        for (iommu, driver) in [(true, "vfio-pci"), (false, "uio_pci_generic")] {
            let root = machine(iommu);
            let kernel = start_kernel(root.path());
            let system = System::with_tools(root.path(), no_addresses);
            let nic = Nic::find("00:03.0", &profile, &system).unwrap();
            let done = nic.bind_for_dpdk().unwrap().unwrap();
            assert_eq!(done, format!("gave {ADDRESS}, which virtio-pci had, to {driver}"));
            kernel.join().unwrap();
            assert_eq!(nic.driver().as_deref(), Some(driver));
            assert_eq!(nic.bind_for_dpdk().unwrap(), None, "nothing is left to do");
        }
    }

    #[test]
    fn nic_used_by_host_requires_take() {
        let profile = hw_profiles::load("virtio", None).unwrap();
        let root = machine(true);
        let system = System::with_tools(root.path(), default_route);
        let nic = Nic::find(ADDRESS, &profile, &system).unwrap();
        let refusal = nic.bind_for_dpdk().unwrap_err();
        let expected = "0000:00:03.0 stays with the kernel's driver virtio-pci: the machine's default route \
                        leads through it (eth1)";
        assert_eq!(refusal.message, expected);
        assert!(refusal.fix.contains("--take 0000:00:03.0"), "{}", refusal.fix);
        assert_eq!(nic.driver().as_deref(), Some("virtio-pci"));

        persist::take(&nic, &system).unwrap();
        let kernel = start_kernel(root.path());
        assert!(nic.bind_for_dpdk().unwrap().is_some());
        kernel.join().unwrap();
    }

    #[test]
    fn take_does_not_apply_to_replacement_nic() {
        let profile = hw_profiles::load("virtio", None).unwrap();
        let root = machine(true);
        let system = System::with_tools(root.path(), default_route);
        let nic = Nic::find(ADDRESS, &profile, &system).unwrap();
        persist::take(&nic, &system).unwrap();
        assert!(nic.used_by_host().is_none());
        fs::write(root.path().join("sys/class/net/eth1/address"), "52:54:00:00:00:02\n").unwrap();
        assert!(nic.used_by_host().is_some());
    }

    #[test]
    fn bifurcated_nic_used_by_host_is_refused() {
        let profile = hw_profiles::load("mlx5", None).unwrap();
        let root = machine(true);
        let driver = root.path().join(DEVICE).join("driver");
        fs::remove_file(&driver).unwrap();
        symlink("../../drivers/mlx5_core", &driver).unwrap();
        let system = System::with_tools(root.path(), default_route);
        let nic = Nic::find(ADDRESS, &profile, &system).unwrap();
        let refusal = nic.bind_for_dpdk().unwrap_err();
        let expected = "0000:00:03.0 can't serve a node as well: the machine's default route leads through it (eth1)";
        assert_eq!(refusal.message, expected);
        let dev_port = root.path().join("sys/class/net/eth1/dev_port");
        fs::write(&dev_port, "1\n").unwrap();
        assert_eq!(nic.bind_for_dpdk().unwrap(), None, "the node uses the card's first port");
        fs::write(&dev_port, "0\n").unwrap();
        persist::take(&nic, &system).unwrap();
        assert_eq!(nic.bind_for_dpdk().unwrap(), None);
    }

    #[test]
    fn missing_module_suggests_af_packet() {
        let profile = hw_profiles::load("gve", None).unwrap();
        let root = machine(false);
        let modules = root.path().join("lib/modules/6.1.0");
        fs::create_dir_all(&modules).unwrap();
        fs::create_dir_all(root.path().join("proc/sys/kernel")).unwrap();
        fs::write(root.path().join("proc/sys/kernel/osrelease"), "6.1.0\n").unwrap();
        let list = modules.join("modules.dep");
        fs::write(&list, "kernel/drivers/uio/uio_pci_generic.ko: kernel/drivers/uio/uio.ko\n")
            .unwrap();
        let system = System::with_tools(root.path(), no_addresses);
        let nic = Nic::find(ADDRESS, &profile, &system).unwrap();
        let refusal = nic.bind_for_dpdk().unwrap_err();
        assert!(
            refusal.message.contains("the kernel module igb_uio, which this kernel does not have")
        );
        assert!(
            refusal.fix.contains("profile = \"af_packet\", device = \"eth1\""),
            "{}",
            refusal.fix
        );
        fs::write(&list, "updates/dkms/igb_uio.ko.xz: kernel/drivers/uio/uio.ko\n").unwrap();
        assert!(nic.unsupported_reason().is_none());
        fs::create_dir_all(root.path().join("sys/kernel/security")).unwrap();
        let lockdown = root.path().join("sys/kernel/security/lockdown");
        fs::write(&lockdown, "none [integrity] confidentiality\n").unwrap();
        assert!(
            nic.unsupported_reason().unwrap().message.ends_with("which Secure Boot keeps from it")
        );
        fs::write(&lockdown, "[none] integrity confidentiality\n").unwrap();
        assert!(nic.unsupported_reason().is_none());
    }

    #[test]
    fn cloud_interface_is_detected_by_pci_id() {
        let root = machine(false);
        let system = System::with_tools(root.path(), no_addresses);
        for (vendor, expected) in [("0x1af4", false), ("0x1d0f", true)] {
            for (file, text) in [("class", "0x020000"), ("vendor", vendor), ("device", "0xec20")] {
                fs::write(root.path().join(DEVICE).join(file), text).unwrap();
            }
            assert_eq!(is_cloud_nic("eth1", &system), expected, "{vendor}");
        }
        assert!(!is_cloud_nic("eth7", &system));
    }

    #[test]
    fn nic_with_usable_driver_is_not_rebound() {
        let root = machine(true);
        let system = System::with_tools(root.path(), no_addresses);
        let driver = root.path().join(DEVICE).join("driver");
        for (profile, bound, ready) in [
            ("virtio", "uio_pci_generic", true),
            ("virtio", "virtio-pci", false),
            ("mlx5", "mlx5_core", true),
            ("mlx5", "vfio-pci", false),
        ] {
            fs::remove_file(&driver).unwrap();
            symlink(Path::new("../../drivers").join(bound), &driver).unwrap();
            let profile = hw_profiles::load(profile, None).unwrap();
            let nic = Nic::find(ADDRESS, &profile, &system).unwrap();
            assert_eq!(nic.is_ready(), ready, "{} beside {bound}", profile.name);
        }
    }
}
