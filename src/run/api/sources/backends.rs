//! Commands about backends. Each group's primary logs them, so a node passes them on for the groups that it does not
//! serve. Executing a command twice has the same effect as once.

use std::{
    sync::PoisonError,
    thread,
    time::{Duration, Instant},
};

use admin::{BackendOrder, Declined, Elsewhere, Unavailable};
use crossbeam::channel::Receiver;
use engine::config::PoolConfig;
use engine::shard::{ServerChange, ServerOrder};
use tracing::{info, warn};
use worker::{Query, query::Summary};

use super::{PATIENCE, Sources, ask};
use crate::{
    config::Cluster,
    run::member::{PeerCommand, Question},
};

/// The largest weight of a backend.
const MAX_WEIGHT: u16 = 256;
/// How long a group without a primary is tried again. It outlasts a failover, and ends before the client's timeout.
const RETRY_FOR: Duration = Duration::from_secs(4);
const RETRY_EVERY: Duration = Duration::from_millis(50);

impl Sources {
    /// Returns the command with its effective weight, and with the groups that it did not reach.
    pub(super) fn command_all_groups(&self, order: BackendOrder) -> Result<BackendOrder, Declined> {
        let _one_at_a_time = self.commanding.lock().unwrap_or_else(PoisonError::into_inner);
        let found = self.resolve(0, &order)?;
        let order = BackendOrder { weight: Some(found.weight), elsewhere: Vec::new(), ..order };
        let until = Instant::now() + RETRY_FOR;
        let mut pending: Vec<usize> = (0..self.members.len()).collect();
        loop {
            for group in std::mem::take(&mut pending) {
                if !self.execute(group, &order)? && !self.send_to_primary(group, &order)? {
                    pending.push(group);
                }
            }
            if pending.is_empty() || Instant::now() >= until {
                break;
            }
            thread::sleep(RETRY_EVERY);
        }
        if pending.len() == self.members.len() {
            let message = "cannot reach a primary of this release: run the command on the node that \
                           'holdfast status' names";
            return Err(Declined::Conflict(message.into()));
        }
        let BackendOrder { pool, backend, reset, .. } = &order;
        info!(pool, backend, weight = found.weight, reset, "server ordered");
        let members = self.members()?;
        let missed = |group: usize| Elsewhere {
            group: group as u8,
            primary: members[group].primary.clone(),
        };
        Ok(BackendOrder { elsewhere: pending.into_iter().map(missed).collect(), ..order })
    }

    /// Executes the commands of other nodes until the members have ended.
    pub fn execute_peer_commands(&self, commands: &Receiver<PeerCommand>) {
        for PeerCommand { group, id, text } in commands {
            let done = self.execute_for_peer(group, &text).unwrap_or_else(|error| {
                warn!(group, "cannot execute a backend command of another node: {error:#}");
                false
            });
            // If this is lost, the peer's command times out.
            let outcome = Question::CommandOutcome(id, done);
            let _lost = self.members[usize::from(group)].send_timeout(outcome, PATIENCE);
        }
    }

    fn execute_for_peer(&self, group: u8, text: &[u8]) -> anyhow::Result<bool> {
        let order: BackendOrder = serde_json::from_slice(text)?;
        let done = self.execute(group.into(), &order)?;
        if done {
            let BackendOrder { pool, backend, weight, reset, .. } = order;
            info!(
                group,
                pool, backend, weight, reset, "executed a backend command of another node"
            );
        }
        Ok(done)
    }

    fn send_to_primary(&self, group: usize, order: &BackendOrder) -> Result<bool, Unavailable> {
        let text = serde_json::to_vec(order).map_err(|error| Unavailable(error.to_string()))?;
        ask(&self.members[group], |outcome| Question::Command(text, outcome))
    }

    /// Returns false if this node does not serve the group.
    fn execute(&self, group: usize, order: &BackendOrder) -> Result<bool, Declined> {
        let found = self.resolve(group, order)?;
        let Resolved { pool, server, weight } = found;
        let change = ServerChange::Weight(weight);
        let command = ServerOrder { pool, server, change, ends: order.reset };
        for worker in self.workers_of(group) {
            if !ask(worker, |taken| Query::Server(command, taken))? {
                return Ok(false);
            }
        }
        Ok(self.wait_for(group, found)?)
    }

    fn resolve(&self, group: usize, order: &BackendOrder) -> Result<Resolved, Declined> {
        let reading = self.reading_of(&self.summaries_of(group)?);
        resolve(&reading.config.cluster, order).map_err(Declined::Conflict)
    }

    /// Waits until all shards of a group have the weight. Returns false if this node stops serving before that.
    fn wait_for(&self, group: usize, found: Resolved) -> Result<bool, Unavailable> {
        let until = Instant::now() + PATIENCE;
        let (pool, server) = (usize::from(found.pool), usize::from(found.server));
        let follows = |summary: &Summary| {
            let mut backends =
                summary.shards.iter().filter_map(|shard| shard.pools.get(pool)?.1.get(server));
            backends.all(|counts| counts.weight == found.weight)
        };
        loop {
            let summaries = self.summaries_of(group)?;
            if !summaries.iter().all(|summary| summary.serving) {
                return Ok(false);
            }
            if summaries.iter().all(follows) {
                return Ok(true);
            }
            if Instant::now() > until {
                let message = "the command waits for the replication link: see 'holdfast status'";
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
    server: u16,
    weight: u16,
}

fn resolve(cluster: &Cluster, order: &BackendOrder) -> Result<Resolved, String> {
    let named = |pool: &PoolConfig| pool.name == order.pool;
    let pool = cluster.pools.iter().position(named);
    let pool = pool.ok_or_else(|| format!("there is no pool \"{}\"", order.pool))?;
    let backends = &cluster.pools[pool].backends;
    let server = backends.iter().position(|backend| backend.name == order.backend);
    let server = server.ok_or_else(|| {
        let known: Vec<_> = backends.iter().map(|backend| backend.name.as_str()).collect();
        format!("pool \"{}\" has no \"{}\", but {}", order.pool, order.backend, known.join(", "))
    })?;
    if order.weight.is_some_and(|weight| weight > MAX_WEIGHT) {
        return Err(format!("a weight is a number from 0 to {MAX_WEIGHT}"));
    }
    let weight = order.weight.unwrap_or(backends[server].weight);
    Ok(Resolved { pool: pool as u16, server: server as u16, weight })
}
