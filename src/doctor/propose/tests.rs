use std::{fs, os::unix::fs::symlink, path::Path};

use super::*;
use crate::{
    config::{parse, testing},
    doctor::devices,
};

const EXAMPLE: &str = include_str!("../../../scripts/package.d/node.toml");
const VIRTIO: &str = "1af4:1041";
const I350: &str = "8086:1521";
const X710: &str = "8086:1572";
const GVE: &str = "1ae0:0042";

/// A machine with so many cores, a kernel with `uio_pci_generic`, and no IOMMU.
struct Machine(tempfile::TempDir);

impl Machine {
    fn new(cores: &str) -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        machine.write("sys/devices/system/cpu/online", cores);
        machine.write("proc/sys/kernel/osrelease", "6.1.0");
        machine.write(
            "lib/modules/6.1.0/modules.dep",
            "kernel/drivers/uio/uio_pci_generic.ko:\nkernel/drivers/vfio/pci/vfio-pci.ko:\n",
        );
        machine
    }

    fn root(&self) -> &Path {
        self.0.path()
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.root().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// An interface; its `carrier` is "1", "0", or nothing while it is down.
    fn interface(&self, name: &str, carrier: &str, event: &str) {
        self.write(&format!("sys/class/net/{name}/type"), "1\n");
        self.write(&format!("sys/class/net/{name}/carrier"), carrier);
        self.write(&format!("sys/class/net/{name}/uevent"), event);
    }

    fn card(&self, address: &str, id: &str, driver: &str, name: &str, carrier: &str) {
        let folder = format!("sys/bus/pci/devices/{address}");
        let (vendor, device) = id.split_once(':').unwrap();
        self.write(&format!("{folder}/class"), "0x020000\n");
        self.write(&format!("{folder}/vendor"), &format!("0x{vendor}\n"));
        self.write(&format!("{folder}/device"), &format!("0x{device}\n"));
        symlink(format!("../../drivers/{driver}"), self.root().join(&folder).join("driver"))
            .unwrap();
        if !name.is_empty() {
            fs::create_dir_all(self.root().join(format!("{folder}/net/{name}"))).unwrap();
            fs::create_dir_all(self.root().join(format!("sys/class/net/{name}/device"))).unwrap();
            self.interface(name, carrier, "INTERFACE=eth\n");
        }
    }

    /// The messages, and the lines.
    fn examine(&self) -> (Vec<String>, Option<String>) {
        let mut report = Report::default();
        let lines = lines(&System::with_tools(self.root(), default_by_eth0), &mut report);
        (report.findings.into_iter().map(|finding| finding.message).collect(), lines)
    }
}

fn default_by_eth0(_: &str, args: &[&str]) -> Result<String, String> {
    let text = match args.contains(&"route") {
        true => "default via 192.0.2.1 dev eth0",
        false => "2: eth0    inet 192.0.2.2/24 scope global eth0",
    };
    Ok(text.to_owned())
}

/// The example with these lines pasted in passes `holdfast check`.
fn paste(lines: &str) -> NodeConfig {
    let (shared, own) = EXAMPLE.split_once("[node]").unwrap();
    let (_, peer) = own.split_once("[peer]").unwrap();
    let secret = format!("secret = \"{}\"", "0f".repeat(32));
    let text = format!("{}{lines}\n[peer]{peer}", shared.replace("secret = \"\"", &secret));
    parse(&text, Path::new("/etc/holdfast/node.toml"), &mut Vec::new())
        .unwrap_or_else(|error| panic!("{error}\n{text}"))
}

const KEPT: &str =
    "eth0 stays with the machine: the machine's default route leads through it (eth0)";

#[test]
fn lines_for_a_virtual_machine_name_both_ways() {
    let machine = Machine::new("0-3");
    machine.card("0000:00:03.0", VIRTIO, "virtio-pci", "eth0", "1");
    machine.card("0000:00:04.0", VIRTIO, "virtio-pci", "eth1", "1");
    machine.card("0000:00:05.0", VIRTIO, "virtio-pci", "eth2", "1");
    let (messages, lines) = machine.examine();
    assert_eq!(messages, [KEPT, "free for a node: eth1, eth2"]);
    let lines = lines.unwrap();
    let expected = r#"[node]
name = "left"                                    # "right" on the other machine
profile = "virtio"                               # or "af_packet": slower, and the kernel keeps the ports
cores = [3]

[node.lan]
device = "0000:00:04.0"                          # with af_packet: "eth1"
address = "192.0.2.11/24"                        # a free one of your network
gateway = "192.0.2.1"                            # your router

[node.link]
device = "0000:00:05.0"                          # with af_packet: "eth2"
address = "10.78.0.1/24"                         # 10.78.0.2/24 on the other machine
"#;
    assert_eq!(lines, expected);
    assert_eq!(paste(&lines).node.lan.device, "0000:00:04.0");
}

#[test]
fn ports_with_a_carrier_come_first_and_each_card_has_its_profile() {
    let machine = Machine::new("0-7");
    machine.write("sys/devices/system/cpu/isolated", "6-7\n");
    machine.card("0000:01:00.0", I350, "igb", "eth0", "1");
    machine.card("0000:01:00.1", I350, "igb", "eno2", "0");
    machine.card("0000:01:00.2", I350, "igb", "eno3", "");
    machine.card("0000:01:00.3", I350, "igb", "eno4", "1");
    machine.card("0000:3b:00.0", X710, "i40e", "ens1f0", "1");
    machine.card("0000:3b:00.1", X710, "i40e", "ens1f1", "1");
    fs::create_dir_all(machine.root().join("sys/class/net/ens1f1/upper_br0")).unwrap();
    let (messages, lines) = machine.examine();
    let expected = [
        KEPT,
        "ens1f1 stays with the machine: br0 uses it",
        "free for a node: eno4, ens1f0, eno3 (down), eno2 (no cable)",
    ];
    assert_eq!(messages, expected);
    let config = paste(&lines.unwrap());
    assert_eq!((&*config.profiles.lan.name, &*config.profiles.links[0].name), ("igb", "i40e"));
    assert_eq!((config.node.cores[0], &*config.node.links[0].device), (6, "0000:3b:00.0"));
}

#[test]
fn cards_that_dpdk_cannot_have_here_are_shared_with_the_kernel() {
    let shared = |machine: &Machine| {
        let config = paste(&machine.examine().1.unwrap());
        assert_eq!(config.profiles.lan.name, "af_packet");
        let is_google = machine.root().join("sys/bus/pci/devices/0000:00:04.0").exists();
        assert_eq!(config.node.claim.is_some(), is_google);
        (config.node.lan.device, config.node.links[0].device.clone())
    };
    let google = Machine::new("0-1");
    let names = ("eth1".to_owned(), "eth2".to_owned());
    for (address, name) in
        [("0000:00:04.0", "eth0"), ("0000:00:05.0", "eth1"), ("0000:00:06.0", "eth2")]
    {
        google.card(address, GVE, "gvnic", name, "1");
    }
    assert_eq!(shared(&google), names);

    // One core is too few for a driver that spins; and a group goes to DPDK as a whole.
    for (cores, group) in [("0", false), ("0-3", true)] {
        let machine = Machine::new(cores);
        for function in 0..3 {
            let address = format!("0000:01:00.{function}");
            machine.card(&address, I350, "igb", &format!("eth{function}"), "1");
            for other in (0..3).filter(|_| group) {
                let folder =
                    format!("sys/bus/pci/devices/{address}/iommu_group/devices/0000:01:00.{other}");
                fs::create_dir_all(machine.root().join(folder)).unwrap();
            }
        }
        assert_eq!(shared(&machine), names);
    }
}

#[test]
fn only_what_takes_a_cable_is_a_port() {
    let notebook = Machine::new("0-7");
    notebook.card("0000:00:1f.6", "8086:15fb", "e1000e", "eth0", "1");
    for (name, event) in [("wlp2s0", "DEVTYPE=wlan\n"), ("enx0", "INTERFACE=enx0\n")] {
        fs::create_dir_all(notebook.root().join(format!("sys/class/net/{name}/device"))).unwrap();
        notebook.interface(name, "1", event);
    }
    notebook.interface("docker0", "1", "DEVTYPE=bridge\n");
    notebook.interface("veth1", "1", "INTERFACE=veth1\n");
    let (messages, lines) = notebook.examine();
    let few = "a node needs two free ports, one for clients and one for the cable to the other machine; \
               free here: 1";
    assert_eq!(messages, [KEPT, "free for a node: enx0", few]);
    assert_eq!(lines, None);
}

#[test]
fn names_of_interfaces_stay_text() {
    let machine = Machine::new("0-1");
    let name = "e\"'\\\u{1b}#";
    machine.card("0000:00:04.0", "10ec:8168", "r8169", name, "1");
    machine.card("0000:00:05.0", VIRTIO, "virtio-pci", "eth2", "1");
    let (messages, lines) = machine.examine();
    assert_eq!(messages, [r#"free for a node: e\"\'\\\u{1b}#, eth2"#]);
    assert_eq!(paste(&lines.unwrap()).node.lan.device, name);
}

#[test]
fn card_that_dpdk_has_already_is_free() {
    let machine = Machine::new("0-1");
    machine.card("0000:00:04.0", VIRTIO, "uio_pci_generic", "", "");
    machine.card("0000:00:05.0", VIRTIO, "virtio-pci", "eth2", "1");
    let (messages, lines) = machine.examine();
    assert_eq!(messages, ["free for a node: eth2, 0000:00:04.0 (the kernel does not drive it)"]);
    assert_eq!(paste(&lines.unwrap()).node.links[0].device, "0000:00:04.0");
}

#[test]
fn devices_of_a_file_that_are_not_here_are_replaced_by_free_ones() {
    let machine = Machine::new("0-1");
    machine.card("0000:00:03.0", VIRTIO, "virtio-pci", "eth0", "1");
    machine.card("0000:00:04.0", VIRTIO, "virtio-pci", "lan0", "1");
    machine.card("0000:00:05.0", VIRTIO, "virtio-pci", "eth2", "1");
    let system = System::with_tools(machine.root(), default_by_eth0);
    for (profile, expected) in
        [("af_packet", &["eth2"][..]), ("virtio", &["0000:00:04.0", "0000:00:05.0"])]
    {
        let config = testing::config_with_profile(profile);
        assert_eq!(devices(&config.profiles.lan, &config, &system), expected);
    }
}

/// What is wrong with the ports of a node with this profile, and what to do.
fn errors(machine: &Machine, profile: &str, lan: &str, link: &str) -> Vec<(String, String)> {
    let text = testing::GOOD.replace("mtu = 9000", "mtu = 1460").replace("af_packet", profile);
    let text = text.replace("lan0", lan).replace("link0", link);
    let text = text.replace("name = \"lab\"", "name = \"lab\"\nmtu = 1460");
    let system = System::with_tools(machine.root(), default_by_eth0);
    let mut report = Report::default();
    devices::ports(&testing::read(&text).unwrap(), &system, &mut report);
    let findings = report.findings.into_iter();
    findings.filter_map(|finding| Some((finding.message, finding.fix?))).collect()
}

#[test]
fn adapters_of_hyper_v_are_told_how_to_get_to_dpdk() {
    let azure = Machine::new("0-3");
    for (id, name) in [("3a01", "eth0"), ("3a02", "eth1"), ("3a03", "eth2")] {
        let folder = format!("sys/bus/vmbus/devices/{id}");
        azure.write(&format!("{folder}/class_id"), "{f8615163-df3e-46c5-913f-f2d2f965ed0e}\n");
        fs::create_dir_all(azure.root().join(format!("{folder}/net/{name}"))).unwrap();
        symlink("../../drivers/hv_netvsc", azure.root().join(format!("{folder}/driver"))).unwrap();
    }
    let [by_name, not_bound] = &errors(&azure, "netvsc", "eth1", "3a03")[..] else { panic!() };
    assert_eq!(by_name.1, "set device = \"3a02\"");
    assert_eq!(not_bound.1, "driverctl -b vmbus set-override 3a03 uio_hv_generic");
    let [needed, missing] = &errors(&azure, "netvsc", "3a01", "3a09")[..] else { panic!() };
    assert!(needed.0.contains("default route"), "{needed:?}");
    assert_eq!(missing.0, "there is no adapter 3a09 on the VMBus");
}

#[test]
fn card_that_shares_its_iommu_group_with_another_is_no_card_for_dpdk() {
    let server = Machine::new("0-3");
    for function in 0..3 {
        let address = format!("0000:01:00.{function}");
        server.card(&address, I350, "igb", &format!("eth{function}"), "1");
        let group = format!("sys/bus/pci/devices/{address}/iommu_group/devices");
        for other in 0..3 {
            fs::create_dir_all(server.root().join(format!("{group}/0000:01:00.{other}"))).unwrap();
        }
    }
    let messages = errors(&server, "igb", "0000:01:00.1", "0000:01:00.2");
    assert_eq!(messages.len(), 2, "{messages:?}");
    assert!(messages[0].0.contains("only together with 0000:01:00.0:"), "{messages:?}");
}
