//! The thread that meets the members' [needs](Need) during a configuration change. It reads files and drains the node,
//! which a poll loop cannot do.

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use admin::RequestError;
use config::{
    NodeConfig,
    changes::{self, Effect},
    content_loader,
};
use controlplane::{Need, NodeState, PrimaryConfig};
use crossbeam::channel::Receiver;
use engine::content::Content;
use replication::Incarnation;
use tracing::{debug, info};
use worker::Revision;

use super::{
    api::{RestartStage, Sources},
    process::Interrupter,
    reload::{ConfigStore, RunningNode},
};
use crate::certificates::TlsServices;

/// The interval at which a need that cannot be met yet is examined again.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts the thread, which exits when the members are dropped. It returns the configuration to restart with, if any,
/// after it has drained the node and interrupted the main thread.
pub fn start(
    node: Arc<Sources>,
    configs: Arc<ConfigStore>,
    has_need: Receiver<()>,
    main: Interrupter,
) -> std::io::Result<JoinHandle<Option<NodeConfig>>> {
    let work = move || {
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
    let Some((group, need)) = node.need()? else { return Ok(None) };
    let (members, running) = (node.members()?, &configs.current().config);
    let next = match &need {
        Need::Approval => return check_fit(node, group, &newest.settings).map(|()| None),
        Need::Conversion(target) => {
            match following(&newest.file, running, target) {
                Err(reason) => node.respond(group, Err(reason))?,
                Ok((config, content)) => {
                    let settings = configs.revisions(&config, &content.into(), target.number());
                    node.pass_settings(&settings)?;
                    check_fit(node, group, &settings)?;
                }
            }
            return Ok(None);
        }
        _ if members.iter().any(|it| it.drained || it.state == NodeState::Primary) => {
            return Ok(None);
        }
        Need::RestartUnused if members.iter().any(|it| it.state != NodeState::Spare) => {
            return Ok(None);
        }
        Need::RestartWithOffer | Need::RestartUnused => load_files(newest.file.clone()),
        Need::RestartWith(primary) => following(&newest.file, running, primary),
    };
    let unless_failed = |(next, _): (NodeConfig, Content)| match &newest.failure {
        Some((digest, error)) if digest == next.manifest().digest() => Err(error.clone()),
        _ => Ok(next),
    };
    match next.and_then(unless_failed) {
        Err(reason) => node.respond(group, Err(reason)).map(|()| None),
        Ok(next) => {
            let changes = changes::between(running, &next);
            let keys: Vec<_> = changes.iter().map(|change| change.key.as_str()).take(10).collect();
            info!(keys = keys.join(","), "restarting with the cluster's configuration");
            Ok(drain(node, &need)?.then_some(next))
        }
    }
}

fn check_fit(node: &Sources, group: usize, settings: &[Arc<Revision>]) -> Result<(), RequestError> {
    let number = settings.first().map_or(0, |it| it.number);
    node.respond(group, node.misfit(settings)?.map_or(Ok(number), |it| Err(it.to_string())))
}

/// The files may have changed since the reload. Without them, the node could not even return to its previous configuration.
fn load_files(config: NodeConfig) -> Result<(NodeConfig, Content), String> {
    let content =
        content_loader::load(&config.content_roots, |_| {}).map_err(|error| error.to_string())?;
    TlsServices::load(&config, &mut Vec::new()).map(|_| (config, content))
}

/// Returns the configuration with which this node can join `primary`, or what prevents that.
fn following(
    file: &NodeConfig,
    running: &NodeConfig,
    primary: &PrimaryConfig,
) -> Result<(NodeConfig, Content), String> {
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
            return load_files(own);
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
            _ => TlsServices::load(&config, &mut Vec::new()).map(|_| (config, content)),
        }
    };
    // The pending change may itself be a path.
    joining(true).or_else(|error| joining(false).map_err(|_| error))
}

/// Returns whether the node has given up all roles. A drained node gets no new ones, so it can then stop safely.
fn drain(node: &Sources, need: &Need) -> Result<bool, RequestError> {
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    while Instant::now() < deadline {
        match node.drain_for_restart() {
            Ok(RestartStage::Committed) => return Ok(true),
            Ok(RestartStage::Idle) => {
                info!("the restart is postponed until the node is undrained");
                return Ok(false);
            }
            Ok(RestartStage::Draining) | Err(_) => thread::sleep(RETRY_INTERVAL),
        }
        let (Ok(members), Ok(current)) = (node.members(), node.need()) else { continue };
        // If the primary has failed in the meantime, its configuration may no longer apply.
        let is_outdated =
            matches!(need, Need::RestartWith(_)) && current.is_none_or(|(_, it)| it != *need);
        if is_outdated || members.iter().any(|it| it.state == NodeState::Primary) {
            break;
        }
    }
    node.cancel_restart().map(|()| false)
}
