//! Reloads a node's files, and applies them once all nodes in service have loaded the same configuration. Only the
//! [local settings](config::local) take effect immediately.

use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use admin::{KeyChange, ReloadMismatch, ReloadPreview, ReloadReport, RequestError};
use controlplane::{Offer, OfferMismatch, ReloadView, manifest::difference};
use engine::{content::Content, settings::PoolSettings, shard::Misfit};
use tracing::{info, warn};
use worker::{Revision, checks::Findings};

use super::{logging::Logging, marks::MarkStore, register::witness_obstacle};
use crate::certificates::{Certificates, TlsServices};
use config::{
    NodeConfig,
    changes::{self, Change, Effect, tls_obstacle},
    content_loader, content_manifest,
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

/// The operator's file, as it was last read. Its lock serializes configuration changes.
#[derive(Debug)]
pub struct Newest {
    pub file: NodeConfig,
    /// Each group's settings, if the change needs a switchover.
    pub settings: Vec<Arc<Revision>>,
    /// The digest of a configuration with which the node could not start, and the error. A reload clears it.
    pub failure: Option<([u8; 32], String)>,
}

/// A file that has been read and compared with the configuration in effect.
struct Proposal {
    config: NodeConfig,
    content: Arc<Content>,
    changes: Vec<Change>,
    offer: Offer,
    /// One entry per group, or none if the change is impossible.
    settings: Vec<Arc<Revision>>,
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
    newest: Mutex<Newest>,
    /// The keys in which the newest file differs from the configuration in effect.
    pending_keys: RwLock<Vec<String>>,
    /// Whether a thread that frees old files is running.
    is_sweeping: AtomicBool,
    /// The logger, whose level a reload updates. The reference is weak so that the process can flush it on exit.
    log: Weak<Logging>,
}

/// The operations that a reload performs on the running node.
pub trait RunningNode {
    /// Returns why the [local settings](config::local) cannot change from `old` to `new` now, if they cannot.
    fn local_obstacle(
        &self,
        old: &NodeConfig,
        new: &NodeConfig,
    ) -> Result<Option<String>, RequestError>;

    /// Applies all local settings of `config`, of which some may be unchanged.
    fn apply_local(&self, config: &NodeConfig) -> Result<(), RequestError>;

    /// Passes a loaded configuration to the workers and then to the members. `settings` has one entry per group.
    fn offer(&self, settings: &[Arc<Revision>], offer: Offer) -> Result<(), RequestError>;

    /// Returns why the connections that this node holds could not continue with `settings`, if they cannot.
    fn misfit(&self, settings: &[Arc<Revision>]) -> Result<Option<Misfit>, RequestError>;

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
        let newest = Newest { file: config.clone(), settings: Vec::new(), failure: None };
        let newest = Mutex::new(newest);
        let first = Arc::new(LoadedConfig { number: 0, config, content });
        Arc::new(Self {
            path,
            started,
            certificates: Certificates::new(tls),
            marks,
            loaded: RwLock::new(vec![first]),
            current: AtomicU64::new(0),
            newest,
            pending_keys: RwLock::default(),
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

    pub fn lock(&self) -> MutexGuard<'_, Newest> {
        self.newest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn pending_keys(&self) -> Vec<String> {
        self.pending_keys.read().unwrap_or_else(PoisonError::into_inner).clone()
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
        let mut newest = self.lock();
        let current = self.get(node.progress(0)?.0.current);
        let file = self.read(warnings)?;
        if let Some(log) = self.log.upgrade() {
            log.change_level(&file.log);
        }
        let proposal = self.propose(file, &current, node, warnings)?;
        if let Some(refusal) = proposal.offer.refusal {
            return Err(RequestError::Conflict(refusal));
        }
        let renewed = self.renew(&proposal.config, warnings).map_err(RequestError::Conflict)?;
        let (offer, keys) = (&proposal.offer, key_changes(&proposal.changes));
        let active = [current.config.manifest(), content_manifest(&current.content)];
        let changes = difference(active[0].text(), offer.config.text())
            + &difference(active[1].text(), offer.content.text());
        let (number, needs_switchover) = (offer.number(), offer.needs_switchover);
        newest.failure = None;
        self.offer(proposal, &current, node, &mut newest)?;
        if changes.is_empty() {
            return Ok(ReloadReport { holds: true, renewed, keys, ..ReloadReport::default() });
        }
        let report = wait(node, number, needs_switchover)?;
        self.sweep_later();
        Ok(ReloadReport { renewed, changes, keys, ..report })
    }

    /// Reports what a reload would do.
    ///
    /// # Errors
    /// Fails if the files are invalid, or if a poll loop does not respond.
    pub fn preview(
        &self,
        node: &impl RunningNode,
        warnings: &mut Vec<String>,
    ) -> Result<ReloadPreview, RequestError> {
        let current = self.get(node.progress(0)?.0.current);
        let proposal = self.propose(self.read(warnings)?, &current, node, warnings)?;
        TlsServices::load(&proposal.config, warnings).map_err(RequestError::Conflict)?;
        Ok(ReloadPreview {
            keys: key_changes(&proposal.changes),
            refusal: proposal.offer.refusal,
            has_new_files: !Arc::ptr_eq(&proposal.content, &current.content),
            warnings: Vec::new(),
        })
    }

    /// Offers the operator's file after the node has restarted itself, possibly with another configuration.
    pub fn offer_own_file(self: &Arc<Self>, node: &impl RunningNode, text: &str) {
        let (mut newest, current, ignored) = (self.lock(), self.get(0), &mut Vec::new());
        let mut offer = || {
            let file = config::parse(text, &self.path, ignored);
            let file = file.map_err(|error| RequestError::Conflict(error.to_string()))?;
            // The next restart needs the text even if it cannot be offered.
            newest.file = file.clone().succeeding(&current.config);
            let mut proposal = self.propose(file, &current, node, ignored)?;
            self.renew(&proposal.config, ignored).map_err(RequestError::Conflict)?;
            proposal.offer.waits_for_all = true;
            self.offer(proposal, &current, node, &mut newest)
        };
        if let Err(error) = offer() {
            warn!("cannot load this node's own file as a pending change: {error}");
        }
        self.sweep_later();
    }

    fn read(&self, warnings: &mut Vec<String>) -> Result<NodeConfig, RequestError> {
        let file = config::load(&self.path, warnings);
        file.map_err(|error| RequestError::Conflict(error.to_string()))
    }

    /// Loads the files that `file` names, and determines how it can take effect.
    fn propose(
        &self,
        file: NodeConfig,
        current: &LoadedConfig,
        node: &impl RunningNode,
        warnings: &mut Vec<String>,
    ) -> Result<Proposal, RequestError> {
        let config = file.succeeding(&current.config);
        warnings
            .extend(config.nonfatal.iter().map(|issue| format!("{}:{issue}", self.path.display())));
        let content = content_loader::load(&config.content_roots, |skipped| warn!("{skipped}"));
        let content = content.map_err(|error| RequestError::Conflict(error.to_string()))?;
        let content = match content.digest() == current.content.digest() {
            true => Arc::clone(&current.content),
            false => Arc::new(content),
        };
        let changes = changes::between(&current.config, &config);
        let effect = changes.iter().map(|change| change.effect).max().unwrap_or(Effect::Reload);
        let mut offer =
            Offer { needs_switchover: effect > Effect::Reload, ..config.offer(&content) };
        let settings = match effect > Effect::Switchover {
            true => Vec::new(),
            false => self.revisions(&config, &content, offer.number()),
        };
        offer.refusal = match effect {
            Effect::Reload => tls_obstacle(&self.started, &config).map(Into::into),
            Effect::Switchover => node.misfit(&settings)?.map(|misfit| {
                format!("the connections do not fit the new configuration: {misfit}")
            }),
            Effect::Restart | Effect::Stop => Some(refusal(&changes)),
        };
        if offer.refusal.is_none() && changes.iter().any(Change::is_local) {
            let conflict = current.config.local_conflict(&config, &self.path);
            offer.refusal = conflict.or(node.local_obstacle(&current.config, &config)?);
        }
        offer.refusal = offer.refusal.or_else(|| witness_obstacle(&current.config, &config));
        Ok(Proposal { config, content, changes, offer, settings })
    }

    /// Returns each group's settings.
    pub fn revisions(
        &self,
        config: &NodeConfig,
        content: &Arc<Content>,
        number: u64,
    ) -> Vec<Arc<Revision>> {
        let checks = Findings::new(&config.cluster.checks, &config.cluster.pools);
        let checks = Arc::new(checks.with_marks(self.marks.marks_for(&config.cluster)));
        let revision = |group| {
            let (content, checks) = (Arc::clone(content), Arc::clone(&checks));
            Arc::new(Revision { number, config: config.settings(group), content, checks })
        };
        (0..config.cluster.groups).map(revision).collect()
    }

    /// Applies the local settings of `file`. All loaded configurations adopt them, because any of those may become the
    /// active one, which is the basis for comparisons and the fallback of a restart.
    fn apply_local(&self, file: &NodeConfig, node: &impl RunningNode) -> Result<(), RequestError> {
        node.apply_local(file)?;
        for entry in self.loaded.write().unwrap_or_else(PoisonError::into_inner).iter_mut() {
            let config = entry.config.with_local_settings(file, &self.path);
            let (number, content) = (entry.number, Arc::clone(&entry.content));
            *entry = Arc::new(LoadedConfig { number, config, content });
        }
        Ok(())
    }

    fn offer(
        &self,
        Proposal { config, content, changes, offer, settings }: Proposal,
        current: &LoadedConfig,
        node: &impl RunningNode,
        newest: &mut Newest,
    ) -> Result<(), RequestError> {
        info!(files = content.len(), bytes = content.size(), "configuration and files loaded");
        let active = [current.config.manifest(), content_manifest(&current.content)];
        let is_active = offer.digests() == active.map(|manifest| *manifest.digest());
        let keys = |are_applied| {
            let changes = changes
                .iter()
                .filter(|it| (offer.refusal.is_none() && it.is_local()) == are_applied);
            Vec::from_iter(changes.map(|change| change.key.clone()))
        };
        let (applied, pending) = (keys(true), keys(false));
        if !applied.is_empty() {
            self.apply_local(&config, node)?;
            info!(keys = applied.join(","), "local settings changed");
        }
        *self.pending_keys.write().unwrap_or_else(PoisonError::into_inner) = pending;
        newest.file = config.clone();
        newest.settings = if offer.needs_switchover { settings.clone() } else { Vec::new() };
        let number = offer.number();
        // Local values such as paths may have changed, and the next comparison must start from them.
        if is_active {
            let (number, config) = (current.number, config.clone());
            self.keep(LoadedConfig { number, config, content: Arc::clone(&content) }, number);
        }
        self.keep(LoadedConfig { number, config, content }, current.number);
        // Offer even an unchanged configuration, because that withdraws any earlier offer.
        node.offer(&settings, offer)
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

    fn keep(&self, new: LoadedConfig, current: u64) {
        let mut loaded = self.loaded.write().unwrap_or_else(PoisonError::into_inner);
        match loaded.iter_mut().find(|entry| entry.number == current && new.number == current) {
            Some(active) => *active = Arc::new(new),
            None => {
                loaded.retain(|entry| entry.number != new.number);
                loaded.push(Arc::new(new));
            }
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

fn key_changes(changes: &[Change]) -> Vec<KeyChange> {
    let convert = |change: &Change| KeyChange {
        key: change.key.clone(),
        effect: change.effect.name().into(),
        description: change.to_string(),
    };
    changes.iter().map(convert).collect()
}

/// Explains the changes that a reload cannot make.
fn refusal(changes: &[Change]) -> String {
    let impossible = changes.iter().filter(|change| change.effect > Effect::Switchover);
    let lines: String = impossible.map(|change| format!("\n  {}: {change}", change.key)).collect();
    format!("cannot change these keys by a reload; undo them or restart:{lines}")
}

/// Waits until the offer is in effect, or until it is clear what it is waiting for. A switchover is not awaited,
/// because this node is going to restart.
fn wait(
    node: &impl RunningNode,
    number: u64,
    needs_switchover: bool,
) -> Result<ReloadReport, RequestError> {
    let deadline = Instant::now() + OUTCOME_TIMEOUT;
    loop {
        let (view, settled) = node.progress(number)?;
        let is_applied = view.current == number && settled;
        let complete = view.differs.iter().all(|differing| differing.complete);
        let disagree = !view.waits_for.is_empty() || !view.differs.is_empty();
        if is_applied || (disagree || needs_switchover) && complete || Instant::now() > deadline {
            return Ok(ReloadReport {
                holds: is_applied,
                waits_for: view.waits_for.iter().map(ToString::to_string).collect(),
                differs: view.differs.iter().map(mismatch).collect(),
                ..ReloadReport::default()
            });
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn mismatch(differing: &OfferMismatch) -> ReloadMismatch {
    let lines = differing.texts.iter().map(|(what, ours, theirs)| match theirs {
        Some(theirs) => difference(ours.text(), theirs),
        None => format!(
            "(the {what} cannot be compared line by line; compare `holdfast check --manifest`)\n"
        ),
    });
    ReloadMismatch { node: differing.node.to_string(), diff: lines.collect() }
}
