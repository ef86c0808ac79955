//! Recognizes the connections that the host merely routes to or from a transparent backend's address and port.
//!
//! The backend's packets in such a connection look like its replies to the node. But the packets in the other direction
//! do not come from a node's device, so the table learns the connection from those. Conntrack cannot do this: by the time
//! that it has found no entry for a reply to the node, it has created one.
//!
//! If the table has missed those packets, the node receives the backend's retransmissions, and provokes another one.

use std::collections::BTreeSet;

use super::{DESTINATION, End, LAST, SOURCE, TRANSLATED_RESET, bridged, endpoints};
use crate::{Detour, Plan, Topology};

/// Each element has a backend's address and port, and then those of the other end.
pub const SETS: [&str; 2] = ["foreign_ip4", "foreign_ip6"];
const VERSIONS: [(&str, &str, &str); 2] =
    [("ip", "ipv4_addr", SETS[0]), ("ip6", "ipv6_addr", SETS[1])];
const CAPACITY: u32 = 262_144;
/// These are conntrack's defaults for an established connection, and for one that opens or closes.
const LONG_TIMEOUT: &str = "5d";
const SHORT_TIMEOUT: &str = "2m";

/// Returns the sets and chains that all nodes share.
pub fn chains(plans: &[Plan], topology: &Topology, backends: &BTreeSet<Detour>) -> String {
    let sets = VERSIONS.map(|(_, address, name)| {
        format!(
            "set {name} {{ type {address} . inet_service . {address} . inet_service; size {CAPACITY}; \
             flags dynamic,timeout; timeout {LONG_TIMEOUT}; }}\n"
        )
    });

    // A node's packet shows that a foreign connection with the same addresses and ports has ended.
    let mut forwarded = String::new();
    for plan in plans {
        forwarded += &format!("oifname {0} accept\niifname {0} goto forget_foreign\n", plan.device);
    }
    forwarded += &format!("{} accept\n", bridged(plans, topology));
    for to_backend in endpoints(backends, DESTINATION) {
        forwarded += &format!("{to_backend} goto foreign_to_backend\n");
    }

    // Such a RST responds to a reply that was masqueraded while this table was missing.
    let unknown_resets =
        for_versions(DESTINATION, |name, key| format!("{TRANSLATED_RESET} {key} != @{name} drop"));
    let forget =
        for_versions(DESTINATION, |name, key| format!("tcp flags syn delete @{name} {{ {key} }}"));

    format!(
        "{}\
         chain foreign_to_backend {{\n{unknown_resets}{}}}\n\
         chain foreign_from_backend {{\n{}}}\n\
         chain forget_foreign {{\n{forget}}}\n\
         chain learn_foreign {{ type filter hook forward priority {LAST};\n{forwarded}}}\n",
        sets.concat(),
        learn(DESTINATION),
        learn(SOURCE),
    )
}

/// Returns the rules that leave a chain if a backend's packet opens a connection, or belongs to a foreign one.
pub fn exceptions() -> String {
    let known =
        for_versions(SOURCE, |name, key| format!("{key} @{name} goto foreign_from_backend"));
    format!("tcp flags & (ack | rst) == 0 goto foreign_from_backend\n{known}")
}

/// Returns the rules that record a connection. A bare ACK keeps the timeout, because it may be the last packet.
///
/// An element always starts with the long timeout. Some kernels reject a saved rule set in which an element has more
/// time left than it started with.
fn learn(backend: End) -> String {
    for_versions(backend, |name, key| {
        format!(
            "tcp flags & rst == 0 add @{name} {{ {key} }}\n\
             tcp flags & (syn | fin | rst) != 0 {key} @{name} update @{name} {{ {key} timeout {SHORT_TIMEOUT} }} return\n\
             tcp flags & (psh | rst) == psh update @{name} {{ {key} }}"
        )
    })
}

/// Builds rules for each IP version from the name of its set, and the key of a packet with a backend at this end.
fn for_versions(backend: End, rules: impl Fn(&str, &str) -> String) -> String {
    let [address, port] = backend;
    let [other_address, other_port] = if backend == SOURCE { DESTINATION } else { SOURCE };

    let of_version = |(ip, _, name)| {
        rules(
            name,
            &format!("{ip} {address} . tcp {port} . {ip} {other_address} . tcp {other_port}"),
        ) + "\n"
    };
    VERSIONS.map(of_version).concat()
}
