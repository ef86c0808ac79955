//! Checks that no acknowledged command is undone, and that no outdated writer or mark is used, whichever nodes restart.

use std::collections::{BTreeMap, BTreeSet};

use contract::{Incarnation, Role};
use controlplane::decisions::Progress;
use engine::addr::Endpoint;
use engine::settings::Balance;

use super::{CheckResult, RECHECKED_NS, World};
use crate::node::{Process, Reply};

#[derive(Default)]
pub(in crate::world) struct Decisions {
    /// The last command for each backend.
    commands: BTreeMap<usize, Command>,
    /// The backend that was last offered a connection, and since when it has been the writer.
    writer: Option<(usize, u64)>,
    /// The backends whose stale marks clients may have relied on.
    stale: BTreeSet<Endpoint>,
}

struct Command {
    weight: u16,
    primary: Incarnation,
    stage: Stage,
}

enum Stage {
    Executing,
    Recording(Reply<Progress>),
    /// These nodes were the primary and its backups at that time.
    Acknowledged(Vec<usize>),
}

impl std::fmt::Debug for Decisions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Decisions").field("writer", &self.writer).finish_non_exhaustive()
    }
}

fn has_weight(process: &Process, backend: usize, weight: u16) -> bool {
    let mut counts =
        process.shards_of(0).filter_map(|shard| shard.pools().backends_of(0).nth(backend));
    counts.all(|counts| counts.weight == weight)
}

impl World {
    /// Follows a command that the first group's primary has received.
    pub(super) fn follow_command(&mut self, backend: usize, weight: u16) {
        let primary = self.processes().find(|(_, process)| process.serves(0));
        let primary = primary.map(|(_, process)| process.incarnation);

        let commands = &mut self.backends.decisions.commands;
        commands.remove(&backend);
        if let Some(primary) = primary.filter(|_| self.plan.keeps_decisions) {
            commands.insert(backend, Command { weight, primary, stage: Stage::Executing });
        }
    }

    /// Does what the admin API does before it acknowledges a command, and checks the node's marks.
    pub(in crate::world) fn poll_decisions(&mut self, index: usize) -> CheckResult {
        let process = self.nodes[index].process.as_ref().filter(|_| self.plan.keeps_decisions);
        let Some(process) = process.filter(|process| process.is_active(0)) else { return Ok(()) };
        let in_sync = self
            .processes()
            .filter(|(_, it)| matches!(it.role(0), Role::Primary(_) | Role::Backup));
        let in_sync = Vec::from_iter(in_sync.map(|(index, _)| index));
        let query = || process.request(|node, now_us| node.decisions(now_us, 0));

        let commands = self.backends.decisions.commands.iter_mut();
        for (&backend, command) in commands.filter(|(_, it)| it.primary == process.incarnation) {
            match &command.stage {
                Stage::Executing if has_weight(process, backend, command.weight) => {
                    process.record_weight(backend as u16);
                    command.stage = Stage::Recording(query());
                }
                Stage::Recording(reply) => match reply.take() {
                    Some(progress) if progress.is_written && progress.is_shared => {
                        self.coverage.count("decisions", "a command was acknowledged");
                        command.stage = Stage::Acknowledged(in_sync.clone());
                    }
                    Some(_) => command.stage = Stage::Recording(query()),
                    None => {}
                },
                _ => {}
            }
        }

        let stale = &mut self.backends.decisions.stale;
        for shard in
            process.shards_of(0).filter(|shard| shard.pools().unrecorded().next().is_none())
        {
            // The other shards get a mark shortly after the first.
            let is_first = shard.index() == 0;
            for mark in shard.pools().marks().filter(|_| is_first) {
                if mark.staleness.is_stale() && stale.insert(mark.address) {
                    self.coverage.count("decisions", "a stale mark took effect");
                } else if !mark.staleness.is_stale() && stale.contains(&mark.address) {
                    return Err(format!(
                        "node {index} serves without the stale mark of {}",
                        mark.address
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks a SYN that a node sends to a backend of the first pool.
    pub(super) fn check_offer(&mut self, node: usize, backend: usize) -> CheckResult {
        if let Some(Command { weight: 0, stage: Stage::Acknowledged(nodes), .. }) =
            self.backends.decisions.commands.get(&backend)
            && nodes.contains(&node)
            && self.plan.groups().len() == 1
        {
            return Err(format!(
                "backend {backend} was offered a connection after its drain was acknowledged"
            ));
        }

        if self.plan.machines[0].shard.pools[0].balance
            != (Balance::SingleWriter { failback: false })
        {
            return Ok(());
        }
        if let Some((old, since_ns)) =
            self.backends.decisions.writer.take_if(|(old, _)| *old != backend)
        {
            if !self.backends.had_outage(old, since_ns.saturating_sub(RECHECKED_NS / 4), |_| true) {
                return Err(format!("backend {backend} replaced the healthy writer {old}"));
            }
            self.coverage.count("decisions", "the writer moved");
        }
        self.backends.decisions.writer.get_or_insert((backend, self.now_ns));
        Ok(())
    }

    /// Lets the operator choose a backend for a held pool, unless the plan relies on the return of the other nodes.
    pub(in crate::world) fn note_held_pool(&mut self, index: usize, pool: &str) -> CheckResult {
        self.coverage.count("decisions", "a pool was held");
        if self.plan.keeps_decisions && !self.plan.seed.is_multiple_of(4) {
            return Ok(());
        }

        self.coverage.count("decisions", "an operator chose a backend");
        let mut pools = self.plan.machines[index].shard.pools.iter();
        let pool = pools.position(|own| own.name == pool).ok_or("an unknown pool is held")?;
        let writer = self.backends.decisions.writer.map(|(backend, _)| backend);
        let writer = writer.or(self.backends.writer.as_ref().map(|writer| writer.backend));
        // Without a writer, the operator finds out which backend has the current data, as the manual requires.
        let backends = self.plan.backends_of(pool);
        let complete = || backends.clone().find(|&backend| self.missed_request(backend).is_none());
        let backend = writer.or_else(complete).map_or(0, |backend| backend - backends.start);

        self.backends.decisions.stale.clear();
        self.nodes[index]
            .process
            .iter()
            .for_each(|process| process.choose((pool as u16, backend as u16)));
        Ok(())
    }

    /// Checks a cluster whose nodes are all running again.
    pub(in crate::world) fn check_decisions_are_kept(&self) -> CheckResult {
        let primary = self.processes().find(|(_, process)| process.is_active(0));
        let (index, primary) = primary.ok_or("no node serves after all have restarted")?;
        if primary.shards_of(0).any(|shard| shard.pools().unrecorded().next().is_some()) {
            return Err(format!("node {index} withholds a pool although all nodes are running"));
        }

        for (&backend, Command { weight, stage, .. }) in &self.backends.decisions.commands {
            if matches!(stage, Stage::Acknowledged(_)) && !has_weight(primary, backend, *weight) {
                return Err(format!(
                    "the acknowledged weight {weight} of backend {backend} was undone"
                ));
            }
        }
        Ok(())
    }
}
