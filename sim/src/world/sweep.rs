//! The end of a world: nothing is left of it, and replicas are equal.

use worker::query::Summary;

use super::{Verdict, World};
use crate::host::Host;
use crate::node::{self, Run};
use crate::time::{MS, S};

/// After this no connection is left: lifetimes, FIN-WAIT-2, keepalives, and all timeouts of a segment that nobody
/// acknowledges.
const SWEPT_NS: u64 = 2000 * S;
/// Once the last connection has ended, frames, log and timers must be gone within this time.
const FREED_NS: u64 = 130 * S;
/// The first pause between two inspections.
const LOOK_NS: u64 = 500 * MS;
/// Confirmed segments of connections, at least, of which one tells of another configuration.
const ENOUGH_TO_SEE: u32 = 100;

impl World {
    /// Everything is done: nothing of it may be left, and replicas must be equal.
    pub(super) fn sweep(&mut self) -> Verdict {
        let (begin_ns, mut connected_ns) = (self.now_ns, self.now_ns);
        let mut pause_ns = LOOK_NS;
        loop {
            self.run_until(self.now_ns + pause_ns)?;
            let looks = self.look()?;
            for (index, node) in self.nodes.iter().enumerate() {
                let sound = node.run.as_ref().map_or(Ok(()), Run::check);
                sound.map_err(|what| format!("node {index}: {what}"))?;
            }
            if self.has_connections() {
                connected_ns = self.now_ns;
            }
            // The ends of a forwarded connection may still repair one segment at a time.
            let end_ns =
                (begin_ns.max(self.progress.latest_ns()) + SWEPT_NS).min(connected_ns + FREED_NS);
            let difference = || self.kept_groups().find_map(|group| self.difference(group));
            match self.leftover(&looks).or_else(difference) {
                None => {
                    self.judge_talks()?;
                    self.judge_visits()?;
                    self.judge_last_words()?;
                    self.note_summaries(&looks);
                    return self.divergence(&looks);
                }
                Some(what) if self.now_ns > end_ns => return Err(what),
                Some(_) => {}
            }
            // Only timers are left, and each look takes many loops.
            pause_ns += pause_ns / 16;
        }
    }

    /// Asks the nodes that hold the state how they fare.
    pub(super) fn look(&mut self) -> Result<Vec<(usize, Vec<Summary>)>, String> {
        let mut looks = Vec::new();
        for index in 0..self.nodes.len() {
            let holds = |run: &&mut Run| self.plan.groups().any(|group| run.holds_state(group));
            let Some(run) = self.nodes[index].run.as_mut().filter(holds) else {
                continue;
            };
            let (summaries, outcomes) = run.summaries(self.now_ns, index);
            for outcome in outcomes {
                self.take_outcome(index, outcome)?;
            }
            looks.push((index, summaries));
        }
        Ok(looks)
    }

    /// Whether a node or a client with our TCP still has a connection.
    fn has_connections(&self) -> bool {
        let mut shards = self
            .kept_groups()
            .flat_map(|group| self.runs().flat_map(move |(_, run)| run.shards_of(group)));
        let mut hosts =
            self.hosts.iter().zip(&self.gone).filter(|(host, gone)| host.is_own() && !**gone);
        shards.any(|shard| shard.memory().connections > 0 || shard.has_forwarded())
            || hosts.any(|(host, _)| !host.states().is_empty())
    }

    /// What a node still holds of the groups that are checked.
    fn left_on(&self, run: &Run, summaries: &[Summary]) -> Option<String> {
        let of_group = |group: usize| {
            let log = run.pending_log_bytes(group);
            let log = (log > 0).then(|| format!("{log} bytes of log that it has not applied"));
            let mut summaries = summaries.iter().filter(|it| usize::from(it.group) == group);
            summaries
                .find_map(unsent)
                .or(log)
                .or_else(|| run.shards_of(group).find_map(node::leftover))
        };
        // Heartbeats and health checks wait for neighbors that are dead.
        let checked = if self.plan.is_checked() { self.servers.count_dead(self.now_ns) } else { 0 };
        let dead = self.nodes.len() - self.runs().count() + checked;
        // Each backend gets an ARP request once a second. Two seconds of the replies are buffered at most.
        let replies = if self.plan.floods() { 3 * self.plan.servers.len() } else { 0 };
        // Frames do not show their group, and a lost one may keep some.
        let has_all_groups = self.kept_groups().eq(self.plan.groups());
        let frames = || run.leaked_frames(dead, replies).filter(|_| has_all_groups);
        self.kept_groups().find_map(of_group).or_else(frames)
    }

    /// What is left on any machine, of nodes or of clients.
    fn leftover(&self, looks: &[(usize, Vec<Summary>)]) -> Option<String> {
        for (index, run) in self.runs() {
            let summaries = looks.iter().find(|(looked, _)| *looked == index);
            if let Some(left) = self.left_on(run, summaries.map_or(&[], |(_, it)| it)) {
                return Some(format!("node {index} still holds something: {left}"));
            }
        }
        let is_over = |host: &Host| host.jobs().iter().all(|job| job.end.is_some());
        let there = self.hosts.iter().enumerate();
        let there = there.filter(|(index, host)| !self.gone[*index] && is_over(host));
        there.map(|(index, host)| (index, host.leftover())).find_map(|(index, left)| {
            left.map(|left| format!("client {index} still holds something: {left}"))
        })
    }

    /// What keeps a group from being at rest: on all its copies, equal, and at home.
    fn difference(&self, group: usize) -> Option<String> {
        // Of all that would be in a snapshot.
        let digests = |run: &Run| {
            let mut digests: Vec<_> =
                run.shards_of(group).map(|shard| (shard.index(), shard.full_digest())).collect();
            digests.sort_unstable();
            digests
        };
        let runs = self.nodes.iter().filter_map(|node| node.run.as_ref());
        let all: Vec<_> = runs.filter(|run| run.holds_state(group)).map(digests).collect();
        if self.plan.diverges.is_none() && all.windows(2).any(|two| two[0] != two[1]) {
            return Some("the replicas differ at rest".to_owned());
        }
        let copies = self.plan.machines[0].member.copies.map_or(usize::MAX, usize::from);
        let in_sync = self.runs().filter(|(node, _)| self.is_in_sync(group, *node)).count();
        if self.plan.diverges.is_none() && in_sync < copies.min(self.runs().count()) {
            return Some(format!("a node does not rejoin group {group}"));
        }
        let has_home = self.plan.groups().len() > 1 && self.plan.diverges.is_none();
        let home = self.nodes[group].run.as_ref().filter(|_| has_home);
        home.filter(|run| run.holds_state(group) && !run.serves(group))
            .map(|_| format!("group {group} does not come home"))
    }

    pub(super) fn note_summaries(&mut self, looks: &[(usize, Vec<Summary>)]) {
        for summary in looks.iter().flat_map(|(_, summaries)| summaries) {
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
    pub(super) fn divergence(&self, looks: &[(usize, Vec<Summary>)]) -> Verdict {
        let Some(what) = self.plan.diverges else { return Ok(()) };
        let mut summaries = looks.iter().flat_map(|(_, summaries)| summaries);
        let joined = summaries.any(|summary| summary.counters.shards_taken > 0);
        let lived = self.nodes.iter().all(|node| node.runs == 1 && node.run.is_some()) && !joined;
        if self.divergence_seen || !lived || self.checker.replicated < ENOUGH_TO_SEE {
            return Ok(());
        }
        Err(format!("the backup has another {what} and nobody noticed"))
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
