//! Interfaces that a node shares with the kernel (`af_packet`).

use super::Outcome;
use crate::machine::system::System;

/// Offloads that coalesce segments into frames too large for a port's ring, as `ethtool` option and feature name.
const COALESCING_OFFLOADS: [(&str, &str); 3] = [
    ("gro", "generic-receive-offload"),
    ("lro", "large-receive-offload"),
    ("rx-gro-hw", "rx-gro-hw"),
];

/// The limit for GRO. The kernel's default of 65,536 bytes excludes the Ethernet header, and a port's buffers are smaller.
const GRO_MAX_SIZE: u32 = 65_000;

/// Brings an interface up, raises its MTU and disables unsupported offloads. If `gro` is set, GRO may stay on.
pub fn prepare(name: &str, mtu: u16, gro: bool, system: &System, outcome: &mut Outcome) {
    // Avoid /sys/class/net, which shows the network namespace of the process that mounted /sys.
    match system.run("ip", &["-o", "-d", "link", "show", "dev", name]) {
        Ok(link) => {
            if let Some(trunk) = trunk_of(&link) {
                prepare(trunk, mtu, gro, system, outcome);
            }
            let mut set = |setting: &[&str], done: String| {
                let result = system.run("ip", &[&["link", "set", "dev", name], setting].concat());
                record(result, done, outcome);
            };
            if setting_of(&link, "mtu").is_some_and(|current| current < mtu.into()) {
                set(
                    &["mtu", &mtu.to_string()],
                    format!("set the MTU of interface {name} to {mtu}"),
                );
            }
            for limit in ["gro_max_size", "gro_ipv4_max_size"] {
                if gro && setting_of(&link, limit).is_some_and(|current| current > GRO_MAX_SIZE) {
                    let done = format!("set {limit} of interface {name} to {GRO_MAX_SIZE}");
                    set(&[limit, &GRO_MAX_SIZE.to_string()], done);
                }
            }
            if !is_up(&link) {
                set(&["up"], format!("brought interface {name} up"));
            }
        }
        Err(error) => outcome.warnings.push(error),
    }
    match system.run("ethtool", &["-k", name]) {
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

fn record(result: Result<String, String>, done: String, outcome: &mut Outcome) {
    match result {
        Ok(_) => outcome.done.push(done),
        Err(error) => outcome.warnings.push(error),
    }
}

/// Returns a VLAN's parent, where coalescing happens, from `4: eth1.120@eth1: <… vlan protocol 802.1Q id 120 …`.
fn trunk_of(link: &str) -> Option<&str> {
    let name = link.split_whitespace().nth(1).filter(|_| link.contains(" vlan protocol "))?;
    name.trim_end_matches(':').split_once('@').map(|(_, trunk)| trunk)
}

/// Returns whether the `UP` flag is set in a line such as `2: eth1: <BROADCAST,MULTICAST,UP,LOWER_UP> mtu 1500 …`.
fn is_up(link: &str) -> bool {
    let flags = link.split_once('<').and_then(|(_, rest)| rest.split_once('>'));
    flags.is_some_and(|(flags, _)| flags.split(',').any(|flag| flag == "UP"))
}

fn setting_of(link: &str, name: &str) -> Option<u32> {
    let mut words = link.split_whitespace().skip_while(|word| *word != name).skip(1);
    words.next()?.parse().ok()
}

/// Returns the `ethtool -K` options of the coalescing offloads to disable, given the output of `ethtool -k`.
pub fn offloads_to_disable(features: &str, gro: bool) -> Vec<&'static str> {
    let on = COALESCING_OFFLOADS.iter().filter(|(_, feature)| can_disable(features, feature));
    // With LRO some drivers do not mark coalesced frames, and a packet socket drops those.
    on.map(|(switch, _)| *switch).filter(|switch| !gro || *switch == "lro").collect()
}

/// Returns whether `ethtool -k` lists a feature as enabled and not fixed.
fn can_disable(features: &str, feature: &str) -> bool {
    let state =
        |line: &str| line.trim().strip_prefix(feature)?.strip_prefix(": ").map(str::to_owned);
    features.lines().find_map(state).is_some_and(|state| state == "on")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Mock tools for two interfaces: `eth1` is down with GRO enabled, and `eth2` needs no changes.
    fn tools(program: &str, args: &[&str]) -> Result<String, String> {
        let text = match (program, args) {
            ("ip", ["-o", "-d", "link", "show", "dev", "eth1"]) => {
                "2: eth1: <BROADCAST,MULTICAST> mtu 1500"
            }
            ("ip", ["-o", "-d", "link", "show", "dev", "eth2"]) => {
                "3: eth2: <BROADCAST,UP,LOWER_UP> mtu 1500"
            }
            ("ethtool", ["-k", "eth1"]) => {
                "Features for eth1:\ngeneric-receive-offload: on\nlarge-receive-offload: off [fixed]\n\
                 rx-gro-hw: on [fixed]\n"
            }
            ("ethtool", ["-k", "eth2"]) => "generic-receive-offload: off\n",
            ("ip", ["link", "set", "dev", "eth1", "up"])
            | ("ip", ["link", "set", "dev", "eth1", "mtu", "9000"])
            | ("ethtool", ["-K", "eth1", "gro", "off"]) => "",
            _ => return Err(format!("unexpected: {program} {args:?}")),
        };
        Ok(text.to_owned())
    }

    #[test]
    fn only_incorrect_settings_are_changed() {
        let system = System::with_tools(Path::new("/nowhere"), tools);
        let mut outcome = Outcome::default();
        prepare("eth1", 9000, false, &system, &mut outcome);
        prepare("eth2", 1500, false, &system, &mut outcome);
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
        let system =
            System::with_tools(Path::new("/nowhere"), |program, args| match (program, args) {
                ("ip", ["-o", "-d", "link", "show", "dev", "eth1.120"]) => {
                    let text =
                        "4: eth1.120@eth1: <BROADCAST,UP> mtu 1500 \\ vlan protocol 802.1Q id 120";
                    Ok(text.to_owned())
                }
                ("ethtool", ["-k", "eth1.120"]) => Ok(String::new()),
                _ => tools(program, args),
            });
        let mut outcome = Outcome::default();
        prepare("eth1.120", 1500, false, &system, &mut outcome);
        assert_eq!(outcome.done, ["brought interface eth1 up", "disabled gro on eth1"]);
    }

    #[test]
    fn gro_is_limited_to_buffer_size() {
        let system =
            System::with_tools(Path::new("/nowhere"), |program, args| match (program, args) {
                ("ip", ["-o", "-d", "link", "show", "dev", "eth2"]) => {
                    Ok("3: eth2: <UP> mtu 1500 gso_max_size 65536 gro_max_size 65536".to_owned())
                }
                ("ip", ["link", "set", "dev", "eth2", "gro_max_size", "65000"]) => {
                    Ok(String::new())
                }
                _ => tools(program, args),
            });
        let mut outcome = Outcome::default();
        prepare("eth2", 1500, true, &system, &mut outcome);
        assert_eq!(outcome.done, ["set gro_max_size of interface eth2 to 65000"]);
    }

    #[test]
    fn missing_tool_is_a_warning() {
        let mut outcome = Outcome::default();
        prepare("eth1", 1500, false, &System::under(Path::new("/nowhere")), &mut outcome);
        assert_eq!(outcome.warnings.len(), 2, "{outcome:?}");
        assert!(outcome.warnings[1].starts_with("ethtool is not installed: uploads"));
    }
}
