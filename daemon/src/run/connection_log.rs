//! Logs a line for each closed connection of the services that enable it. If the queue to this thread is full, records
//! are dropped and counted (`connections_unlogged`), so that a poll loop never blocks on a terminal.

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
};

use crossbeam::channel::Receiver;
use engine::shard::{ConnectionEnd, Coverage, Protection, ReplayCause};
use engine::tls::{TlsFailure, Version};
use tracing::info;

use super::reload::ConfigStore;
use config::Cluster;

/// Starts the connection logging thread, which exits when all workers have been dropped.
pub fn start(
    records: Receiver<ConnectionEnd>,
    configs: Arc<ConfigStore>,
) -> std::io::Result<JoinHandle<()>> {
    let log = move || {
        let mut current = configs.current();
        let mut names = Names::of(&current.config.cluster);
        for ended in records {
            if configs.current().number != current.number {
                current = configs.current();
                names = Names::of(&current.config.cluster);
            }
            write(&ended, &names);
        }
    };
    thread::Builder::new().name("connections".into()).spawn(log)
}

struct Names {
    services: Vec<String>,
    backends: Vec<Vec<String>>,
}

impl Names {
    fn of(cluster: &Cluster) -> Names {
        let backends = |pool: &engine::settings::PoolSettings| {
            pool.backends.iter().map(|backend| format!("{}/{}", pool.name, backend.name)).collect()
        };
        Names {
            services: cluster.services.iter().map(|service| service.name.clone()).collect(),
            backends: cluster.pools.iter().map(backends).collect(),
        }
    }

    fn backend(&self, (pool, backend): (u16, u16)) -> &str {
        let pool = self.backends.get(usize::from(pool));
        pool.and_then(|pool| pool.get(usize::from(backend))).map_or("-", String::as_str)
    }
}

fn write(ended: &ConnectionEnd, names: &Names) {
    let service = names.services.get(usize::from(ended.service)).map_or("-", String::as_str);
    let client = ended.behind.unwrap_or(ended.flow.remote);
    let proxy = ended.behind.map(|_| tracing::field::display(ended.flow.remote));
    let backend =
        ended.backend.map(|indices| ended.removed_backend().unwrap_or(names.backend(indices)));
    let waited_ms = ended.backend.map(|_| ended.waited_ms);
    let (bytes_in, bytes_out) = (ended.bytes_in, ended.bytes_out);
    info!(
        target: "connection",
        event = "connection_ended",
        %client,
        proxy,
        service,
        backend,
        bytes_in,
        bytes_out,
        waited_ms,
        lasted_ms = ended.lasted_us / 1000,
        reason = ended.reason(),
        replay = ended.coverage.map(Coverage::name),
        replay_cause = ended.replay_cause.map(ReplayCause::name),
        standby = ended.protection.map(Protection::name),
        standby_cause = ended.protection.and_then(Protection::cause).map(ReplayCause::name),
        tls = ended.tls_version.map(Version::name),
        tls_failure = ended.tls_failure.map(TlsFailure::name),
    );
}
