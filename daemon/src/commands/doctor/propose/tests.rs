use std::path::Path;

use super::*;
use crate::commands::doctor::devices;
use crate::machine::testing::Machine;
use config::{parse, testing};

const EXAMPLE: &str = include_str!("../../../../../scripts/package.d/node.toml");
const VIRTIO: &str = "1af4:1041";
const I350: &str = "8086:1521";
const X710: &str = "8086:1572";
const GVE: &str = "1ae0:0042";
const ODD_NAME: &str = "e\"'\\\u{1b}#";

impl Machine {
    /// Creates a machine with the given cores, a kernel with `uio_pci_generic`, and no IOMMU.
    fn with_cores(cores: &str) -> Self {
        let machine = Self::with_tools(default_route_via_eth0);
        machine.write("sys/devices/system/cpu/online", cores);
        machine.write("proc/sys/kernel/osrelease", "6.1.0");
        machine.write(
            "lib/modules/6.1.0/modules.dep",
            "kernel/drivers/uio/uio_pci_generic.ko:\nkernel/drivers/vfio/pci/vfio-pci.ko:\n",
        );
        machine
    }

    /// Adds an interface. `carrier` is "1", "0", or empty if the interface is down.
    fn interface(&self, name: &str, carrier: &str, event: &str) {
        self.write(&format!("sys/class/net/{name}/type"), "1\n");
        self.write(&format!("sys/class/net/{name}/carrier"), carrier);
        self.write(&format!("sys/class/net/{name}/uevent"), event);
    }

    fn nic(&self, address: &str, id: &str, driver: &str, name: &str, carrier: &str) {
        let directory = format!("sys/bus/pci/devices/{address}");
        let (vendor, device) = id.split_once(':').unwrap();
        self.write(&format!("{directory}/class"), "0x020000\n");
        self.write(&format!("{directory}/vendor"), &format!("0x{vendor}\n"));
        self.write(&format!("{directory}/device"), &format!("0x{device}\n"));
        self.bind(&directory, driver);
        if !name.is_empty() {
            self.mkdir(&format!("{directory}/net/{name}"));
            self.mkdir(&format!("sys/class/net/{name}/device"));
            self.interface(name, carrier, "INTERFACE=eth\n");
        }
    }

    /// Adds an I350 with the interfaces eth0 to eth2, which may share an IOMMU group.
    fn three_port_nic(&self, has_group: bool) {
        for function in 0..3 {
            let address = format!("0000:01:00.{function}");
            self.nic(&address, I350, "igb", &format!("eth{function}"), "1");
            let group = format!("sys/bus/pci/devices/{address}/iommu_group/devices");
            for other in (0..3).filter(|_| has_group) {
                self.mkdir(&format!("{group}/0000:01:00.{other}"));
            }
        }
    }

    /// Returns the messages of all findings, and the suggested settings.
    fn check(&self) -> (Vec<String>, Option<String>) {
        let mut report = Report::default();
        let lines = suggest_config(&self.system, &mut report);
        (report.findings.into_iter().map(|finding| finding.message).collect(), lines)
    }
}

fn default_route_via_eth0(_: &str, args: &[&str]) -> Result<String, String> {
    if args.contains(&"route") {
        return Ok(r#"[{"dst":"default","dev":"eth0"}]"#.into());
    }
    let names =
        "eth0 eth1 eth2 eno2 eno3 eno4 ens1f0 ens1f1 enx0 lan0".split(' ').chain([ODD_NAME]);
    let interfaces = names.map(|name| serde_json::json!({ "ifname": name, "addr_info": [] }));
    Ok(interfaces.collect::<serde_json::Value>().to_string())
}

/// Pastes `lines` into the example configuration and asserts that the result passes `holdfast check`.
fn paste(lines: &str) -> NodeConfig {
    let (shared, own) = EXAMPLE.split_once("[node]").unwrap();
    let (_, peer) = own.split_once("[peer]").unwrap();
    let secret = format!("secret = \"{}\"", "0f".repeat(32));
    let text = format!("{}{lines}\n[peer]{peer}", shared.replace("secret = \"\"", &secret));
    parse(&text, Path::new("/etc/holdfast/node.toml"), &mut Vec::new())
        .unwrap_or_else(|error| panic!("{error}\n{text}"))
}

const RESERVED: &str = "eth0 is reserved for the host: the host's default route uses eth0";

#[test]
fn vm_suggestion_offers_dpdk_and_af_packet() {
    let machine = Machine::with_cores("0-3");
    machine.nic("0000:00:03.0", VIRTIO, "virtio-pci", "eth0", "1");
    machine.nic("0000:00:04.0", VIRTIO, "virtio-pci", "eth1", "1");
    machine.nic("0000:00:05.0", VIRTIO, "virtio-pci", "eth2", "1");
    let (messages, lines) = machine.check();
    assert_eq!(messages, [RESERVED, "available for a node: eth1, eth2"]);
    let lines = lines.unwrap();
    let expected = r#"[node]
name = "left"                                    # "right" on the other machine
profile = "virtio"                               # or "packet_socket": slower, but shares the ports with the kernel
cores = [3]

[node.lan]
device = "0000:00:04.0"                          # with packet_socket: "eth1"
address = "192.0.2.11/24"                        # an unused address in your network
gateway = "192.0.2.1"                            # your router

[node.link]
device = "0000:00:05.0"                          # with packet_socket: "eth2"
address = "10.78.0.1/24"                         # 10.78.0.2/24 on the other machine
"#;
    assert_eq!(lines, expected);
    assert_eq!(paste(&lines).node.lan.device, "0000:00:04.0");
}

#[test]
fn ports_are_sorted_by_carrier_and_get_own_profiles() {
    let machine = Machine::with_cores("0-7");
    machine.write("sys/devices/system/cpu/isolated", "6-7\n");
    machine.nic("0000:01:00.0", I350, "igb", "eth0", "1");
    machine.nic("0000:01:00.1", I350, "igb", "eno2", "0");
    machine.nic("0000:01:00.2", I350, "igb", "eno3", "");
    machine.nic("0000:01:00.3", I350, "igb", "eno4", "1");
    machine.nic("0000:3b:00.0", X710, "i40e", "ens1f0", "1");
    machine.nic("0000:3b:00.1", X710, "i40e", "ens1f1", "1");
    machine.mkdir("sys/class/net/ens1f1/upper_br0");
    let (messages, lines) = machine.check();
    let expected = [
        RESERVED,
        "ens1f1 is reserved for the host: it is used by br0",
        "available for a node: eno4, ens1f0, eno3 (down), eno2 (no carrier)",
    ];
    assert_eq!(messages, expected);
    let config = paste(&lines.unwrap());
    assert_eq!((&*config.profiles.lan.name, &*config.profiles.links[0].name), ("igb", "i40e"));
    assert_eq!((config.node.cores[0], &*config.node.links[0].device), (6, "0000:3b:00.0"));
}

#[test]
fn nics_unusable_by_dpdk_fall_back_to_af_packet() {
    let shared = |machine: &Machine| {
        let config = paste(&machine.check().1.unwrap());
        assert_eq!(config.profiles.lan.name, "af_packet");
        let is_google = machine.path("sys/bus/pci/devices/0000:00:04.0").exists();
        assert_eq!(config.node.claim.is_some(), is_google);
        (config.node.lan.device, config.node.links[0].device.clone())
    };
    let google = Machine::with_cores("0-1");
    let names = ("eth1".to_owned(), "eth2".to_owned());
    for (address, name) in
        [("0000:00:04.0", "eth0"), ("0000:00:05.0", "eth1"), ("0000:00:06.0", "eth2")]
    {
        google.nic(address, GVE, "gvnic", name, "1");
    }
    assert_eq!(shared(&google), names);

    // A busy-polling driver needs a second core, and an IOMMU group can only be bound as a whole.
    for (cores, group) in [("0", false), ("0-3", true)] {
        let machine = Machine::with_cores(cores);
        machine.three_port_nic(group);
        assert_eq!(shared(&machine), names);
    }
}

#[test]
fn only_wired_interfaces_count_as_ports() {
    let notebook = Machine::with_cores("0-7");
    notebook.nic("0000:00:1f.6", "8086:15fb", "e1000e", "eth0", "1");
    for (name, event) in [("wlp2s0", "DEVTYPE=wlan\n"), ("enx0", "INTERFACE=enx0\n")] {
        notebook.mkdir(&format!("sys/class/net/{name}/device"));
        notebook.interface(name, "1", event);
    }
    notebook.interface("docker0", "1", "DEVTYPE=bridge\n");
    notebook.interface("veth1", "1", "INTERFACE=veth1\n");
    let (messages, lines) = notebook.check();
    let too_few = "a node needs two free ports, one for clients and one for the link to the other machine; found 1";
    assert_eq!(messages, [RESERVED, "available for a node: enx0", too_few]);
    assert_eq!(lines, None);
}

#[test]
fn interface_names_are_escaped() {
    let machine = Machine::with_cores("0-1");
    machine.nic("0000:00:04.0", "10ec:8168", "r8169", ODD_NAME, "1");
    machine.nic("0000:00:05.0", VIRTIO, "virtio-pci", "eth2", "1");
    let (messages, lines) = machine.check();
    assert_eq!(messages, [r#"available for a node: e\"\'\\\u{1b}#, eth2"#]);
    assert_eq!(paste(&lines.unwrap()).node.lan.device, ODD_NAME);
}

#[test]
fn nic_already_bound_for_dpdk_is_free() {
    let machine = Machine::with_cores("0-1");
    machine.nic("0000:00:04.0", VIRTIO, "uio_pci_generic", "", "");
    machine.nic("0000:00:05.0", VIRTIO, "virtio-pci", "eth2", "1");
    let (messages, lines) = machine.check();
    assert_eq!(messages, ["available for a node: eth2, 0000:00:04.0 (no kernel driver)"]);
    assert_eq!(paste(&lines.unwrap()).node.links[0].device, "0000:00:04.0");
}

#[test]
fn free_devices_are_suggested_for_missing_ones() {
    let machine = Machine::with_cores("0-1");
    machine.nic("0000:00:03.0", VIRTIO, "virtio-pci", "eth0", "1");
    machine.nic("0000:00:04.0", VIRTIO, "virtio-pci", "lan0", "1");
    machine.nic("0000:00:05.0", VIRTIO, "virtio-pci", "eth2", "1");
    for (profile, expected) in
        [("packet_socket", &["eth2"][..]), ("virtio", &["0000:00:04.0", "0000:00:05.0"])]
    {
        let config = testing::config_with_profile(profile);
        assert_eq!(devices(&config.profiles.lan, &config, &machine.system), expected);
    }
}

/// Returns the message and fix of each port problem for a node with this profile.
fn errors(machine: &Machine, profile: &str, lan: &str, link: &str) -> Vec<(String, String)> {
    let text = testing::GOOD.replace("mtu = 9000", "mtu = 1460").replace("af_packet", profile);
    let text = text.replace("lan0", lan).replace("link0", link);
    let text = text.replace("name = \"lab\"", "name = \"lab\"\nmtu = 1460");
    let mut report = Report::default();
    devices::ports(&testing::read(&text).unwrap(), &machine.system, &mut report);
    let findings = report.findings.into_iter();
    findings.filter_map(|finding| Some((finding.message, finding.fix?))).collect()
}

#[test]
fn hyper_v_adapters_get_binding_instructions() {
    let azure = Machine::with_cores("0-3");
    for (id, name) in [("3a01", "eth0"), ("3a02", "eth1"), ("3a03", "eth2")] {
        let directory = format!("sys/bus/vmbus/devices/{id}");
        azure.write(&format!("{directory}/class_id"), "{f8615163-df3e-46c5-913f-f2d2f965ed0e}\n");
        azure.mkdir(&format!("{directory}/net/{name}"));
        azure.bind(&directory, "hv_netvsc");
    }
    let [by_name, not_bound] = &errors(&azure, "netvsc", "eth1", "3a03")[..] else { panic!() };
    assert_eq!(by_name.1, "set device = \"3a02\"");
    assert_eq!(not_bound.1, "driverctl -b vmbus set-override 3a03 uio_hv_generic");
    let [in_use, missing] = &errors(&azure, "netvsc", "3a01", "3a09")[..] else { panic!() };
    assert!(in_use.0.contains("default route"), "{in_use:?}");
    assert_eq!(missing.0, "adapter 3a09 not found on the VMBus");
}

#[test]
fn nic_in_shared_iommu_group_is_rejected() {
    let server = Machine::with_cores("0-3");
    server.three_port_nic(true);
    let messages = errors(&server, "igb", "0000:01:00.1", "0000:01:00.2");
    assert_eq!(messages.len(), 2, "{messages:?}");
    assert!(messages[0].0.contains("without also binding 0000:01:00.0:"), "{messages:?}");
}
