//! PCI NICs that DPDK drives directly: selects the required kernel driver and binds the NIC to it.

use std::{
    thread,
    time::{Duration, Instant},
};

use dpdk::KERNEL_DRIVERS;
use hw_profiles::{Attach, Profile};

use super::{FIX_COMMAND, Refusal, persist, usage};
use crate::{commands::profiles, machine::system::System};

const DEVICES: &str = "/sys/bus/pci/devices";
const DRIVERS: &str = "/sys/bus/pci/drivers";
/// DPDK drivers for NICs that lack the INTx interrupts required by `uio_pci_generic`, or need an option for it.
const WITHOUT_INTX: [&str; 4] = ["net_iavf", "net_ixgbe_vf", "net_gve", "net_ena"];
/// Time allowed for a driver that probes its devices asynchronously.
const BIND_TIMEOUT: Duration = Duration::from_secs(2);

/// A PCI NIC and the kernel driver that it must be bound to.
#[derive(Debug)]
pub struct Nic<'a> {
    pub address: String,
    /// The profile's kernel driver, or its substitute on a machine without an IOMMU.
    pub target_driver: &'a str,
    directory: String,
    system: &'a System,
}

/// Returns the kernel interfaces of a PCI device. For virtio NICs, they are one directory level deeper.
fn interfaces(directory: &str, system: &System) -> Vec<String> {
    let inner = system.names(directory).into_iter().filter(|name| name.starts_with("virtio"));
    let directories = inner.map(|name| format!("{directory}/{name}")).chain([directory.to_owned()]);
    directories.flat_map(|directory| system.names(&format!("{directory}/net"))).collect()
}

pub fn address_of(interface: &str, system: &System) -> Option<String> {
    let has_interface = |address: &String| {
        interfaces(&format!("{DEVICES}/{address}"), system).iter().any(|name| name == interface)
    };
    system.names(DEVICES).into_iter().find(has_interface)
}

/// Returns whether `interface` is on a cloud NIC, whose network delivers frames only to the NIC's own address.
pub fn is_cloud_nic(interface: &str, system: &System) -> bool {
    let nics = profiles::nics(&system.path("/sys"));
    let nic = nics.iter().find(|nic| nic.interfaces.iter().any(|name| name == interface));
    let profile = nic.and_then(|nic| hw_profiles::load(nic.profile, None).ok());
    profile.is_some_and(|profile| !profile.device.flooded)
}

/// Returns the full PCI address of a configured device, which may have driver options and may omit the domain.
pub fn pci_address(device: &str) -> String {
    let address = device.split(',').next().unwrap_or(device);
    match address.matches(':').count() {
        1 => format!("0000:{address}"),
        _ => address.to_owned(),
    }
}

impl<'a> Nic<'a> {
    /// Looks up the NIC of a port. Returns `None` if the port is not a PCI device or the device does not exist.
    pub fn find(device: &str, profile: &'a Profile, system: &'a System) -> Option<Self> {
        let address = pci_address(device);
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

    pub fn driver(&self) -> Option<String> {
        self.system.link_name(&format!("{}/driver", self.directory))
    }

    /// Returns whether DPDK can use the NIC without rebinding it.
    pub fn is_ready(&self) -> bool {
        // The Mellanox drivers are bifurcated: DPDK works only through the native kernel driver.
        let through_kernel = self.target_driver.starts_with("mlx");
        self.target_driver.is_empty()
            || self.driver().is_some_and(|driver| {
                driver == self.target_driver
                    || !through_kernel && KERNEL_DRIVERS.contains(&driver.as_str())
            })
    }

    /// Returns whether the required driver is already loaded or built into the kernel.
    pub fn has_module(&self) -> bool {
        self.system.exists(&format!("{DRIVERS}/{}", self.target_driver))
    }

    /// Returns the reason this machine cannot bind the NIC for DPDK at all, with an alternative.
    pub fn unsupported_reason(&self) -> Option<Refusal> {
        let Self { address, target_driver, .. } = self;
        if self.is_ready() {
            return None;
        }
        let lockdown = self.system.read("/sys/kernel/security/lockdown").unwrap_or_default();
        let obstacle = if !self.may_have_module() {
            "this kernel does not provide"
        } else if self.lacks_iommu() && !lockdown.is_empty() && !lockdown.contains("[none]") {
            // Lockdown prohibits direct access to PCI devices; see kernel_lockdown(7).
            "cannot be used with Secure Boot"
        } else {
            return None;
        };
        let interface = self.interfaces().into_iter().next();
        let interface = toml::Value::from(interface.unwrap_or_else(|| "its interface".into()));
        let mut fix =
            format!("keep the kernel driver: profile = \"packet_socket\", device = {interface}");
        let mut condition = "";
        if self.lacks_iommu() {
            condition = "without an IOMMU, ";
            fix += "\nor enable the IOMMU in the BIOS (VT-d, AMD-Vi) or the hypervisor";
        }
        let message = format!(
            "cannot bind {address} for DPDK: {condition}it requires the kernel module {target_driver}, which {obstacle}"
        );
        Some(Refusal { message, fix })
    }

    fn lacks_iommu(&self) -> bool {
        self.target_driver.contains("uio")
    }

    fn may_have_module(&self) -> bool {
        let release = self.system.read("/proc/sys/kernel/osrelease").unwrap_or_default();
        let modules = self.system.read(&format!("/lib/modules/{release}/modules.dep"));
        // If the module list is unavailable, assume that the module exists and let `modprobe` decide.
        self.has_module()
            || modules
                .is_none_or(|modules| modules.contains(&format!("/{}.ko", self.target_driver)))
    }

    /// Returns the other devices in this NIC's IOMMU group that would also have to be unbound from their drivers.
    pub fn iommu_siblings(&self) -> Vec<String> {
        if self.target_driver != "vfio-pci" {
            return Vec::new();
        }
        let must_unbind = |address: &String| {
            let driver = self.system.link_name(&format!("{DEVICES}/{address}/driver"));
            // PCI bridges can keep their driver.
            let may_stay = |driver: &str| driver == "pcieport" || KERNEL_DRIVERS.contains(&driver);
            *address != self.address && driver.is_some_and(|driver| !may_stay(&driver))
        };
        let group = self.system.names(&format!("{}/iommu_group/devices", self.directory));
        group.into_iter().filter(must_unbind).collect()
    }

    pub fn interfaces(&self) -> Vec<String> {
        interfaces(&self.directory, self.system)
    }

    /// Returns the interfaces that the kernel loses to DPDK. With a bifurcated driver, only the first port is used, and
    /// its kernel interface stops receiving traffic for its own address (see the DPDK mlx5 guide).
    fn taken_interfaces(&self) -> Vec<String> {
        let is_first = |name: &String| {
            let index = self.system.number(&format!("/sys/class/net/{name}/dev_port"));
            !self.is_ready() || index.is_none_or(|index| index == 0)
        };
        self.interfaces().into_iter().filter(is_first).collect()
    }

    /// Returns the reason the host needs this NIC, unless an administrator has released it with `--take`.
    pub fn used_by_host(&self) -> Option<Refusal> {
        // A NIC without a driver cannot be in use.
        let driver = self.driver()?;
        let interfaces = self.taken_interfaces();
        if self.is_ready() && interfaces.is_empty() || persist::is_taken(self, self.system) {
            return None;
        }
        let Refusal { message: reason, fix } = usage::in_use_reason(&interfaces, self.system)?;
        let address = &self.address;
        let message = match self.is_ready() {
            true => format!("cannot share {address} with the host: {reason}"),
            false => {
                format!("refusing to unbind {address} from the kernel driver {driver}: {reason}")
            }
        };
        Some(Refusal {
            message,
            fix: format!(
                "{fix}\nif the host is also reachable through another interface: {FIX_COMMAND} --take {address}"
            ),
        })
    }

    /// Binds the NIC to the driver that DPDK requires. Returns a description of the change, if any.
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
            let message = format!("cannot bind {address} to {target_driver}: {error}");
            Refusal { message, fix: fix.to_owned() }
        };
        if !self.has_module() {
            let loaded = self.system.run("modprobe", &[target_driver]);
            loaded.map_err(|error| refuse(error, &format!("as root: {FIX_COMMAND}")))?;
        }
        let before = self.driver();
        self.bind(before.is_some()).map_err(|error| {
            // Restore the previous driver rather than leave the NIC unbound.
            let _ = self.system.write(&format!("{}/driver_override", self.directory), "\n");
            let _ = self.system.write("/sys/bus/pci/drivers_probe", address);
            refuse(error, "check `dmesg` for the cause; binding requires root and a writable /sys")
        })?;
        let before = before.map_or(String::new(), |driver| format!(" (previously {driver})"));
        Ok(Some(format!("bound {address}{before} to {target_driver}")))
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
                return Err("the driver did not claim the device".to_owned());
            }
            thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink, path::Path, process::Command};

    use super::*;
    use crate::machine::{system::Tools, testing::Machine};

    const ADDRESS: &str = "0000:00:03.0";
    const DEVICE: &str = "sys/bus/pci/devices/0000:00:03.0";

    /// Creates a mock machine with a virtio NIC that is bound to its kernel driver and has the interface eth1.
    fn machine(iommu: bool, tools: Tools) -> Machine {
        let machine = Machine::with_tools(tools);
        machine.mkdir(&format!("{DEVICE}/virtio1/net/eth1"));
        machine.write(&format!("{DEVICE}/driver_override"), "(null)\n");
        if iommu {
            machine.mkdir(&format!("{DEVICE}/iommu_group"));
        }
        for driver in ["virtio-pci", "vfio-pci", "uio_pci_generic"] {
            machine.mkdir(&format!("sys/bus/pci/drivers/{driver}"));
        }
        machine.bind(DEVICE, "virtio-pci");
        machine.write("sys/class/net/eth1/address", "52:54:00:00:00:01\n");
        machine
    }

    /// Simulates the kernel for one NIC: unbinds it, then binds it to `driver_override`.
    fn start_kernel(machine: &Machine) -> thread::JoinHandle<()> {
        let pipe = |path: &str| {
            let path = machine.path("sys/bus/pci").join(path);
            assert!(Command::new("mkfifo").arg(&path).status().unwrap().success());
            path
        };
        let (unbind, probe) = (pipe("drivers/virtio-pci/unbind"), pipe("drivers_probe"));
        let device = machine.path(DEVICE);
        thread::spawn(move || {
            assert_eq!(fs::read_to_string(unbind).unwrap(), ADDRESS);
            fs::remove_file(device.join("driver")).unwrap();
            assert_eq!(fs::read_to_string(probe).unwrap(), ADDRESS);
            let driver = fs::read_to_string(device.join("driver_override")).unwrap();
            symlink(Path::new("../../drivers").join(driver), device.join("driver")).unwrap();
        })
    }

    fn no_addresses(program: &str, args: &[&str]) -> Result<String, String> {
        match (program, args) {
            ("ip", ["-j", "address", ..]) => Ok(r#"[{"ifname":"eth1","addr_info":[]}]"#.into()),
            ("ip", ["-j", "route", ..]) => Ok("[]".into()),
            _ => Err(format!("unexpected: {program}")),
        }
    }

    fn default_route(program: &str, args: &[&str]) -> Result<String, String> {
        let route = r#"[{"dst":"default","dev":"eth1"}]"#;
        if args.contains(&"route") { Ok(route.into()) } else { no_addresses(program, args) }
    }

    #[test]
    fn driver_choice_depends_on_iommu() {
        let profile = hw_profiles::load("virtio", None).unwrap();
        for (iommu, driver) in [(true, "vfio-pci"), (false, "uio_pci_generic")] {
            let machine = machine(iommu, no_addresses);
            let kernel = start_kernel(&machine);
            let nic = Nic::find("00:03.0", &profile, &machine.system).unwrap();
            let done = nic.bind_for_dpdk().unwrap().unwrap();
            assert_eq!(done, format!("bound {ADDRESS} (previously virtio-pci) to {driver}"));
            kernel.join().unwrap();
            assert_eq!(nic.driver().as_deref(), Some(driver));
            assert_eq!(nic.bind_for_dpdk().unwrap(), None, "the NIC is already bound");
        }
    }

    #[test]
    fn nic_used_by_host_requires_take() {
        let profile = hw_profiles::load("virtio", None).unwrap();
        let machine = machine(true, default_route);
        let nic = Nic::find(ADDRESS, &profile, &machine.system).unwrap();
        let refusal = nic.bind_for_dpdk().unwrap_err();
        let expected = "refusing to unbind 0000:00:03.0 from the kernel driver virtio-pci: the \
            host's default route uses eth1";
        assert_eq!(refusal.message, expected);
        assert!(refusal.fix.contains("--take 0000:00:03.0"), "{}", refusal.fix);
        assert_eq!(nic.driver().as_deref(), Some("virtio-pci"));

        persist::take(&nic, &machine.system).unwrap();
        let kernel = start_kernel(&machine);
        assert!(nic.bind_for_dpdk().unwrap().is_some());
        kernel.join().unwrap();
    }

    #[test]
    fn stored_list_of_taken_nics_opens() {
        let profile = hw_profiles::load("virtio", None).unwrap();
        let machine = machine(true, default_route);
        for (name, mac) in [("eth2", "52:54:00:00:00:02\n"), ("eth3", "52:54:00:00:00:03\n")] {
            machine.mkdir(&format!("sys/bus/pci/devices/0000:00:04.0/net/{name}"));
            machine.write(&format!("sys/class/net/{name}/address"), mac);
        }
        let is_taken = |address| {
            let nic = Nic::find(address, &profile, &machine.system).unwrap();
            persist::is_taken(&nic, &machine.system)
        };
        assert_eq!([ADDRESS, "0000:00:04.0"].map(is_taken), [false, false]);

        let stored = include_str!("../../tests/stored/0.3.0/taken-cards");
        machine.write("etc/holdfast/taken-cards", stored);
        assert_eq!([ADDRESS, "0000:00:04.0"].map(is_taken), [true, true]);
    }

    #[test]
    fn take_does_not_apply_to_replacement_nic() {
        let profile = hw_profiles::load("virtio", None).unwrap();
        let machine = machine(true, default_route);
        let nic = Nic::find(ADDRESS, &profile, &machine.system).unwrap();
        persist::take(&nic, &machine.system).unwrap();
        assert!(nic.used_by_host().is_none());
        machine.write("sys/class/net/eth1/address", "52:54:00:00:00:02\n");
        assert!(nic.used_by_host().is_some());
    }

    #[test]
    fn bifurcated_nic_used_by_host_is_refused() {
        let profile = hw_profiles::load("mlx5", None).unwrap();
        let machine = machine(true, default_route);
        machine.bind(DEVICE, "mlx5_core");
        let nic = Nic::find(ADDRESS, &profile, &machine.system).unwrap();
        let refusal = nic.bind_for_dpdk().unwrap_err();
        let expected =
            "cannot share 0000:00:03.0 with the host: the host's default route uses eth1";
        assert_eq!(refusal.message, expected);
        let dev_port = "sys/class/net/eth1/dev_port";
        machine.write(dev_port, "1\n");
        assert_eq!(nic.bind_for_dpdk().unwrap(), None, "the node uses only the NIC's first port");
        machine.write(dev_port, "0\n");
        persist::take(&nic, &machine.system).unwrap();
        assert_eq!(nic.bind_for_dpdk().unwrap(), None);
    }

    #[test]
    fn missing_module_suggests_af_packet() {
        let profile = hw_profiles::load("gve", None).unwrap();
        let machine = machine(false, no_addresses);
        machine.write("proc/sys/kernel/osrelease", "6.1.0\n");
        let list = "lib/modules/6.1.0/modules.dep";
        machine.write(list, "kernel/drivers/uio/uio_pci_generic.ko: kernel/drivers/uio/uio.ko\n");
        let nic = Nic::find(ADDRESS, &profile, &machine.system).unwrap();
        let Refusal { message, fix } = nic.bind_for_dpdk().unwrap_err();
        assert!(message.contains("the kernel module igb_uio, which this kernel does not provide"));
        assert!(fix.contains("profile = \"packet_socket\", device = \"eth1\""), "{fix}");
        machine.write(list, "updates/dkms/igb_uio.ko.xz: kernel/drivers/uio/uio.ko\n");
        assert!(nic.unsupported_reason().is_none());
        let lockdown = "sys/kernel/security/lockdown";
        machine.write(lockdown, "none [integrity] confidentiality\n");
        let refusal = nic.unsupported_reason().unwrap();
        assert!(refusal.message.ends_with("which cannot be used with Secure Boot"));
        machine.write(lockdown, "[none] integrity confidentiality\n");
        assert!(nic.unsupported_reason().is_none());
    }

    #[test]
    fn cloud_interface_is_detected_by_pci_id() {
        let machine = machine(false, no_addresses);
        for (vendor, expected) in [("0x1af4", false), ("0x1d0f", true)] {
            for (file, text) in [("class", "0x020000"), ("vendor", vendor), ("device", "0xec20")] {
                fs::write(machine.path(DEVICE).join(file), text).unwrap();
            }
            assert_eq!(is_cloud_nic("eth1", &machine.system), expected, "{vendor}");
        }
        assert!(!is_cloud_nic("eth7", &machine.system));
    }

    #[test]
    fn nic_with_usable_driver_is_not_rebound() {
        let machine = machine(true, no_addresses);
        for (profile, bound, ready) in [
            ("virtio", "uio_pci_generic", true),
            ("virtio", "virtio-pci", false),
            ("mlx5", "mlx5_core", true),
            ("mlx5", "vfio-pci", false),
        ] {
            machine.bind(DEVICE, bound);
            let profile = hw_profiles::load(profile, None).unwrap();
            let nic = Nic::find(ADDRESS, &profile, &machine.system).unwrap();
            assert_eq!(nic.is_ready(), ready, "{} bound to {bound}", profile.name);
        }
    }
}
