//! Renders a node's status in the Prometheus text format 0.0.4, in base units and with totals since node startup.
//! Replicated counters advance only while this node is primary; see `served`.

mod pools;

use std::{collections::BTreeMap, fmt::Write as _};

use admin::{
    Bucket, Counters, Distribution, GroupStatus, LatencyReport, RegisterStatus, Status, TlsStatus,
};
use controlplane::fitness::Test;
use controlplane::{NodeState, fields::FileState, status::PathStatus};

use super::help::describe;

pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Upper bounds of the histogram buckets, in the unit of the recorded values.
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

/// Metric families by name, each with its type, help text and rendered samples.
#[derive(Default)]
struct Metrics(BTreeMap<String, (&'static str, String, String)>);

impl Metrics {
    fn add(&mut self, kind: &'static str, name: &str, help: &str, labels: Labels<'_>, value: f64) {
        self.sample(kind, (name, ""), help, labels, value);
    }

    fn gauge(&mut self, name: &str, help: &str, labels: Labels<'_>, value: f64) {
        self.add("gauge", name, help, labels, value);
    }

    /// Appends a sample. `suffix` is added to the sample name but not to the name of the metric family.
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

    /// Adds a metric for each gauge and counter. The status repeats the gauges among the counters.
    fn gauges_and_counters(
        &mut self,
        prefix: &str,
        labels: Labels<'_>,
        gauges: &Counters,
        counters: &Counters,
    ) {
        for (name, &value) in gauges {
            self.gauge(&format!("{prefix}_{name}"), describe(prefix, name), labels, value as f64);
        }
        let counters = counters.iter().filter(|(name, _)| !gauges.contains_key(*name));
        self.counters(prefix, labels, counters);
    }

    /// Adds a metric for each counter, except that refusals share one metric with a `reason` label.
    fn counters<'a>(
        &mut self,
        prefix: &str,
        labels: Labels<'_>,
        counters: impl IntoIterator<Item = (&'a String, &'a u64)>,
    ) {
        for (name, &value) in counters {
            let (name, labels) = match name.strip_prefix("refused_") {
                Some(reason) => ("refused", [labels, &[("reason", reason)]].concat()),
                None => (name.as_str(), labels.to_vec()),
            };
            let help = describe(prefix, name);
            self.add("counter", &format!("{prefix}_{name}_total"), help, &labels, value as f64);
        }
    }

    /// Adds a histogram whose values, `bounds` and `sum` are in units of 1 / `per_unit`.
    fn histogram(
        &mut self,
        (name, help, labels): (&str, &str, Labels<'_>),
        (bounds, per_unit): (&[u64], f64),
        buckets: &[Bucket],
        sum: f64,
    ) {
        let up_to = |bound: u64| {
            let below = buckets.iter().filter(|bucket| bucket.to <= bound);
            below.map(|bucket| bucket.count).sum::<u64>() as f64
        };
        let mut add = |suffix: &str, more: Labels<'_>, value: f64| {
            self.sample("histogram", (name, suffix), help, &[labels, more].concat(), value);
        };
        for &bound in bounds.iter().filter(|bound| **bound < u64::MAX) {
            add("_bucket", &[("le", &(bound as f64 / per_unit).to_string())], up_to(bound));
        }
        add("_bucket", &[("le", "+Inf")], up_to(u64::MAX));
        add("_sum", &[], sum / per_unit);
        add("_count", &[], up_to(u64::MAX));
    }

    fn latency(&mut self, name: &str, distribution: &Distribution) {
        let help = describe("latency", name);
        let (name, scale) = match name.strip_suffix("_ns") {
            Some(name) => (format!("{name}_seconds"), (&NANOSECONDS[..], 1e9)),
            None => (name.to_owned(), (&SEGMENTS[..], 1.0)),
        };
        // Derive the sum from the buckets so that it is monotonic. A sum derived from the mean can decrease.
        let doubled = |bucket: &Bucket| {
            u128::from(bucket.count) * (u128::from(bucket.from) + u128::from(bucket.to))
        };
        let sum: u128 = distribution.buckets.iter().map(doubled).sum();
        self.histogram((&name, help, &[]), scale, &distribution.buckets, sum as f64 / 2.0);
    }
}

/// Escapes a label value, which may contain arbitrary text.
fn escape(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

fn number(flag: bool) -> f64 {
    if flag { 1.0 } else { 0.0 }
}

fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

pub fn text(status: &Status, latency: &LatencyReport) -> String {
    let mut metrics = Metrics::default();
    node(status, &mut metrics);
    status.groups.iter().for_each(|entry| group(entry, &mut metrics));
    peers(status, &mut metrics);
    register(status, &mut metrics);
    ports(status, &mut metrics);
    services(status, &mut metrics);
    pools::add(status, &mut metrics);
    status.tls.iter().for_each(|it| tls(it, status.member.holds_clients, &mut metrics));
    let link = &status.link;
    let help = "Packets held in the gate until the log is confirmed.";
    metrics.gauge("gate_packets", help, &[], link.gate_waiting as f64);
    metrics.gauges_and_counters("link", &[], &link.gauges, &link.counters);
    for worker in &status.workers {
        let index = worker.index.to_string();
        let labels = [("worker", &*index)];
        metrics.gauges_and_counters("worker", &labels, &worker.gauges, &worker.counters);
    }
    latency.all.iter().for_each(|(name, distribution)| metrics.latency(name, distribution));
    let family = |(name, (kind, help, samples)): (&String, &(&str, String, String))| {
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{samples}")
    };
    metrics.0.iter().map(family).collect()
}

fn node(status: &Status, metrics: &mut Metrics) {
    let member = &status.member;
    let labels =
        [("cluster", &*status.cluster), ("node", &member.node), ("version", &status.version)];
    let help = "Cluster name, node name and version of this node; always 1.";
    metrics.gauge("info", help, &labels, 1.0);

    let serves = status.is_serving();
    metrics.gauge("serving", "Whether this node owns the service address.", &[], number(serves));
    let help = "Whether a backup exists and all in-sync nodes agree on this.";
    metrics.gauge("in_sync", help, &[], number(member.pair_in_sync));
    let help = "Number of nodes that hold the state of all connections.";
    metrics.gauge("in_sync_nodes", help, &[], member.in_sync.len() as f64);
    let help = "Current epoch, which is incremented at each change of roles or members, and at each lease renewal.";
    metrics.gauge("epoch", help, &[], member.epoch as f64);
    for role in ["starting", "forming", "spare", "joining", "backup", "primary"] {
        let is_current = role_of(&member.state) == role;
        let help = "1 for the node's current role, 0 for the other roles.";
        metrics.gauge("role", help, &[("role", role)], number(is_current));
    }

    let conflicts = status.vips.iter().filter(|vip| vip.conflict.is_some()).count();
    let help = "Number of service addresses that another host is also using.";
    metrics.gauge("address_conflicts", help, &[], conflicts as f64);
    let help = "Time since the node started, in seconds.";
    metrics.gauge("uptime_seconds", help, &[], seconds(status.uptime_us));

    let connections = &status.connections;
    let help = "Number of connections in any TCP state.";
    metrics.gauge("connections", help, &[], connections.open as f64);
    let help = "The value of cluster.max_connections.";
    metrics.gauge("connections_limit", help, &[], connections.limit as f64);
    let help = "Connections that fit into the tables, including their headroom.";
    metrics.gauge("connections_capacity", help, &[], connections.capacity as f64);

    let memory = &status.memory;
    let bytes = |blocks: u64| (blocks * memory.block_bytes) as f64;
    let help = "Buffer memory in use, in bytes.";
    metrics.gauge("buffer_bytes", help, &[], bytes(memory.pool_blocks_used));
    let help = "Total buffer memory, in bytes.";
    metrics.gauge("buffer_limit_bytes", help, &[], bytes(memory.pool_blocks));
    for resource in admin::OverloadStatus::RESOURCES {
        let is_scarce = status.overloads.iter().any(|overload| overload.resource == resource);
        let help =
            "1 if the resource, `input` or `buffers`, has been overloaded within the last 15 s.";
        metrics.gauge("overloaded", help, &[("resource", resource)], number(is_scarce));
    }

    if let Some(fast_path) = &status.fast_path {
        let help = "Whether the kernel's fast path is on. Reported only in host mode.";
        metrics.gauge("fast_path_on", help, &[], number(fast_path.off_reason.is_none()));
        let help = "Forwarded connections that are offloaded to the kernel's fast path.";
        metrics.gauge("fast_path_connections", help, &[], fast_path.connections as f64);
    }

    let stalls = member.counters.own_stalls as f64;
    let help = "Number of times the poll loop stalled for longer than the detection timeout minus two heartbeat intervals.";
    metrics.add("counter", "own_stalls_total", help, &[], stalls);
}

fn group(group: &GroupStatus, metrics: &mut Metrics) {
    let (member, index) = (&group.member, group.group.to_string());
    let label = ("group", &*index);
    let at_home = member.primary == member.home;
    for (name, help, value) in [
        ("serving", "Whether this node is the group's active primary.", number(group.serving)),
        (
            "in_sync",
            "Whether the group is in sync, or already has all its copies on other nodes.",
            number(group.is_healthy()),
        ),
        ("at_home", "Whether the group's primary is its home node.", number(at_home)),
        (
            "epoch",
            "The group's epoch, which is incremented at each change of roles or members, and at each lease renewal.",
            member.epoch as f64,
        ),
        (
            "connections",
            "Number of the group's connections in any TCP state.",
            group.connections as f64,
        ),
    ] {
        metrics.gauge(&format!("group_{name}"), help, &[label], value);
    }
    for service in &group.services {
        let (help, labels) =
            ("Number of the group's connections, by service.", [label, ("service", &service.name)]);
        metrics.gauge("group_service_connections", help, &labels, service.connections as f64);
    }
    for pool in &group.pools {
        for (backend, connections) in pools::connections_by_name(pool) {
            let labels = [label, ("pool", &pool.name), ("backend", backend)];
            let help = "Number of the group's client connections, by backend.";
            metrics.gauge("group_backend_connections", help, &labels, connections as f64);
        }
    }
}

fn role_of(state: &NodeState) -> String {
    let word = serde_json::to_value(state).unwrap_or_default();
    word.as_str().unwrap_or_default().to_owned()
}

fn peers(status: &Status, metrics: &mut Metrics) {
    let member = &status.member;
    for peer in &member.peers {
        fitness(&peer.name, &peer.failed_tests, metrics);
    }
    fitness(&member.node, &member.failed_tests, metrics);

    if let Some(announcers) = &member.announcers {
        let help = "In routed mode, whether this node announces the VIPs to a router.";
        metrics.gauge("route_announced", help, &[], number(announcers.contains(&member.node)));
    }

    for peer in &member.peers {
        config_file(&peer.name, peer.file, peer.reload_failed, metrics);
    }
    config_file(&member.node, member.file, member.reload_error.is_some(), metrics);

    for peer in &member.peers {
        let help = "Whether the peer is in the in-sync set.";
        metrics.gauge("peer_in_sync", help, &[("peer", &peer.name)], number(peer.in_sync));

        let paths =
            [("link", Some(peer.link)), ("link 2", peer.second_link), ("LAN", Some(peer.lan))];
        for (path, path_status) in paths {
            let Some(PathStatus { heard, last_heard_us_ago, .. }) = path_status else { continue };
            let labels = [("peer", &*peer.name), ("path", path)];
            let help = "Whether a message from the peer arrived on this path within the detection timeout.";
            metrics.gauge("path_heard", help, &labels, number(heard));
            if let Some(ago) = last_heard_us_ago {
                let help = "Time since the last message from the peer on this path, in seconds.";
                metrics.gauge("path_silence_seconds", help, &labels, seconds(ago));
            }
        }
    }
}

fn fitness(node: &str, failed_tests: &[String], metrics: &mut Metrics) {
    let help = "Whether the node fails the fitness test.";
    for test in Test::ALL.map(Test::name) {
        let fails = failed_tests.iter().any(|name| name == test);
        metrics.gauge("unfit", help, &[("node", node), ("test", test)], number(fails));
    }
}

fn config_file(node: &str, file: FileState, reload_failed: bool, metrics: &mut Metrics) {
    let labels = [("node", node)];
    let help =
        "Whether the file that the node has loaded differs from the configuration in effect.";
    metrics.gauge("file_differs", help, &labels, number(file != FileState::InEffect));
    let help = "Whether the node's file is older than the configuration in effect.";
    metrics.gauge("file_outdated", help, &labels, number(file == FileState::Outdated));
    let help = "Whether the node's last reload failed.";
    metrics.gauge("reload_failed", help, &labels, number(reload_failed));
}

fn register(status: &Status, metrics: &mut Metrics) {
    let is_available = match &status.register {
        None => return,
        Some(RegisterStatus::Etcd(etcd)) => etcd.problem.is_none(),
        Some(RegisterStatus::Raft(voting)) => {
            let reachable =
                voting.others.iter().filter(|voter| voter.heard && voter.problem.is_none()).count()
                    + 1;
            2 * reachable > voting.others.len() + 1
        }
    };
    let help = "Whether role changes are possible: etcd or a majority of the voters is reachable.";
    metrics.gauge("register_answers", help, &[], number(is_available));
}

fn ports(status: &Status, metrics: &mut Metrics) {
    for port in &status.ports {
        let labels = [("port", &*port.name), ("device", &port.device)];
        let help =
            "Whether the NIC has a carrier: the cable is connected and the remote end is up.";
        metrics.gauge("port_up", help, &labels, number(port.carrier));
        if let Some(mbit) = port.speed_mbit {
            let help = "Negotiated link speed of the NIC, in bits per second.";
            metrics.gauge("port_speed_bits_per_second", help, &labels, f64::from(mbit) * 1e6);
        }
        for (name, help, value) in [
            (
                "missed",
                "Received frames dropped because they were not read from the NIC in time.",
                port.missed,
            ),
            (
                "no_buffer",
                "Received frames dropped because no buffer was available.",
                port.no_buffer,
            ),
            ("receive_errors", "Frames received with errors.", port.receive_errors),
            ("send_errors", "Frames that the NIC failed to transmit.", port.send_errors),
        ] {
            let name = format!("port_{name}_total");
            metrics.add("counter", &name, help, &labels, value as f64);
        }

        for member in &port.members {
            let labels = [("port", &*port.name), ("device", &member.device)];
            let help =
                "Whether a bond member has a carrier and, with LACP, belongs to the aggregate.";
            metrics.gauge("bond_member_up", help, &labels, number(member.up));
        }
    }

    for network in &status.networks {
        let Some(up) = network.up else { continue };
        let labels = [("network", &*network.name), ("port", &network.port)];
        let help = "Whether a further network has a carrier and a neighbor that replies. Absent while untested.";
        metrics.gauge("network_up", help, &labels, number(up));
    }
}

fn services(status: &Status, metrics: &mut Metrics) {
    for service in &status.services {
        let labels = [("service", &*service.name)];
        let help = "Number of connections to the service, excluding TIME-WAIT.";
        metrics.gauge("service_connections", help, &labels, service.connections as f64);
        let help = "Number of connections that have not completed the handshake.";
        metrics.gauge("service_half_open", help, &labels, service.half_open as f64);
        let help = "Buffer memory used by the service's connections, in bytes.";
        metrics.gauge("service_buffer_bytes", help, &labels, service.buffer_bytes as f64);
        metrics.counters("service", &labels, &service.counters);
    }
}

fn tls(tls: &TlsStatus, holds_clients: bool, metrics: &mut Metrics) {
    let help = "Whether this primary refuses all client certificates, because it may have missed a revocation.";
    metrics.gauge("tls_clients_held", help, &[], number(holds_clients));

    for (name, help, value) in [
        ("handshakes", "Completed TLS handshakes, including resumed ones.", tls.handshakes),
        ("resumed", "TLS handshakes that resumed a session from a ticket.", tls.resumed),
        ("key_updates", "KeyUpdate messages received from clients.", tls.key_updates),
    ] {
        metrics.add("counter", &format!("tls_{name}_total"), help, &[], value as f64);
    }
    let help = "Number of TLS handshakes in progress.";
    metrics.gauge("tls_handshakes_in_progress", help, &[], tls.in_progress as f64);
    for (reason, count) in &tls.failures {
        let help = "Failed TLS handshakes and sessions, by reason.";
        metrics.add("counter", "tls_failures_total", help, &[("reason", reason)], *count as f64);
    }
    for certificate in &tls.certificates {
        let labels = [("service", &*certificate.service), ("file", &certificate.file)];
        let help = "Time at which the loaded certificate expires, in seconds since the Unix epoch.";
        let name = "tls_certificate_expiry_timestamp_seconds";
        metrics.gauge(name, help, &labels, certificate.expires_unix as f64);
    }
    for admin::ClientTrustStatus { kind, name, expiry } in &tls.client_trust {
        let labels =
            [("service", &*expiry.service), ("file", &expiry.file), ("kind", kind), ("name", name)];
        let help = "Time at which a client CA (kind `ca`) or its revocation list (kind `crl`) expires, in seconds \
                    since the Unix epoch.";
        let name = "tls_client_trust_expiry_timestamp_seconds";
        metrics.gauge(name, help, &labels, expiry.expires_unix as f64);
    }
}

#[cfg(test)]
mod tests {
    use admin::WorkerStatus;
    use worker::query::LatencySummary;

    use super::*;
    use crate::{commands::status::testing, run::api::latency};

    #[test]
    fn removed_backends_only_add_to_the_connections_of_their_name() {
        let backend = |name: &str, removed| admin::BackendStatus {
            name: name.into(),
            connections: 2,
            removed,
            ..Default::default()
        };
        let mut status = testing::primary();
        status.pools[0].backends =
            vec![backend("moved", false), backend("moved", true), backend("gone", true)];

        let text = text(&status, &LatencyReport::default());
        assert!(text.contains("backend_connections{pool=\"db\",backend=\"moved\"} 4\n"), "{text}");
        assert!(text.contains("backend_connections{pool=\"db\",backend=\"gone\"} 2\n"), "{text}");
        assert_eq!(text.matches("holdfast_backend_weight{").count(), 1, "{text}");
    }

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
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is missing from:\n{text}");
        }
        assert!(!text.contains("holdfast_worker_neighbours_total"), "a gauge is not a counter");
        let mut types: Vec<_> = text.lines().filter(|line| line.starts_with("# TYPE")).collect();
        let all = types.len();
        types.dedup();
        assert_eq!(types.len(), all);
    }
    /// Prometheus interprets any decrease as a counter reset, and would count the whole value again.
    #[test]
    fn histogram_series_never_decrease() {
        let status = testing::primary();
        for seed in 1..=4_u64 {
            // Xorshift needs a nonzero state. The final shift makes small values frequent.
            let mut state = seed;
            let mut random = || {
                state ^= state << 13;
                state ^= state >> 7;
                state ^= state << 17;
                state >> (state % 64)
            };
            let mut recorded = LatencySummary::default();
            let mut before = BTreeMap::new();
            for step in 0..50 {
                recorded.latency.gate_ns.saturating_record_n(random(), random() % 1000);
                recorded.latency.batch_segments.saturating_record(random());
                let text = text(&status, &latency::report(&[recorded.clone()], &[0], 0));
                let names = ["holdfast_gate_seconds_", "holdfast_batch_segments_"];
                let lines =
                    text.lines().filter(|line| names.iter().any(|name| line.starts_with(name)));
                for (name, value) in lines.filter_map(|line| line.rsplit_once(' ')) {
                    let value: f64 = value.parse().expect("the sample value should be a number");
                    let last = before.insert(name.to_owned(), value).unwrap_or(0.0);
                    assert!(
                        value >= last,
                        "seed {seed}, step {step}: {name} decreased from {last} to {value}"
                    );
                }
            }
            assert_eq!(before.len(), NANOSECONDS.len() + SEGMENTS.len() + 6);
        }
    }
}
