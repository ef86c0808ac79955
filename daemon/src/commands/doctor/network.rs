//! Checks for address conflicts with the kernel, and for connectivity to the peers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::finding::Report;
use crate::machine::system::System;
use config::{LinkSettings, NodeConfig};

const ADDRESSES: &str = "addresses";
const PEER: &str = "peer";

/// Checks that none of the node's addresses is also assigned in this machine's kernel.
pub fn addresses(config: &NodeConfig, system: &System, report: &mut Report) {
    let mut local = local_addresses(&system.read("/proc/net/fib_trie").unwrap_or_default());
    local.extend(local_addresses_ipv6(&system.read("/proc/net/if_inet6").unwrap_or_default()));
    let vips = config.cluster.vips.iter().map(|vip| ("service address", vip));
    let own = config.node.lan.addresses.iter().map(|address| ("node.lan.address", address));
    let own = own.chain(config.node.links.iter().map(|link| ("node.link.address", &link.address)));
    let further = config.node.networks.iter().flat_map(|network| &network.addresses);
    let own = own.chain(further.map(|address| ("node.network.address", address)));
    let mut clean = true;
    for (kind, cidr) in vips.chain(own) {
        if local.contains(&cidr.address) {
            clean = false;
            let message = format!(
                "{kind} {} is also assigned in the kernel, which would respond and reset connections",
                cidr.address
            );
            let fix = format!(
                "remove the address from the host's network configuration, such as /etc/network/interfaces\nto remove it \
                 until the next reboot: ip address del {cidr} dev DEVICE    # find DEVICE with: ip address show"
            );
            report.error(ADDRESSES, message, fix);
        }
    }
    if clean {
        report.ok(ADDRESSES, "none of the node's addresses is assigned in the kernel");
    }

    for port in config.ports().iter().filter(|port| port.profile.device.is_interface()) {
        if port.addresses.iter().any(|own| own.address.is_ipv6()) {
            kernel_ipv6(port.device, system, report);
        }
    }
}

fn setting(version: &str, key: &str, system: &System) -> Option<u64> {
    system.number(&format!("/proc/sys/net/{version}/{key}"))
}

/// Returns a command that applies a sysctl setting immediately and at every boot.
fn persist_sysctl(setting: &str) -> String {
    format!("sysctl -w {setting} | tee -a /etc/sysctl.d/81-holdfast.conf")
}

/// Checks that kernel IPv6 is disabled, since the kernel and the node would claim the same link-local address.
fn kernel_ipv6(device: &str, system: &System, report: &mut Report) {
    if setting("ipv6", &format!("conf/{device}/disable_ipv6"), system) == Some(0) {
        let message = format!("both the kernel and the node use IPv6 on {device}");
        let fix = persist_sysctl(&format!("net.ipv6.conf.{device}.disable_ipv6=1"));
        report.warn(ADDRESSES, message, fix);
    }
}

/// Returns the addresses that `fib_trie` marks as `/32 host LOCAL`.
fn local_addresses(trie: &str) -> Vec<IpAddr> {
    let mut last: Option<IpAddr> = None;
    let mut found = Vec::new();
    for line in trie.lines().map(str::trim) {
        if let Some(address) = line.strip_prefix("|-- ") {
            last = address.parse().ok();
        } else if line.starts_with("/32 host LOCAL") {
            found.extend(last);
        }
    }
    found.sort();
    found.dedup();
    found
}

/// Returns the addresses in `if_inet6`, where each line starts with 32 hexadecimal digits.
fn local_addresses_ipv6(table: &str) -> Vec<IpAddr> {
    let address = |line: &str| u128::from_str_radix(line.get(..32)?, 16).ok();
    table.lines().filter_map(address).map(|bits| Ipv6Addr::from_bits(bits).into()).collect()
}

/// Pings each peer address to which the kernel has a route.
pub fn peer(config: &NodeConfig, system: &System, report: &mut Report) {
    let routes = system.read("/proc/net/route").unwrap_or_default();
    let routes_ipv6 = system.read("/proc/net/ipv6_route").unwrap_or_default();
    let (lan, links) = (&config.node.lan.device, &config.node.links);
    let paths = config.peers.iter().flat_map(|peer| {
        let link_paths = peer.links.iter().zip(links).enumerate();
        let link_paths = link_paths
            .map(|(index, (theirs, link))| (LinkSettings::name(index), *theirs, &link.device));
        [("LAN", peer.lan, lan)].into_iter().chain(link_paths)
    });
    let mut skipped = Vec::new();
    for (path, address, device) in paths {
        let reachable = match address {
            IpAddr::V4(v4) => has_route(&routes, device, v4),
            IpAddr::V6(v6) => has_route_ipv6(&routes_ipv6, device, v6),
        };
        if !reachable {
            skipped.push(format!("{address} ({path})"));
        } else if system.run("ping", &["-c1", "-W1", &address.to_string()]).is_ok() {
            report.ok(PEER, format!("{address} ({path}) responds to ping"));
        } else {
            let message = format!("{address} ({path}) does not respond to ping");
            let fix = "start the peer node; check the cable, the VLAN and the peer.* addresses";
            report.warn(PEER, message, fix);
        }
    }
    if !skipped.is_empty() {
        let message = format!(
            "skipped pinging {} because the kernel has no address in these networks. Once the node is running, \
             `holdfast status` shows the state of each path",
            skipped.join(", ")
        );
        report.note(PEER, message);
    }
}

/// Returns whether `/proc/net/route` (little-endian hex addresses) has a route to `address` via `device`.
fn has_route(routes: &str, device: &str, address: Ipv4Addr) -> bool {
    let number = |digits: &str| u32::from_str_radix(digits, 16).map(u32::swap_bytes).ok();
    routes.lines().skip(1).any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [name, destination, _, _, _, _, _, mask, ..] = fields[..] else { return false };
        let (Some(destination), Some(mask)) = (number(destination), number(mask)) else {
            return false;
        };
        name == device && mask != 0 && address.to_bits() & mask == destination
    })
}

/// Returns whether `/proc/net/ipv6_route` has a route to `address` via `device`. Each line starts with the network and
/// prefix length, and ends with the device.
fn has_route_ipv6(routes: &str, device: &str, address: Ipv6Addr) -> bool {
    routes.lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [network, prefix_len, .., name] = fields[..] else { return false };
        let (Ok(network), Ok(prefix_len)) =
            (u128::from_str_radix(network, 16), u32::from_str_radix(prefix_len, 16))
        else {
            return false;
        };
        let inside = (address.to_bits() ^ network).leading_zeros() >= prefix_len;
        name == device && prefix_len != 0 && inside
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::testing::Machine;
    use config::testing::{GOOD, read};

    #[test]
    fn kernel_ipv6_on_ipv6_port_is_reported() {
        let machine = Machine::empty();
        for device in ["lan0", "link0"] {
            machine.write(&format!("proc/sys/net/ipv6/conf/{device}/disable_ipv6"), "0\n");
        }
        let fixes = |text: &str| {
            let mut report = Report::default();
            addresses(&read(text).unwrap(), &machine.system, &mut report);
            report.findings.into_iter().filter_map(|finding| finding.fix).collect::<Vec<_>>()
        };
        let fix = |device| persist_sysctl(&format!("net.ipv6.conf.{device}.disable_ipv6=1"));
        assert_eq!(fixes(GOOD), Vec::<String>::new());
        let link = GOOD.replace("10.78.0.1/24", "fd78::1/64").replace("10.78.0.2", "fd78::2");
        assert_eq!(fixes(&link), [fix("link0")]);
        let both = link
            .replace("10.77.0.100/24", "fd77::100/64")
            .replace("10.77.0.1/24", "fd77::1/64")
            .replace("10.77.0.2", "fd77::2");
        assert_eq!(fixes(&both), [fix("lan0"), fix("link0")]);
        machine.write("proc/sys/net/ipv6/conf/lan0/disable_ipv6", "1\n");
        assert_eq!(fixes(&both), [fix("link0")]);
    }

    #[test]
    fn unroutable_peers_are_reported_in_one_line() {
        let machine = Machine::empty();
        let mut report = Report::default();
        peer(&read(GOOD).unwrap(), &machine.system, &mut report);
        let [finding] = &report.findings[..] else { panic!("{report:?}") };
        assert!(finding.message.contains("10.77.0.2 (LAN), 10.78.0.2 (link) "), "{finding:?}");
    }

    #[test]
    fn finds_the_kernels_own_addresses() {
        let trie = "Local:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 10.77.0.1\n        /32 host LOCAL\n     \
                    |-- 10.77.0.255\n        /32 link BROADCAST\n";
        assert_eq!(local_addresses(trie), [IpAddr::from([10, 77, 0, 1])]);
    }

    #[test]
    fn finds_ipv6_addresses_and_routes() {
        let table = "fd770000000000000000000000000001 02 40 00 80     lan0\n\
                     00000000000000000000000000000001 01 80 10 80       lo\n";
        let found = local_addresses_ipv6(table);
        assert_eq!(found, ["fd77::1", "::1"].map(|text| text.parse::<IpAddr>().unwrap()));
        let routes = "fd770000000000000000000000000000 40 00000000000000000000000000000000 00 \
                      00000000000000000000000000000000 00000100 00000001 00000000 00000001     lan0\n\
                      00000000000000000000000000000000 00 00000000000000000000000000000000 00 \
                      00000000000000000000000000000000 ffffffff 00000001 00000000 00200200       lo\n";
        let is_routed =
            |device, address: &str| has_route_ipv6(routes, device, address.parse().unwrap());
        assert!(is_routed("lan0", "fd77::2"));
        assert!(!is_routed("lan0", "fd78::2") && !is_routed("lo", "fd77::2"));
    }

    #[test]
    fn finds_a_route_by_its_device() {
        let routes = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\n\
                      lan0\t00004D0A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\n";
        assert!(has_route(routes, "lan0", Ipv4Addr::new(10, 77, 0, 2)));
        assert!(!has_route(routes, "lan0", Ipv4Addr::new(10, 78, 0, 2)));
        assert!(!has_route(routes, "eth0", Ipv4Addr::new(10, 77, 0, 2)));
    }
}
