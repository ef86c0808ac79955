//! The end of a world: nothing is left of it, and replicas are equal.

use worker::query::Summary;

use super::{LOOK_NS, SWEPT_NS, Verdict, World};
use crate::host::Host;
use crate::node::Run;

/// Confirmed segments of connections, at least, of which one tells of another configuration.
const ENOUGH_TO_SEE: u32 = 100;

impl World {
    /// Everything is done: nothing of it may be left, and replicas must be equal.
    pub(super) fn sweep(&mut self) -> Verdict {
        let end_ns = self.now_ns + SWEPT_NS;
        let mut pause_ns = LOOK_NS;
        loop {
            self.run_until(self.now_ns + pause_ns)?;
            let looks = self.look()?;
            for (index, node) in self.nodes.iter().enumerate() {
                let sound = node.run.as_ref().map_or(Ok(()), Run::check);
                sound.map_err(|what| format!("node {index}: {what}"))?;
            }
            match self
                .leftover(&looks)
                .or_else(|| self.plan.groups().find_map(|group| self.difference(group)))
            {
                None => {
                    self.judge_talks()?;
                    self.judge_last_words()?;
                    self.note_summaries(&looks);
                    return self.divergence(&looks);
                }
                // The ends of a forwarded connection may still repair one segment at a time.
                Some(what) if self.now_ns > end_ns.max(self.checker.progress_ns() + SWEPT_NS) => {
                    return Err(what);
                }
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

    /// What is left on any machine, of nodes or of clients.
    fn leftover(&self, looks: &[(usize, Vec<Summary>)]) -> Option<String> {
        let dead = self.nodes.iter().filter(|node| node.run.is_none()).count();
        // Each server is asked once a second where it is. Two seconds of that are kept at most.
        let answers = if self.plan.floods() { 3 * self.plan.servers.len() } else { 0 };
        for (index, node) in self.nodes.iter().enumerate() {
            let summaries = looks.iter().find(|(looked, _)| *looked == index);
            let left = summaries.and_then(|(_, summaries)| unsent(summaries));
            let left = left.or_else(|| node.run.as_ref()?.leftover(dead, answers));
            if let Some(left) = left {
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
        let home = self.nodes[group].run.as_ref().filter(|_| self.plan.groups().len() > 1);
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
fn unsent(summaries: &[Summary]) -> Option<String> {
    summaries.iter().find_map(|summary| match (summary.gate_len, summary.unconfirmed_since_us) {
        (0, None) => None,
        (0, Some(_)) => Some("log that is not confirmed".to_owned()),
        (packets, _) => Some(format!("{packets} packets in its gate")),
    })
}
