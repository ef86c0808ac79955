//! Reloads a node's files, and applies them once all in-sync nodes have loaded the same configuration.

use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex, PoisonError, RwLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use admin::{ReloadMismatch, ReloadReport, RequestError};
use controlplane::{Offer, OfferMismatch, ReloadView, manifest::difference};
use engine::{content::Content, settings::PoolSettings};
use tracing::{info, warn};
use worker::{Revision, checks::Findings};

use super::{logging::Logging, marks::MarkStore};
use crate::certificates::{Certificates, TlsServices};
use config::content_loader;
use config::{
    NodeConfig, content_manifest,
    reload::{non_reloadable_changes, tls_obstacle},
};

/// Time to wait for a reload's outcome. Agreement takes a few heartbeats, and fetching a diff slightly longer.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Number of recently offered configurations to retain, since the nodes may still agree on any of them.
const MAX_OFFERED: usize = 4;
/// Interval between checks for old files that no connection uses anymore.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// One loaded version of the configuration and the served files.
#[derive(Debug)]
pub struct LoadedConfig {
    /// The settings number, which is 0 for the configuration loaded at startup.
    pub number: u64,
    pub config: NodeConfig,
    content: Arc<Content>,
}

/// All loaded configurations that the node uses or may switch to.
#[derive(Debug)]
pub struct ConfigStore {
    path: PathBuf,
    /// The configuration at startup, whose register and forward secrecy remain in effect.
    started: NodeConfig,
    pub certificates: Certificates,
    pub marks: MarkStore,
    /// The loaded configurations, newest last.
    loaded: RwLock<Vec<Arc<LoadedConfig>>>,
    current: AtomicU64,
    reload_lock: Mutex<()>,
    /// Whether a thread that frees old files is running.
    is_sweeping: AtomicBool,
    /// The logger, whose level a reload updates. The reference is weak so that the process can flush it on exit.
    log: Weak<Logging>,
}

/// The operations that a reload performs on the running node.
pub trait RunningNode {
    /// Passes a loaded configuration to the workers and then to the members. `settings` has one entry per group.
    fn offer(&self, settings: &[Arc<Revision>], offer: Offer) -> Result<(), RequestError>;

    /// Returns the reload's progress, and whether all local shards use the settings with this number.
    fn progress(&self, number: u64) -> Result<(ReloadView, bool), RequestError>;
}

impl ConfigStore {
    /// Creates the store with the configuration loaded at startup.
    pub fn new(
        path: PathBuf,
        config: NodeConfig,
        content: Arc<Content>,
        tls: TlsServices,
        marks: MarkStore,
        log: &Arc<Logging>,
    ) -> Arc<Self> {
        let started = config.clone();
        let first = Arc::new(LoadedConfig { number: 0, config, content });
        Arc::new(Self {
            path,
            started,
            certificates: Certificates::new(tls),
            marks,
            loaded: RwLock::new(vec![first]),
            current: AtomicU64::new(0),
            reload_lock: Mutex::default(),
            is_sweeping: AtomicBool::new(false),
            log: Arc::downgrade(log),
        })
    }

    /// Returns the configuration with the settings number reported by a member or worker, or else the oldest one.
    pub fn get(&self, number: u64) -> Arc<LoadedConfig> {
        let loaded = self.loaded.read().unwrap_or_else(PoisonError::into_inner);
        let found = loaded.iter().find(|entry| entry.number == number).or(loaded.first());
        Arc::clone(found.expect("the active configuration is always retained"))
    }

    pub fn current(&self) -> Arc<LoadedConfig> {
        self.get(self.current.load(Ordering::Relaxed))
    }

    /// Makes the configuration with this number the active one, and returns its pools.
    pub fn activate(&self, number: u64) -> Vec<PoolSettings> {
        self.current.store(number, Ordering::Relaxed);
        let cluster = &self.get(number).config.cluster;
        self.certificates.activate(&cluster.tls);
        cluster.pools.clone()
    }

    /// Reloads and validates the files, and offers them to the other nodes. Any warnings are appended to `warnings`,
    /// even if the reload fails.
    ///
    /// # Errors
    /// Fails if the files are invalid or change a setting that needs a restart, or if a poll loop does not respond.
    pub fn reload(
        self: &Arc<Self>,
        node: &impl RunningNode,
        warnings: &mut Vec<String>,
    ) -> Result<ReloadReport, RequestError> {
        let _guard = self.reload_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let current = self.get(node.progress(0)?.0.current);
        let new = self.load(&current, warnings).map_err(RequestError::Conflict)?;
        let (config, content) = (&new.config, &new.content);
        let renewed = self.renew(config, warnings).map_err(RequestError::Conflict)?;
        let offer = Offer {
            config: config.manifest(),
            content: content_manifest(content),
            older: config.older(content),
        };
        let active = [current.config.manifest(), content_manifest(&current.content)];
        let changes = difference(active[0].text(), offer.config.text())
            + &difference(active[1].text(), offer.content.text());
        let is_unchanged = offer.digests() == active.map(|manifest| *manifest.digest());
        let number = offer.number();
        let checks = Findings::new(&config.cluster.checks, &config.cluster.pools);
        let checks = Arc::new(checks.with_marks(self.marks.marks_for(&config.cluster)));
        let group_settings = |group| Revision {
            number,
            config: config
                .cluster
                .engine(group)
                .build()
                .expect("the settings were validated on loading"),
            content: Arc::clone(content),
            checks: Arc::clone(&checks),
        };
        let settings: Vec<_> =
            (0..config.cluster.groups).map(group_settings).map(Arc::new).collect();
        self.keep(LoadedConfig { number, ..new }, current.number);
        // Offer even an unchanged configuration, because that withdraws any earlier offer.
        node.offer(&settings, offer)?;
        if is_unchanged {
            return Ok(ReloadReport { holds: is_unchanged, renewed, ..ReloadReport::default() });
        }
        let report = wait(node, number, changes)?;
        self.sweep_later();
        Ok(ReloadReport { renewed, ..report })
    }

    /// Loads the TLS files, and returns the names of the services for which they have changed.
    fn renew(
        &self,
        config: &NodeConfig,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<String>, String> {
        let renewed = TlsServices::load(config, warnings)
            .and_then(|services| self.certificates.offer(services))
            .map_err(|error| {
                format!("{error}\nthe previous certificates and configuration remain in effect")
            })?;
        if !renewed.is_empty() {
            info!(services = renewed.join(","), "TLS files renewed");
        }
        Ok(renewed)
    }

    /// Loads the files. Fails if the changes require a restart.
    fn load(
        &self,
        current: &LoadedConfig,
        warnings: &mut Vec<String>,
    ) -> Result<LoadedConfig, String> {
        let config = config::load(&self.path, warnings).map_err(|error| error.to_string())?;
        if let Some(log) = self.log.upgrade() {
            log.change_level(&config.log);
        }
        let fixed = non_reloadable_changes(&current.config, &config);
        if !fixed.is_empty() {
            return Err(format!(
                "only services, pools, their health checks and per-source limits can be reloaded; undo the other \
                 changes or restart the nodes (- running, + in the file):\n{}",
                fixed.trim_end()
            ));
        }
        if let Some(obstacle) = tls_obstacle(&self.started, &config) {
            return Err(obstacle.into());
        }
        warnings
            .extend(config.nonfatal.iter().map(|issue| format!("{}:{issue}", self.path.display())));
        for group in 0..config.cluster.groups {
            let [running, new] = [&current.config.cluster, &config.cluster]
                .map(|cluster| cluster.engine(group).build().map_err(|error| error.to_string()));
            running?.may_become(&*new?).map_err(|error| error.to_string())?;
        }
        let content = content_loader::load(&config.content_roots, |skipped| warn!("{skipped}"));
        let content = content.map_err(|error| error.to_string())?;
        info!(
            files = content.len(),
            bytes = content.size(),
            "configuration and files loaded for reload"
        );
        let content = match content.digest() == current.content.digest() {
            true => Arc::clone(&current.content),
            false => Arc::new(content),
        };
        Ok(LoadedConfig { number: 0, config, content })
    }

    fn keep(&self, new: LoadedConfig, current: u64) {
        let mut loaded = self.loaded.write().unwrap_or_else(PoisonError::into_inner);
        if new.number != current {
            loaded.retain(|entry| entry.number != new.number);
            loaded.push(Arc::new(new));
        }
        let (newest, mut used) =
            (loaded.len().saturating_sub(MAX_OFFERED), in_use(&loaded).into_iter());
        let mut index = 0;
        loaded.retain(|entry| {
            index += 1;
            used.next() == Some(true) || index > newest || entry.number == current
        });
    }

    /// Frees files that no connection uses anymore. This is too slow for a poll loop, so it runs on its own thread.
    fn sweep_later(self: &Arc<Self>) {
        if self.is_sweeping.swap(true, Ordering::Relaxed) {
            return;
        }
        let store = Arc::clone(self);
        let sweep = move || {
            while store.sweep() {
                thread::sleep(SWEEP_INTERVAL);
            }
            store.is_sweeping.store(false, Ordering::Relaxed);
        };
        if let Err(error) = thread::Builder::new().name("old-files".into()).spawn(sweep) {
            warn!(%error, "cannot start the cleanup thread; old files remain in memory until the next reload");
        }
    }

    /// Drops unused configurations. Returns whether more than one version of the files remains.
    fn sweep(&self) -> bool {
        let mut loaded = self.loaded.write().unwrap_or_else(PoisonError::into_inner);
        // Anything that uses a configuration, or may still switch to it, holds a reference to its files.
        let mut used = in_use(&loaded).into_iter();
        loaded.retain(|_| used.next() == Some(true));
        loaded.windows(2).any(|two| !Arc::ptr_eq(&two[0].content, &two[1].content))
    }
}

/// Returns, for each configuration, whether its files are referenced from outside this store.
fn in_use(loaded: &[Arc<LoadedConfig>]) -> Vec<bool> {
    let own = |entry: &LoadedConfig| {
        loaded.iter().filter(|other| Arc::ptr_eq(&other.content, &entry.content)).count()
    };
    loaded.iter().map(|entry| Arc::strong_count(&entry.content) > own(entry)).collect()
}

fn wait(
    node: &impl RunningNode,
    number: u64,
    changes: String,
) -> Result<ReloadReport, RequestError> {
    let deadline = Instant::now() + OUTCOME_TIMEOUT;
    loop {
        let (view, settled) = node.progress(number)?;
        let is_applied = view.current == number && settled;
        let complete = view.differs.iter().all(|differing| differing.complete);
        let disagree = !view.waits_for.is_empty() || !view.differs.is_empty();
        if is_applied || disagree && complete || Instant::now() > deadline {
            return Ok(ReloadReport {
                holds: is_applied,
                changes,
                waits_for: view.waits_for.iter().map(ToString::to_string).collect(),
                differs: view.differs.iter().map(refusal).collect(),
                ..ReloadReport::default()
            });
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn refusal(differing: &OfferMismatch) -> ReloadMismatch {
    let lines = differing.texts.iter().map(|(what, ours, theirs)| match theirs {
        Some(theirs) => difference(ours.text(), theirs),
        None => format!(
            "(the {what} cannot be compared line by line; compare `holdfast check --manifest`)\n"
        ),
    });
    ReloadMismatch { node: differing.node.to_string(), diff: lines.collect() }
}
