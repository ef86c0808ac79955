//! A log line for each connection that has ended, of services that ask for it. What finds no room on its
//! way here is counted (`connections_unlogged`), so that no poll loop waits for a terminal.

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
};

use crossbeam::channel::Receiver;
use engine::shard::{Coverage, EndRecord, ReplayCause};
use tracing::info;

use super::reload::Readings;
use crate::config::Cluster;

/// Starts the thread. It ends when all workers are gone.
///
/// # Errors
/// The thread cannot be spawned.
pub fn start(
    ends: Receiver<EndRecord>,
    readings: Arc<Readings>,
) -> std::io::Result<JoinHandle<()>> {
    let log = move || {
        let mut current = readings.current();
        let mut names = Names::of(&current.config.cluster);
        for ended in ends {
            if readings.current().number != current.number {
                current = readings.current();
                names = Names::of(&current.config.cluster);
            }
            write(&ended, &names);
        }
    };
    thread::Builder::new().name("connections".into()).spawn(log)
}

/// What services and servers are called.
struct Names {
    services: Vec<String>,
    servers: Vec<Vec<String>>,
}

impl Names {
    fn of(cluster: &Cluster) -> Names {
        let servers = |pool: &engine::config::PoolConfig| {
            pool.backends.iter().map(|server| format!("{}/{}", pool.name, server.name)).collect()
        };
        Names {
            services: cluster.services.iter().map(|service| service.name.clone()).collect(),
            servers: cluster.pools.iter().map(servers).collect(),
        }
    }

    fn server(&self, (pool, server): (u16, u16)) -> &str {
        let pool = self.servers.get(usize::from(pool));
        pool.and_then(|pool| pool.get(usize::from(server))).map_or("-", String::as_str)
    }
}

fn write(record: &EndRecord, names: &Names) {
    let ended = &record.ended;
    let service = names.services.get(usize::from(ended.service)).map_or("-", String::as_str);
    let client = ended.behind.unwrap_or(ended.flow.remote);
    let proxy = ended.behind.map(|_| tracing::field::display(ended.flow.remote));
    let backend = ended.server.map(|server| names.server(server));
    let waited_ms = ended.server.map(|_| ended.waited_ms);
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
        reason = ended.why.name(),
        replay = ended.coverage.map(Coverage::name),
        replay_cause = record.replay_cause.map(ReplayCause::name),
    );
}
