//! The thread that meets the members' [needs](Need) during a configuration change. It reads files and drains the node,
//! which a poll loop cannot do.

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use admin::{AdminSource, RequestError};
use config::{
    NodeConfig,
    changes::{self, Effect},
    content_loader,
};
use controlplane::{Need, NodeState, PrimaryConfig, RoleCommand};
use crossbeam::channel::Receiver;
use replication::Incarnation;
use tracing::{debug, info};

use super::{
    api::Sources,
    process::Interrupter,
    reload::{ConfigStore, RunningNode},
};
use crate::certificates::TlsServices;

/// The interval at which a need that cannot be met yet is examined again.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts the thread, which exits when the members are dropped. It returns the configuration to restart with, if any,
/// after it has drained the node and interrupted the main thread. If `file` is set, it first offers that text.
pub fn start(
    node: Arc<Sources>,
    configs: Arc<ConfigStore>,
    has_need: Receiver<()>,
    file: Option<String>,
    main: Interrupter,
) -> std::io::Result<JoinHandle<Option<NodeConfig>>> {
    let work = move || {
        file.iter().for_each(|text| configs.offer_own_file(&*node, text));
        for () in has_need {
            match meet_need(&node, &configs) {
                Ok(None) => {}
                Ok(next) => {
                    main.interrupt();
                    return next;
                }
                Err(error) => debug!(%error, "cannot continue the configuration change yet"),
            }
            thread::sleep(RETRY_INTERVAL);
        }
        None
    };
    thread::Builder::new().name("reconfigure".into()).spawn(work)
}

fn meet_need(node: &Sources, configs: &ConfigStore) -> Result<Option<NodeConfig>, RequestError> {
    // While the lock is held, the members' offer is the store's newest.
    let newest = configs.lock();
    let next = match node.need()? {
        None => return Ok(None),
        Some(Need::Approval) => match node.misfit(&newest.settings)? {
            Some(misfit) => Err(misfit.to_string()),
            None => return node.approve(newest.number).map(|()| None),
        },
        // Another group may still be switching over to the same configuration.
        Some(Need::RestartWith(_) | Need::RestartUnused) if !is_spare(node, false)? => {
            return Ok(None);
        }
        Some(Need::RestartWithOffer | Need::RestartUnused) => check_files(newest.file.clone()),
        Some(Need::RestartWith(primary)) => {
            following(&newest.file, &configs.current().config, &primary)
        }
    };
    let unless_failed = |next: NodeConfig| match &newest.failure {
        Some((digest, error)) if digest == next.manifest().digest() => Err(error.clone()),
        _ => Ok(next),
    };
    match next.and_then(unless_failed) {
        Err(reason) => node.decline(&reason).map(|()| None),
        Ok(next) => {
            let changes = changes::between(&configs.current().config, &next);
            let keys: Vec<_> = changes.iter().map(|change| change.key.as_str()).take(10).collect();
            info!(keys = keys.join(","), "restarting with the cluster's configuration");
            Ok(drain(node)?.then_some(next))
        }
    }
}

/// The files may have changed since the reload. Without them, the node could not even return to its previous configuration.
fn check_files(config: NodeConfig) -> Result<NodeConfig, String> {
    content_loader::load(&config.content_roots, |_| {}).map_err(|error| error.to_string())?;
    TlsServices::load(&config, &mut Vec::new()).map(|_| config)
}

/// Returns the configuration with which this node can join `primary`, or what prevents that.
fn following(
    file: &NodeConfig,
    running: &NodeConfig,
    primary: &PrimaryConfig,
) -> Result<NodeConfig, String> {
    let joining = |own_paths| {
        let config = file.with_cluster(&primary.source, own_paths)?;
        let own = file.clone().succeeding(&config);
        let mut changes = changes::between(&config, &own).into_iter();
        if let Some(fixed) = changes.find(|it| it.effect == Effect::Stop && it.cause.is_none()) {
            return Err(format!(
                "the file differs in {}, which {}",
                fixed.key,
                fixed.effect.description()
            ));
        }
        // The primary may be waiting for this file, which differed only in the default of the virtual MAC address.
        let is_awaited = own.manifest() != running.manifest()
            && primary.offered.is_some_and(|[config, _]| config == *own.manifest().digest());
        if is_awaited {
            return check_files(own);
        }
        let content = content_loader::load(&config.content_roots, |_| {});
        let content = content.map_err(|error| error.to_string())?;
        let identity = config.identity(Incarnation(1), &content).map_err(|it| it.to_string())?;
        match identity.manifests_for(Some(primary.log_version)).map(|it| *it.digest()) {
            [digest, _] if digest != primary.digests[0] => {
                Err("the secret or the [register] table differs".into())
            }
            [_, digest] if digest != primary.digests[1] => {
                let roots = config.content_roots.iter().map(|it| it.folder.display().to_string());
                Err(format!(
                    "the files in {} differ from the primary's",
                    Vec::from_iter(roots).join(", ")
                ))
            }
            _ => TlsServices::load(&config, &mut Vec::new()).map(|_| config),
        }
    };
    // The pending change may itself be a path.
    joining(true).or_else(|error| joining(false).map_err(|_| error))
}

/// Returns whether the node is a spare in all groups, and whether it is also drained as given.
fn is_spare(node: &Sources, drained: bool) -> Result<bool, RequestError> {
    Ok(node.members()?.iter().all(|it| it.state == NodeState::Spare && it.drained == drained))
}

/// Returns whether the node has given up all roles. A drained node gets no new ones, so it can then stop safely.
fn drain(node: &Sources) -> Result<bool, RequestError> {
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    while Instant::now() < deadline {
        // A switchover of another group can be refused or fail, so the command is repeated.
        let _refused = node.role_command(RoleCommand::Drain);
        thread::sleep(RETRY_INTERVAL);
        if is_spare(node, true) == Ok(true) {
            return Ok(true);
        }
    }
    node.role_command(RoleCommand::Undrain)?;
    node.decline("this node could not pass its groups to another node").map(|()| false)
}
