//! Detects whether the host's own connectivity depends on a NIC, in which case the NIC must not be touched.

use std::{collections::BTreeSet, env, net::IpAddr};

use serde::Deserialize;

use super::{Refusal, netdev::query};
use crate::machine::system::System;

/// An entry in the output of `ip -j address show`.
#[derive(Deserialize)]
struct Interface {
    ifname: String,
    #[serde(rename = "address")]
    mac: Option<String>,
    addr_info: Vec<Address>,
}

#[derive(Deserialize)]
struct Address {
    local: IpAddr,
}

/// An entry in the output of `ip -j route show`, or one next hop of a multipath route.
#[derive(Deserialize)]
struct Route {
    dev: Option<String>,
    #[serde(default)]
    nexthops: Vec<Route>,
}

/// Returns the reason the host needs or may need the NIC with these interfaces, or `None` if the NIC is unused.
pub fn in_use_reason(interfaces: &[String], system: &System) -> Option<Refusal> {
    let (message, fix) = match find_use(interfaces, system) {
        Ok(reason) => (
            reason?,
            "choose another NIC, or remove this one from the host's network configuration",
        ),
        Err(error) => (
            format!("cannot determine whether the host uses it: {error}"),
            "install iproute2, and check that `ip -j address` and `ip -j route` work",
        ),
    };
    Some(Refusal { message, fix: fix.to_owned() })
}

fn find_use(interfaces: &[String], system: &System) -> Result<Option<String>, String> {
    const NOT_VISIBLE: &str =
        "its interface is not visible and may be in another network namespace";
    if interfaces.is_empty() {
        return Ok(Some(NOT_VISIBLE.to_owned()));
    }
    let host: Vec<Interface> = query(system, None, &["ip", "-j", "address", "show"])?;
    if !interfaces.iter().all(|name| is_visible(name, &host, system)) {
        return Ok(Some(NOT_VISIBLE.to_owned()));
    }
    let routes: Vec<Route> =
        query(system, None, &["ip", "-j", "route", "show", "table", "all", "default"])?;
    let ssh_connection = env::var("SSH_CONNECTION").ok();
    Ok(reason(&with_uppers(interfaces, system), &host, &routes, ssh_connection.as_deref()))
}

/// Returns whether `ip` sees the same interface as /sys, which may belong to another network namespace that has a
/// different interface with the same name.
fn is_visible(name: &str, host: &[Interface], system: &System) -> bool {
    let mac = system.read(&format!("/sys/class/net/{name}/address"));
    let found = host.iter().find(|interface| interface.ifname == name);
    found.is_some_and(|found| mac.zip(found.mac.as_ref()).is_none_or(|(sys, ip)| sys == *ip))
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

/// Finds a use of `interfaces` in the host's addresses and default routes, or in `SSH_CONNECTION` (client, port,
/// server, port).
fn reason(
    interfaces: &BTreeSet<String>,
    host: &[Interface],
    routes: &[Route],
    ssh_connection: Option<&str>,
) -> Option<String> {
    let address_of = |text: &str| text.split('%').next()?.parse::<IpAddr>().ok();
    let owned: Vec<(&str, IpAddr)> = host
        .iter()
        .filter(|entry| interfaces.contains(&entry.ifname))
        .flat_map(|entry| entry.addr_info.iter().map(|address| (&*entry.ifname, address.local)))
        .collect();
    let ssh_connection =
        ssh_connection.and_then(|ssh_connection| address_of(ssh_connection.split(' ').nth(2)?));
    if let Some((name, _)) = owned.iter().find(|(_, address)| Some(*address) == ssh_connection) {
        return Some(format!("your SSH session uses {name}"));
    }
    let mut hops = routes.iter().chain(routes.iter().flat_map(|route| &route.nexthops));
    if let Some(name) = hops.find_map(|hop| interfaces.get(hop.dev.as_ref()?)) {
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

    use super::*;
    use crate::machine::testing::Machine;

    const ADDRESSES: &str = r#"[
        {"ifname":"eth0","addr_info":[{"local":"192.0.2.2"},{"local":"fe80::1"}]},
        {"ifname":"eth1","address":"52:54:00:00:00:01","addr_info":[{"local":"fe80::2"}]},
        {"ifname":"eth2","addr_info":[{"local":"fd00::2"}]},
        {"ifname":"eth3","addr_info":[]}]"#;
    const ROUTES: &str = r#"[{"type":"blackhole","dst":"default"},{"dst":"default","dev":"eth0"},
        {"dst":"default","nexthops":[{"dev":"eth9"},{"dev":"br0"}]}]"#;

    fn ip(_: &str, args: &[&str]) -> Result<String, String> {
        Ok(if args.contains(&"route") { ROUTES } else { ADDRESSES }.to_owned())
    }

    fn reason_for(name: &str, ssh_connection: Option<&str>) -> Option<String> {
        let host: Vec<Interface> = serde_json::from_str(ADDRESSES).unwrap();
        let routes: Vec<Route> = serde_json::from_str(ROUTES).unwrap();
        reason(&BTreeSet::from([name.to_owned()]), &host, &routes, ssh_connection)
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
        let machine = Machine::with_tools(ip);
        for upper in ["eth3/upper_bond0", "bond0/upper_br0", "br0/upper_eth3"] {
            machine.mkdir(&format!("sys/class/net/{upper}"));
        }
        let reason = in_use_reason(&["eth3".to_owned()], &machine.system).unwrap().message;
        assert_eq!(reason, "the host's default route uses br0");
    }

    #[test]
    fn same_name_in_other_namespace_is_not_visible() {
        let machine = Machine::with_tools(ip);
        let reason = || find_use(&["eth1".to_owned()], &machine.system).unwrap();
        machine.write("sys/class/net/eth1/address", "52:54:00:00:00:01\n");
        assert_eq!(reason(), None);
        machine.write("sys/class/net/eth1/address", "52:54:00:00:00:02\n");
        assert!(reason().unwrap().contains("not visible"));
    }

    #[test]
    fn invisible_interface_counts_as_in_use() {
        let machine = Machine::with_tools(ip);
        for interfaces in [&[][..], &["eth7".to_owned()]] {
            let refusal = in_use_reason(interfaces, &machine.system).unwrap();
            assert!(refusal.message.contains("not visible"));
        }
    }

    #[test]
    fn failed_or_unparsable_query_counts_as_in_use() {
        let check = |tools: fn(&str, &[&str]) -> Result<String, String>, cause: &str| {
            let machine = Machine::with_tools(tools);
            let Refusal { message, fix } =
                in_use_reason(&["eth1".to_owned()], &machine.system).unwrap();
            assert!(message.contains(cause) && fix.contains("iproute2"), "{message}; {fix}");
        };
        check(|_, _| Err("ip is not installed".into()), "ip is not installed");
        check(|_, _| Ok(String::new()), "cannot parse the output of `ip -j address");
        check(|_, _| Ok(r#"[{"ifname":"eth1"}]"#.into()), "missing field `addr_info`");
        check(
            |_, args| if args.contains(&"route") { Err("no dump".into()) } else { ip("", args) },
            "cannot determine whether the host uses it: no dump",
        );
        check(
            |_, args| if args.contains(&"route") { Ok("default".into()) } else { ip("", args) },
            "cannot parse the output of `ip -j route",
        );
    }
}
