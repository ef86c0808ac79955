//! Backend commands. Each group's primary logs them, so a node forwards them for the groups in which it is not the
//! primary. The commands are idempotent.

use std::{
    sync::{Arc, PoisonError},
    thread,
    time::{Duration, Instant},
};

use admin::{BackendCommand, RequestError, Unavailable, UnreachedGroup};
use controlplane::{NodeState, Severity};
use crossbeam::channel::Receiver;
use engine::settings::PoolSettings;
use engine::shard::{BackendChange, BackendUpdate, Staleness};
use runner::PeerCommand;
use tracing::{info, warn};
use worker::{
    Query,
    query::{RemovedCommand, Summary},
};

use super::{QUERY_TIMEOUT, Sources, removed, send_query};
use config::Cluster;

const MAX_WEIGHT: u16 = 256;
/// How long to retry a group that has no primary. Longer than a failover, but shorter than the client's timeout.
pub(super) const RETRY_FOR: Duration = Duration::from_secs(4);
pub(super) const RETRY_EVERY: Duration = Duration::from_millis(50);

impl Sources {
    /// Applies a command to all groups. Returns it with the effective weight and the groups that it did not reach.
    pub(super) fn command_all_groups(
        &self,
        command: BackendCommand,
    ) -> Result<BackendCommand, RequestError> {
        let _one_at_a_time = self.command_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let command = self.validate(command)?;

        let unreached = self.deliver_with_retries(&command)?;
        if unreached.len() == self.groups() {
            return Err(RequestError::Conflict(self.explain_missing_primary()?));
        }

        self.log_command(&command, "");

        let members = self.members()?;
        let with_primary = |group: usize| UnreachedGroup {
            group: group as u8,
            primary: members[group].primary.clone(),
        };
        let elsewhere = unreached.into_iter().map(with_primary).collect();
        Ok(BackendCommand { elsewhere, ..command })
    }

    fn log_command(&self, command: &BackendCommand, origin: &str) {
        let BackendCommand { pool, backend, weight, reset, clear_stale, .. } = command;
        let effect = match weight.unwrap_or_default() {
            0 if *reset => "disabled".into(),
            0 => "drained".into(),
            weight if *clear_stale => format!("enabled with weight {weight}"),
            weight => format!("given weight {weight}"),
        };
        let text = format!("{pool}/{backend} was {effect} by a command{origin}");
        info!(event = "backend_command", pool, backend, weight, reset, clear_stale, "{text}");
        self.events.push(None, Severity::Info, "backend_command", text);
    }

    /// Logs the backends that have begun or ceased to fail real clients.
    pub fn review_backends(&self) {
        self.configs.backend_stats.review(&self.events);
    }

    /// Explains why no group has executed a command.
    pub(super) fn explain_missing_primary(&self) -> Result<String, RequestError> {
        let members = self.members()?;
        let own = members.iter().find(|member| member.state == NodeState::Primary);
        Ok(match own.and_then(|member| member.silence.as_ref()) {
            Some(silence) => format!(
                "this node is the primary, but is {silence}; start its peer or the witness, or see \
                 `holdfast promote --help` if both are down"
            ),
            None if members.iter().all(|member| member.state == NodeState::Starting) => {
                "this node is still starting; see `holdfast status`, and repeat the command later"
                    .into()
            }
            None => {
                "cannot reach a primary that runs this release; run the command on the primary \
                     shown by `holdfast status`"
                    .into()
            }
        })
    }

    /// Returns an operator's command with its effective weight, and with `removed` set correctly.
    fn validate(&self, command: BackendCommand) -> Result<BackendCommand, RequestError> {
        let summaries = self.summaries()?;
        let command = BackendCommand { elsewhere: Vec::new(), removed: false, ..command };

        let was_removed = removed::matching(&summaries, &command).next().is_some();
        match resolve(&self.active_config(&summaries).config.cluster, &command) {
            Ok(resolved) => Ok(BackendCommand { weight: Some(resolved.weight), ..command }),
            Err(message) if !was_removed || command.weight > Some(MAX_WEIGHT) => {
                Err(RequestError::Conflict(message))
            }
            Err(_) if command.weight == Some(0) && !command.clear_stale => {
                Ok(BackendCommand { removed: true, ..command })
            }
            Err(_) => Err(RequestError::Conflict(format!(
                "cannot send new connections to {0}/{1}: a reload has removed it; add it to the \
                 configuration again, or end its connections with 'holdfast backends disable {0}/{1}'",
                command.pool, command.backend
            ))),
        }
    }

    /// Executes a command in each group, here or on the group's primary. Returns the groups that it
    /// has not reached within [`RETRY_FOR`].
    fn deliver_with_retries(&self, command: &BackendCommand) -> Result<Vec<usize>, RequestError> {
        let deadline = Instant::now() + RETRY_FOR;
        let mut pending: Vec<usize> = (0..self.groups()).collect();
        loop {
            for group in std::mem::take(&mut pending) {
                let is_done =
                    self.execute(group, command)? || self.send_to_primary(group, command)?;
                if !is_done {
                    pending.push(group);
                }
            }

            if pending.is_empty() || Instant::now() >= deadline {
                return Ok(pending);
            }
            thread::sleep(RETRY_EVERY);
        }
    }

    /// Executes commands from other nodes until all members have been dropped.
    pub fn execute_peer_commands(&self, commands: &Receiver<PeerCommand>) {
        let mut last_long = None;
        for PeerCommand { group, id, text } in commands {
            let outcome = match serde_json::from_slice(&text) {
                Ok(command) => self.execute_once(group, command, &mut last_long),
                Err(_) => self.execute_for_peer(group, &text),
            };
            let done = outcome.unwrap_or_else(|error| {
                warn!(group, "cannot execute a command from another node: {error:#}");
                false
            });
            // If this reply is lost, the peer's command times out.
            let _lost =
                self.control(move |control, _| control.node.finish_command(group, id, done));
        }
    }

    fn execute_for_peer(&self, group: usize, text: &[u8]) -> anyhow::Result<bool> {
        let command: BackendCommand = serde_json::from_slice(text)?;
        let done = self.execute(group, &command)?;
        if done {
            self.log_command(&command, " on another node");
        }
        Ok(done)
    }

    pub(super) fn send_to_primary(
        &self,
        group: usize,
        command: &impl serde::Serialize,
    ) -> Result<bool, Unavailable> {
        let text = serde_json::to_vec(command).map_err(|error| Unavailable(error.to_string()))?;
        send_query(&self.control, |reply| {
            Box::new(move |control, now_us| control.send_command(now_us, group, text, reply))
        })
    }

    /// Executes a command locally. Returns false if this node is not the group's primary.
    fn execute(&self, group: usize, command: &BackendCommand) -> Result<bool, RequestError> {
        if !command.removed && !self.execute_on_configured(group, command)? {
            return Ok(false);
        }
        // A backend whose address has changed is both a configured and a removed one.
        Ok(command.weight != Some(0) || self.execute_on_removed(group, command)?)
    }

    fn execute_on_removed(
        &self,
        group: usize,
        command: &BackendCommand,
    ) -> Result<bool, Unavailable> {
        let mut targets = Vec::new();
        for removed in removed::matching(&self.summaries_of(group)?, command) {
            let target = Arc::new(RemovedCommand {
                pool: removed.pool.clone(),
                config: removed.config.clone(),
                ends: command.reset,
            });
            if !targets.contains(&target) {
                targets.push(target);
            }
        }

        for target in &targets {
            for worker in self.workers_of(group) {
                if !send_query(worker, |reply| Query::RemovedBackend(Arc::clone(target), reply))? {
                    return Ok(false);
                }
            }
        }

        self.wait_until(group, |summaries| {
            !command.reset
                || removed::matching(summaries, command).all(|removed| removed.connections == 0)
        })
    }

    fn execute_on_configured(
        &self,
        group: usize,
        command: &BackendCommand,
    ) -> Result<bool, RequestError> {
        let resolved = self.resolve(group, command)?;
        let Resolved { pool, backend, weight } = resolved;
        if command.clear_stale && !self.end_hold(group, &command.pool, (pool, backend))? {
            return Ok(false);
        }

        // The other groups adopt the first group's change. Repeating it could remove a newer mark.
        let mut staleness = Staleness::default();
        if command.clear_stale && group == 0 {
            let clear = |reply| Query::ClearStaleness((pool, backend), reply);
            let Some(cleared) = send_query(&self.workers_of(group)[0], clear)? else {
                return Ok(false);
            };
            staleness = cleared;
        }
        let change = match weight {
            0 if command.reset => BackendChange::Disabled,
            _ => BackendChange::Weight(weight),
        };
        let shard_command = BackendUpdate { pool, backend, change, ends: command.reset };
        for worker in self.workers_of(group) {
            if !send_query(worker, |reply| Query::Backend(shard_command, reply))? {
                return Ok(false);
            }
        }
        if !self.wait_for(group, resolved, staleness)? {
            return Ok(false);
        }
        self.record_command(group, (pool, backend), weight, staleness)?;
        Ok(true)
    }

    fn resolve(&self, group: usize, command: &BackendCommand) -> Result<Resolved, RequestError> {
        let loaded = self.active_config(&self.summaries_of(group)?);
        resolve(&loaded.config.cluster, command).map_err(RequestError::Conflict)
    }

    /// Waits until all shards of a group have the new weight and at least `staleness`. Returns false if this node stops
    /// being primary first.
    fn wait_for(
        &self,
        group: usize,
        resolved: Resolved,
        staleness: Staleness,
    ) -> Result<bool, Unavailable> {
        let (pool, backend) = (usize::from(resolved.pool), usize::from(resolved.backend));
        let is_applied = |summary: &Summary| {
            let mut backends = summary.shards.iter().filter_map(|shard| {
                shard.pools.get(pool)?.1.get(backend).zip(shard.standbys[pool].1.get(backend))
            });
            backends.all(|(counts, own)| counts.weight == resolved.weight && *own >= staleness)
        };
        self.wait_until(group, |summaries| summaries.iter().all(is_applied))
    }

    /// Polls a group's workers until `is_done` holds for a state that the backups have confirmed. Like a packet, the
    /// reply must not promise what a takeover could undo. Returns false if this node is not the primary.
    pub(super) fn wait_until(
        &self,
        group: usize,
        is_done: impl Fn(&[Summary]) -> bool,
    ) -> Result<bool, Unavailable> {
        let deadline = Instant::now() + QUERY_TIMEOUT;
        let mut done_at: Option<Vec<u64>> = None;
        loop {
            let summaries = self.summaries_of(group)?;
            if !summaries.iter().all(|summary| summary.serving) {
                return Ok(false);
            }
            if done_at.is_none() && is_done(&summaries) {
                done_at = Some(summaries.iter().map(|summary| summary.logged).collect());
            }
            let is_committed = |(summary, logged): (&Summary, &u64)| summary.committed >= *logged;
            if done_at.as_ref().is_some_and(|at| summaries.iter().zip(at).all(is_committed)) {
                return Ok(true);
            }
            if Instant::now() > deadline {
                let message = "no backup has confirmed the command, so a takeover may undo it; see `holdfast status`, and repeat \
                     the command";
                return Err(Unavailable(message.into()));
            }
            thread::sleep(Duration::from_millis(5));
        }
    }
}

/// The indices of a command's pool and backend, and the weight that it sets.
#[derive(Clone, Copy)]
struct Resolved {
    pool: u16,
    backend: u16,
    weight: u16,
}

fn resolve(cluster: &Cluster, command: &BackendCommand) -> Result<Resolved, String> {
    let named = |pool: &PoolSettings| pool.name == command.pool;
    let pool = cluster.pools.iter().position(named);
    let pool = pool.ok_or_else(|| format!("unknown pool \"{}\"", command.pool))?;
    let backends = &cluster.pools[pool].backends;
    let backend = backends.iter().position(|config| config.name == command.backend);
    let backend = backend.ok_or_else(|| {
        let known: Vec<_> = backends.iter().map(|config| config.name.as_str()).collect();
        format!(
            "pool \"{}\" has no backend \"{}\": expected one of {}",
            command.pool,
            command.backend,
            known.join(", ")
        )
    })?;
    if command.weight.is_some_and(|weight| weight > MAX_WEIGHT) {
        return Err(format!("invalid weight: expected 0 to {MAX_WEIGHT}"));
    }
    let weight = command.weight.unwrap_or(backends[backend].weight);
    Ok(Resolved { pool: pool as u16, backend: backend as u16, weight })
}
