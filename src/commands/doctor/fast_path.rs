//! Explains why the kernel's fast path is off.

use std::collections::BTreeSet;

use admin::AdminClient;
use config::{Host, NodeConfig};
use host::Topology;

use super::finding::Report;
use crate::run::host_mode;

const AREA: &str = "fast path";

pub fn check(config: &NodeConfig, host: &Host, report: &mut Report) {
    if !host.fast_path {
        return report
            .note(AREA, "node.fast_path is false, so the node forwards all packets itself");
    }
    // A running node may have other privileges than this command.
    let running =
        AdminClient::new(&config.admin_socket).status().ok().and_then(|status| status.fast_path);
    let reason = match running {
        Some(status) => status.off_reason,
        None => fastpath::diagnose(&host_mode::plan(config, host))
            .err()
            .map(|error| format!("{error:#}")),
    };
    match reason {
        None => {
            report.ok(AREA, "the kernel can forward established connections");
            note_other_interfaces(config, host, report);
        }
        Some(reason) => report.warn(
            AREA,
            format!("the kernel fast path is off: {reason}"),
            "the node works without it, but is slower; remove the cause (if the program did not load, restart the node too), or set fast_path = false in [node]",
        ),
    }
}

fn note_other_interfaces(config: &NodeConfig, host: &Host, report: &mut Report) {
    let (topology, plan) = (Topology::read().unwrap_or_default(), host_mode::plan(config, host));
    let backends = config.cluster.pools.iter().flat_map(|pool| &pool.backends);
    let addresses = backends.map(|backend| backend.endpoint.addr.to_ip());
    let remote = addresses
        .filter(|address| !address.is_unspecified() && topology.owner_of(*address).is_none());
    let others = remote
        .filter_map(|address| topology.route_to(address))
        .filter(|interface| fastpath::uplinks(&topology, &plan).all(|uplink| uplink != *interface));
    for name in BTreeSet::from_iter(others.map(|interface| &interface.name)) {
        let reason = "it works only on Ethernet interfaces that face a VIP or have a default route";
        report.note(
            AREA,
            format!("the backends behind {name} cannot use the fast path, because {reason}"),
        );
    }
}
