//! Checks the help texts of all metrics, and generates `docs/metrics.md` from them.

#[path = "../../../tests/docs/page.rs"]
mod page;

use std::collections::BTreeMap;

use admin::{Counters, RegisterStatus, WorkerStatus};
use engine::{guard::GuardCounters, pool::PoolCounts};
use replication::SessionCounters;
use worker::query::LatencySummary;

use super::prometheus;
use crate::{commands::status::testing, run::api::latency};

fn named<'a>(prefix: &str, counters: impl IntoIterator<Item = (&'a str, u64)>) -> Counters {
    counters.into_iter().map(|(name, value)| (format!("{prefix}{name}"), value)).collect()
}

/// Renders a status that has every metric. The literal names are those that `api::sources` adds.
pub fn all_metrics() -> String {
    let mut status = testing::two_groups();
    status.register = Some(RegisterStatus::Etcd(Default::default()));
    status.member.announcers = Some(Default::default());
    status.fast_path = Some(admin::FastPathStatus { off_reason: None, connections: 0 });
    status.ports[0].members = vec![Default::default()];
    status.networks = vec![admin::NetworkStatus { up: Some(true), ..Default::default() }];
    status.services[0].counters = GuardCounters::default().iter().collect();
    let pool = PoolCounts::default();
    status.pools[0].counters = named("", pool.iter().chain(pool.replay.iter()));
    let causes = named("", [("body", 0)]);
    let backend = &mut status.pools[0].backends[0];
    backend.health = Some(admin::BackendHealth { duration_us: Some(0), ..Default::default() });
    let ends = named("", [("client_closed", 0)]);
    backend.traffic = Some(admin::BackendTraffic { ends, rtt_samples: 1, ..Default::default() });
    status.pools[0].standby = Some(admin::StandbyStatus { causes, ..Default::default() });
    let (failures, certificates) = (named("", [("timeout", 0)]), vec![Default::default()]);
    let client_trust = vec![Default::default()];
    status.tls =
        Some(admin::TlsStatus { failures, certificates, client_trust, ..Default::default() });
    status.link.counters = named("", SessionCounters::default().iter());
    let gate = ["held", "released", "discarded", "refused"].map(|name| (name, 0));
    status.link.counters.extend(named("gate_", gate));
    status.link.gauges = named("", [("window_high_water", 0)]);
    let mut counters = named("", worker::Counters::default().iter().chain([("events_lost", 0)]));
    counters.extend(named("tcp_", engine::counters::Stats::default().iter()));
    let gauges = named("", [("neighbours", 0)]);
    status.workers.push(WorkerStatus { counters, gauges, ..WorkerStatus::default() });
    let latency = LatencySummary::default();
    prometheus::text(&status, &latency::report(&[latency], &[0], 0))
}

/// Returns the name, type, labels and help text of each metric.
fn families() -> Vec<[String; 4]> {
    let family = |text: &str| {
        let lines: Vec<_> = text.lines().collect();
        let (name, help) = lines[0].split_once(' ').expect(text);
        let kind = lines[1].rsplit(' ').next().expect(text);
        let labels = lines[2].split(['{', ',']).filter_map(|label| label.split_once("=\""));
        let labels: Vec<_> = labels.map(|(key, _)| key).filter(|key| *key != "le").collect();
        [name, kind, &labels.join(", "), help].map(String::from)
    };
    all_metrics().split("# HELP ").skip(1).map(family).collect()
}

#[test]
fn every_metric_has_its_own_description() {
    let mut seen = BTreeMap::new();
    for [name, _, labels, help] in families() {
        let is_sentence = help.ends_with('.') && help.contains(' ');
        assert!(is_sentence, "{name} has no description: {help:?}");
        // A text that comes from a template repeats the name, or is shared by several metrics.
        let mut words = help.trim_end_matches('.').split(' ');
        let is_template = words.any(|word| {
            ["counter", "gauge", "histogram"].contains(&word.to_lowercase().as_str())
                || (word.contains('_') && name.contains(word))
        });
        assert!(!is_template, "{name} has a generic description: {help:?}");
        let other = seen.insert((labels, help), name.clone());
        assert_eq!(other, None, "{name} has the same description as another metric");
    }
}

/// The sections of the page: a title, a name prefix, and the labels of all its metrics. The last match applies.
const SECTIONS: [(&str, &str, &[&str]); 11] = [
    ("Node", "holdfast_", &[]),
    ("Groups", "holdfast_group_", &["group"]),
    ("Services", "holdfast_service_", &["service"]),
    ("Pools", "holdfast_pool_", &["pool"]),
    ("Backends", "holdfast_backend_", &["pool", "backend"]),
    ("TLS", "holdfast_tls_", &[]),
    ("Ports", "holdfast_port_", &["port", "device"]),
    ("Replication", "holdfast_link_", &[]),
    ("Workers", "holdfast_worker_", &["worker"]),
    ("Drops", "holdfast_worker_drop_", &["worker"]),
    ("TCP", "holdfast_worker_tcp_", &["worker"]),
];

/// Returns whether a metric counts a port's bytes or frames. These metrics share one description on the page.
fn counts_traffic(name: &str) -> bool {
    let suffixes = ["_rx_bytes_total", "_rx_frames_total", "_tx_bytes_total", "_tx_frames_total"];
    name.starts_with("holdfast_worker_") && suffixes.iter().any(|suffix| name.ends_with(suffix))
}

#[test]
fn metrics_page_is_current() {
    let mut tables = SECTIONS.map(|(title, _, labels)| {
        let labels = match labels {
            [] => String::new(),
            _ => format!("Labels: `{}`.\n\n", labels.join("`, `")),
        };
        format!("## {title}\n\n{labels}{}", page::header(&["name", "help"]))
    });
    let (traffic, others): (Vec<_>, Vec<_>) =
        families().into_iter().partition(|[name, ..]| counts_traffic(name));
    for [name, kind, labels, help] in others {
        let section = SECTIONS.iter().rposition(|it| name.starts_with(it.1)).expect(&name);
        let labels: Vec<_> = labels.split_terminator(", ").collect();
        let own_labels = labels.strip_prefix(SECTIONS[section].2);
        let mut cell =
            match own_labels.unwrap_or_else(|| panic!("{name} lacks its section's labels")) {
                [] => format!("`{name}`"),
                labels => format!("`{name}{{{}}}`", labels.join(", ")),
            };
        let implied_kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        if kind != implied_kind {
            cell += &format!(" ({kind})");
        }
        tables[section] += &page::row(&[&cell, &help]);
    }
    let traffic: Vec<_> = traffic.iter().map(|[name, ..]| format!("`{name}`")).collect();
    let text = format!(
        "{}\n## Traffic\n\nThese metrics count what each `worker` receives or queues for transmission on each port:\n{}.",
        tables.join("\n"),
        traffic.join(",\n")
    );
    page::check("docs/metrics.md", &text);
}
