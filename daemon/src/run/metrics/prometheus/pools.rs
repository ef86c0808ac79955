//! The metrics of pools and their backends.

use std::collections::BTreeMap;

use admin::{BackendStatus, BackendTraffic, PoolStatus, StandbyStatus, Status};
use engine::backend_stats::CONNECT_BOUNDS_US;

use super::{Labels, Metrics, number, seconds};

pub(super) fn add(status: &Status, metrics: &mut Metrics) {
    for pool in &status.pools {
        metrics.counters("pool", &[("pool", &pool.name)], &pool.counters);
        let is_held = status.member.held_pools.contains(&pool.name);
        let help = "Whether the pool serves no client, because this primary cannot know which backend has the current data.";
        metrics.gauge("pool_held", help, &[("pool", &pool.name)], number(is_held));

        if let Some(standby) = &pool.standby {
            standby_protection(&pool.name, standby, metrics);
        }

        for (backend, connections) in
            connections_by_name(pool).into_iter().filter(|_| status.knows_counts())
        {
            let labels = [("pool", &*pool.name), ("backend", backend)];
            let help = "Number of client connections to the backend. Absent on a node that holds no state.";
            metrics.gauge("backend_connections", help, &labels, connections as f64);
        }

        for status in pool.backends.iter().filter(|backend| !backend.removed) {
            backend(pool, status, metrics);
        }
    }
}

fn backend(pool: &PoolStatus, backend: &BackendStatus, metrics: &mut Metrics) {
    let labels = [("pool", &*pool.name), ("backend", &backend.name)];
    if let Some(health) = backend.health.as_ref().filter(|_| !backend.unused) {
        let help = "Whether the backend passes this node's health checks. Absent if it is unused.";
        metrics.gauge("backend_up", help, &labels, number(health.state == "up"));
        if let Some(duration_us) = health.duration_us {
            let help =
                "Time that this node's last health check of the backend took to pass or fail.";
            metrics.gauge("backend_check_duration_seconds", help, &labels, seconds(duration_us));
        }
    }
    if pool.standby.is_some() {
        let help = "Whether the backend has missed writes and therefore gets no clients.";
        metrics.gauge("backend_stale", help, &labels, number(backend.stale.is_some()));
    }
    let help = "Weight of the backend, which determines its share of new clients.";
    metrics.gauge("backend_weight", help, &labels, backend.weight.into());

    let totals = [
        ("opened", "Connection attempts to the backend, including failed ones.", backend.opened),
        (
            "failed",
            "Connection attempts that the backend refused or that timed out.",
            backend.failed,
        ),
        ("received_bytes", "Bytes sent from clients to the backend.", backend.bytes_to),
        ("sent_bytes", "Bytes sent from the backend to clients.", backend.bytes_from),
    ];
    for (name, help, value) in totals {
        let name = format!("backend_{name}_total");
        metrics.add("counter", &name, help, &labels, value as f64);
    }

    let help = "Whether the backend fails real clients, whatever its health checks show. Only a primary reports 1.";
    metrics.gauge("backend_failing", help, &labels, number(backend.failing.is_some()));
    if let Some(measured) = &backend.traffic {
        traffic(&labels, measured, metrics);
    }
}

fn traffic(labels: Labels<'_>, traffic: &BackendTraffic, metrics: &mut Metrics) {
    let help = "Time from a client's SYN to the backend until its SYN-ACK. Absent before the first client.";
    let family = ("backend_connect_seconds", help, labels);
    let sum_us = traffic.connect_sum_us as f64;
    metrics.histogram(family, (&CONNECT_BOUNDS_US, 1e6), &traffic.connect_us, sum_us);

    let help = "Connections to the backend that have ended, by their reason in the connection log.";
    for (reason, count) in &traffic.ends {
        let labels = [labels, &[("reason", reason)]].concat();
        metrics.add("counter", "backend_ends_total", help, &labels, *count as f64);
    }

    // Zeros would suggest that the path of a forwarding pool has no loss.
    if !traffic.has_relayed() {
        return;
    }
    let help = "Round-trip times of active relayed connections to the backend, sampled about once a second.";
    let rtt = [("_sum", seconds(traffic.rtt_sum_us)), ("_count", traffic.rtt_samples as f64)];
    for (suffix, value) in rtt {
        metrics.sample("summary", ("backend_rtt_seconds", suffix), help, labels, value);
    }
    let help = "Segments that relays have sent to the backend again.";
    let retransmissions = traffic.retransmissions as f64;
    metrics.add("counter", "backend_retransmissions_total", help, labels, retransmissions);
}

/// A removed backend may have the name of another one, but the labels of a series must be unique.
pub(super) fn connections_by_name(pool: &PoolStatus) -> BTreeMap<&str, u64> {
    let mut sums = BTreeMap::new();
    for backend in &pool.backends {
        *sums.entry(&*backend.name).or_default() += backend.connections;
    }
    sums
}

fn standby_protection(pool: &str, standby: &StandbyStatus, metrics: &mut Metrics) {
    let labels = [("pool", pool)];
    let help = "Number of client connections that have a standby backend.";
    metrics.gauge("pool_protected_connections", help, &labels, standby.protected as f64);
    let help = "Number of client connections that have only one backend, in a pool with a standby.";
    metrics.gauge("pool_unprotected_connections", help, &labels, standby.unprotected as f64);

    let help = "Client connections that lost one of their two backends or started with only one.";
    for (cause, count) in &standby.causes {
        let labels = [("pool", pool), ("cause", cause)];
        metrics.add("counter", "pool_unprotected_total", help, &labels, *count as f64);
    }
}
