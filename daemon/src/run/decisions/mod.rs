//! Writes the [record of decisions](controlplane::decisions) to disk, so that it survives a restart of all nodes.

mod file;
mod stale_backends;

use std::{
    collections::BTreeMap,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use config::NodeConfig;
use controlplane::decisions::Write;
use crossbeam::channel::{Receiver, RecvTimeoutError};
use engine::settings::PoolSettings;
use tracing::{error, info};

use super::api::Sources;
pub use file::DecisionsFile;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Reads the node's file.
///
/// # Errors
/// Fails if the file is damaged, or if the node has a stateful pool and cannot write it.
pub fn open(config: &NodeConfig) -> anyhow::Result<DecisionsFile> {
    let file = DecisionsFile::open(&config.node.name, config.cluster.groups.into())?;
    if config.cluster.pools.iter().any(PoolSettings::is_stateful) {
        file.write()?;
    }
    Ok(file)
}

/// Starts the thread that executes the control plane's `writes`. It ends when the control plane is dropped.
pub fn start(
    mut file: DecisionsFile,
    writes: Receiver<Write>,
    sources: Arc<Sources>,
) -> std::io::Result<JoinHandle<()>> {
    let run = move || {
        // The latest write of each group, for as long as the disk fails.
        let mut pending = BTreeMap::new();
        loop {
            let has_failed = !pending.is_empty();
            let first = match writes.recv_timeout(if has_failed {
                RETRY_INTERVAL
            } else {
                Duration::MAX
            }) {
                Err(RecvTimeoutError::Disconnected) => return,
                received => received.ok(),
            };
            for write in first.into_iter().chain(writes.try_iter()) {
                file.groups[write.group].clone_from(&write.stored);
                pending.insert(write.group, write);
            }

            match file.write() {
                Err(_) if has_failed => continue,
                Err(error) => {
                    error!("{error:#}");
                    continue;
                }
                Ok(()) if has_failed => info!("the decisions about backends were stored again"),
                Ok(()) => {}
            }

            let done = pending.clone();
            let reported = sources.control(move |control, now_us| {
                done.values().for_each(|write| control.node.note_written(now_us, write));
            });
            if reported.is_ok() {
                pending.clear();
            }
        }
    };
    thread::Builder::new().name("decisions".into()).spawn(run)
}
