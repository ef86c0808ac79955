//! Writes the connection log. If the queue to this thread is full, entries are dropped and counted
//! (`connections_unlogged`), so that a poll loop never blocks on a terminal.

mod quota;

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use crossbeam::channel::{Receiver, RecvTimeoutError};
use engine::shard::{ConnectionRecord, Coverage, Protection, Rejection, ReplayCause, Stage};
use engine::tls::{TlsFailure, Version};
use tracing::{field::display, info};
use worker::events::Limit;

use super::{limits, reload::ConfigStore};
use config::Cluster;
use quota::Quota;

/// The pause before the thread waits again. A worker needs a system call to wake it.
const BATCH_INTERVAL: Duration = Duration::from_millis(5);

/// Starts the connection logging thread, which exits when all workers have been dropped.
pub fn start(
    records: Receiver<ConnectionRecord>,
    configs: Arc<ConfigStore>,
) -> std::io::Result<JoinHandle<()>> {
    let log = move || {
        let mut quota = Quota::default();
        let mut is_open = true;
        while is_open {
            is_open = write_interval(&records, &configs, &mut quota);

            let loaded = configs.current();
            for ((service, reason), count) in quota.renew() {
                let service = service_name(&loaded.config.cluster, service);
                info!(target: "connection", event = "connections_omitted", service, reason, count);
            }
        }
    };
    thread::Builder::new().name("connections".into()).spawn(log)
}

/// Writes the entries of one quota's interval. Returns false if the workers have ended.
fn write_interval(
    records: &Receiver<ConnectionRecord>,
    configs: &ConfigStore,
    quota: &mut Quota,
) -> bool {
    let end = Instant::now() + quota::INTERVAL;
    while Instant::now() < end {
        let record = match records.recv_deadline(end) {
            Ok(record) => record,
            Err(error) => return error == RecvTimeoutError::Timeout,
        };
        if record.is_requested || quota.admits(&record, reason(&record)) {
            write(&record, &configs.current().config.cluster);
        }
        if records.is_empty() {
            thread::sleep(BATCH_INTERVAL);
        }
    }
    true
}

fn reason(record: &ConnectionRecord) -> &'static str {
    match record.stage {
        Stage::Refused(Rejection::Denied) => "denied",
        Stage::Refused(_) => "limit",
        Stage::Opened | Stage::Ended => record.reason(),
    }
}

fn service_name(cluster: &Cluster, index: u16) -> &str {
    cluster.services.get(usize::from(index)).map_or("-", |service| &service.name)
}

fn backend_name(record: &ConnectionRecord, cluster: &Cluster) -> Option<String> {
    let (pool, backend) = record.backend?;
    let configured = || {
        let pool = cluster.pools.get(usize::from(pool))?;
        Some(format!("{}/{}", pool.name, pool.backends.get(usize::from(backend))?.name))
    };
    Some(record.removed_backend().map(String::from).or_else(configured).unwrap_or("-".into()))
}

/// Returns the key of the limit that has refused a client.
fn limit_key(rejection: Rejection) -> Option<&'static str> {
    let limit = match rejection {
        Rejection::Denied => return None,
        Rejection::Limit(refusal) => Limit::Admission(refusal),
        Rejection::TlsHandshakes => Limit::TlsHandshakes,
    };
    Some(limits::key_and_remedy(limit).0)
}

fn write(record: &ConnectionRecord, cluster: &Cluster) {
    let client = record.behind.unwrap_or(record.flow.remote);
    let proxy = record.behind.map(|_| display(record.flow.remote));
    let service = service_name(cluster, record.service);
    let backend = backend_name(record, cluster);
    let backend_address = record.backend_flow.map(|flow| display(flow.remote));
    let source = record.backend_flow.map(|flow| display(flow.local));
    let if_waited = |value: u32| (record.attempts > 0 || record.queue_ms > 0).then_some(value);

    match record.stage {
        Stage::Refused(rejection) => info!(
            target: "connection",
            event = "connection_refused",
            %client,
            service,
            reason = reason(record),
            key = limit_key(rejection),
        ),
        Stage::Opened => info!(
            target: "connection",
            event = "connection_opened",
            %client,
            proxy,
            service,
            backend,
            backend_address,
            source,
            attempts = record.attempts,
            queue_ms = record.queue_ms,
            connect_ms = record.connect_ms,
            waited_ms = record.waited_ms,
            tls = record.tls_version.map(Version::name),
        ),
        Stage::Ended => info!(
            target: "connection",
            event = "connection_ended",
            %client,
            proxy,
            service,
            backend,
            bytes_in = record.bytes_in,
            bytes_out = record.bytes_out,
            waited_ms = if_waited(record.waited_ms),
            lasted_ms = record.lasted_us / 1000,
            reason = reason(record),
            backend_address,
            source,
            attempts = if_waited(record.attempts),
            queue_ms = if_waited(record.queue_ms),
            connect_ms = record.connect_ms,
            client_rtt_us = record.client_path.map(|path| path.rtt_us),
            client_retransmissions = record.client_path.map(|path| path.retransmissions),
            backend_rtt_us = record.backend_path.map(|path| path.rtt_us),
            backend_retransmissions = record.backend_path.map(|path| path.retransmissions),
            replay = record.coverage.map(Coverage::name),
            replay_cause = record.replay_cause.map(ReplayCause::name),
            standby = record.protection.map(Protection::name),
            standby_cause = record.protection.and_then(Protection::cause).map(ReplayCause::name),
            tls = record.tls_version.map(Version::name),
            tls_failure = record.tls_failure.map(TlsFailure::name),
        ),
    }
}
