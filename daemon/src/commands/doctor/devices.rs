//! Port checks: each device must exist, be bound to the right driver, be up and have a sufficient MTU.

use hw_profiles::Attach;

use std::{
    thread,
    time::{Duration, Instant},
};

use super::{
    finding::{Report, Severity},
    process::report_fixed_at_startup,
    propose,
};
use crate::machine::system::System;
use crate::{
    commands::profiles,
    machine::{
        self, FIX_COMMAND, Port,
        nic::{self, Nic},
        persist, usage,
    },
};
use config::NodeConfig;

/// Time allowed for link negotiation between the NIC and the switch after an interface comes up.
const CARRIER_TIMEOUT: Duration = Duration::from_secs(5);

const NO_FREE_PORT_HINT: &str =
    "no port is free; to see what each port is used for, run: holdfast doctor";

pub fn ports(config: &NodeConfig, system: &System, report: &mut Report) {
    for port in machine::ports(config) {
        match (port.profile.device.attach, port.profile.device.driver.as_str()) {
            (Attach::Pci, _) => pci(&port, config, system, report),
            (Attach::Vdev, _) if port.profile.device.is_interface() => {
                interface(&port, config, system, report)
            }
            (Attach::Vdev, "net_tap") => tap(&port, system, report),
            (Attach::Vdev, "net_netvsc") => vmbus(&port, system, report),
            (Attach::Vdev, driver) => {
                let message = format!("{driver} \"{}\" will be created at startup", port.device);
                report.note(port.area, message);
            }
        }
    }
}

fn interface(port: &Port<'_>, config: &NodeConfig, system: &System, report: &mut Report) {
    let (area, device) = (port.area, port.device);
    let directory = format!("/sys/class/net/{device}");
    if !system.exists(&directory) {
        let available = system.names("/sys/class/net").join(", ");
        let message =
            format!("interface {device} does not exist; available interfaces: {available}");
        let free = propose::devices(port.profile, config, system);
        let fix = match free.is_empty() {
            true => format!(
                "{NO_FREE_PORT_HINT}\nor run this command in the device's network namespace"
            ),
            false => format!("set device to a free port: {}", free.join(", ")),
        };
        report.error(area, message, fix);
        return;
    }
    const IFF_UP: u64 = 1;
    let flags = system.read(&format!("{directory}/flags")).unwrap_or_default();
    let flags = u64::from_str_radix(flags.trim_start_matches("0x"), 16).unwrap_or(0);
    if flags & IFF_UP == 0 {
        let found = format!("interface {device} is down");
        report_fixed_at_startup(config, area, found, "bring it up", report);
    } else if !has_carrier(&directory, system) {
        let message = format!("interface {device} has no carrier");
        report.error(area, message, "connect the cable, or bring the veth peer up");
    } else {
        report.ok(area, format!("interface {device} is up"));
    }
    let mtu = system.number(&format!("{directory}/mtu")).unwrap_or(0);
    if mtu < u64::from(port.mtu) {
        let found = format!("interface {device} has MTU {mtu}, but {} is required", port.mtu);
        report_fixed_at_startup(config, area, found, "raise the MTU", report);
    } else {
        report.ok(area, format!("MTU {mtu} is sufficient for the configured {}", port.mtu));
    }
}

/// Waits briefly for a carrier, because an interface that has just come up may not have one yet.
fn has_carrier(directory: &str, system: &System) -> bool {
    let deadline = Instant::now() + CARRIER_TIMEOUT;
    while system.number(&format!("{directory}/carrier")) == Some(0) {
        if Instant::now() > deadline {
            return false;
        }
        thread::sleep(Duration::from_millis(50));
    }
    true
}

fn tap(port: &Port<'_>, system: &System, report: &mut Report) {
    if let Err(refusal) = machine::tap::check_name(port.device, system) {
        report.error(port.area, refusal.message, refusal.fix);
    } else if system.exists("/dev/net/tun") {
        report.ok(port.area, format!("tap {} will be created at startup", port.device));
    } else {
        let fix = "modprobe tun && echo tun >> /etc/modules-load.d/holdfast.conf\n\
                   in a container: mkdir -p /dev/net; mknod /dev/net/tun c 10 200";
        report.error(port.area, "/dev/net/tun is missing", fix);
    }

    if let Some(bridge) = port.bridge {
        match machine::tap::check_bridge(bridge, system) {
            Ok(()) => {
                report.ok(port.area, format!("tap {} will join bridge {bridge}", port.device))
            }
            Err(message) => report.error(port.area, message, machine::tap::bridge_remedy(bridge)),
        }
    } else {
        report.note(
            port.area,
            format!("tap {} has no bridge, so you must connect it yourself", port.device),
        );
    }
}

/// Checks a Hyper-V adapter, which an administrator must bind to the UIO driver.
fn vmbus(port: &Port<'_>, system: &System, report: &mut Report) {
    let (area, device, required_driver) =
        (port.area, port.device, &port.profile.device.kernel_driver);
    let nics = profiles::nics(&system.path("/sys"));
    let mut nics = nics.iter().filter(|nic| nic.profile == port.profile.name);
    let is_match = |nic: &&profiles::Nic| {
        nic.address == device || nic.interfaces.iter().any(|name| name == device)
    };
    match nics.find(is_match) {
        None => {
            let message = format!("adapter {device} not found on the VMBus");
            report.error(area, message, "set device to an ADDRESS listed by: holdfast profiles");
        }
        Some(nic) if nic.address != device => {
            let message =
                format!("{device} is an interface name, but profile netvsc requires a VMBus ID");
            report.error(area, message, format!("set device = \"{}\"", nic.address));
        }
        Some(nic) if nic.kernel_driver.as_ref() == Some(required_driver) => {
            report.ok(area, format!("{device} is bound to {required_driver}"));
        }
        Some(nic) => match usage::in_use_reason(&nic.interfaces, system) {
            Some(refusal) => {
                let message = format!("cannot use {device}: {}", refusal.message);
                report.error(area, message, refusal.fix);
            }
            None => {
                let message = format!("{device} is not bound to {required_driver}");
                let fix = format!("driverctl -b vmbus set-override {device} {required_driver}");
                report.error(area, message, fix);
            }
        },
    }
}

fn pci(port: &Port<'_>, config: &NodeConfig, system: &System, report: &mut Report) {
    let (area, device) = (port.area, port.device);
    let Some(nic) = Nic::find(device, port.profile, system) else {
        let free = propose::devices(port.profile, config, system);
        let fix = match nic::address_of(device, system) {
            Some(address) => format!("{device} is an interface name; set device = \"{address}\""),
            None if !free.is_empty() => {
                format!("set device to the address of a free NIC: {}", free.join(", "))
            }
            None if nic_addresses(system).is_empty() => {
                "no PCI NIC found: choose another profile from `holdfast profiles`".into()
            }
            None => NO_FREE_PORT_HINT.to_owned(),
        };
        let profile = port.profile.display_name();
        let message =
            format!("PCI device {device} not found; profile {profile} requires a PCI address");
        report.error(area, message, fix);
        return;
    };
    binding(area, &nic, config, system, report);
    if port.profile.device.driver == "net_ice" {
        ddp(area, system, report);
    }
    numa(&format!("/sys/bus/pci/devices/{}", nic.address), port, config, system, report);
}

/// Checks that the NIC is already usable by DPDK, or that the node can bind it at startup.
fn binding(
    area: &'static str,
    nic: &Nic<'_>,
    config: &NodeConfig,
    system: &System,
    report: &mut Report,
) {
    let Nic { address, target_driver: wanted, .. } = nic;
    let state = match nic.driver() {
        Some(driver) => format!("is bound to {driver}"),
        None => "has no driver".to_owned(),
    };

    // The devices of an IOMMU group can only be bound together. That is no obstacle if they are all
    // ports of this node.
    let node_ports: Vec<String> = machine::ports(config)
        .filter_map(|port| Some(Nic::find(port.device, port.profile, system)?.address))
        .collect();
    let siblings: Vec<String> =
        nic.iommu_siblings().into_iter().filter(|other| !node_ports.contains(other)).collect();

    // `--fix` has already reported its own failures.
    let is_reported =
        |finding: &super::Finding| finding.area == area && finding.severity == Severity::Error;
    if report.findings.iter().any(is_reported) {
        return;
    }

    if let Some(refusal) = nic.used_by_host() {
        report.error(area, refusal.message, refusal.fix);
    } else if !siblings.is_empty() {
        let siblings = siblings.join(", ");
        let message = format!(
            "cannot bind {address} for DPDK without also binding {siblings}: they share an IOMMU group"
        );
        let fix =
            "keep the kernel driver (profile = \"packet_socket\"), or move the NIC to another slot";
        report.error(area, message, fix);
    } else if nic.is_ready() {
        report.ok(area, format!("{address} {state}"));
    } else if let Some(refusal) = nic.unsupported_reason() {
        report.error(area, refusal.message, refusal.fix);
    } else if nic.has_module() {
        let note = format!("{address} {state}; the node will bind it to {wanted} at startup");
        report.note(area, note);
    } else {
        let message = format!("{address} requires the kernel module {wanted}, which is not loaded");
        let fix = format!(
            "{FIX_COMMAND}\nor: modprobe {wanted} && echo {wanted} >> {}",
            persist::MODULES
        );
        report.error(area, message, fix);
    }
}

fn nic_addresses(system: &System) -> Vec<String> {
    const DEVICES: &str = "/sys/bus/pci/devices";
    const NETWORK_CLASS: &str = "0x02";
    let class = |address: &str| system.read(&format!("{DEVICES}/{address}/class"));
    let is_nic = |address: &String| class(address).is_some_and(|c| c.starts_with(NETWORK_CLASS));
    system.names(DEVICES).into_iter().filter(is_nic).collect()
}

/// Checks for the DDP package, without which an E810 does not open. Debian's DPDK cannot read a compressed one.
fn ddp(area: &'static str, system: &System, report: &mut Report) {
    const DIRECTORIES: [&str; 2] =
        ["/lib/firmware/updates/intel/ice/ddp", "/lib/firmware/intel/ice/ddp"];
    let find = |name: &str| {
        let paths = DIRECTORIES.map(|directory| format!("{directory}/{name}"));
        paths.into_iter().find(|path| system.exists(path))
    };
    if let Some(path) = find("ice.pkg") {
        return report.ok(area, format!("DDP package found: {path}"));
    }

    let tools = [("ice.pkg.xz", "xz"), ("ice.pkg.zst", "zstd")];
    match tools.into_iter().find_map(|(name, tool)| Some((find(name)?, tool))) {
        Some((path, tool)) => {
            let updates = DIRECTORIES[0];
            let fix = format!("mkdir -p {updates} && {tool} -dc <{path} >{updates}/ice.pkg");
            report.error(area, format!("the NIC's DDP package is compressed: {path}"), fix);
        }
        None => {
            let fix = "apt-get install firmware-misc-nonfree    # from Debian's non-free-firmware";
            report.error(area, "the NIC's DDP package (ice.pkg) is not installed", fix);
        }
    }
}

fn numa(
    directory: &str,
    port: &Port<'_>,
    config: &NodeConfig,
    system: &System,
    report: &mut Report,
) {
    // The value is -1 on machines with a single NUMA node.
    let Some(node) = system.number(&format!("{directory}/numa_node")) else { return };
    let is_remote =
        |core: &&u16| !system.exists(&format!("/sys/devices/system/cpu/cpu{core}/node{node}"));
    let remote_cores: Vec<String> =
        config.node.cores.iter().filter(is_remote).map(ToString::to_string).collect();
    if !remote_cores.is_empty() {
        let local = format!("/sys/devices/system/node/node{node}/cpulist");
        let local = system.read(&local).unwrap_or_default();
        let message = format!(
            "{} is on NUMA node {node}, but these cores are not: {}",
            port.device,
            remote_cores.join(",")
        );
        report.warn(port.area, message, format!("set node.cores to a subset of: {local}"));
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::commands::doctor::finding::Severity;
    use crate::machine::testing::Machine;

    fn interface(machine: &Machine, name: &str, flags: &str) {
        for (file, text) in [("flags", flags), ("mtu", "1500"), ("carrier", "1")] {
            machine.write(&format!("sys/class/net/{name}/{file}"), text);
        }
    }

    fn check(machine: &Machine, profile: &str) -> Report {
        let mut report = Report::default();
        ports(&machine.config(profile), &machine.system, &mut report);
        report
    }

    fn messages(report: &Report, severity: Severity) -> Vec<&str> {
        let findings = report.findings.iter().filter(|finding| finding.severity == severity);
        findings.map(|finding| finding.message.as_str()).collect()
    }

    #[test]
    fn interfaces_must_exist() {
        let machine = Machine::empty();
        interface(&machine, "lan0", "0x1002");
        interface(&machine, "link0", "0x1003");
        let report = check(&machine, "packet_socket");
        assert_eq!(messages(&report, Severity::Error), [""; 0]);
        assert_eq!(
            messages(&report, Severity::Note),
            [
                "interface lan0 is down; the node will bring it up at startup",
                "interface link0 has MTU 1500, but 9000 is required; the node will raise the MTU at startup"
            ]
        );
        fs::remove_dir_all(machine.path("sys/class/net/lan0")).unwrap();
        let report = check(&machine, "packet_socket");
        let errors = messages(&report, Severity::Error);
        assert!(errors[0].contains("lan0 does not exist; available interfaces: link0"));
    }

    #[test]
    fn waits_for_late_carrier() {
        let machine = Machine::empty();
        interface(&machine, "lan0", "0x1003");
        let carrier = machine.path("sys/class/net/lan0/carrier");
        fs::write(&carrier, "0").unwrap();
        thread::scope(|scope| {
            scope.spawn(|| {
                thread::sleep(Duration::from_millis(100));
                fs::write(&carrier, "1").unwrap();
            });
            assert!(has_carrier("/sys/class/net/lan0", &machine.system));
        });
    }

    #[test]
    fn e810_requires_an_uncompressed_ddp_package() {
        let machine = Machine::empty();
        for (name, errors) in [("ice-1.3.30.0.pkg", 1), ("ice.pkg.zst", 1), ("ice.pkg", 0)] {
            machine.write(&format!("lib/firmware/intel/ice/ddp/{name}"), "");
            let mut report = Report::default();
            ddp("lan", &machine.system, &mut report);

            assert_eq!(report.count(Severity::Error), errors, "{name}");
            assert_eq!(format!("{report:?}").contains("zstd -dc"), name.ends_with(".zst"));
        }
    }

    /// Creates a NIC that is bound to its kernel driver and has one interface.
    fn nic(machine: &Machine, address: &str) {
        let device = format!("sys/bus/pci/devices/{address}");
        machine.mkdir(&format!("{device}/virtio2/net/lan0"));
        machine.write(&format!("{device}/class"), "0x020000");
        machine.bind(&device, "virtio-pci");
    }

    #[test]
    fn suggests_pci_address_for_interface_name() {
        let machine = Machine::empty();
        let fix = || check(&machine, "virtio").findings[0].fix.clone().unwrap();
        machine.write("sys/bus/pci/devices/0000:00:1f.0/class", "0x060100");
        assert!(fix().starts_with("no PCI NIC found"));
        nic(&machine, "0000:3b:00.0");
        assert_eq!(fix(), "lan0 is an interface name; set device = \"0000:3b:00.0\"");
        fs::remove_dir_all(machine.path("sys/bus/pci/devices/0000:3b:00.0/virtio2")).unwrap();
        let address = machine.path("sys/bus/pci/devices/0000:3b:00.0");
        assert!(fix().starts_with("no port is free"), "the NIC is bound to a kernel driver");
        fs::remove_file(address.join("driver")).unwrap();
        for (file, id) in [("vendor", "0x1af4"), ("device", "0x1041")] {
            fs::write(address.join(file), id).unwrap();
        }
        assert_eq!(fix(), "set device to the address of a free NIC: 0000:3b:00.0");
    }

    #[test]
    fn unavailable_nic_is_reported() {
        let machine = Machine::empty();
        // The test configuration uses this device name.
        nic(&machine, "lan0");
        let config = machine.config("virtio");
        let finding = |tools| {
            let mut report = Report::default();
            ports(&config, &System::with_tools(&machine.path("/"), tools), &mut report);
            report.findings.remove(0)
        };
        let in_use =
            finding(|_, _| Ok(r#"[{"ifname":"lan0","addr_info":[{"local":"192.0.2.2"}]}]"#.into()));
        assert_eq!(in_use.severity, Severity::Error);
        assert!(in_use.message.contains("the host has address 192.0.2.2"), "{in_use:?}");
        let free = finding(|_, _| Ok(r#"[{"ifname":"lan0","addr_info":[]}]"#.into()));
        assert_eq!(
            free.message,
            "lan0 requires the kernel module uio_pci_generic, which is not loaded"
        );
        machine.mkdir("sys/bus/pci/drivers/uio_pci_generic");
        let free = finding(|_, _| Ok(r#"[{"ifname":"lan0","addr_info":[]}]"#.into()));
        assert_eq!(free.severity, Severity::Note);
        assert!(free.message.ends_with("will bind it to uio_pci_generic at startup"), "{free:?}");
    }
}
