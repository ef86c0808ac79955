//! Reloads a node's files, and applies them once all nodes in service have loaded the same configuration. Only the
//! [local settings](config::local) take effect immediately.

mod report;
mod retention;

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use admin::{Candidate, ReloadPreview, ReloadReport, RequestError, Unavailable};
use controlplane::{Offer, Origin, manifest::difference};
use crossbeam::channel::Sender;
use engine::content::Content;
use tracing::{info, warn};
use worker::{
    LoadedSettings,
    checks::{CommandJob, Findings, Marks},
};

use super::{
    api::Sources,
    backend_stats, check_commands, client_trust,
    detours::{self, Detours},
    events::Names,
    history::{self, HistoryFile},
    host_mode,
    logging::Logging,
    register::witness_obstacle,
};
use crate::certificates::{Certificates, SharedTrust, TlsServices};
use config::{
    Cluster, NodeConfig,
    changes::{self, Change, Effect, tls_obstacle},
    content_loader, content_manifest,
    edits::{self, Edit},
};
pub use report::{ReloadParts, text_digest};
use report::{await_heartbeats, key_changes, refusal, summary, wait};

/// Interval between checks for old files that no connection uses anymore.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// One loaded version of the configuration and the served files.
#[derive(Debug)]
pub struct LoadedConfig {
    /// The settings number, which is 0 for the configuration loaded at startup.
    pub number: u64,
    pub config: NodeConfig,
    pub content: Arc<Content>,
}

/// The operator's file, as it was last read. Its lock serializes configuration changes.
#[derive(Debug)]
pub struct Newest {
    pub file: NodeConfig,
    /// The digest of a configuration with which the node could not start, and the error. A reload clears it.
    pub failure: Option<([u8; 32], String)>,
}

/// A file that has been read and compared with the configuration in effect.
struct Proposal {
    config: NodeConfig,
    content: Arc<Content>,
    changes: Vec<Change>,
    /// One entry per change.
    edits: Vec<Edit>,
    offer: Offer,
    /// One entry per group, or none if the change is impossible.
    settings: Vec<Arc<LoadedSettings>>,
}

type Differences = (u64, Vec<String>);

/// All loaded configurations that the node uses or may switch to.
#[derive(Debug)]
pub struct ConfigStore {
    path: PathBuf,
    /// The configuration at startup, whose register and forward secrecy remain in effect.
    started: NodeConfig,
    pub certificates: Certificates,
    /// The marks of all configurations, because the connections of an earlier one may still be open.
    marks: Mutex<Marks>,
    pub detours: Detours,
    pub backend_stats: backend_stats::Registry,
    check_queue: Sender<CommandJob>,
    pub history: HistoryFile,
    /// The loaded configurations, newest last.
    loaded: RwLock<Vec<Arc<LoadedConfig>>>,
    /// The settings that were made for the workers. A worker may report their number for as long as it holds them.
    issued: Mutex<Vec<Weak<LoadedSettings>>>,
    current: AtomicU64,
    /// The numbers of the latest offers from the node's own file and from a peer.
    own_offer: AtomicU64,
    peer_offer: AtomicU64,
    newest: Mutex<Newest>,
    /// The file that was offered last, and its differences from the configuration with the given number.
    offered_file: RwLock<(NodeConfig, Option<Differences>)>,
    /// Whether a thread that frees old files is running.
    is_sweeping: AtomicBool,
    /// The logger, whose level a reload updates. The reference is weak so that the process can flush it on exit.
    log: Weak<Logging>,
}

impl ConfigStore {
    /// Creates the store with the configuration loaded at startup.
    pub fn new(
        path: PathBuf,
        config: NodeConfig,
        content: Arc<Content>,
        tls: TlsServices,
        check_queue: Sender<CommandJob>,
        log: &Arc<Logging>,
    ) -> Arc<Self> {
        let started = config.clone();
        let newest = Newest { file: config.clone(), failure: None };
        let newest = Mutex::new(newest);
        let first = Arc::new(LoadedConfig { number: 0, config, content });
        Arc::new(Self {
            path,
            offered_file: RwLock::new((started.clone(), None)),
            history: HistoryFile::new(&started.node.name),
            detours: Detours::new(
                started.node.host.as_ref().map(|host| host_mode::plan(&started, host)),
            ),
            certificates: Certificates::new(tls, SharedTrust::open(&started.node.name)),
            started,
            marks: Mutex::default(),
            backend_stats: backend_stats::Registry::default(),
            check_queue,
            loaded: RwLock::new(vec![first]),
            issued: Mutex::default(),
            current: AtomicU64::new(0),
            own_offer: AtomicU64::new(0),
            peer_offer: AtomicU64::new(0),
            newest,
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

    /// Returns the offer with this number.
    pub fn find(&self, number: u64) -> Result<Arc<LoadedConfig>, String> {
        Some(self.get(number))
            .filter(|loaded| loaded.number == number)
            .ok_or("a later reload has replaced it".into())
    }

    pub fn current(&self) -> Arc<LoadedConfig> {
        self.get(self.current.load(Ordering::Relaxed))
    }

    /// Adds the detours of the configuration in effect, and of the pending offers, which may take effect at any time.
    pub fn add_detours(&self) -> anyhow::Result<()> {
        let current = self.current().number;
        let loaded = self.loaded.read().unwrap_or_else(PoisonError::into_inner).clone();
        let offers = [&self.own_offer, &self.peer_offer].map(|offer| offer.load(Ordering::Relaxed));

        let mut possible = loaded
            .iter()
            .skip_while(|entry| entry.number != current)
            .filter(|entry| entry.number == current || offers.contains(&entry.number));
        possible.try_for_each(|entry| self.detours.add(&entry.config.cluster))
    }

    /// Makes the configuration with this number the active one, and returns its services and pools.
    pub fn activate(&self, number: u64) -> Names {
        self.current.store(number, Ordering::Relaxed);
        let cluster = &self.get(number).config.cluster;
        self.certificates.activate(&cluster.tls);
        let services = cluster.services.iter().map(|service| service.name.clone()).collect();
        Names { services, pools: cluster.pools.clone() }
    }

    pub fn lock(&self) -> MutexGuard<'_, Newest> {
        self.newest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the keys in which the file differs from the configuration in effect.
    pub fn pending_keys(&self) -> Vec<String> {
        let current = self.current();
        let (file, known) = &mut *self.offered_file.write().unwrap_or_else(PoisonError::into_inner);
        known.take_if(|(number, _)| *number != current.number);
        let keys = || {
            changes::between(&current.config, file).into_iter().map(|change| change.key).collect()
        };
        known.get_or_insert_with(|| (current.number, keys())).1.clone()
    }

    pub fn store_history(&self, node: &Sources) -> Result<(), Unavailable> {
        self.history.store(|| node.control(|control, _| control.node.history().clone()))
    }

    /// Reloads the files, and offers them to the other nodes. Returns `None` if the configuration was refused, for a
    /// reason that is added to `parts`.
    ///
    /// # Errors
    /// Fails if a poll loop does not respond.
    pub fn reload(
        self: &Arc<Self>,
        node: &Sources,
        force: bool,
        parts: &mut ReloadParts,
    ) -> Result<Option<ReloadReport>, RequestError> {
        let mut newest = self.lock();
        let trust_changes = self.certificates.read_trust(|trust| trust.changes);
        // Only the files of this reload can make it fail.
        self.certificates.take_rejected();

        let current = self.get(node.progress(0)?.0.current);
        let report = match self.reload_file(node, force, &current, &mut newest, parts) {
            Err(RequestError::Conflict(error)) => {
                parts.failed.push(error);
                None
            }
            report => Some(report?),
        };

        // The reload may have changed the configuration in effect, so it is queried again.
        let running = &self.get(node.progress(0)?.0.current).config;
        self.renew_remaining_tls(running, &newest.file, report.as_ref(), parts);
        if !parts.renewed.is_empty() {
            info!(services = parts.renewed.join(","), "TLS files renewed");
        }
        client_trust::finish_reload(&self.certificates, node, (trust_changes, force), parts)?;

        self.store_history(node)?;
        let has_changes = report.as_ref().is_some_and(|report| force || !report.changes.is_empty());
        if self.history.has_failed() && has_changes {
            parts.failed.push(format!(
                "cannot write {}, so an outdated file could undo this change after a power cut; \
                 repair the disk, and reload again",
                self.history.path().display()
            ));
        }
        Ok(report)
    }

    /// Renews the TLS files of the running services that `file` has not covered, because it is
    /// outdated, refused or pending. `report` is `None` if it was refused.
    fn renew_remaining_tls(
        &self,
        running: &NodeConfig,
        file: &NodeConfig,
        report: Option<&ReloadReport>,
        parts: &mut ReloadParts,
    ) {
        for (name, tls) in &running.cluster.tls {
            let is_in_file = file.cluster.tls.get(name) == Some(tls);
            if is_in_file && report.is_some() {
                continue;
            }

            let config = if is_in_file { file } else { running };
            let loaded = TlsServices::load_one(config, name, &mut Vec::new());
            match loaded.and_then(|service| self.certificates.renew(service)) {
                Ok(renewed) => parts.renewed.extend(renewed),
                // A pending change may have retired the files.
                Err(_) if report.is_some_and(|report| !report.outdated) => {}
                Err(error) if parts.failed.iter().any(|known| known.contains(&error)) => {}
                Err(error) => parts.failed.push(error),
            }
        }
    }

    fn reload_file(
        self: &Arc<Self>,
        node: &Sources,
        force: bool,
        current: &LoadedConfig,
        newest: &mut Newest,
        parts: &mut ReloadParts,
    ) -> Result<ReloadReport, RequestError> {
        let file = self.read(None, &mut parts.warnings)?;
        self.log.upgrade().into_iter().for_each(|log| log.change_level(&file.log, parts));
        let stamp =
            if force { history::forced_stamp(&file) } else { history::stamp(&file, &self.path) };
        let origin = Origin::Reload { file: stamp, force };
        let proposal = self.propose(file, current, node, &mut parts.warnings)?;
        if let Some(refusal) = proposal.offer.refusal {
            return Err(RequestError::Conflict(refusal));
        }
        parts.renewed = self.offer_certificates(&proposal.config, &mut parts.warnings)?;
        let (offer, keys) = (&proposal.offer, key_changes(&proposal.changes, &proposal.edits));
        let active = [current.config.manifest(), content_manifest(&current.content)];
        let files = difference(active[1].text(), offer.content.text());
        let changes = difference(active[0].text(), offer.config.text()) + &files;
        let edits = edits::diff(&proposal.edits) + &files;
        let (number, needs_switchover) = (offer.number(), offer.needs_switchover);
        (newest.file, newest.failure) = (proposal.config.clone(), None);
        self.offer(proposal, current, node, origin)?;
        let report = wait(node, (!changes.is_empty()).then_some(number), needs_switchover)?;
        self.sweep_later();
        Ok(ReloadReport { changes, edits, keys, configuration: format!("{number:016x}"), ..report })
    }

    /// Fails unless the node's file has this [digest](text_digest). A command that names another file must not succeed.
    pub fn verify_digest(&self, digest: &str) -> Result<(), RequestError> {
        if config::read_file(&self.path).is_ok_and(|text| text_digest(&text) == digest) {
            return Ok(());
        }
        Err(RequestError::Conflict(format!(
            "cannot reload this file, because the node reads only {}, which differs; copy it there first, or \
             preview it with --dry-run",
            self.path.display()
        )))
    }

    /// Reports what a reload would do, after `candidate` has replaced the node's file.
    ///
    /// # Errors
    /// Fails if the files are invalid, or if a poll loop does not respond.
    pub fn preview(
        &self,
        node: &Sources,
        candidate: Option<Candidate>,
    ) -> Result<ReloadPreview, RequestError> {
        let current = self.get(node.progress(0)?.0.current);
        let mut warnings = Vec::new();
        let file = self.read(candidate.as_ref(), &mut warnings)?;
        let is_new =
            |new: Candidate| !config::read_file(&self.path).is_ok_and(|own| own == new.text);
        let stamp = match candidate.is_some_and(is_new) {
            true => history::forced_stamp(&file),
            false => history::stamp(&file, &self.path),
        };

        let proposal = self.propose(file, &current, node, &mut warnings)?;
        let renewed = TlsServices::load(&proposal.config, &mut warnings)
            .and_then(|services| self.certificates.preview(&services))
            .map_err(RequestError::Conflict)?;
        let keys = Vec::from_iter(proposal.config.keys.ids().map(|key| key.to_string()));
        let has_new_keys =
            self.started.key_source.file.is_some() && keys != node.members()?[0].keys;

        await_heartbeats(node)?;
        let offer = proposal.offer.clone();
        let outcome =
            node.control(move |control, now_us| control.node.preview_reload(now_us, offer, stamp))?;
        Ok(ReloadPreview {
            outcome,
            keys: key_changes(&proposal.changes, &proposal.edits),
            refusal: proposal.offer.refusal,
            has_new_files: !Arc::ptr_eq(&proposal.content, &current.content),
            renewed,
            has_new_keys,
            warnings,
        })
    }

    /// Offers the operator's file if the node may have started with another configuration.
    pub fn offer_own_file(self: &Arc<Self>, node: &Sources, text: &str) {
        let mut newest = self.lock();
        let file = config::parse(text, &self.path, &mut Vec::new());
        let offered =
            file.map_err(|error| RequestError::Conflict(error.to_string())).and_then(|file| {
                // The next restart needs the text even if it cannot be offered.
                newest.file = file.succeeding(&self.get(0).config);
                self.offer_unrequested(node, newest.file.clone(), false)
            });
        if let Err(error) = offered {
            let error =
                Some(format!("cannot load this node's own file as a pending change: {error}"));
            let _stalled =
                node.control(move |control, now_us| control.node.note_reload(now_us, error));
        }
    }

    /// Offers a peer's configuration. The workers drop older settings when it takes effect, so the file must follow it.
    pub fn offer_from_peer(
        self: &Arc<Self>,
        node: &Sources,
        newest: &mut Newest,
        config: NodeConfig,
    ) -> Result<(), RequestError> {
        self.offer_unrequested(node, config, true)?;
        self.offer_unrequested(node, newest.file.clone(), false)
    }

    fn offer_unrequested(
        self: &Arc<Self>,
        node: &Sources,
        config: NodeConfig,
        is_from_peer: bool,
    ) -> Result<(), RequestError> {
        let (current, ignored) = (self.get(node.progress(0)?.0.current), &mut Vec::new());
        let origin = if is_from_peer {
            Origin::Peer
        } else {
            Origin::Start(history::stamp(&config, &self.path))
        };
        let proposal = self.propose(config, &current, node, ignored)?;
        if let Some(refusal) = proposal.offer.refusal.clone().filter(|_| is_from_peer) {
            return Err(RequestError::Conflict(refusal));
        }
        self.offer_certificates(&proposal.config, ignored)?;
        self.offer(proposal, &current, node, origin)?;
        self.sweep_later();
        Ok(())
    }

    /// Validates `candidate`, or else the node's file.
    fn read(
        &self,
        candidate: Option<&Candidate>,
        warnings: &mut Vec<String>,
    ) -> Result<NodeConfig, RequestError> {
        let path = candidate.map_or(&*self.path, |candidate| candidate.name.as_ref());
        let file = match candidate {
            Some(candidate) => {
                config::parse_replacement(&candidate.text, path, &self.path, warnings)
            }
            None => config::load(path, warnings),
        };
        let file = file.map_err(|error| RequestError::Conflict(error.to_string()))?;
        warnings.extend(file.nonfatal.iter().map(|issue| format!("{}:{issue}", path.display())));

        check_commands::verify(&file)
            .and_then(|()| detours::needs::verify(&file))
            .map_err(|error| RequestError::Conflict(format!("{error:#}")))?;
        Ok(file)
    }

    /// Loads the files that `file` names, and determines how it can take effect.
    fn propose(
        &self,
        file: NodeConfig,
        current: &LoadedConfig,
        node: &Sources,
        warnings: &mut Vec<String>,
    ) -> Result<Proposal, RequestError> {
        let config = file.succeeding(&current.config);
        let content = content_loader::load(&config.content_roots, |skipped| {
            warnings.push(skipped.to_string());
        });
        let content = content.map_err(|error| RequestError::Conflict(error.to_string()))?;
        let content = match content.digest() == current.content.digest() {
            true => Arc::clone(&current.content),
            false => Arc::new(content),
        };
        let changes = changes::between(&current.config, &config);
        let effect = changes.iter().map(|change| change.effect).max().unwrap_or(Effect::Reload);
        let edits = edits::of(&current.config, &config, &changes);
        let mut offer = Offer {
            summary: summary(&edits, !Arc::ptr_eq(&content, &current.content)),
            needs_switchover: effect > Effect::Reload,
            needs_restart: current.config.cluster.tls.is_empty() && !config.cluster.tls.is_empty(),
            ..config.offer(&content)
        };
        let settings = match effect > Effect::Switchover {
            true => Vec::new(),
            false => self.loaded_settings(&config, &content, offer.number()),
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
            offer.refusal = conflict.or(node.peer_obstacle(&current.config, &config)?);
        }
        offer.refusal = offer.refusal.or_else(|| witness_obstacle(&current.config, &config));
        Ok(Proposal { config, content, changes, edits, offer, settings })
    }

    /// Returns the initial state of a configuration's health checks.
    pub fn findings(&self, config: &NodeConfig) -> Arc<Findings> {
        let stats = self.backend_stats.table_for(&config.cluster.pools);
        let findings = Findings::continuing(&config.cluster.checks, &config.cluster.pools, stats)
            .with_marks(self.marks_for(&config.cluster))
            .with_commands(self.check_queue.clone())
            .with_sources(|backend| host_mode::check_sources(config, backend));
        Arc::new(findings)
    }

    fn marks_for(&self, cluster: &Cluster) -> Marks {
        let addresses = |cluster: &Cluster| {
            let pools = cluster.pools.iter().filter(|pool| pool.is_stateful());
            BTreeSet::from_iter(
                pools.flat_map(|pool| &pool.backends).map(|backend| backend.endpoint),
            )
        };
        let in_use = addresses(&self.current().config.cluster);

        let mut marks = self.marks.lock().unwrap_or_else(PoisonError::into_inner);
        for address in addresses(cluster) {
            let mark = marks.entry(address).or_default();
            // A backend that is added again is no longer known to be current.
            if !in_use.contains(&address) && !mark.live().is_stale() {
                *mark = Arc::default();
            }
        }
        marks.clone()
    }

    /// Returns each group's settings.
    pub fn loaded_settings(
        &self,
        config: &NodeConfig,
        content: &Arc<Content>,
        number: u64,
    ) -> Vec<Arc<LoadedSettings>> {
        let checks = self.findings(config);
        let of_group = |group| {
            let (content, checks) = (Arc::clone(content), Arc::clone(&checks));
            Arc::new(LoadedSettings { number, config: config.settings(group), content, checks })
        };
        let settings: Vec<_> = (0..config.cluster.groups).map(of_group).collect();

        let mut issued = self.issued.lock().unwrap_or_else(PoisonError::into_inner);
        issued.retain(|earlier| earlier.strong_count() > 0);
        issued.extend(settings.iter().map(Arc::downgrade));

        settings
    }

    /// Applies the local settings of `file`. All loaded configurations adopt them, because any of those may become the
    /// active one, which is the basis for comparisons and the fallback of a restart.
    fn apply_local(&self, file: &NodeConfig, node: &Sources) -> Result<(), RequestError> {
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
        Proposal { config, content, changes, offer, settings, .. }: Proposal,
        current: &LoadedConfig,
        node: &Sources,
        origin: Origin,
    ) -> Result<(), RequestError> {
        self.detours
            .add(&config.cluster)
            .map_err(|error| RequestError::Conflict(format!("{error:#}")))?;
        info!(
            files = content.len(),
            bytes = content.size(),
            changes = offer.summary,
            "configuration and files loaded"
        );
        let active = [current.config.manifest(), content_manifest(&current.content)];
        let is_active = offer.digests() == active.map(|manifest| *manifest.digest());
        let local = changes.iter().filter(|change| offer.refusal.is_none() && change.is_local());
        let local = Vec::from_iter(local.map(|change| change.key.as_str()));
        if !local.is_empty() {
            self.apply_local(&config, node)?;
            info!(keys = local.join(","), "local settings changed");
        }
        if origin != Origin::Peer {
            *self.offered_file.write().unwrap_or_else(PoisonError::into_inner) =
                (config.clone(), None);
        }
        let number = offer.number();
        let latest = if origin == Origin::Peer { &self.peer_offer } else { &self.own_offer };
        latest.store(number, Ordering::Relaxed);

        // Local values such as paths may have changed, and the next comparison must start from them.
        if is_active {
            let (number, config) = (current.number, config.clone());
            self.keep(LoadedConfig { number, config, content: Arc::clone(&content) }, number);
        }
        self.keep(LoadedConfig { number, config, content }, current.number);
        // Offer even an unchanged configuration, because that withdraws any earlier offer.
        Ok(node.offer(&settings, offer, origin)?)
    }

    /// Loads the TLS files, and returns the names of the services for which they have changed.
    fn offer_certificates(
        &self,
        config: &NodeConfig,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<String>, RequestError> {
        TlsServices::load(config, warnings)
            .and_then(|services| self.certificates.offer(services))
            .map_err(|error| {
                RequestError::Conflict(format!(
                    "{error}\nthe previous certificates and configuration remain in effect"
                ))
            })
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

        let mut active = self.active_numbers();
        active.push(current);
        let mut retained = retention::retained(&versions(&loaded), &active).into_iter();
        loaded.retain(|_| retained.next() == Some(true));
    }

    /// Returns the numbers of the configurations that are in effect, on offer or held by a worker.
    fn active_numbers(&self) -> Vec<u64> {
        let issued = self.issued.lock().unwrap_or_else(PoisonError::into_inner);
        let held = issued.iter().filter_map(Weak::upgrade).map(|settings| settings.number);
        let named = [&self.current, &self.own_offer, &self.peer_offer];

        held.chain(named.map(|number| number.load(Ordering::Relaxed))).collect()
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
        let mut used = retention::has_used_files(&versions(&loaded)).into_iter();
        loaded.retain(|_| used.next() == Some(true));
        loaded.windows(2).any(|two| !Arc::ptr_eq(&two[0].content, &two[1].content))
    }
}

fn versions(loaded: &[Arc<LoadedConfig>]) -> Vec<retention::Version<'_, Content>> {
    loaded.iter().map(|entry| (entry.number, &entry.content)).collect()
}
