//! The end of a world: nothing is left of it, and replicas are equal.

use worker::query::Summary;

use super::{CheckResult, World};
use crate::host::Host;
use crate::node::{self, Process};
use crate::time::{MS, S};

/// After this no connection is left: lifetimes, FIN-WAIT-2, keepalives, and all timeouts of a segment that nobody
/// acknowledges.
const CLOSE_TIMEOUT_NS: u64 = 2000 * S;
/// Once the last connection has ended, frames, log and timers must be gone within this time.
const FREE_TIMEOUT_NS: u64 = 130 * S;
/// The first pause between two inspections.
const INSPECT_INTERVAL_NS: u64 = 500 * MS;
/// Confirmed segments of connections, at least, of which one tells of another configuration.
const MIN_SEGMENTS_TO_DIVERGE: u32 = 100;

impl World {
    /// Everything is done: nothing of it may be left, and replicas must be equal.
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
            // The ends of a forwarded connection may still repair one segment at a time.
            let end_ns = (begin_ns.max(self.progress.latest_ns()) + CLOSE_TIMEOUT_NS)
                .min(connected_ns + FREE_TIMEOUT_NS);
            let difference =
                || self.checked_groups().find_map(|group| self.unsettled_reason(group));
            match self.leftover(&node_summaries).or_else(difference) {
                None => {
                    self.validate_exchanges()?;
                    self.validate_sessions()?;
                    self.validate_acked_data()?;
                    self.note_summaries(&node_summaries);
                    return self.check_divergence_detected(&node_summaries);
                }
                Some(problem) if self.now_ns > end_ns => return Err(problem),
                Some(_) => {}
            }
            // Only timers are left, and each look takes many loops.
            pause_ns += pause_ns / 16;
        }
    }

    /// Asks the nodes that hold the state how they fare.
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

    /// Whether a node or a client with our TCP still has a connection.
    fn has_connections(&self) -> bool {
        let mut shards = self
            .checked_groups()
            .flat_map(|group| self.processes().flat_map(move |(_, run)| run.shards_of(group)));
        let mut hosts = self
            .hosts
            .iter()
            .zip(&self.vanished)
            .filter(|(host, gone)| host.uses_engine() && !**gone);
        shards.any(|shard| shard.memory().connections > 0 || shard.has_forwarded())
            || hosts.any(|(host, _)| !host.states().is_empty())
    }

    /// What a node still holds of the groups that are checked.
    fn node_leftover(&self, run: &Process, summaries: &[Summary]) -> Option<String> {
        let group_leftover = |group: usize| {
            let log = run.pending_log_bytes(group);
            let log = (log > 0).then(|| format!("{log} bytes of log that it has not applied"));
            let mut summaries =
                summaries.iter().filter(|summary| usize::from(summary.group) == group);
            summaries
                .find_map(unsent)
                .or(log)
                .or_else(|| run.shards_of(group).find_map(node::leftover))
        };
        // Heartbeats and health checks wait for neighbors that are dead.
        let checked =
            if self.plan.has_health_checks() { self.backends.count_dead(self.now_ns) } else { 0 };
        let dead = self.nodes.len() - self.processes().count() + checked;
        // Each backend gets an ARP request once a second. Two seconds of the replies are buffered at most.
        let replies = if self.plan.floods() { 3 * self.plan.backends.len() } else { 0 };
        // Frames do not show their group, and a lost one may keep some.
        let has_all_groups = self.checked_groups().eq(self.plan.groups());
        let frames = || run.leaked_frames(dead, replies).filter(|_| has_all_groups);
        self.checked_groups().find_map(group_leftover).or_else(frames)
    }

    /// What is left on any machine, of nodes or of clients.
    fn leftover(&self, node_summaries: &[(usize, Vec<Summary>)]) -> Option<String> {
        for (index, run) in self.processes() {
            let summaries = node_summaries.iter().find(|(node, _)| *node == index);
            if let Some(left) = self.node_leftover(run, summaries.map_or(&[], |(_, list)| list)) {
                return Some(format!("node {index} still holds something: {left}"));
            }
        }
        let is_finished = |host: &Host| host.jobs().iter().all(|job| job.result.is_some());
        let finished = self.hosts.iter().enumerate();
        let finished = finished.filter(|(index, host)| !self.vanished[*index] && is_finished(host));
        finished.map(|(index, host)| (index, host.leftover())).find_map(|(index, left)| {
            left.map(|left| format!("client {index} still holds something: {left}"))
        })
    }

    /// What keeps a group from being at rest: on all its copies, equal, and at home.
    fn unsettled_reason(&self, group: usize) -> Option<String> {
        // Of all that would be in a snapshot.
        let digests = |run: &Process| {
            let mut digests: Vec<_> =
                run.shards_of(group).map(|shard| (shard.index(), shard.full_digest())).collect();
            digests.sort_unstable();
            digests
        };
        let runs = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let all: Vec<_> = runs.filter(|run| run.holds_state(group)).map(digests).collect();
        if self.plan.diverges.is_none() && all.windows(2).any(|two| two[0] != two[1]) {
            return Some("the replicas differ at rest".to_owned());
        }
        let copies = self.plan.machines[0].member.copies.map_or(usize::MAX, usize::from);
        let in_sync = self.processes().filter(|(node, _)| self.is_in_sync(group, *node)).count();
        if self.plan.diverges.is_none() && in_sync < copies.min(self.processes().count()) {
            return Some(format!("a node does not rejoin group {group}"));
        }
        let has_home = self.plan.groups().len() > 1 && self.plan.diverges.is_none();
        let home = self.nodes[group].process.as_ref().filter(|_| has_home);
        home.filter(|run| run.holds_state(group) && !run.serves(group))
            .map(|_| format!("group {group} does not come home"))
    }

    pub(super) fn note_summaries(&mut self, node_summaries: &[(usize, Vec<Summary>)]) {
        for summary in node_summaries.iter().flat_map(|(_, summaries)| summaries) {
            for (name, count) in summary.counters.iter() {
                self.coverage.add("workers count", name, count);
            }
            for shard in &summary.shards {
                for (name, count) in shard.counters.iter() {
                    self.coverage.add("shards count", name, count);
                }
            }
        }
    }

    /// A backup with another configuration must have noticed, if it had enough to see: a digest
    /// tells of the batch before, and of the connections that are there. One that was given
    /// connections has those of the primary.
    pub(super) fn check_divergence_detected(
        &self,
        node_summaries: &[(usize, Vec<Summary>)],
    ) -> CheckResult {
        let Some(setting) = self.plan.diverges else { return Ok(()) };
        let mut summaries = node_summaries.iter().flat_map(|(_, summaries)| summaries);
        let joined = summaries.any(|summary| summary.counters.shards_taken > 0);
        let uninterrupted =
            self.nodes.iter().all(|node| node.starts == 1 && node.process.is_some()) && !joined;
        if self.divergence_seen
            || !uninterrupted
            || self.checker.replicated < MIN_SEGMENTS_TO_DIVERGE
        {
            return Ok(());
        }
        Err(format!("the backup has another {setting} and nobody noticed"))
    }
}

/// What a node's workers still hold although everything is over.
fn unsent(summary: &Summary) -> Option<String> {
    match (summary.gate_len, summary.unconfirmed_since_us) {
        (0, None) => None,
        (0, Some(_)) => Some("log that is not confirmed".to_owned()),
        (packets, _) => Some(format!("{packets} packets in its gate")),
    }
}
