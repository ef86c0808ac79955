//! The thread that executes the rollout's [actions](Action). They read and write files, which a poll loop cannot do.

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use admin::RequestError;
use config::{
    NodeConfig,
    changes::{self, Effect},
    content_loader, content_manifest, edits,
};
use controlplane::{Action, History, PeerConfig, Target};
use crossbeam::channel::{Receiver, RecvTimeoutError};
use engine::content::Content;
use tracing::{debug, info};

use super::{
    api::Sources,
    process::Interrupter,
    reload::{ConfigStore, Newest},
};
use crate::certificates::TlsServices;

const STORE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The configuration with which the node is going to restart.
#[derive(Debug, Clone)]
pub struct Next {
    pub config: NodeConfig,
    /// The TLS services that the operator has retired, and whose files may therefore be missing.
    pub retired: Vec<String>,
}

struct Executor {
    node: Arc<Sources>,
    configs: Arc<ConfigStore>,
    loaded: Option<Next>,
}

/// Starts the thread, which exits when the control plane is dropped. If the node must restart, it interrupts the main
/// thread and returns what the next incarnation needs.
pub fn start(
    node: Arc<Sources>,
    configs: Arc<ConfigStore>,
    actions: Receiver<Action>,
    main: Interrupter,
) -> std::io::Result<JoinHandle<Option<(Next, History)>>> {
    let mut executor = Executor { node, configs, loaded: None };
    let work = move || {
        loop {
            let action = match actions.recv_timeout(STORE_RETRY_INTERVAL) {
                Ok(action) => action,
                Err(RecvTimeoutError::Timeout) if executor.configs.history.has_failed() => {
                    Action::Store
                }
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => return None,
            };
            if let Action::Restart(history) = action {
                main.interrupt();
                return executor.loaded.zip(Some(history));
            }
            // The rollout waits for the response, so a stalled worker must not make it get lost.
            while let Err(error) = executor.execute(&action) {
                debug!(%error, "cannot continue the configuration change yet");
                if executor.node.has_stopped() {
                    return None;
                }
            }
        }
    };
    thread::Builder::new().name("rollout".into()).spawn(work)
}

impl Executor {
    fn execute(&mut self, action: &Action) -> Result<(), RequestError> {
        let (node, configs) = (&*self.node, &self.configs);
        let (ticket, outcome) = match action {
            Action::Store => return Ok(configs.store_history(node)?),
            Action::Restart(_) => return Ok(()),
            Action::CheckFit(ticket, target) => (*ticket, self.check_fit(target)?),
            Action::Load(ticket, target) => {
                let loaded = self.load(&configs.lock(), target);
                (*ticket, loaded.map(|(next, _)| self.loaded = Some(next)))
            }
            Action::Offer(ticket, peer) => {
                let mut newest = configs.lock();
                let loaded = self.load(&newest, &Target::Peer(peer.clone()));
                let offer =
                    |(next, _): (Next, _)| configs.offer_from_peer(node, &mut newest, next.config);
                match loaded.map_err(RequestError::Conflict).and_then(offer) {
                    Err(RequestError::Conflict(reason)) => (*ticket, Err(reason)),
                    result => return result,
                }
            }
        };
        Ok(self
            .node
            .control(move |control, now_us| control.node.respond(now_us, ticket, outcome))?)
    }

    fn check_fit(&self, target: &Target) -> Result<Result<(), String>, RequestError> {
        let newest = self.configs.lock();
        let settings = match target {
            // This node will need the files too, once it has switched over.
            Target::Offer(number) => self
                .load(&newest, target)
                .and_then(|_| self.configs.find(*number))
                .map(|offer| self.configs.loaded_settings(&offer.config, &offer.content, *number)),
            Target::Peer(peer) => following(&newest.file, &self.configs.current().config, peer)
                .map(|(next, content)| {
                    self.configs.loaded_settings(&next.config, &content.into(), peer.number())
                }),
        };
        let Ok(settings) = settings else { return Ok(settings.map(drop)) };
        if matches!(target, Target::Peer(_)) {
            self.node.pass_settings(&settings)?;
        }
        Ok(self.node.misfit(&settings)?.map_or(Ok(()), |misfit| Err(misfit.to_string())))
    }

    /// The files may have changed since the reload. Without them, the node could not even return to its previous
    /// configuration.
    fn load(&self, newest: &Newest, target: &Target) -> Result<(Next, Content), String> {
        let running = &self.configs.current().config;
        let (next, content) = match target {
            Target::Offer(number) => {
                load_files(self.configs.find(*number)?.config.clone(), Vec::new())?
            }
            Target::Peer(peer) => following(&newest.file, running, peer)?,
        };
        match &newest.failure {
            Some((digest, error)) if digest == next.config.manifest().digest() => {
                Err(error.clone())
            }
            _ => Ok((next, content)),
        }
    }
}

pub fn log_restart(running: &NodeConfig, next: &NodeConfig) {
    let edits = edits::of(running, next, &changes::between(running, next));
    let keys: Vec<_> = edits.iter().map(|edit| edit.key.as_str()).take(10).collect();
    info!(
        keys = keys.join(","),
        changes = edits::summary(&edits),
        "restarting with the cluster's configuration"
    );
}

pub fn load_files(config: NodeConfig, retired: Vec<String>) -> Result<(Next, Content), String> {
    let content =
        content_loader::load(&config.content_roots, |_| {}).map_err(|error| error.to_string())?;
    TlsServices::load_except(&config, &retired, &mut Vec::new())?;
    Ok((Next { config, retired }, content))
}

/// Returns the configuration with which this node can join `peer`, or what prevents that.
fn following(
    file: &NodeConfig,
    running: &NodeConfig,
    peer: &PeerConfig,
) -> Result<(Next, Content), String> {
    // This node's own paths take precedence, but the pending change may itself be a path. If the
    // peer's paths fail too, the first error is reported.
    let attempt = |own_paths| {
        let config = file.with_cluster(&peer.source, own_paths)?;
        load_for_joining(config, file, running, peer)
    };
    attempt(true).or_else(|error| attempt(false).map_err(|_| error))
}

/// Loads what this node needs to join `peer`. `config` is `file` with the peer's `[cluster]` table.
fn load_for_joining(
    config: NodeConfig,
    file: &NodeConfig,
    running: &NodeConfig,
    peer: &PeerConfig,
) -> Result<(Next, Content), String> {
    let own = file.clone().succeeding(&config);
    for change in changes::between(&config, &own) {
        if change.effect == Effect::Stop && change.cause.is_none() {
            let key = change.key;
            let effect = change.effect.description();
            return Err(format!(
                "the file differs in {key}, which {effect}; to join instead, undo that and restart this node"
            ));
        }
    }

    // The primary may be waiting for this file, which differed only in the default of the virtual
    // MAC address.
    let is_awaited = own.manifest() != running.manifest()
        && peer.offered.is_some_and(|[config, _]| config == *own.manifest().digest());
    if is_awaited {
        return load_files(own, Vec::new());
    }

    let is_retired =
        |name: &&String| peer.is_older_than_file && !file.cluster.tls.contains_key(*name);
    let retired = config.cluster.tls.keys().filter(is_retired).cloned().collect();
    let (next, content) = load_files(config, retired)?;
    check_digests(&next.config, &content, peer)?;
    Ok((next, content))
}

/// Checks that the peer has the same configuration and content.
fn check_digests(config: &NodeConfig, content: &Content, peer: &PeerConfig) -> Result<(), String> {
    // A peer of the last release announces only the base.
    let manifest = config.manifest();
    if ![manifest.digest(), manifest.base().digest()].contains(&&peer.digests[0]) {
        return Err("the secret or the [register] table differs".into());
    }
    if *content_manifest(content).digest() != peer.digests[1] {
        let roots = config.content_roots.iter().map(|root| root.folder.display().to_string());
        let roots = Vec::from_iter(roots).join(", ");
        return Err(format!("the files in {roots} differ from the peer's"));
    }
    Ok(())
}
