//! The chains that mark the packets of the [detours](crate::detours).

use std::net::IpAddr;

use contract::hop_tags;
use engine::wire::ethernet::Mac;

use super::optional::Feature;
use super::{FIRST, InterfaceSets, LAST, SOURCE, bridged, endpoints, family, foreign, set};
use crate::detours::Detours;
use crate::netlink::rules::DETOUR_TABLES;
use crate::record::Changes;
use crate::topology::subnet;
use crate::{Plan, Topology};

const RAW: i32 = -300;
const AFTER_CONNTRACK: i32 = -199;

/// What differs between the IP versions.
struct Version {
    ip: &'static str,
    /// Matches the ICMP errors about TCP, and ends with the destination address of the quoted packet.
    quoted_destination: &'static str,
}

const VERSIONS: [Version; 2] = [
    Version {
        ip: "ip",
        quoted_destination: "icmp type { destination-unreachable, time-exceeded } @th,136,8 6 @th,192,32",
    },
    Version {
        ip: "ip6",
        quoted_destination: "icmpv6 type { destination-unreachable, packet-too-big, time-exceeded } @th,112,8 6 @th,256,128",
    },
];

/// Returns a node's chains. The host's own rules must neither see nor change the marks of forwarded packets, so
/// these last only from the end of `prerouting` to the start of `forward`.
pub fn chains(
    plan: &Plan,
    all_plans: &[Plan],
    topology: &Topology,
    changes: &Changes,
    uplinks: &InterfaceSets,
) -> String {
    let detours = &changes.detours;
    if detours.of(plan).next().is_none() {
        return String::new();
    }

    let mut chains = String::new();
    let mut marking = direct(plan, detours);
    if detours.has_transparent(plan) {
        chains += &claim(plan, all_plans, topology, changes);
        chains += &select(plan, detours);
        chains += &bypass_conntrack(plan, uplinks);
        marking += &late_replies(plan, topology, detours);
        marking += &select_from(plan, uplinks);
    }

    // A new routing rule of a VPN can precede the node's own for a moment. It must not take a reply to its client.
    let mut unmarking =
        format!("meta mark {} oifname != {} drop\n", plan.reply_table(), plan.device);
    let mask = !(DETOUR_TABLES.end - DETOUR_TABLES.start - 1);
    unmarking += &format!("meta mark & {mask} == {} meta mark set 0\n", DETOUR_TABLES.start);

    chains += &base_chain(plan, "mark_detours", "filter hook prerouting", LAST, &marking);
    chains + &base_chain(plan, "unmark_detours", "filter hook forward", FIRST, &unmarking)
}

fn base_chain(plan: &Plan, name: &str, kind: &str, priority: i32, rules: &str) -> String {
    format!("chain {name}_{} {{ type {kind} priority {priority};\n{rules}}}\n", plan.port)
}

/// Returns the rules that mark the packets for direct backends. Without a mark, they would return to the node.
fn direct(plan: &Plan, detours: &Detours) -> String {
    let backends = detours.of(plan).filter(|detour| !detour.is_transparent());
    let marks = set(backends.filter_map(|backend| {
        let address = backend.address();
        Some(format!("{} : {}", Mac(hop_tags::direct(address)), detours.table_via(address)?))
    }));

    let device = &plan.device;
    let mut rules = String::new();
    if let Some(marks) = marks {
        rules += &format!("iifname {device} meta mark set ether saddr map {marks} accept\n");
    }
    for to_vips in any_of("daddr", &plan.vips) {
        rules +=
            &format!("iifname {device} {to_vips} ether saddr {} accept\n", Mac(hop_tags::LATE));
        rules += &format!("iifname {device} {to_vips} drop\n");
    }
    rules
}

/// Returns the rules that pass late replies on to a VIP in their backend's subnet, or else drop them.
fn late_replies(plan: &Plan, topology: &Topology, detours: &Detours) -> String {
    let late = format!("iifname {} ether saddr {}", plan.device, Mac(hop_tags::LATE));
    let rules = plan.vips.iter().filter_map(|vip| {
        let (_, prefix) = topology.facing(*vip)?.subnet_of(*vip)?;
        let network = *subnet(*vip, prefix).start();
        let mark = detours.table_via(*vip)?;
        Some(format!(
            "{late} {} saddr {network}/{prefix} meta mark set {mark} accept\n",
            family(vip)
        ))
    });
    String::from_iter(rules) + &format!("{late} drop\n")
}

fn select_from(plan: &Plan, uplinks: &InterfaceSets) -> String {
    let rule =
        |(key, uplinks): &(_, _)| format!("i{key} {uplinks} jump select_replies_{}\n", plan.port);
    uplinks.iter().map(rule).collect()
}

/// Returns the chain that finds the packets of transparent backends, and the ICMP errors about packets to them.
fn select(plan: &Plan, detours: &Detours) -> String {
    let backends = detours.transparent(std::slice::from_ref(plan));
    let mut matches = endpoints(&backends, SOURCE);

    for Version { ip, quoted_destination } in VERSIONS {
        let addresses = backends.iter().map(|backend| backend.address());
        let numbers =
            addresses.filter(|address| family(address) == ip).map(|address| match address {
                IpAddr::V4(address) => format!("{:#x}", address.to_bits()),
                IpAddr::V6(address) => format!("{:#x}", address.to_bits()),
            });
        matches.extend(set(numbers).map(|set| format!("{quoted_destination} {set}")));
    }

    let port = plan.port;
    let rules = matches.iter().map(|packets| format!("{packets} goto claim_replies_{port}\n"));
    format!("chain select_replies_{port} {{\n{}}}\n", String::from_iter(rules))
}

/// Returns the chain that marks a selected packet, unless it belongs to a connection of a VIP, a health check, the
/// host or a container, or to a [`foreign`] one.
fn claim(plan: &Plan, all_plans: &[Plan], topology: &Topology, changes: &Changes) -> String {
    let leave = |packets: &str| format!("{packets} return\n");

    // Another cluster on this host may use the same backend.
    let vips = Vec::from_iter(all_plans.iter().flat_map(|plan| plan.vips.iter().copied()));
    let mut rules = String::from_iter(any_of("daddr", &vips).iter().map(|to_vip| leave(to_vip)));
    rules += &leave(&bridged(all_plans, topology));

    rules += &match changes.refused.contains_key(&Feature::ForeignConnections) {
        true => leave("tcp flags & (ack | rst) == 0"),
        false => foreign::exceptions(),
    };
    for packets in [
        "ct direction reply",
        "ct status seen-reply,dnat",
        "fib daddr type { local, broadcast, anycast, multicast }",
    ] {
        rules += &leave(packets);
    }

    format!(
        "chain claim_replies_{} {{\n{rules}meta mark set {}\n}}\n",
        plan.port,
        plan.reply_table()
    )
}

/// Returns the chains that exempt transparent connections from conntrack, and thus from the host's NAT.
fn bypass_conntrack(plan: &Plan, uplinks: &InterfaceSets) -> String {
    let is_claimed = format!("meta mark {}", plan.reply_table());
    let select = select_from(plan, uplinks);

    // A probe for a foreign connection needs that connection's NAT.
    let mut early =
        format!("iifname {} ether saddr {} accept\n", plan.device, Mac(hop_tags::UNMATCHED));
    for from_client in any_of("saddr !=", &[&plan.vips[..], &plan.internal].concat()) {
        early += &format!("iifname {} {from_client} notrack\n", plan.device);
    }
    early += &select;
    // Conntrack relates an ICMP error to a foreign connection, and finds any other invalid.
    for (key, uplinks) in uplinks {
        early += &format!("{is_claimed} meta l4proto tcp fib daddr o{key} {uplinks} notrack\n");
    }
    early += &format!("{is_claimed} meta mark set 0\n");

    // A client behind another interface, such as a container, may also connect to the backend itself. Only conntrack
    // can distinguish its connections.
    let late =
        format!("ct state != invalid accept\n{select}{is_claimed} notrack meta mark set 0\n");

    // The host addresses its errors about the node's packets to the client.
    let errors = format!(
        "meta l4proto {{ icmp, ipv6-icmp }} jump select_replies_{}\n{is_claimed} notrack\n",
        plan.port
    );

    [
        base_chain(plan, "untrack_transparent", "filter hook prerouting", RAW, &early),
        base_chain(plan, "untrack_invalid", "filter hook prerouting", AFTER_CONNTRACK, &late),
        base_chain(plan, "return_errors", "route hook output", AFTER_CONNTRACK, &errors),
    ]
    .concat()
}

/// Returns one match of `field` for each IP version among the addresses.
fn any_of(field: &str, addresses: &[IpAddr]) -> Vec<String> {
    let of_version = |Version { ip, .. }: &Version| {
        let addresses = set(addresses.iter().filter(|address| family(address) == *ip))?;
        Some(format!("{ip} {field} {addresses}"))
    };
    VERSIONS.iter().filter_map(of_version).collect()
}
