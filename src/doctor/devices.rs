//! The ports: does the device exist, is it bound, up, and wide enough.

use hw_profiles::Attach;

use std::{
    thread,
    time::{Duration, Instant},
};

use super::{
    finding::{Report, Severity},
    process::left_to_start,
    propose,
    system::System,
};
use crate::{
    config::NodeConfig,
    machine::{
        self, FIX, Port,
        card::{self, Card},
        keep, user,
    },
    profiles,
};

/// What a card and its switch take to agree on a speed after an interface came up.
const PATIENCE: Duration = Duration::from_secs(5);

const NONE_FREE: &str = "no port is free here; this tells what each is used for: holdfast doctor";

/// Looks at all ports' devices.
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
                let message = format!("{driver} \"{}\" is made at start", port.device);
                report.note(port.area, message);
            }
        }
    }
}

fn interface(port: &Port<'_>, config: &NodeConfig, system: &System, report: &mut Report) {
    let (area, device) = (port.area, port.device);
    let folder = format!("/sys/class/net/{device}");
    if !system.exists(&folder) {
        let there = system.names("/sys/class/net").join(", ");
        let message = format!("interface {device} does not exist here; there are: {there}");
        let free = propose::devices(port.profile, config, system);
        let fix = match free.is_empty() {
            true => format!("{NONE_FREE}\nor run this in the device's network namespace"),
            false => format!("set device to a free port: {}", free.join(", ")),
        };
        report.error(area, message, fix);
        return;
    }
    const IFF_UP: u64 = 1;
    let flags = system.read(&format!("{folder}/flags")).unwrap_or_default();
    let flags = u64::from_str_radix(flags.trim_start_matches("0x"), 16).unwrap_or(0);
    if flags & IFF_UP == 0 {
        let found = format!("interface {device} is down");
        left_to_start(config, area, found, "brings it up", report);
    } else if !has_carrier(&folder, system) {
        let message = format!("interface {device} has no carrier");
        report.error(area, message, "plug the cable in, or set the other end of the veth up");
    } else {
        report.ok(area, format!("interface {device} is up"));
    }
    let mtu = system.number(&format!("{folder}/mtu")).unwrap_or(0);
    if mtu < u64::from(port.mtu) {
        let found = format!("interface {device} has MTU {mtu}, the node needs {}", port.mtu);
        left_to_start(config, area, found, "sets it", report);
    } else {
        report.ok(area, format!("MTU {mtu} carries {}", port.mtu));
    }
}

/// An interface that came up just now may have none yet.
fn has_carrier(folder: &str, system: &System) -> bool {
    let deadline = Instant::now() + PATIENCE;
    while system.number(&format!("{folder}/carrier")) == Some(0) {
        if Instant::now() > deadline {
            return false;
        }
        thread::sleep(Duration::from_millis(50));
    }
    true
}

fn tap(port: &Port<'_>, system: &System, report: &mut Report) {
    if system.exists("/dev/net/tun") {
        report.ok(port.area, format!("tap {} is made at start", port.device));
    } else {
        let fix = "modprobe tun && echo tun >> /etc/modules-load.d/holdfast.conf\n\
                   in a container: mkdir -p /dev/net; mknod /dev/net/tun c 10 200";
        report.error(port.area, "/dev/net/tun is missing", fix);
    }
}

/// Adapters of Hyper-V, which an administrator hands over.
fn vmbus(port: &Port<'_>, system: &System, report: &mut Report) {
    let (area, device, wanted) = (port.area, port.device, &port.profile.device.kernel_driver);
    let cards = profiles::cards(&system.path("/sys"));
    let mut cards = cards.iter().filter(|card| card.profile == port.profile.name);
    let is_it = |card: &&profiles::Card| {
        card.address == device || card.interfaces.iter().any(|name| name == device)
    };
    match cards.find(is_it) {
        None => {
            let message = format!("there is no adapter {device} on the VMBus");
            report.error(area, message, "set device to the ADDRESS of one: holdfast profiles");
        }
        Some(card) if card.address != device => {
            let message = format!("{device} is an interface's name; profile netvsc needs an id");
            report.error(area, message, format!("set device = \"{}\"", card.address));
        }
        Some(card) if card.kernel_driver.as_ref() == Some(wanted) => {
            report.ok(area, format!("{device} is bound to {wanted}"));
        }
        Some(card) => match user::of(&card.interfaces, system) {
            Some(reason) => {
                report.error(
                    area,
                    format!("{device} is needed: {reason}"),
                    "choose another adapter",
                );
            }
            None => {
                let message = format!("{device} is not bound to {wanted}");
                report.error(
                    area,
                    message,
                    format!("driverctl -b vmbus set-override {device} {wanted}"),
                );
            }
        },
    }
}

fn pci(port: &Port<'_>, config: &NodeConfig, system: &System, report: &mut Report) {
    let (area, device) = (port.area, port.device);
    let Some(card) = Card::of(device, port.profile, system) else {
        let free = propose::devices(port.profile, config, system);
        let fix = match card::address_of(device, system) {
            Some(address) => format!("{device} is an interface's name; set device = \"{address}\""),
            None if !free.is_empty() => {
                format!("set device to the address of a free card: {}", free.join(", "))
            }
            None if network_cards(system).is_empty() => {
                "there is no PCI network card: choose another profile, see `holdfast profiles`"
                    .into()
            }
            None => NONE_FREE.to_owned(),
        };
        let profile = &port.profile.name;
        let message = format!("no PCI device {device}; profile {profile} needs a PCI address");
        report.error(area, message, fix);
        return;
    };
    binding(area, &card, config, system, report);
    if port.profile.device.driver == "net_ice" {
        ddp(area, system, report);
    }
    numa(&format!("/sys/bus/pci/devices/{}", card.address), port, config, system, report);
}

/// Whether DPDK can have the card, or the node can give it to DPDK.
fn binding(
    area: &'static str,
    card: &Card<'_>,
    config: &NodeConfig,
    system: &System,
    report: &mut Report,
) {
    let Card { address, wanted, .. } = card;
    let has = match card.driver() {
        Some(driver) => format!("is bound to {driver}"),
        None => "has no driver".to_owned(),
    };
    let own: Vec<String> = machine::ports(config)
        .filter_map(|port| Some(Card::of(port.device, port.profile, system)?.address))
        .collect();
    let tied: Vec<String> =
        card.tied_to().into_iter().filter(|other| !own.contains(other)).collect();
    // `--fix` has reported its failures.
    let is_reported =
        |finding: &super::Finding| finding.area == area && finding.severity == Severity::Error;
    if report.findings.iter().any(is_reported) {
        return;
    }
    if let Some(refusal) = card.needed_by_machine() {
        report.error(area, refusal.message, refusal.fix);
    } else if !tied.is_empty() {
        let tied = tied.join(", ");
        let message = format!(
            "{address} can go to DPDK only together with {tied}: they share an IOMMU group"
        );
        let fix =
            "leave it to the kernel (profile = \"af_packet\"), or put the card into another slot";
        report.error(area, message, fix);
    } else if card.is_ready() {
        report.ok(area, format!("{address} {has}"));
    } else if let Some(refusal) = card.impossible() {
        report.error(area, refusal.message, refusal.fix);
    } else if card.has_module() {
        report.note(area, format!("{address} {has}; the node gives it to {wanted} when it starts"));
    } else {
        let message = format!("{address} needs the kernel module {wanted}, which is not loaded");
        let fix = format!("{FIX}\nor: modprobe {wanted} && echo {wanted} >> {}", keep::MODULES);
        report.error(area, message, fix);
    }
}

/// PCI addresses of the network cards.
fn network_cards(system: &System) -> Vec<String> {
    const DEVICES: &str = "/sys/bus/pci/devices";
    const NETWORK_CLASS: &str = "0x02";
    let class = |address: &str| system.read(&format!("{DEVICES}/{address}/class"));
    let is_card = |address: &String| class(address).is_some_and(|c| c.starts_with(NETWORK_CLASS));
    system.names(DEVICES).into_iter().filter(is_card).collect()
}

/// Without its package an E810 runs in a safe mode: one queue, and no offloads.
fn ddp(area: &'static str, system: &System, report: &mut Report) {
    let folders = ["/lib/firmware/updates/intel/ice/ddp", "/lib/firmware/intel/ice/ddp"];
    let found = folders.into_iter().find(|folder| {
        system.names(folder).iter().any(|name| name.starts_with("ice") && name.contains(".pkg"))
    });
    match found {
        Some(folder) => report.ok(area, format!("the card's DDP package is in {folder}")),
        None => {
            let fix = "apt-get install firmware-misc-nonfree    # of Debian's non-free-firmware";
            report.error(area, "there is no DDP package for the card (ice.pkg)", fix);
        }
    }
}

fn numa(folder: &str, port: &Port<'_>, config: &NodeConfig, system: &System, report: &mut Report) {
    // -1 where there is only one memory node.
    let Some(node) = system.number(&format!("{folder}/numa_node")) else { return };
    let far: Vec<String> = config
        .node
        .cores
        .iter()
        .filter(|core| !system.exists(&format!("/sys/devices/system/cpu/cpu{core}/node{node}")))
        .map(ToString::to_string)
        .collect();
    if !far.is_empty() {
        let local = format!("/sys/devices/system/node/node{node}/cpulist");
        let local = system.read(&local).unwrap_or_default();
        let message =
            format!("{} is on memory node {node}, core {} is not", port.device, far.join(","));
        report.warn(port.area, message, format!("set node.cores to some of: {local}"));
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink, path::Path};

    use super::*;
    use crate::{config::testing, doctor::finding::Severity};

    fn interface(root: &Path, name: &str, flags: &str, mtu: u32) {
        let folder = root.join("sys/class/net").join(name);
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("flags"), flags).unwrap();
        fs::write(folder.join("mtu"), mtu.to_string()).unwrap();
        fs::write(folder.join("carrier"), "1").unwrap();
    }

    /// The test's node, which does not run.
    fn config(root: &Path, profile: &str) -> NodeConfig {
        let mut config = testing::config_with_profile(profile);
        config.admin_socket = root.join("node.sock");
        config
    }

    fn examine(root: &Path, profile: &str) -> Report {
        let mut report = Report::default();
        ports(&config(root, profile), &System::under(root), &mut report);
        report
    }

    fn errors(report: &Report) -> Vec<&str> {
        let is_error = |finding: &&super::super::Finding| finding.severity == Severity::Error;
        report.findings.iter().filter(is_error).map(|finding| finding.message.as_str()).collect()
    }

    #[test]
    fn interfaces_must_be_there() {
        let root = tempfile::tempdir().unwrap();
        interface(root.path(), "lan0", "0x1002", 1500);
        interface(root.path(), "link0", "0x1003", 1500);
        let report = examine(root.path(), "af_packet");
        assert_eq!(errors(&report), [""; 0]);
        let notes: Vec<&str> = report
            .findings
            .iter()
            .filter(|finding| finding.severity == Severity::Note)
            .map(|finding| finding.message.as_str())
            .collect();
        assert_eq!(
            notes,
            [
                "interface lan0 is down; the node brings it up when it starts",
                "interface link0 has MTU 1500, the node needs 9000; the node sets it when it starts"
            ]
        );
        fs::remove_dir_all(root.path().join("sys/class/net/lan0")).unwrap();
        let report = examine(root.path(), "af_packet");
        assert!(errors(&report)[0].contains("lan0 does not exist here; there are: link0"));
    }

    #[test]
    fn carrier_that_comes_in_a_moment_is_waited_for() {
        let root = tempfile::tempdir().unwrap();
        interface(root.path(), "lan0", "0x1003", 1500);
        let carrier = root.path().join("sys/class/net/lan0/carrier");
        fs::write(&carrier, "0").unwrap();
        let system = System::under(root.path());
        thread::scope(|scope| {
            scope.spawn(|| {
                thread::sleep(Duration::from_millis(100));
                fs::write(&carrier, "1").unwrap();
            });
            assert!(has_carrier("/sys/class/net/lan0", &system));
        });
    }

    #[test]
    fn an_e810_needs_its_package() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("lib/firmware/intel/ice/ddp");
        fs::create_dir_all(&folder).unwrap();
        let mut report = Report::default();
        ddp("lan", &System::under(root.path()), &mut report);
        fs::write(folder.join("ice-1.3.30.0.pkg"), "").unwrap();
        ddp("lan", &System::under(root.path()), &mut report);
        let severities = report.findings.iter().map(|finding| finding.severity);
        assert!(severities.eq([Severity::Error, Severity::Ok]));
    }

    /// A network card beside the kernel's own driver, with an interface.
    fn card(root: &Path, address: &str) {
        let device = root.join("sys/bus/pci/devices").join(address);
        fs::create_dir_all(device.join("virtio2/net/lan0")).unwrap();
        fs::write(device.join("class"), "0x020000").unwrap();
        symlink("../../../../bus/pci/drivers/virtio-pci", device.join("driver")).unwrap();
    }

    #[test]
    fn an_interface_name_where_a_pci_address_is_wanted_is_translated() {
        let root = tempfile::tempdir().unwrap();
        let fix = |root| examine(root, "virtio").findings[0].fix.clone().unwrap();
        let bridge = root.path().join("sys/bus/pci/devices/0000:00:1f.0");
        fs::create_dir_all(&bridge).unwrap();
        fs::write(bridge.join("class"), "0x060100").unwrap();
        assert!(fix(root.path()).starts_with("there is no PCI network card"));
        card(root.path(), "0000:3b:00.0");
        assert_eq!(fix(root.path()), "lan0 is an interface's name; set device = \"0000:3b:00.0\"");
        fs::remove_dir_all(root.path().join("sys/bus/pci/devices/0000:3b:00.0/virtio2")).unwrap();
        let address = root.path().join("sys/bus/pci/devices/0000:3b:00.0");
        assert!(fix(root.path()).starts_with("no port is free"), "the kernel has it");
        fs::remove_file(address.join("driver")).unwrap();
        for (file, id) in [("vendor", "0x1af4"), ("device", "0x1041")] {
            fs::write(address.join(file), id).unwrap();
        }
        assert_eq!(fix(root.path()), "set device to the address of a free card: 0000:3b:00.0");
    }

    #[test]
    fn card_is_told_of_where_the_node_cannot_have_it() {
        let root = tempfile::tempdir().unwrap();
        // The test's file names its devices so.
        card(root.path(), "lan0");
        let config = config(root.path(), "virtio");
        let finding = |tools| {
            let mut report = Report::default();
            ports(&config, &System::with_tools(root.path(), tools), &mut report);
            report.findings.remove(0)
        };
        let needed =
            finding(|_, _| Ok("2: lan0    inet 192.0.2.2/24 scope global lan0".to_owned()));
        assert_eq!(needed.severity, Severity::Error);
        assert!(needed.message.contains("the machine has the address 192.0.2.2"), "{needed:?}");
        let free = finding(|_, _| Ok(String::new()));
        assert_eq!(
            free.message,
            "lan0 needs the kernel module uio_pci_generic, which is not loaded"
        );
        fs::create_dir_all(root.path().join("sys/bus/pci/drivers/uio_pci_generic")).unwrap();
        let free = finding(|_, _| Ok(String::new()));
        assert_eq!(free.severity, Severity::Note);
        assert!(free.message.ends_with("gives it to uio_pci_generic when it starts"), "{free:?}");
    }
}
