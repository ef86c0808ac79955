//! The nftables table `inet holdfast`. It only adds restrictions: a packet must also pass the host's other tables.

mod detours;
mod foreign;
mod nft;
pub mod optional;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use contract::hop_tags;
use engine::wire::ethernet::Mac;

use crate::masquerading::Masqueraded;
use crate::record::Changes;
use crate::{Detour, Plan, Topology, guards};
use optional::Feature;

pub use nft::{delete, list, load};

/// The hop limit of a late packet that a host has passed on. No client's packet arrives with one just below it.
const PASSED_HOPS: u8 = 200;
/// How long conntrack keeps a health check that has ended or got no reply, in seconds.
const CHECK_TIMEOUTS: &str = "syn_sent: 10, time_wait: 2, close: 2";
/// The priorities of the first and the last chain of a hook. Only the confirmation of a tracked connection is later.
const FIRST: i32 = i32::MIN + 1;
const LAST: i32 = i32::MAX - 1;
const TRANSLATED_RESET: &str = "tcp flags rst ct direction reply ct status snat";

/// The fields of the address and the port at one end of a packet.
type End = [&'static str; 2];
const SOURCE: End = ["saddr", "sport"];
const DESTINATION: End = ["daddr", "dport"];

/// Returns the chains of the table. With `restricts_ipv6`, the host forwards IPv6 only for the nodes.
pub fn build(
    plans: &[Plan],
    topology: &Topology,
    changes: &Changes,
    restricts_ipv6: bool,
) -> String {
    let allows = |feature| !changes.refused.contains_key(&feature);

    let mut rules = Rules::default();
    let mut probes = String::new();
    let mut detours = String::new();
    for plan in plans {
        let uplinks = interface_sets(topology, topology.uplinks(plan).map(|uplink| uplink.index));
        detours += &detours::chains(plan, plans, topology, changes, &uplinks);
        if allows(Feature::Guards) {
            rules.pass_guards(plan, &uplinks);
        }
        if allows(Feature::Probes) {
            probes += &probe_chains(plan);
        }
        if allows(Feature::ProbeIsolation) {
            probes += &probe_isolation(plan);
        }
        if allows(Feature::HopLimit) {
            rules.limit_late_packets(plan, &uplinks);
        }
        if allows(Feature::MssClamp) {
            rules.clamp_mss(plan);
        }
        if allows(Feature::ResetFilter) {
            rules.drop_kernel_resets(plan);
        }
        if allows(Feature::FixedSources) {
            rules.replace_masquerading(plan, topology, &changes.masqueraded);
        }
        if allows(Feature::CheckExpiry) {
            rules.expire_health_checks(plan);
        }
        if allows(Feature::NoTracking) {
            rules.bypass_conntrack(plan, &uplinks);
        }
        rules.accept_node_traffic(plan);
        rules.translate_health_checks(plan);
    }
    rules.drop_other_traffic(plans, topology, changes, restricts_ipv6);

    let backends = changes.detours.transparent(plans);
    if allows(Feature::Guards) {
        rules.pass_backend_guards(&backends);
    }
    if allows(Feature::ForeignConnections) && !backends.is_empty() {
        rules.keep_probe_sources(plans, &backends);
        detours.insert_str(0, &foreign::chains(plans, topology, &backends));
    }

    let Rules {
        timeouts,
        untracked,
        only_vips,
        resets,
        destinations,
        sources,
        local_sources,
        passes,
    } = rules;
    let passes = match passes.is_empty() {
        true => passes,
        false => {
            format!("chain passes {{ type filter hook postrouting priority {LAST};\n{passes}}}\n")
        }
    };
    format!(
        "{timeouts}\
         chain untracked {{ type filter hook prerouting priority raw;\n{untracked}}}\n\
         chain only_vips {{ type filter hook forward priority filter;\n{only_vips}}}\n\
         chain resets {{ type filter hook output priority raw;\n{resets}}}\n\
         chain destinations {{ type nat hook prerouting priority -199;\n{destinations}}}\n\
         chain sources {{ type nat hook postrouting priority 99;\n{sources}}}\n\
         chain local_sources {{ type nat hook input priority 99;\n{local_sources}}}\n{passes}{probes}{detours}"
    )
}

/// The rules of each chain, one per line. They are evaluated in the order in which they are added.
#[derive(Default)]
struct Rules {
    /// The conntrack timeout policies to which the rules refer.
    timeouts: String,
    untracked: String,
    only_vips: String,
    resets: String,
    destinations: String,
    sources: String,
    local_sources: String,
    passes: String,
}

impl Rules {
    /// A previous primary's host passes late packets on, but only once, or two hosts would pass
    /// them back and forth.
    fn limit_late_packets(&mut self, plan: &Plan, uplinks: &InterfaceSets) {
        let device = &plan.device;
        for vip in &plan.vips {
            let ip = family(vip);
            let hops = if vip.is_ipv4() { "ttl" } else { "hoplimit" };
            let from_uplinks = uplinks.iter().map(|(key, uplinks)| format!("i{key} {uplinks}"));
            // The node's other packets to a VIP are for direct backends.
            let from_node = format!("iifname {device} ether saddr {}", Mac(hop_tags::LATE));
            for ingress in from_uplinks.chain([from_node]) {
                let late = format!("{ip} daddr {vip} {ingress} oifname != {device} {ip} {hops}");
                self.only_vips += &format!("{late} {}-{PASSED_HOPS} drop\n", PASSED_HOPS - 16);
                self.only_vips += &format!("{late} set {PASSED_HOPS}\n");
            }
        }
    }

    /// Lets RSTs pass the [guard](crate::guards) of the node's device. A RST that the host has translated on its way
    /// from an uplink responds to a packet that was masqueraded while this table was missing.
    fn pass_guards(&mut self, plan: &Plan, uplinks: &InterfaceSets) {
        for vip in &plan.vips {
            let ip = family(vip);
            for (key, uplinks) in uplinks {
                self.only_vips +=
                    &format!("{TRANSLATED_RESET} {ip} daddr {vip} i{key} {uplinks} drop\n");
            }
        }
        self.passes += &format!("tcp flags rst oifname {} {}\n", plan.device, set_pass());
    }

    /// Lets the host's other traffic with the transparent backends pass their [guards](crate::guards).
    fn pass_backend_guards(&mut self, backends: &BTreeSet<Detour>) {
        for from_backend in endpoints(backends, SOURCE) {
            self.passes += &format!("{from_backend} {}\n", set_pass());
        }
        for to_backend in endpoints(backends, DESTINATION) {
            self.passes += &format!("tcp flags rst {to_backend} {}\n", set_pass());
        }
    }

    /// After a failover, conntrack first sees a [foreign] connection in the node's probe. The host must not masquerade
    /// it as if the backend had opened it. The node's other packets with such a source are untracked.
    fn keep_probe_sources(&mut self, plans: &[Plan], backends: &BTreeSet<Detour>) {
        for (plan, ip) in plans.iter().flat_map(|plan| [(plan, "ip"), (plan, "ip6")]) {
            let of_version = backends.iter().filter(|backend| family(&backend.address()) == ip);
            for from_backend in endpoints(&of_version.copied().collect(), SOURCE) {
                self.sources +=
                    &format!("iifname {} {from_backend} snat {ip} to {ip} saddr\n", plan.device);
            }
        }
    }

    /// The node advertises an MSS for `cluster.mtu`, but the host's interface may have a smaller MTU.
    fn clamp_mss(&mut self, plan: &Plan) {
        let device = &plan.device;
        for side in ["iifname", "oifname"] {
            self.only_vips +=
                &format!("{side} {device} tcp flags syn tcp option maxseg size set rt mtu\n");
        }
    }

    fn accept_node_traffic(&mut self, plan: &Plan) {
        let device = &plan.device;
        for side in ["iifname", "oifname"] {
            self.only_vips += &format!("{side} {device} accept\n");
        }

        for vip in &plan.vips {
            let ip = family(vip);
            self.only_vips += &format!("{ip} daddr {vip} accept\n");
        }
    }

    /// If another program assigns a VIP, the kernel must not reset the connections before the
    /// service has moved.
    fn drop_kernel_resets(&mut self, plan: &Plan) {
        for vip in &plan.vips {
            let ip = family(vip);
            self.resets += &format!("{ip} saddr {vip} tcp flags rst drop\n");
        }
    }

    /// Gives [masqueraded](crate::masquerading) connections to the VIPs a fixed source address.
    fn replace_masquerading(&mut self, plan: &Plan, topology: &Topology, all: &[Masqueraded]) {
        for Masqueraded { vip, interface, sources } in
            all.iter().filter(|network| plan.vips.contains(&network.vip))
        {
            let Some(fixed) = topology.client_source(*vip, plan.address) else { continue };
            let ip = family(vip);
            let from = format!("{ip} saddr >= {} {ip} saddr <= {}", sources.start(), sources.end());
            for (key, interface) in interface_sets(topology, [*interface].into_iter()) {
                self.sources +=
                    &format!("{ip} daddr {vip} i{key} {interface} {from} snat {ip} to {fixed}\n");
            }
        }
    }

    /// By default, conntrack keeps a closed connection for two minutes, so the checks of a few
    /// thousand backends would fill its table. These rules must precede any translation.
    fn expire_health_checks(&mut self, plan: &Plan) {
        let device = &plan.device;
        for source in &plan.internal {
            let ip = family(source);
            let name = format!("checks_{ip}_{}", plan.port);
            self.timeouts += &format!(
                "ct timeout {name} {{ protocol tcp; l3proto {ip}; policy = {{ {CHECK_TIMEOUTS} }}; }}\n"
            );
            self.destinations +=
                &format!("{ip} saddr {source} iifname {device} ct timeout set \"{name}\"\n");
        }
    }

    /// A host sees only part of a connection that fails over, so conntrack would find its packets
    /// invalid. Connections of local programs and containers remain tracked, because they may
    /// depend on NAT.
    fn bypass_conntrack(&mut self, plan: &Plan, all: &InterfaceSets) {
        let device = &plan.device;
        for vip in &plan.vips {
            let ip = family(vip);
            for (key, uplinks) in all {
                self.untracked += &format!("{ip} daddr {vip} i{key} {uplinks} notrack\n");
                self.untracked += &format!("{ip} daddr {vip} iifname {device} notrack\n");

                // With br_netfilter, the packets from a peer's node to this host's guests pass here too.
                let from_uplinks = all.iter().map(|(key, uplinks)| format!("i{key} {uplinks}"));
                for ingress in from_uplinks.chain([format!("iifname {device}")]) {
                    self.untracked +=
                        &format!("{ip} saddr {vip} {ingress} fib daddr o{key} {uplinks} notrack\n");
                }
            }
        }

        // The host's DNAT skips the clients' untracked packets, so it must not make their
        // backend's checks pass.
        for source in &plan.internal {
            let ip = family(source);
            let checks = format!("{ip} saddr {source} iifname {device}");
            for (key, uplinks) in all {
                self.destinations +=
                    &format!("{checks} fib daddr o{key} {uplinks} dnat {ip} to {ip} daddr\n");
            }
        }
    }

    /// Translates the internal source addresses of the health checks to the host's own.
    fn translate_health_checks(&mut self, plan: &Plan) {
        let device = &plan.device;
        for source in &plan.internal {
            let ip = family(source);
            let checks = format!("{ip} saddr {source} iifname {device}");
            self.sources += &format!("{checks} masquerade\n");
            self.local_sources += &format!("{checks} snat {ip} to {ip} daddr\n");
        }
    }

    /// Drops what the host forwards only because the nodes have enabled forwarding. These rules
    /// must follow those of all nodes.
    fn drop_other_traffic(
        &mut self,
        plans: &[Plan],
        topology: &Topology,
        changes: &Changes,
        restricts_ipv6: bool,
    ) {
        let restricts_ipv4 = !changes.ipv4.is_empty();
        if !restricts_ipv4 && !restricts_ipv6 {
            return;
        }

        self.only_vips += &format!("{} accept\n", bridged(plans, topology));

        if restricts_ipv4 {
            // The rule lists the exceptions, so that a renamed interface does not escape it.
            let all = topology.interfaces.iter().map(|interface| interface.index);
            let others =
                interface_sets(topology, all.filter(|index| !changes.ipv4.contains(index)));
            let others: String =
                others.iter().map(|(key, set)| format!("i{key} != {set} ")).collect();
            self.only_vips += &format!("meta nfproto ipv4 {others}drop\n");
        }
        if restricts_ipv6 {
            self.only_vips += "meta nfproto ipv6 drop\n";
        }
    }
}

/// Returns the chains that route a node's inbound [probes](crate::PathProber) to its device, and capture all of them.
fn probe_chains(plan: &Plan) -> String {
    let Some(tag) = plan.probe_tag else { return String::new() };
    let (port, mark) = (plan.port, plan.probe_table());
    let is_probe = format!("tcp sequence {} tcp ackseq {}", tag >> 32, tag as u32);
    // The host's own rules must not see the mark.
    let chains = [
        (
            "confirm",
            "prerouting",
            FIRST,
            format!("tcp dport 0 log group {port} queue-threshold 1 drop"),
        ),
        // The mark of a detour replaces this one.
        ("mark", "prerouting", LAST - 1, format!("meta mark set {mark}")),
        ("unmark", "forward", FIRST, "meta mark set 0".into()),
        ("capture", "postrouting", LAST, format!("log group {port} queue-threshold 1 drop")),
        ("discard", "input", FIRST, "drop".into()),
    ];
    let chain = |(name, hook, priority, action)| {
        format!(
            "chain {name}_probes_{port} {{ type filter hook {hook} priority {priority};\n{is_probe} {action}\n}}\n"
        )
    };
    chains.map(chain).concat()
}

/// Returns the chains that keep a probe from affecting a real connection with the same addresses and ports.
fn probe_isolation(plan: &Plan) -> String {
    let Some(tag) = plan.probe_tag else { return String::new() };
    let port = plan.port;
    let (sequence, ack) = ((tag >> 32) as u32, tag as u32);

    // Just before conntrack, a packet is `invalid` unless it is exempt from tracking.
    let zone =
        format!("tcp sequence {sequence} tcp ackseq {ack} ct state invalid ct zone set {port}");
    // A firewall that rejects a probe sends a RST, or an ICMP error that quotes the tag.
    let rejections = format!(
        "tcp flags rst tcp sequence {ack} drop\n\
         tcp flags rst tcp ackseq {} drop\n\
         meta l4proto icmp @th,256,64 {tag} drop\n\
         meta l4proto ipv6-icmp @th,416,64 {tag} drop",
        sequence.wrapping_add(1)
    );
    format!(
        "chain separate_probes_{port} {{ type filter hook prerouting priority -201;\n{zone}\n}}\n\
         chain rejected_probes_{port} {{ type filter hook output priority raw;\n{rejections}\n}}\n"
    )
}

fn set_pass() -> String {
    format!("meta mark set meta mark | {}", guards::PASS)
}

/// Returns matches that together find the packets with a transparent backend at one end.
fn endpoints(backends: &BTreeSet<Detour>, [address_field, port_field]: End) -> Vec<String> {
    let mut singles: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut ranges: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for backend in backends {
        let Detour::Transparent { address, first_port, last_port } = *backend else { continue };
        let ip = family(&address);
        if first_port == last_port {
            singles.entry(ip).or_default().push(format!("{address} . {first_port}"));
        } else {
            ranges.entry((ip, first_port, last_port)).or_default().push(address);
        }
    }

    let singles = singles.into_iter().filter_map(|(ip, all)| {
        Some(format!("{ip} {address_field} . tcp {port_field} {}", set(all)?))
    });
    let ranges = ranges.into_iter().filter_map(|((ip, first, last), all)| {
        Some(format!("tcp {port_field} {first}-{last} {ip} {address_field} {}", set(all)?))
    });
    singles.chain(ranges).collect()
}

/// Returns a match for bridged frames, which pass the hooks too with br_netfilter. Probes have a device's address.
fn bridged(plans: &[Plan], topology: &Topology) -> String {
    let macs = topology.interfaces.iter().filter_map(|interface| interface.mac());
    let macs = set(macs.chain(plans.iter().map(|plan| plan.mac)).map(Mac)).unwrap_or_default();
    format!("meta iifkind \"bridge\" ether daddr != {macs}")
}

/// The result of [`interface_sets`].
type InterfaceSets = Vec<(&'static str, String)>;

/// Returns the keys and sets that together match these interfaces. A key lacks its first letter, `i` or `o`.
///
/// Operators save this table along with their firewall, and load the file at boot, before all interfaces exist. nft
/// then rejects the whole file if a rule has an index. So an index is used only for a name that nft cannot quote.
fn interface_sets(topology: &Topology, indices: impl Iterator<Item = u32>) -> InterfaceSets {
    let is_literal = |name: &str| !name.contains('"') && !name.ends_with(['*', '\\']);
    let (named, numbered): (Vec<_>, Vec<_>) = indices
        .filter_map(|index| topology.at(index))
        .partition(|interface| is_literal(&interface.name));
    let names = set(named.iter().map(|interface| format!("\"{}\"", interface.name)));
    let numbers = set(numbered.iter().map(|interface| interface.index));
    let sets = [("ifname", names), ("if", numbers)];
    sets.into_iter().filter_map(|(key, set)| Some((key, set?))).collect()
}

fn family(address: &IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

/// Formats a set, which nftables does not allow to be empty.
fn set(items: impl IntoIterator<Item = impl ToString>) -> Option<String> {
    let items: BTreeSet<String> = items.into_iter().map(|item| item.to_string()).collect();
    (!items.is_empty()).then(|| format!("{{ {} }}", Vec::from_iter(items).join(", ")))
}
