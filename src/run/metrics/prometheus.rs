//! A node's status as Prometheus reads it (text format 0.0.4): base units, totals of what was counted since
//! the node's start. Those that all nodes keep alike count while their node serves; see `served`.

use std::{collections::BTreeMap, fmt::Write as _};

use admin::{Bucket, Counters, Distribution, GroupStatus, LatencyReport, RegisterStatus, Status};
use controlplane::{NodeState, status::PathStatus};

pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Upper ends of a histogram's buckets, in the unit of its values.
const NANOSECONDS: [u64; 19] = [
    1_000,
    2_000,
    5_000,
    10_000,
    20_000,
    50_000,
    100_000,
    200_000,
    500_000,
    1_000_000,
    2_000_000,
    5_000_000,
    10_000_000,
    20_000_000,
    50_000_000,
    100_000_000,
    200_000_000,
    500_000_000,
    1_000_000_000,
];
const SEGMENTS: [u64; 7] = [1, 2, 4, 8, 16, 32, 64];

type Labels<'a> = &'a [(&'a str, &'a str)];

/// Metrics by name, each with its kind, what it means, and its samples.
#[derive(Default)]
struct Metrics(BTreeMap<String, (&'static str, String, String)>);

impl Metrics {
    fn add(&mut self, kind: &'static str, name: &str, help: &str, labels: Labels<'_>, value: f64) {
        self.sample(kind, (name, ""), help, labels, value);
    }

    fn gauge(&mut self, name: &str, help: &str, labels: Labels<'_>, value: f64) {
        self.add("gauge", name, help, labels, value);
    }

    /// `suffix` belongs to the sample, not to the metric.
    fn sample(
        &mut self,
        kind: &'static str,
        (name, suffix): (&str, &str),
        help: &str,
        labels: Labels<'_>,
        value: f64,
    ) {
        let name = format!("holdfast_{name}");
        let new = || (kind, help.to_owned(), String::new());
        let samples = &mut self.0.entry(name.clone()).or_insert_with(new).2;
        let label = |(key, value): &(&str, &str)| format!("{key}=\"{}\"", escape(value));
        let labels: Vec<_> = labels.iter().map(label).collect();
        let braced =
            if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        // Writing to a string cannot fail.
        let _written = writeln!(samples, "{name}{suffix}{braced} {value}");
    }

    /// Each gauge as a metric of its own, also by the name that it had as a counter, and the other counters.
    fn gauges_and_counters(
        &mut self,
        (prefix, component): (&str, &str),
        labels: Labels<'_>,
        gauges: &Counters,
        counters: &Counters,
    ) {
        for (name, &value) in gauges {
            let help = format!("Gauge {name} of the {component}.");
            let name = format!("{prefix}_{name}");
            self.gauge(&name, &help, labels, value as f64);
            let help = format!("Deprecated: use holdfast_{name}.");
            self.gauge(&format!("{name}_total"), &help, labels, value as f64);
        }
        let counters = counters.iter().filter(|(name, _)| !gauges.contains_key(*name));
        self.counters((prefix, component), labels, counters);
    }

    /// Each counter as a metric of its own; refusals as one, by reason.
    fn counters<'a>(
        &mut self,
        (prefix, component): (&str, &str),
        labels: Labels<'_>,
        counters: impl IntoIterator<Item = (&'a String, &'a u64)>,
    ) {
        for (name, &value) in counters {
            if let Some(reason) = name.strip_prefix("refused_") {
                let labels = [labels, &[("reason", reason)]].concat();
                let help =
                    format!("Connections refused, by the limit of the {component} that they met.");
                self.add(
                    "counter",
                    &format!("{prefix}_refused_total"),
                    &help,
                    &labels,
                    value as f64,
                );
                continue;
            }
            let help = format!("Counter {name} of the {component}.");
            self.add("counter", &format!("{prefix}_{name}_total"), &help, labels, value as f64);
        }
    }

    fn histogram(&mut self, name: &str, distribution: &Distribution) {
        let (name, unit, bounds) = match name.strip_suffix("_ns") {
            Some(name) => (format!("{name}_seconds"), 1e9, &NANOSECONDS[..]),
            None => (name.to_owned(), 1.0, &SEGMENTS[..]),
        };
        let help = "Histogram of the poll loops; docs/operations.md says from where to where.";
        let mut add = |suffix: &str, labels: Labels<'_>, value: f64| {
            self.sample("histogram", (&name, suffix), help, labels, value);
        };
        for &bound in bounds {
            let below = distribution.buckets.iter().filter(|bucket| bucket.to <= bound);
            let count: u64 = below.map(|bucket| bucket.count).sum();
            let bound = format!("{}", bound as f64 / unit);
            add("_bucket", &[("le", &bound)], count as f64);
        }
        add("_bucket", &[("le", "+Inf")], distribution.count as f64);
        // From the buckets, like all else here, so that it never falls: a mean does.
        let doubled = |bucket: &Bucket| {
            u128::from(bucket.count) * (u128::from(bucket.from) + u128::from(bucket.to))
        };
        let sum: u128 = distribution.buckets.iter().map(doubled).sum();
        add("_sum", &[], sum as f64 / 2.0 / unit);
        add("_count", &[], distribution.count as f64);
    }
}

/// A label's value may have any text.
fn escape(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

fn number(flag: bool) -> f64 {
    if flag { 1.0 } else { 0.0 }
}

fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

/// All of it.
pub fn text(status: &Status, latency: &LatencyReport) -> String {
    let mut metrics = Metrics::default();
    node(status, &mut metrics);
    status.groups.iter().for_each(|entry| group(entry, &mut metrics));
    peers(status, &mut metrics);
    register(status, &mut metrics);
    ports(status, &mut metrics);
    services(status, &mut metrics);
    pools(status, &mut metrics);
    let link = &status.link;
    metrics.gauge(
        "gate_packets",
        "Packets that wait for a confirmation.",
        &[],
        link.gate_waiting as f64,
    );
    metrics.gauges_and_counters(("link", "replication link"), &[], &link.gauges, &link.counters);
    for worker in &status.workers {
        let index = worker.index.to_string();
        let labels = [("worker", &*index)];
        let component = ("worker", "poll loop");
        metrics.gauges_and_counters(component, &labels, &worker.gauges, &worker.counters);
    }
    latency.all.iter().for_each(|(name, distribution)| metrics.histogram(name, distribution));
    let family = |(name, (kind, help, samples)): (&String, &(&str, String, String))| {
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{samples}")
    };
    metrics.0.iter().map(family).collect()
}

fn node(status: &Status, metrics: &mut Metrics) {
    let member = &status.member;
    let labels =
        [("cluster", &*status.cluster), ("node", &member.node), ("version", &status.version)];
    metrics.gauge("info", "The node.", &labels, 1.0);
    let serves = crate::status::is_serving(status);
    metrics.gauge("serving", "Whether this node owns the service address.", &[], number(serves));
    let help = "Whether there is a backup, and all that are in sync agree on that.";
    metrics.gauge("in_sync", help, &[], number(member.pair_in_sync));
    let count = member.in_sync.len() as f64;
    metrics.gauge("in_sync_nodes", "Nodes that hold the state of all connections.", &[], count);
    metrics.gauge("epoch", "Grows by one at each change of roles.", &[], member.epoch as f64);
    for role in ["starting", "forming", "spare", "joining", "backup", "primary"] {
        let is_current = role_of(&member.state) == role;
        metrics.gauge(
            "role",
            "1 for the role that the node has.",
            &[("role", role)],
            number(is_current),
        );
    }
    let conflicts = status.vips.iter().filter(|vip| vip.conflict.is_some()).count();
    let help = "Service addresses for which another host answers.";
    metrics.gauge("address_conflicts", help, &[], conflicts as f64);
    metrics.gauge("uptime_seconds", "Since the node's start.", &[], seconds(status.uptime_us));
    let connections = &status.connections;
    metrics.gauge("connections", "Connections in any state.", &[], connections.open as f64);
    metrics.gauge("connections_limit", "Connections that may be.", &[], connections.limit as f64);
    let memory = &status.memory;
    let bytes = |blocks: u64| (blocks * memory.block_bytes) as f64;
    metrics.gauge("buffer_bytes", "Buffers in use.", &[], bytes(memory.pool_blocks_used));
    metrics.gauge("buffer_limit_bytes", "Buffers that there are.", &[], bytes(memory.pool_blocks));
    let stalls = member.counters.own_stalls as f64;
    let help = "Times that the poll loop stood still for longer than the detection timeout.";
    metrics.add("counter", "own_stalls_total", help, &[], stalls);
}

fn group(group: &GroupStatus, metrics: &mut Metrics) {
    let (member, index) = (&group.member, group.group.to_string());
    let label = ("group", &*index);
    let at_home = member.primary == member.home;
    for (name, help, value) in [
        ("serving", "Whether this node serves the group.", number(group.serving)),
        ("in_sync", "Whether the group is in sync, or has its copies.", number(group.is_healthy())),
        ("at_home", "Whether the group's home serves it.", number(at_home)),
        ("epoch", "Grows at each change of the group's roles.", member.epoch as f64),
        ("connections", "The group's connections in any state.", group.connections as f64),
    ] {
        metrics.gauge(&format!("group_{name}"), help, &[label], value);
    }
    for service in &group.services {
        let (help, labels) =
            ("The group's connections of a service.", [label, ("service", &service.name)]);
        metrics.gauge("group_service_connections", help, &labels, service.connections as f64);
    }
    for pool in &group.pools {
        for backend in &pool.backends {
            let labels = [label, ("pool", &pool.name), ("backend", &backend.name)];
            let help = "The group's clients of a server.";
            metrics.gauge("group_backend_connections", help, &labels, backend.connections as f64);
        }
    }
}

fn role_of(state: &NodeState) -> String {
    let word = serde_json::to_value(state).unwrap_or_default();
    word.as_str().unwrap_or_default().to_owned()
}

fn peers(status: &Status, metrics: &mut Metrics) {
    for peer in &status.member.peers {
        let help = "Whether the peer is in the in-sync set.";
        metrics.gauge("peer_in_sync", help, &[("peer", &peer.name)], number(peer.in_sync));
        let paths =
            [("link", Some(peer.link)), ("link 2", peer.second_link), ("LAN", Some(peer.lan))];
        for (path, path_status) in paths {
            let Some(PathStatus { heard, last_heard_us_ago, .. }) = path_status else { continue };
            let labels = [("peer", &*peer.name), ("path", path)];
            let help = "Whether the peer was heard on a path within the detection timeout.";
            metrics.gauge("path_heard", help, &labels, number(heard));
            if let Some(ago) = last_heard_us_ago {
                let help = "Since the peer was last heard on a path.";
                metrics.gauge("path_silence_seconds", help, &labels, seconds(ago));
            }
        }
    }
}

fn register(status: &Status, metrics: &mut Metrics) {
    let is_available = match &status.register {
        None => return,
        Some(RegisterStatus::Etcd(etcd)) => etcd.problem.is_none(),
        Some(RegisterStatus::Raft(voting)) => {
            let reachable = voting.others.iter().filter(|voter| voter.heard).count() + 1;
            2 * reachable > voting.others.len() + 1
        }
    };
    let help = "Whether roles can change: etcd answers, or a majority of the voters is heard.";
    metrics.gauge("register_answers", help, &[], number(is_available));
}

fn ports(status: &Status, metrics: &mut Metrics) {
    for port in &status.ports {
        let labels = [("port", &*port.name), ("device", &port.device)];
        let help = "Whether the card has a carrier: the cable is in, and the other end is up.";
        metrics.gauge("port_up", help, &labels, number(port.carrier));
        if let Some(mbit) = port.speed_mbit {
            let help = "What the card has agreed on with the other end.";
            metrics.gauge("port_speed_bits_per_second", help, &labels, f64::from(mbit) * 1e6);
        }
        for (name, help, value) in [
            ("missed", "Received frames that nobody fetched in time.", port.missed),
            ("no_buffer", "Received frames for which there was no buffer.", port.no_buffer),
            ("receive_errors", "Frames that arrived damaged.", port.receive_errors),
            ("send_errors", "Frames that the card did not send.", port.send_errors),
        ] {
            let name = format!("port_{name}_total");
            metrics.add("counter", &name, help, &labels, value as f64);
        }
    }
}

fn services(status: &Status, metrics: &mut Metrics) {
    for service in &status.services {
        let labels = [("service", &*service.name)];
        let connections = service.connections as f64;
        metrics.gauge(
            "service_connections",
            "Connections, TIME-WAIT not counted.",
            &labels,
            connections,
        );
        let half_open = service.half_open as f64;
        metrics.gauge(
            "service_half_open",
            "Connections without a whole handshake.",
            &labels,
            half_open,
        );
        let bytes = service.buffer_bytes as f64;
        metrics.gauge("service_buffer_bytes", "What their buffers take.", &labels, bytes);
        metrics.counters(("service", "service"), &labels, &service.counters);
    }
}

fn pools(status: &Status, metrics: &mut Metrics) {
    for pool in &status.pools {
        metrics.counters(("pool", "pool"), &[("pool", &pool.name)], &pool.counters);
        for backend in &pool.backends {
            let labels = [("pool", &*pool.name), ("backend", &backend.name)];
            if let Some(health) = &backend.health {
                let help = "Whether this node's checks find that the server serves.";
                metrics.gauge("backend_up", help, &labels, number(health.state == "up"));
            }
            let help = "The server's share of new clients.";
            metrics.gauge("backend_weight", help, &labels, backend.weight.into());
            let connections = backend.connections as f64;
            metrics.gauge("backend_connections", "Clients of the server.", &labels, connections);
            for (name, help, value) in [
                ("opened", "Connections opened to the server.", backend.opened),
                ("failed", "Of these, those that it did not take.", backend.failed),
                ("received_bytes", "From clients to the server.", backend.bytes_to),
                ("sent_bytes", "From the server to clients.", backend.bytes_from),
            ] {
                let name = format!("backend_{name}_total");
                metrics.add("counter", &name, help, &labels, value as f64);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use admin::WorkerStatus;
    use worker::{latency::Latency, query::LatencySummary};

    use super::*;
    use crate::{run::api::latency, status::testing};

    #[test]
    fn metrics_have_one_type_line_and_escaped_labels() {
        let bucket = |to, count| Bucket { from: to, to, count };
        let buckets = vec![bucket(900, 3), bucket(7000, 1), bucket(2_000_000_000, 1)];
        let found = Distribution { count: 5, mean: 1000, buckets, ..Distribution::default() };
        let mut latency = LatencyReport::default();
        latency.all.insert("gate_ns".into(), found);
        let mut status = testing::primary();
        let counts = |names: &[&str]| names.iter().map(|&name| (name.to_owned(), 7)).collect();
        status.workers.push(WorkerStatus {
            counters: counts(&["loops", "neighbours"]),
            gauges: counts(&["neighbours"]),
            ..WorkerStatus::default()
        });
        let text = text(&status, &latency);
        for line in [
            "# TYPE holdfast_in_sync gauge",
            "holdfast_in_sync 1",
            "holdfast_role{role=\"primary\"} 1",
            "holdfast_role{role=\"backup\"} 0",
            "holdfast_path_silence_seconds{peer=\"b\",path=\"link\"} 0.002",
            "holdfast_service_refused_total{service=\"web\",reason=\"rate\"} 2",
            "holdfast_service_strays_total{service=\"web\"} 1",
            "holdfast_pool_no_backend_total{pool=\"db\"} 3",
            "holdfast_backend_up{pool=\"db\",backend=\"pg \\\"1\\\"\"} 0",
            "holdfast_port_up{port=\"lan\",device=\"eth1\"} 1",
            "holdfast_port_speed_bits_per_second{port=\"lan\",device=\"eth1\"} 10000000000",
            "# TYPE holdfast_port_missed_total counter",
            "holdfast_port_missed_total{port=\"lan\",device=\"eth1\"} 3",
            "# TYPE holdfast_gate_seconds histogram",
            "holdfast_gate_seconds_bucket{le=\"0.000001\"} 3",
            "holdfast_gate_seconds_bucket{le=\"0.00001\"} 4",
            "holdfast_gate_seconds_bucket{le=\"+Inf\"} 5",
            "holdfast_gate_seconds_sum 2.0000097",
            "holdfast_gate_seconds_count 5",
            "holdfast_worker_loops_total{worker=\"0\"} 7",
            "# TYPE holdfast_worker_neighbours gauge",
            "holdfast_worker_neighbours{worker=\"0\"} 7",
            // The name of the last release.
            "# HELP holdfast_worker_neighbours_total Deprecated: use holdfast_worker_neighbours.",
            "# TYPE holdfast_worker_neighbours_total gauge",
            "holdfast_worker_neighbours_total{worker=\"0\"} 7",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in:\n{text}");
        }
        let mut types: Vec<_> = text.lines().filter(|line| line.starts_with("# TYPE")).collect();
        let all = types.len();
        types.dedup();
        assert_eq!(types.len(), all);
    }
    /// Prometheus takes a fall for a new start, and counts all again.
    #[test]
    fn histogram_series_never_decrease() {
        let status = testing::primary();
        for seed in 1..=4_u64 {
            // Xorshift: any value but 0, and often small ones.
            let mut state = seed;
            let mut random = || {
                state ^= state << 13;
                state ^= state >> 7;
                state ^= state << 17;
                state >> (state % 64)
            };
            let mut recorded =
                LatencySummary { worker: 0, since_us: 0, latency: Latency::default() };
            let mut before = BTreeMap::new();
            for step in 0..50 {
                recorded.latency.gate_ns.saturating_record_n(random(), random() % 1000);
                recorded.latency.batch_segments.saturating_record(random());
                let text = text(&status, &latency::report(&[recorded.clone()], &[0], 0));
                let names = ["holdfast_gate_seconds_", "holdfast_batch_segments_"];
                let lines =
                    text.lines().filter(|line| names.iter().any(|name| line.starts_with(name)));
                for (name, value) in lines.filter_map(|line| line.rsplit_once(' ')) {
                    let value: f64 = value.parse().expect("it is a number");
                    let last = before.insert(name.to_owned(), value).unwrap_or(0.0);
                    assert!(
                        value >= last,
                        "seed {seed}, step {step}: {name} fell from {last} to {value}"
                    );
                }
            }
            assert_eq!(before.len(), NANOSECONDS.len() + SEGMENTS.len() + 6);
        }
    }
}
