//! Detects whether the host's own connectivity depends on a NIC, in which case the NIC must not be touched.

use std::{collections::BTreeSet, env, net::IpAddr};

use crate::machine::system::System;

/// Returns the reason the host needs the NIC with these interfaces, or `None` if the NIC is unused.
pub fn in_use_reason(interfaces: &[String], system: &System) -> Option<String> {
    const NOT_VISIBLE: &str =
        "its interface is not visible and may be in another network namespace";
    if interfaces.is_empty() {
        return Some(NOT_VISIBLE.to_owned());
    }
    let addresses = match system.run("ip", &["-o", "address", "show"]) {
        Ok(addresses) => addresses,
        Err(error) => {
            return Some(format!("cannot determine whether the host uses it: {error}"));
        }
    };
    if !interfaces.iter().all(|name| is_visible(name, system)) {
        return Some(NOT_VISIBLE.to_owned());
    }
    let routes = system.run("ip", &["-o", "route", "show", "table", "all", "default"]);
    let ssh_connection = env::var("SSH_CONNECTION").ok();
    reason(
        &with_uppers(interfaces, system),
        &addresses,
        &routes.unwrap_or_default(),
        ssh_connection.as_deref(),
    )
}

/// Returns whether `ip` sees the same interface as /sys, which may belong to another network namespace that has a
/// different interface with the same name.
fn is_visible(name: &str, system: &System) -> bool {
    let Ok(link) = system.run("ip", &["-o", "link", "show", "dev", name]) else { return false };
    let address = system.read(&format!("/sys/class/net/{name}/address"));
    address.is_none_or(|address| !link.contains("link/") || link.contains(&address))
}

/// Returns these interfaces and all devices stacked on them: VLANs, bonds and bridges.
fn with_uppers(interfaces: &[String], system: &System) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut next = interfaces.to_vec();
    while let Some(name) = next.pop() {
        let entries = system.names(&format!("/sys/class/net/{name}"));
        if found.insert(name) {
            let uppers = entries.iter().filter_map(|entry| entry.strip_prefix("upper_"));
            next.extend(uppers.map(str::to_owned));
        }
    }
    found
}

/// Finds a use of `interfaces` in the output of `ip -o` or in `SSH_CONNECTION` (client, port, server, port).
fn reason(
    interfaces: &BTreeSet<String>,
    addresses: &str,
    routes: &str,
    ssh_connection: Option<&str>,
) -> Option<String> {
    let address_of = |text: &str| text.split(['/', '%']).next()?.parse::<IpAddr>().ok();
    let owned: Vec<(&str, IpAddr)> = addresses
        .lines()
        .filter_map(|line| {
            let mut words = line.split_whitespace().skip(1);
            let (name, _family, address) = (words.next()?, words.next()?, words.next()?);
            let name = name.split('@').next()?;
            interfaces.contains(name).then_some((name, address_of(address)?))
        })
        .collect();
    let ssh_connection =
        ssh_connection.and_then(|ssh_connection| address_of(ssh_connection.split(' ').nth(2)?));
    if let Some((name, _)) = owned.iter().find(|(_, address)| Some(*address) == ssh_connection) {
        return Some(format!("your SSH session uses {name}"));
    }
    let has_default = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let device = words.windows(2).find(|pair| pair[0] == "dev")?[1];
        interfaces.get(device)
    };
    if let Some(name) = routes.lines().find_map(has_default) {
        return Some(format!("the host's default route uses {name}"));
    }
    // Ignore link-local addresses, which the kernel assigns automatically to every interface that is up.
    let is_configured = |address: &IpAddr| match address {
        IpAddr::V4(_) => true,
        IpAddr::V6(address) => !address.is_unicast_link_local(),
    };
    let (name, address) = owned.iter().find(|(_, address)| is_configured(address))?;
    Some(format!("the host has address {address} on {name}"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const ADDRESSES: &str = "\
1: lo    inet 127.0.0.1/8 scope host lo\\       valid_lft forever preferred_lft forever
2: eth0    inet 192.0.2.2/24 brd 192.0.2.255 scope global eth0\\       valid_lft forever
2: eth0    inet6 fe80::1/64 scope link \\       valid_lft forever preferred_lft forever
3: eth1    inet6 fe80::2/64 scope link \\       valid_lft forever preferred_lft forever
4: eth2    inet6 fd00::2/64 scope global nodad \\       valid_lft forever preferred_lft forever
";
    const ROUTES: &str =
        "default via 192.0.2.1 dev eth0 \ndefault via fd00::1 dev br0 metric 1024\n";

    fn reason_for(name: &str, ssh_connection: Option<&str>) -> Option<String> {
        reason(&BTreeSet::from([name.to_owned()]), ADDRESSES, ROUTES, ssh_connection)
    }

    #[test]
    fn nic_in_use_is_reported_with_reason() {
        let ssh_connection = Some("192.0.2.9 50000 192.0.2.2 22");
        assert_eq!(reason_for("eth0", ssh_connection).unwrap(), "your SSH session uses eth0");
        let route = "the host's default route uses";
        assert_eq!(reason_for("eth0", None).unwrap(), format!("{route} eth0"));
        assert_eq!(reason_for("br0", None).unwrap(), format!("{route} br0"));
        assert_eq!(reason_for("eth2", None).unwrap(), "the host has address fd00::2 on eth2");
        assert_eq!(reason_for("eth1", None), None, "a link-local address does not count as use");
        let ssh_connection = Some("fe80::9%eth1 50000 fe80::2%eth1 22");
        assert_eq!(reason_for("eth1", ssh_connection).unwrap(), "your SSH session uses eth1");
    }

    #[test]
    fn stacked_devices_count_as_use() {
        let root = tempfile::tempdir().unwrap();
        for upper in ["eth3/upper_bond0", "bond0/upper_br0", "br0/upper_eth3"] {
            fs::create_dir_all(root.path().join("sys/class/net").join(upper)).unwrap();
        }
        let system = System::with_tools(root.path(), |_, args| {
            Ok(if args.contains(&"route") { ROUTES.to_owned() } else { String::new() })
        });
        let reason = in_use_reason(&["eth3".to_owned()], &system).unwrap();
        assert_eq!(reason, "the host's default route uses br0");
    }

    #[test]
    fn same_name_in_other_namespace_is_not_visible() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("sys/class/net/eth1");
        fs::create_dir_all(&directory).unwrap();
        let system = System::with_tools(root.path(), |_, args| {
            let link =
                "3: eth1: <UP> mtu 1500\\    link/ether 52:54:00:00:00:01 brd ff:ff:ff:ff:ff:ff";
            Ok(if args.contains(&"link") { link.to_owned() } else { String::new() })
        });
        let reason = || in_use_reason(&["eth1".to_owned()], &system);
        fs::write(directory.join("address"), "52:54:00:00:00:01\n").unwrap();
        assert_eq!(reason(), None);
        fs::write(directory.join("address"), "52:54:00:00:00:02\n").unwrap();
        assert!(reason().unwrap().contains("not visible"));
    }

    #[test]
    fn invisible_interface_counts_as_in_use() {
        let system = System::under(std::path::Path::new("/nowhere"));
        assert!(in_use_reason(&[], &system).unwrap().contains("not visible"));
        assert!(
            in_use_reason(&["eth0".to_owned()], &system)
                .unwrap()
                .contains("whether the host uses it: ip is not")
        );
    }
}
