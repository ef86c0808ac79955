//! Interfaces that a node shares with the kernel (`packet_socket`).

use super::Outcome;
use super::netdev::{self, Features, Link};
use crate::machine::system::System;

/// Offloads that coalesce segments into frames too large for a port's ring, as `ethtool` option and feature name.
const COALESCING_OFFLOADS: [(&str, &str); 3] = [
    ("gro", "generic-receive-offload"),
    ("lro", "large-receive-offload"),
    ("rx-gro-hw", "rx-gro-hw"),
];

/// The limit for GRO. The kernel's default of 65,536 bytes excludes the Ethernet header, and a port's buffers are
/// smaller.
const GRO_MAX_SIZE: u32 = 65_000;

/// Brings an interface up, raises its MTU and disables unsupported offloads. If `gro` is set, GRO may stay on.
pub fn prepare(name: &str, mtu: u16, gro: bool, system: &System, outcome: &mut Outcome) {
    // Avoid /sys/class/net, which shows the network namespace of the process that mounted /sys.
    match netdev::link(system, None, name) {
        Ok(link) => {
            // Coalescing happens on a VLAN's parent.
            if let (Some("vlan"), Some(trunk)) = (link.info.kind.as_deref(), &link.parent) {
                prepare(trunk, mtu, gro, system, outcome);
            }
            configure_link(name, &link, mtu, gro, system, outcome);
        }
        Err(error) => outcome.warnings.push(error),
    }

    match netdev::features(system, None, name) {
        Ok(features) => {
            for switch in offloads_to_disable(&features, gro) {
                let result = system.run("ethtool", &["-K", name, switch, "off"]);
                record(result, format!("disabled {switch} on {name}"), outcome);
            }
        }
        Err(error) => {
            let risk = "uploads may stall if the interface coalesces frames";
            outcome.warnings.push(format!("{error}: {risk}"));
        }
    }
}

/// Runs `ip link set` for each setting of `link` that does not suit the node.
fn configure_link(
    name: &str,
    link: &Link,
    mtu: u16,
    gro: bool,
    system: &System,
    outcome: &mut Outcome,
) {
    let mut set = |setting: &[&str], done: String| {
        let result = system.run("ip", &[&["link", "set", "dev", name], setting].concat());
        record(result, done, outcome);
    };

    if link.mtu < mtu.into() {
        set(&["mtu", &mtu.to_string()], format!("set the MTU of interface {name} to {mtu}"));
    }

    let gro_limits =
        [("gro_max_size", link.gro_max_size), ("gro_ipv4_max_size", link.gro_ipv4_max_size)];
    for (limit, current) in gro_limits {
        if gro && current.is_some_and(|current| current > GRO_MAX_SIZE) {
            let done = format!("set {limit} of interface {name} to {GRO_MAX_SIZE}");
            set(&[limit, &GRO_MAX_SIZE.to_string()], done);
        }
    }

    if !link.flags.iter().any(|flag| flag == "UP") {
        set(&["up"], format!("brought interface {name} up"));
    }
}

fn record(result: Result<String, String>, done: String, outcome: &mut Outcome) {
    match result {
        Ok(_) => outcome.done.push(done),
        Err(error) => outcome.warnings.push(error),
    }
}

/// Returns the `ethtool -K` options of the coalescing offloads that are enabled and can be disabled.
pub fn offloads_to_disable(features: &Features, gro: bool) -> Vec<&'static str> {
    let on = COALESCING_OFFLOADS.iter().filter(|(_, name)| {
        features.get(*name).is_some_and(|feature| feature.active && feature.fixed != Some(true))
    });
    // With LRO some drivers do not mark coalesced frames, and a packet socket drops those.
    on.map(|(switch, _)| *switch).filter(|switch| !gro || *switch == "lro").collect()
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::machine::testing::Machine;

    /// Mock tools for three interfaces: `eth1` is down with GRO enabled, `eth1.120` is its VLAN, and `eth2` is up.
    fn tools(program: &str, args: &[&str]) -> Result<String, String> {
        let text = match (program, args) {
            ("ip", ["-j", "-d", "link", "show", "dev", "eth1"]) => {
                r#"[{"flags":["BROADCAST","MULTICAST"],"mtu":1500}]"#
            }
            ("ip", ["-j", "-d", "link", "show", "dev", "eth2"]) => {
                r#"[{"link":"eth1","flags":["UP"],"mtu":1500,"linkinfo":{"info_kind":"veth"},"gro_max_size":65536}]"#
            }
            ("ip", ["-j", "-d", "link", "show", "dev", "eth1.120"]) => {
                r#"[{"link":"eth1","flags":["UP"],"mtu":1500,"linkinfo":{"info_kind":"vlan"}}]"#
            }
            ("ethtool", ["--json", "-k", "eth1"]) => {
                r#"[{"ifname":"eth1","generic-receive-offload":{"active":true,"fixed":false},
                "large-receive-offload":{"active":false,"fixed":false},"rx-gro-hw":{"active":true,"fixed":true}}]"#
            }
            ("ethtool", ["--json", "-k", _]) => r#"[{"ifname":"eth2"}]"#,
            ("ip", ["link", "set", "dev", "eth1", "up"])
            | ("ip", ["link", "set", "dev", "eth1", "mtu", "9000"])
            | ("ip", ["link", "set", "dev", "eth2", "gro_max_size", "65000"])
            | ("ethtool", ["-K", "eth1", "gro", "off"]) => "",
            _ => return Err(format!("unexpected: {program} {args:?}")),
        };
        Ok(text.to_owned())
    }

    #[test]
    fn only_incorrect_settings_are_changed() {
        let mut outcome = Outcome::default();
        prepare("eth1", 9000, false, &Machine::with_tools(tools).system, &mut outcome);
        prepare("eth2", 1500, false, &Machine::with_tools(tools).system, &mut outcome);
        let expected = [
            "set the MTU of interface eth1 to 9000",
            "brought interface eth1 up",
            "disabled gro on eth1",
        ];
        assert_eq!(outcome.done, expected);
        assert_eq!(outcome.warnings, [""; 0]);
    }

    #[test]
    fn vlan_trunk_is_prepared_too() {
        let mut outcome = Outcome::default();
        prepare("eth1.120", 1500, false, &Machine::with_tools(tools).system, &mut outcome);
        assert_eq!(outcome.done, ["brought interface eth1 up", "disabled gro on eth1"]);
    }

    #[test]
    fn gro_is_limited_to_buffer_size() {
        let mut outcome = Outcome::default();
        prepare("eth2", 1500, true, &Machine::with_tools(tools).system, &mut outcome);
        assert_eq!(outcome.done, ["set gro_max_size of interface eth2 to 65000"]);
    }

    #[test]
    fn missing_tool_is_a_warning() {
        let mut outcome = Outcome::default();
        prepare("eth1", 1500, false, &Machine::empty().system, &mut outcome);
        assert_eq!(outcome.warnings.len(), 2, "{outcome:?}");
        assert!(outcome.warnings[1].starts_with("ethtool is not installed: uploads"));
    }
}
