//! The final checks of a world: all resources have been freed, and the replicas are identical.

use worker::query::Summary;

use super::{CheckResult, World};
use crate::host::Host;
use crate::node::{self, Process};
use crate::time::{MS, S};

/// The time after which no connection may remain. It covers connection lifetimes, FIN-WAIT-2, keepalives, and all
/// retransmission timeouts of an unacknowledged segment.
const CLOSE_TIMEOUT_NS: u64 = 2000 * S;
/// The time after the last connection has closed within which all frames, log records and timers must be freed.
const FREE_TIMEOUT_NS: u64 = 130 * S;
/// The initial interval between inspections.
const INSPECT_INTERVAL_NS: u64 = 500 * MS;
/// The number of replicated segments after which a backup must have detected a configuration mismatch.
const MIN_SEGMENTS_TO_DIVERGE: u32 = 100;

impl World {
    /// Runs the world after all work is done, until all resources are freed and the replicas are identical. Fails if
    /// that takes too long.
    pub(super) fn sweep(&mut self) -> CheckResult {
        let (begin_ns, mut connected_ns) = (self.now_ns, self.now_ns);
        let mut pause_ns = INSPECT_INTERVAL_NS;
        loop {
            self.run_until(self.now_ns + pause_ns)?;
            let node_summaries = self.collect_summaries()?;
            for (index, node) in self.nodes.iter().enumerate() {
                let checked = node.process.as_ref().map_or(Ok(()), Process::check);
                checked.map_err(|error| format!("node {index}: {error}"))?;
            }
            if self.has_connections() {
                connected_ns = self.now_ns;
            }
            // The endpoints of a forwarded connection may still be recovering one segment at a time.
            let end_ns = (begin_ns.max(self.progress.latest_ns()) + CLOSE_TIMEOUT_NS)
                .min(connected_ns + FREE_TIMEOUT_NS);
            let difference =
                || self.checked_groups().find_map(|group| self.unsettled_reason(group));
            match self
                .leftover(&node_summaries)
                .or_else(difference)
                .or_else(|| self.unfinished_change())
                .or_else(|| self.undone_rollback())
                .or_else(|| self.unfinished_upgrade())
                .or_else(|| self.unfinished_transition())
            {
                None => {
                    self.validate_exchanges()?;
                    self.validate_sessions()?;
                    self.validate_standby()?;
                    self.validate_acked_data()?;
                    self.validate_limits()?;
                    self.validate_affinity()?;
                    self.validate_stickiness()?;
                    self.validate_sources()?;
                    self.note_summaries(&node_summaries);
                    return self.check_divergence_detected(&node_summaries);
                }
                Some(problem) if self.now_ns > end_ns => return Err(problem),
                Some(_) => {}
            }
            // Back off, because only timers remain and each inspection takes many iterations.
            pause_ns += pause_ns / 16;
        }
    }

    /// Queries the summaries of all nodes that hold state.
    pub(super) fn collect_summaries(&mut self) -> Result<Vec<(usize, Vec<Summary>)>, String> {
        let mut node_summaries = Vec::new();
        for index in 0..self.nodes.len() {
            let holds = |run: &&mut Process| self.plan.groups().any(|group| run.holds_state(group));
            let Some(run) = self.nodes[index].process.as_mut().filter(holds) else {
                continue;
            };
            let (summaries, outcomes) = run.summaries(self.now_ns, index);
            for outcome in outcomes {
                self.process_outcome(index, outcome)?;
            }
            node_summaries.push((index, summaries));
        }
        Ok(node_summaries)
    }

    /// Returns whether any node, or any client that uses Holdfast's TCP, still has a connection.
    fn has_connections(&self) -> bool {
        let mut shards = self
            .checked_groups()
            .flat_map(|group| self.processes().flat_map(move |(_, run)| run.shards_of(group)));
        let mut hosts = self
            .hosts
            .iter()
            .zip(&self.vanished)
            .filter(|(host, gone)| host.uses_engine() && !**gone);
        shards.any(|shard| shard.memory().connections > 0 || !shard.forwarded().is_empty())
            || hosts.any(|(host, _)| !host.states().is_empty())
    }

    /// Describes a resource that a node still holds for the checked groups, if any.
    fn node_leftover(&self, run: &Process, summaries: &[Summary]) -> Option<String> {
        let group_leftover = |group: usize| {
            let log = run.pending_log_bytes(group);
            let log = (log > 0).then(|| format!("{log} bytes of unapplied log"));
            let mut summaries =
                summaries.iter().filter(|summary| usize::from(summary.group) == group);
            summaries
                .find_map(unsent)
                .or(log)
                .or_else(|| run.shards_of(group).find_map(node::leftover))
        };
        // Heartbeats and health checks stay queued for neighbors that are dead.
        let checked =
            if self.plan.has_health_checks() { self.backends.count_dead(self.now_ns) } else { 0 };
        let dead = self.nodes.len() - self.processes().count() + checked;
        // Each backend gets one ARP request per second, and at most two seconds of replies are buffered.
        let replies = if self.plan.floods() { 3 * self.plan.backends.len() } else { 0 };
        // Frames cannot be attributed to a group and a lost group may hold some, so check them only if no group was
        // lost.
        let has_all_groups = self.checked_groups().eq(self.plan.groups());
        let frames = || run.leaked_frames(dead, replies).filter(|_| has_all_groups);
        self.checked_groups().find_map(group_leftover).or_else(frames)
    }

    /// Describes a resource that any node or client still holds, if any.
    fn leftover(&self, node_summaries: &[(usize, Vec<Summary>)]) -> Option<String> {
        for (index, run) in self.processes() {
            let summaries = node_summaries.iter().find(|(node, _)| *node == index);
            if let Some(left) = self.node_leftover(run, summaries.map_or(&[], |(_, list)| list)) {
                return Some(format!("node {index} leaked resources: {left}"));
            }
        }
        let is_finished = |host: &Host| host.jobs().iter().all(|job| job.result.is_some());
        let finished = self.hosts.iter().enumerate();
        let finished = finished.filter(|(index, host)| !self.vanished[*index] && is_finished(host));
        finished.map(|(index, host)| (index, host.leftover())).find_map(|(index, left)| {
            left.map(|left| format!("client {index} leaked resources: {left}"))
        })
    }

    /// Describes why a group has not settled, if it has not. A settled group has all its copies in sync and identical,
    /// and is served by its home node.
    fn unsettled_reason(&self, group: usize) -> Option<String> {
        // The full digest covers all the state that a snapshot would contain.
        let digests = |run: &Process| {
            let mut digests: Vec<_> =
                run.shards_of(group).map(|shard| (shard.index(), shard.full_digest())).collect();
            digests.sort_unstable();
            digests
        };
        let runs = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let all: Vec<_> = runs.filter(|run| run.holds_state(group)).map(digests).collect();
        if self.plan.diverges.is_none() && all.windows(2).any(|two| two[0] != two[1]) {
            return Some("the replicas differ after all activity has stopped".to_owned());
        }
        // A node that is stranded in a lost group cannot restart with its peers' configuration until an operator acts.
        if self.plan.machines[0].sizing.is_some() && !self.checked_groups().eq(self.plan.groups()) {
            return None;
        }
        let copies = self.plan.machines[0].member.copies.map_or(usize::MAX, usize::from);
        let in_sync = self.processes().filter(|(node, _)| self.is_in_sync(group, *node)).count();
        if self.plan.diverges.is_none() && in_sync < copies.min(self.processes().count()) {
            return Some(format!("a node did not rejoin group {group}"));
        }
        let has_home = self.plan.groups().len() > 1 && self.plan.diverges.is_none();
        let home = self.nodes[group].process.as_ref().filter(|_| has_home);
        home.filter(|run| run.holds_state(group) && !run.serves(group))
            .map(|_| format!("group {group} did not return to its home node"))
    }

    pub(super) fn note_summaries(&self, node_summaries: &[(usize, Vec<Summary>)]) {
        for summary in node_summaries.iter().flat_map(|(_, summaries)| summaries) {
            for (name, count) in summary.counters.iter() {
                self.coverage.add("worker counters", name, count);
            }
            for (name, count) in summary.sessions.iter().flat_map(|it| it.counters.iter()) {
                self.coverage.add("session counters", name, count);
            }
            for shard in &summary.shards {
                for (name, count) in shard.counters.iter() {
                    self.coverage.add("shard counters", name, count);
                }
            }
        }
    }

    /// Checks that a backup with a different configuration has detected the divergence, provided that it applied enough
    /// segments. A digest reflects only the preceding batch and the open connections. A backup that received a state
    /// transfer is exempt, because it has the primary's connections.
    pub(super) fn check_divergence_detected(
        &self,
        node_summaries: &[(usize, Vec<Summary>)],
    ) -> CheckResult {
        let Some(setting) = self.plan.diverges else { return Ok(()) };
        let mut summaries = node_summaries.iter().flat_map(|(_, summaries)| summaries);
        let joined = summaries.any(|summary| summary.counters.shards_taken > 0);
        let uninterrupted =
            self.nodes.iter().all(|node| node.starts == 1 && node.process.is_some()) && !joined;
        if self.reported.has_divergence()
            || !uninterrupted
            || self.checker.replicated < MIN_SEGMENTS_TO_DIVERGE
        {
            return Ok(());
        }
        Err(format!("the backup's {setting} differs, but no divergence was detected"))
    }
}

/// Describes the gated packets or unconfirmed log that a worker still holds, if any.
fn unsent(summary: &Summary) -> Option<String> {
    match (summary.gate_len, summary.unconfirmed_since_us) {
        (0, None) => None,
        (0, Some(_)) => Some("unconfirmed log records".to_owned()),
        (packets, _) => Some(format!("{packets} packets in the gate")),
    }
}
