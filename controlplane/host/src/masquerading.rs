//! Finds the local networks, such as those of containers, whose connections to a VIP the host's rules masquerade.
//!
//! The kernel deletes a masqueraded connection when its route changes, as it does in a failover. So the nodes'
//! [table](crate::ruleset) gives these connections a fixed source address instead.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::process::Command;
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde::{Deserialize, Serialize};

use crate::firewall::{Addresses, Firewall, Packet, Scope, Verdict};
use crate::topology::{is_routable, offset, subnet};
use crate::{Interface, Plan, Topology, reconcile};

/// The interval for noticing new default routes, and the shortest one for legacy iptables, which sends no events.
const INTERVAL: Duration = Duration::from_secs(5);
const MIN_PAUSE: Duration = Duration::from_millis(500);
/// These limit the share of a core that reading a large ruleset takes, with and without an event.
const PAUSE_FACTOR: u32 = 10;
const IDLE_PAUSE_FACTOR: u32 = 100;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Masqueraded {
    pub vip: IpAddr,
    pub interface: u32,
    pub sources: Addresses,
}

/// Keeps the record of a node's masqueraded networks up to date. `changes` reports changes of rules and interfaces.
pub fn watch(plan: &Plan, changes: &Receiver<()>) -> ! {
    loop {
        let started = Instant::now();
        let topology = Topology::read().ok();
        let is_recorded = topology.as_ref().is_some_and(|topology| {
            let found = find(plan, topology, || Firewall::read(&run, Scope::Nat));
            reconcile::set_masqueraded(plan, found).is_ok()
        });

        let duration = started.elapsed();
        thread::sleep(MIN_PAUSE.max(PAUSE_FACTOR * duration));

        while changes.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let polls = started.elapsed() >= IDLE_PAUSE_FACTOR * duration && has_legacy_nat();
            if polls || !is_recorded || Topology::read().ok() != topology {
                break;
            }
        }
    }
}

fn has_legacy_nat() -> bool {
    ["ip_tables_names", "ip6_tables_names"].iter().any(|file| {
        let names = fs::read_to_string(format!("/proc/thread-self/net/{file}"));
        names.is_ok_and(|names| names.lines().any(|name| name == "nat"))
    })
}

fn run(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into())
}

fn find(plan: &Plan, topology: &Topology, read: impl FnOnce() -> Firewall) -> Vec<Masqueraded> {
    // Most hosts have no further network, so their rules need not be read.
    let firewall = LazyLock::new(read);
    let uplinks = Vec::from_iter(topology.uplinks(plan));
    let others = topology.interfaces.iter().filter(|interface| {
        !uplinks.contains(interface) && !interface.is_loopback && interface.name != plan.device
    });

    let mut found = Vec::new();
    for interface in others {
        for &vip in &plan.vips {
            // Guests and tunnels depend on this host even while a peer is the primary, so the rules for the way to that
            // peer count too. The hosts on a cable may reach the peer directly, and must keep their addresses.
            let mut outputs = vec![&*plan.device];
            if interface.is_bridge() || interface.link.is_none() {
                let uplink = topology.facing(vip).or(uplinks.last().copied());
                outputs.extend(uplink.map(|uplink| &*uplink.name));
            }

            for network in networks(interface, vip) {
                let is_masqueraded = |source| {
                    outputs
                        .iter()
                        .any(|output| masquerades(&firewall, source, vip, &interface.name, output))
                };
                for sources in select(&network, &firewall, is_masqueraded) {
                    found.push(Masqueraded { vip, interface: interface.index, sources });
                }
            }
        }
    }
    found
}

/// Returns the subnets of an interface whose hosts can connect to `vip`.
fn networks(interface: &Interface, vip: IpAddr) -> impl Iterator<Item = Addresses> {
    let addresses = interface.addresses.iter();
    addresses
        .filter(move |(own, _)| own.is_ipv4() == vip.is_ipv4() && is_routable(*own))
        .map(|(own, prefix)| subnet(*own, *prefix))
        .filter(|network| network.start() != network.end())
}

fn masquerades(
    firewall: &Firewall,
    source: IpAddr,
    vip: IpAddr,
    input: &str,
    output: &str,
) -> bool {
    let packet = Packet { source: Some(source), input, output, ..Packet::to(vip) };
    let chains = firewall.chains("postrouting", &packet);
    chains.iter().any(|chain| chain.always(&Verdict::Masquerade, &packet).is_some())
}

/// Returns the parts of a network that are selected. This tests one address of each part that the rules treat alike.
fn select(
    network: &Addresses,
    firewall: &Firewall,
    is_selected: impl Fn(IpAddr) -> bool,
) -> Vec<Addresses> {
    let edges = firewall.sources().flat_map(|range| [*range.start(), offset(*range.end(), 1)]);
    let edges = edges.filter(|edge| network.contains(edge)).chain([*network.start()]);

    let mut parts = Vec::new();
    let mut start = None;
    for edge in BTreeSet::from_iter(edges) {
        if is_selected(edge) {
            start.get_or_insert(edge);
        } else {
            parts.extend(start.take().map(|start| start..=offset(edge, -1)));
        }
    }
    parts.extend(start.map(|start| start..=*network.end()));
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{enter_namespace, plan, sh};

    #[test]
    #[ignore = "needs root"]
    fn rules_decide_which_addresses_are_masqueraded() {
        enter_namespace();
        sh("nic lan 10.0.0.1/24; nic docker0 10.1.0.1/24; nic guests 10.2.0.1/24");
        let found = |saved: &str| {
            let tools = |tool: &str, arguments: &[&str]| match tool {
                "iptables-save" => Some(format!("*nat\n:POSTROUTING ACCEPT [0:0]\n{saved}")),
                _ => run(tool, arguments),
            };
            let all = find(&plan("10.0.0.100", "10.0.0.1"), &Topology::read().unwrap(), || {
                Firewall::read(&tools, Scope::Nat)
            });
            String::from_iter(all.iter().map(|network| format!("{:?}", network.sources)))
        };

        let whole = "10.2.0.0..=10.2.0.255";
        for (rules, expected) in [
            (&["-s 10.2.0.0/24 ! -o guests -j MASQUERADE"][..], whole),
            (&["-m mark --mark 0x1 -j ACCEPT", "-s 10.2.0.0/16 -j MASQUERADE"], whole),
            (
                &[r#"-s 10.2.0.7/32 -m comment --comment "a \" -j b" -j MASQUERADE"#],
                "10.2.0.7..=10.2.0.7",
            ),
            (&["-d 10.0.0.0/8 -j RETURN", "-j MASQUERADE"], ""),
            (&["-m set --match-set lan dst -j RETURN", "-j MASQUERADE"], ""),
            (&["-o lan -j MASQUERADE"], ""),
        ] {
            let saved =
                String::from_iter(rules.iter().map(|rule| format!("-A POSTROUTING {rule}\n")));
            assert_eq!(found(&saved), expected, "{saved}");
        }

        sh("ip link set guests arp off
            nft 'table inet site { chain out { type nat hook postrouting priority 100; oif lan masquerade; }; }'");
        assert_eq!(found(""), whole);

        sh("nft 'flush ruleset; table ip containers {
            chain bridge0 { ip saddr 10.1.0.0/24 oifname != docker0 masquerade; }
            map networks { type ipv4_addr : verdict; flags interval; elements = { 10.1.0.0/25 : goto bridge0 }; }
            chain local { ip saddr vmap @networks; }
            map bridges { type ifname . inet_proto : verdict; elements = { docker0 . tcp : jump local }; }
            chain out { type nat hook postrouting priority 100; iifname . meta l4proto vmap @bridges; }; }'");
        assert_eq!(found(""), "10.1.0.0..=10.1.0.127");
    }
}
