//! Keeps the marks of stale backends on disk, so that they survive a restart of all nodes.
//!
//! One thread writes the file whenever a mark changes. Another reports the stored marks that the cluster lacks to the
//! primary, which may have been down when they were set.

mod file;

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread::{self, JoinHandle},
    time::Duration,
};

use config::{Cluster, NodeConfig};
use crossbeam::channel::{RecvTimeoutError, Sender, bounded};
use engine::{
    addr::Endpoint,
    shard::{ReplayCause, Staleness},
};
use tracing::{error, info};
use worker::checks::Marks;

use super::{api::Sources, reload::ConfigStore};
pub use file::Record;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The interval while there is no stateful pool, after a failed write, and after a delivered report.
const SLOW_INTERVAL: Duration = Duration::from_millis(250);

/// The backend addresses of each stateful pool.
type Pools = [Vec<Endpoint>];

#[derive(Debug)]
pub struct MarkStore {
    path: PathBuf,
    marks: Mutex<Marks>,
    /// The contents of the file.
    written: Mutex<Vec<Record>>,
}

fn stateful_pools(cluster: &Cluster) -> Vec<Vec<Endpoint>> {
    let pools = cluster.pools.iter().filter(|pool| pool.is_stateful());
    pools.map(|pool| pool.backends.iter().map(|backend| backend.endpoint).collect()).collect()
}

impl MarkStore {
    /// Reads the node's file.
    ///
    /// # Errors
    /// Fails if the file is damaged, or if the node has a stateful pool and cannot read or write the file.
    pub fn open(config: &NodeConfig) -> anyhow::Result<MarkStore> {
        MarkStore::at(file::path(&config.node.name), &stateful_pools(&config.cluster))
    }

    fn at(path: PathBuf, pools: &Pools) -> anyhow::Result<MarkStore> {
        // A node without stateful pools does not need access to the directory.
        let records =
            if pools.is_empty() && !path.exists() { Vec::new() } else { file::read(&path)? };
        let mut marks = Marks::new();
        for record in &records {
            marks.entry(record.address).or_default().recall(record.staleness());
        }
        let find = |address: &Endpoint| records.iter().find(|record| record.address == *address);
        for pool in pools {
            let has_data =
                pool.iter().filter_map(find).any(|it| it.staleness() >= Staleness::WRITTEN);
            for address in pool {
                let mark = marks.entry(*address).or_default();
                // As in a reload, a backend that joins another one has missed that backend's client data.
                if has_data && find(address).is_none() {
                    mark.recall(Staleness::default().marked(ReplayCause::MissedWrite));
                }
            }
        }
        // A node with stateful pools rewrites the file even if it is unchanged, to detect a read-only directory now.
        let written = Mutex::new(if pools.is_empty() { records } else { Vec::new() });
        let store = MarkStore { path, marks: Mutex::new(marks), written };
        store.save(pools)?;
        Ok(store)
    }

    fn marks(&self) -> MutexGuard<'_, Marks> {
        self.marks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the marks for a configuration. They include earlier pools, whose connections may still be open.
    pub fn marks_for(&self, cluster: &Cluster) -> Marks {
        let mut marks = self.marks();
        for address in stateful_pools(cluster).concat() {
            marks.entry(address).or_default();
        }
        marks.clone()
    }

    /// Accepts a mark that a peer has stored.
    pub fn recall(&self, record: Record) {
        self.marks()
            .get(&record.address)
            .into_iter()
            .for_each(|mark| mark.recall(record.staleness()));
    }

    /// Writes the file if its contents have changed.
    fn save(&self, pools: &Pools) -> anyhow::Result<()> {
        let configured: BTreeSet<_> = pools.iter().flatten().collect();
        let mut records = Vec::new();
        for (address, mark) in self.marks().iter() {
            let staleness = mark.settle();
            if staleness.is_stale() || configured.contains(address) {
                records.push(Record::new(*address, staleness));
            } else {
                // A removed backend is no longer known to be current.
                mark.reset();
            }
        }
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        if *written != records {
            file::write(&self.path, &records)?;
            *written = records;
        }
        Ok(())
    }

    /// Returns the stored marks that the node's shards lack.
    fn unknown_marks(&self, pools: &Pools) -> Vec<Record> {
        let marks = self.marks();
        let unknown =
            |address: &Endpoint| Some(Record::new(*address, marks.get(address)?.unknown_mark()?));
        pools.iter().flatten().filter_map(unknown).collect()
    }
}

pub struct MarkThreads {
    stop: Sender<()>,
    writer: JoinHandle<()>,
}

impl MarkThreads {
    pub fn start(
        configs: &Arc<ConfigStore>,
        sources: Arc<Sources>,
    ) -> std::io::Result<MarkThreads> {
        let (stop, stopped) = bounded::<()>(0);
        // `work` returns whether its next call can wait longer. It runs once more after the stop.
        let spawn = |name: &str, mut work: Box<Work>| {
            let (configs, stopped) = (Arc::clone(configs), stopped.clone());
            thread::Builder::new().name(name.into()).spawn(move || {
                let (mut is_running, mut interval) = (true, POLL_INTERVAL);
                while is_running {
                    is_running = stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout);
                    let pools = stateful_pools(&configs.current().config.cluster);
                    let can_wait = work(&configs.marks, &pools) || pools.is_empty();
                    interval = if can_wait { SLOW_INTERVAL } else { POLL_INTERVAL };
                }
            })
        };
        let mut has_failed = false;
        let write = move |store: &MarkStore, pools: &Pools| {
            let result = store.save(pools);
            match (&result, has_failed) {
                (Err(error), false) => error!("{error:#}"),
                (Ok(()), true) => info!("the marks of stale backends were stored again"),
                _ => {}
            }
            has_failed = result.is_err();
            has_failed
        };
        let report = move |store: &MarkStore, pools: &Pools| {
            store.unknown_marks(pools).into_iter().filter(|it| sources.report_mark(*it)).count() > 0
        };
        spawn("mark-reports", Box::new(report))?;
        Ok(MarkThreads { writer: spawn("marks", Box::new(write))?, stop })
    }

    /// Stores the last changes. The workers must have stopped.
    pub fn stop(self) {
        drop(self.stop);
        let _panicked = self.writer.join();
    }
}

type Work = dyn FnMut(&MarkStore, &Pools) -> bool + Send;

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use engine::addr::Addr;

    use super::*;

    fn address(port: u16) -> Endpoint {
        Endpoint::new(Addr::from_ipv4_octets([192, 0, 2, 1]), port)
    }

    /// Runs a node whose pool has these ports, and returns the ports that were stale at its start.
    fn run(path: &Path, ports: [u16; 2], changes: &[(u16, Staleness)]) -> Vec<u16> {
        let pools = [ports.map(address).to_vec()];
        let store = MarkStore::at(path.into(), &pools).unwrap();
        let stale = store.unknown_marks(&pools).iter().map(|it| it.address.port).collect();
        for (port, staleness) in changes {
            store.marks()[&address(*port)].raise(*staleness);
        }
        store.save(&pools).unwrap();
        stale
    }

    #[test]
    fn mark_follows_its_address_across_restarts_until_it_is_cleared() {
        let directory = tempfile::tempdir().unwrap();
        let (path, stale) = (&directory.path().join("a/marks"), Staleness::SEEN.refused());
        assert!(run(path, [1, 2], &[(1, stale), (2, Staleness::WRITTEN)]).is_empty());
        assert_eq!(run(path, [2, 1], &[]), [1]);
        assert_eq!(run(path, [2, 3], &[]), [3], "a replacement lacks the data");
        assert_eq!(run(path, [1, 2], &[(1, stale.cleared())]), [1]);
        assert!(run(path, [1, 2], &[]).is_empty());
        assert_eq!(run(path, [2, 3], &[]), [3]);
        assert_eq!(run(path, [1, 2], &[]), [1], "a backend misses data while it is removed");
        assert!(run(path, [4, 5], &[]).is_empty(), "a new pool is current");
    }

    #[test]
    fn damaged_file_or_unusable_directory_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let (path, pools) = (directory.path().join("marks"), [vec![address(1), address(2)]]);
        run(&path, [1, 2], &[(1, Staleness::SEEN.refused())]);
        let text = fs::read_to_string(&path).unwrap();
        for damaged in ["", &text[..text.len() / 2], &text.replacen("511", "512", 1)] {
            fs::write(&path, damaged).unwrap();
            let error = MarkStore::at(path.clone(), &pools).unwrap_err().to_string();
            assert!(error.contains(path.to_str().unwrap()) && error.contains("copy"), "{error}");
        }
        assert!(MarkStore::at(path.join("below"), &pools).is_err());
        assert!(MarkStore::at(path.join("below"), &[]).is_ok());
    }
}
