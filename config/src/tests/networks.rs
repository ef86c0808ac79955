//! Further networks, routes, bonds and bridges.

use crate::testing::{GOOD, read};
use crate::{InvalidBackend, PortRole};

const SECOND_NETWORK: &str = r#"
[[cluster.service]]
name = "db"
kind = "relay"
port = 5432
pool = "db"

[[cluster.pool]]
name = "db"
source = "10.30.0.100"
source_only = true
backend = [{ name = "near", address = "10.30.0.21:5432" }, { name = "far", address = "10.40.0.21:5432" }]

[[node.network]]
device = "back0"
address = "10.30.0.1/24"

[[node.route]]
to = "10.40.0.0/16"
via = "10.30.0.254"
"#;

fn two_networks() -> String {
    GOOD.replace("\"10.77.0.100/24\"", "\"10.77.0.100/24\", \"10.30.0.100/24\"") + SECOND_NETWORK
}

fn assert_rejected(text: &str, cases: &[(&str, &str, &str)]) {
    assert!(read(text).unwrap().nonfatal.is_empty());
    for (old, new, expected) in cases {
        let error = read(&text.replacen(old, new, 1)).expect_err(new).to_string();
        assert!(error.contains(expected), "{new}: {error}");
    }
}

#[test]
fn networks_with_the_same_device_share_a_port() {
    let more = "[[node.network]]\nvlan = 5\naddress = 'fd05::1/64'\n\
                [[node.network]]\ndevice = 'back0'\nvlan = 6\naddress = '10.6.0.1/24'\n";
    let config = read(&(two_networks() + more)).unwrap();

    let ports = Vec::from_iter(config.ports().into_iter().map(|port| (port.role, port.vlans)));
    assert_eq!(
        ports,
        [(PortRole::Lan, vec![5]), (PortRole::Link(0), vec![]), (PortRole::Further(0), vec![6])]
    );
    let topology = config.node.topology(&config.cluster.vips);
    assert!(topology.networks().iter().map(|network| network.attachment.nic).eq([0, 1, 0, 1]));
}

#[test]
fn unworkable_networks_and_routes_are_rejected() {
    assert_rejected(
        &two_networks(),
        &[
            ("source_only = true", "", "the pool uses VIP 10.77.0.100 of network lan"),
            ("10.40.0.21", "10.77.0.21", "backend 10.77.0.21 is in network lan,"),
            ("10.30.0.21", "10.30.0.1", "a node's own address"),
            ("10.30.0.1/24", "10.30.0.1/8", "overlaps"),
            ("back0", "link0", "already used by node.link"),
            ("device = \"back0\"", "profile = \"tap\"", "shares the port"),
            ("device = \"back0\"", "name = \"link\"", "is the name of another"),
            ("10.30.0.254", "10.31.0.254", "is not in any of the node's networks"),
            ("10.30.0.254", "10.30.0.100", "is a VIP"),
            (
                "device = \"back0\"",
                "gateway = '10.77.0.254'",
                "is not in the subnet of network lan2",
            ),
            ("device = \"back0\"", "gateway = 'fe80::1'", "only the LAN's may be link-local"),
            ("device = \"back0\"", "gateway = '10.30.0.100'", "is a VIP"),
            ("10.40.0.0/16", "::/0", "different IP versions"),
            ("10.40.0.0/16", "10.30.0.128/25", "within the node's own network"),
            ("[cluster]", "[cluster]\ningress = \"flood\"", "supports only one network"),
            ("[node]", "[node]\nclaim = [\"/bin/true\"]", "supports only one network"),
        ],
    );
}

#[test]
fn name_must_resolve_within_the_network_of_its_pool() {
    let config = read(&two_networks().replace("10.40.0.21", "far.example")).unwrap();
    let validate = |ip: &str| config.validate_backend("far.example", ip.parse().unwrap());
    assert!(validate("10.40.0.21").is_none());
    assert!(matches!(validate("10.77.0.21"), Some(InvalidBackend::OtherNetwork)));
}

#[test]
fn unworkable_bonds_and_bridges_are_rejected() {
    let text = GOOD.replace("af_packet", "net_tap").replace("mtu = 9000", "");
    assert_rejected(
        &text.replace("\"lan0\"", "[\"m0\", \"m1\"]\nbond = \"lacp\""),
        &[
            ("net_tap", "net_af_packet", "net_af_packet cannot report a member's lost link"),
            ("net_tap", "ena", "net_ena cannot report"),
            ("net_tap", "vmxnet3", "net_vmxnet3 cannot report"),
            ("bond = \"lacp\"", "", "lists 2 devices"),
            ("lacp", "balance-rr", "unknown value"),
            ("m1", "m0", "already used"),
            ("m1", "link0", "already used"),
            ("[\"m0\", \"m1\"]", "[]", "is empty"),
            ("[node.lan]", "[node.lan]\nbridge = \"br0\"", "cannot terminate a bond"),
        ],
    );
    assert_rejected(
        &text.replace("[node.link]", "[node.link]\nbridge = \"br0\""),
        &[
            ("net_tap", "af_packet", "creates no TAP device"),
            ("br0", "br 0", "invalid interface name"),
        ],
    );
}
