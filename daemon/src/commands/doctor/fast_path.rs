//! Explains why the kernel's fast path is off, or gets no packets.

use std::collections::BTreeSet;
use std::time::Duration;

use admin::{AdminClient, Status};
use config::{Host, NodeConfig};
use host::{Plan, Topology};

use super::finding::Report;
use crate::machine::system::System;
use crate::output::text::shell_word;
use crate::run::host_mode;

const AREA: &str = "fast path";
/// The node collects the kernel's counts about once per second.
const SAMPLE_TIME: Duration = Duration::from_millis(1500);
/// Fewer packets in a sample could all be handshakes, which never take the fast path.
const MIN_PACKETS: u64 = 20;

pub fn check(config: &NodeConfig, host: &Host, system: &System, report: &mut Report) {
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
            let topology = Topology::read().unwrap_or_default();
            let plan = host_mode::plan(config, host);
            note_other_interfaces(config, &topology, &plan, report);
            check_earlier_filters(config, &topology, &plan, system, report);
        }
        Some(reason) => report.warn(
            AREA,
            format!("the kernel fast path is off: {reason}"),
            "the node works without it, but is slower; remove the cause (if the program did not load, restart the node too), or set fast_path = false in [node]",
        ),
    }
}

/// Reports filters that keep the packets from the fast path. Any verdict, even "ok", ends an interface's list of filters.
fn check_earlier_filters(
    config: &NodeConfig,
    topology: &Topology,
    plan: &Plan,
    system: &System,
    report: &mut Report,
) {
    let uplinks = BTreeSet::from_iter(fastpath::uplinks(topology, plan).map(|uplink| &uplink.name));
    let filtered = uplinks.iter().find(|name| has_earlier_filter(name, system));
    let remedy = "make earlier tc filters and TCX programs continue instead of accepting packets, as with \
                  `conform-exceed drop/continue` for a policer";

    // Other explanations, such as local backends or a backup's relayed traffic, are likelier than an unlisted program.
    let mut backends = config.cluster.pools.iter().flat_map(|pool| &pool.backends);
    let covers_backends = backends.all(|backend| {
        topology
            .route_to(backend.endpoint.addr.to_ip())
            .is_some_and(|exit| uplinks.contains(&exit.name))
    });
    let is_skipped = match filtered {
        Some(_) => missed_packets(config, &["forwarded", "passed_on"]) >= Some(MIN_PACKETS),
        None => covers_backends && missed_packets(config, &["forwarded"]) >= Some(MIN_PACKETS),
    };

    let cause = filtered.map_or(
        "unless the clients are local or on another interface, another program takes them first"
            .into(),
        |name| {
            format!(
                "`tc filter show dev {} ingress` lists a filter that runs first",
                shell_word(name)
            )
        },
    );
    if is_skipped {
        report.warn(AREA, format!("the fast path gets none of the packets; {cause}"), remedy);
    } else if filtered.is_some() {
        report.note(AREA, format!("{cause}; {remedy}"));
    }
}

fn has_earlier_filter(interface: &str, system: &System) -> bool {
    // Older versions of tc print invalid JSON for some filters.
    let listing =
        system.run("tc", &["filter", "show", "dev", interface, "ingress"]).unwrap_or_default();
    let mut priorities = listing
        .split(" pref ")
        .skip(1)
        .filter_map(|rest| rest.split(' ').next()?.parse::<u32>().ok());
    priorities.any(|priority| priority < host::filters::PRIORITY)
}

/// Samples the packets from the network that these counters count, if the fast path has connections but handles none.
fn missed_packets(config: &NodeConfig, counters: &[&str]) -> Option<u64> {
    let sample = || {
        let status = AdminClient::new(&config.admin_socket).status().ok()?;
        (status.fast_path.as_ref()?.connections > 0).then_some(status)
    };
    let before = sample()?;
    std::thread::sleep(SAMPLE_TIME);
    let after = sample()?;

    let growth = |name: &str| {
        let total = |status: &Status| -> u64 {
            status.workers.iter().filter_map(|worker| worker.counters.get(name)).sum()
        };
        total(&after).saturating_sub(total(&before))
    };
    let handled: u64 = counters.iter().map(|name| growth(name)).sum();
    (growth("offloaded") == 0).then(|| handled.saturating_sub(growth("passed_in")))
}

fn note_other_interfaces(
    config: &NodeConfig,
    topology: &Topology,
    plan: &Plan,
    report: &mut Report,
) {
    let backends = config.cluster.pools.iter().flat_map(|pool| &pool.backends);
    let addresses = backends.map(|backend| backend.endpoint.addr.to_ip());
    let remote = addresses
        .filter(|address| !address.is_unspecified() && topology.owner_of(*address).is_none());
    let others = remote
        .filter_map(|address| topology.route_to(address))
        .filter(|interface| fastpath::uplinks(topology, plan).all(|uplink| uplink != *interface));
    for name in BTreeSet::from_iter(others.map(|interface| &interface.name)) {
        let reason = "it works only on Ethernet interfaces that face a VIP or have a default route";
        report.note(
            AREA,
            format!("the backends behind {name} cannot use the fast path, because {reason}"),
        );
    }
}
