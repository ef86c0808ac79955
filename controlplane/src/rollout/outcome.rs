//! The outcome of a node's file. A reload, its preview, a restart and the status all report it.

use serde::{Deserialize, Serialize};

use super::goal::{Goal, is_fit_successor};
use super::offers::Entry;
use super::{DrainOwner, FileStamp, Offer, Rollout};
use crate::events::Difference;
use crate::fields::{FileState, RestartStage};
use crate::identity::NodeName;
use crate::member::Standing;
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::peers::Peer;

const OUTDATED: &str = "this file is older than the configuration in effect; update it";

/// Each text names the cause, and the command that resolves it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", content = "reason", rename_all = "snake_case")]
pub enum Outcome {
    #[default]
    InEffect,
    /// The file takes effect as soon as the running peers have loaded it too.
    Waiting(String),
    Blocked(String),
    /// The nodes are at work, and will reach one of the other outcomes by themselves.
    Applying,
}

impl Outcome {
    #[must_use]
    pub fn waiting_for(nodes: &[String], is_outdated: bool) -> Outcome {
        let nodes = nodes.join(" and ");
        Outcome::Waiting(if is_outdated {
            format!("{OUTDATED}, or copy it to {nodes} and run `holdfast reload` there to go back")
        } else {
            format!(
                "waiting for {nodes} to load the same configuration; run `holdfast reload` there too"
            )
        })
    }

    #[must_use]
    pub fn failed(reason: &str) -> Outcome {
        Outcome::Blocked(format!(
            "{reason}; correct or undo the change, then run `holdfast reload`"
        ))
    }
}

impl Rollout {
    /// Returns the outcome of the file as it was last loaded.
    pub fn outcome(&self, now_us: u64, first: &Standing<'_>) -> Outcome {
        let next = self.offers.newest(first);
        if let Some(failure) = next.and(self.offers.failure.as_ref()) {
            return Outcome::failed(failure);
        }
        if let Some(Goal::Follow { .. }) = self.attempt.goal
            && let Some(problem) = &self.attempt.problem
        {
            return Outcome::failed(&format!("cannot run the primary's configuration: {problem}"));
        }

        self.assess(now_us, first, next)
    }

    /// Returns the outcome that a reload of this file would have.
    pub fn preview(
        &self,
        now_us: u64,
        first: &Standing<'_>,
        offer: Offer,
        file: FileStamp,
    ) -> Outcome {
        if let Some(refusal) = offer.refusal {
            return Outcome::Blocked(refusal);
        }

        let mut history = self.history.clone();
        history.note_file(file);
        let is_change = offer.digests() != first.peers.identity().digests();
        let mut entry = Entry::reloaded(offer, &history, first);
        self.offers.inherit_awaited(&mut entry);
        self.assess(now_us, first, is_change.then_some(&entry))
    }

    /// `next` is `None` if this node already runs the file.
    fn assess(&self, now_us: u64, first: &Standing<'_>, next: Option<&Entry>) -> Outcome {
        // A new process cannot tell yet whether its peers are down, which `--force` makes irrelevant.
        let has_seen_peer = first.peers.iter().any(|peer| peer.heartbeat().is_some());
        if !has_seen_peer && now_us < self.rejoins_until_us && self.absent_since_force.is_none() {
            return Outcome::Applying;
        }

        // An unreachable peer may be serving, and a forced file does not replace its configuration.
        let serves_alone = first.state == NodeState::Primary && !first.in_sync.contains(&true);
        let is_cut_off = !serves_alone
            && first.peers.iter().any(|peer| peer.is_silent(now_us))
            && first.peers.reachable(now_us).all(|(_, beat)| !beat.state.holds_service());
        if is_cut_off && self.absent_since_force.is_some() {
            return Outcome::Blocked(
                "this node is cut off from its peers; repeat `holdfast reload --force` once it has rejoined or serves alone"
                    .into(),
            );
        }

        let is_drained = self.drain == Some(DrainOwner::Operator);
        let cluster = Cluster { now_us, first, is_drained };
        let Some(entry) = next else { return cluster.outcome_of_running_file() };

        let is_outdated = !entry.is_from_peer
            && entry.offer.config != first.peers.identity().config
            && entry.generation <= self.history.version().generation;
        match cluster.awaited_peers(entry, is_outdated) {
            Ok(peers) if peers.is_empty() => Outcome::Applying,
            Ok(peers) if entry.offer.needs_restart && !is_outdated => Outcome::Waiting(format!(
                "waiting for {} to load the same configuration; run `systemctl restart holdfast` there",
                peers.join(" and ")
            )),
            Ok(peers) => Outcome::waiting_for(&peers, is_outdated),
            Err(obstacle) => Outcome::Blocked(obstacle),
        }
    }
}

/// The nodes as this one sees them.
struct Cluster<'a> {
    now_us: u64,
    first: &'a Standing<'a>,
    /// Whether an operator has drained this node.
    is_drained: bool,
}

impl Cluster<'_> {
    /// A spare may run a file that the primary does not.
    fn outcome_of_running_file(&self) -> Outcome {
        let peers = self.first.peers;
        let differs = |beat: &Heartbeat| {
            let differences = peers.differences(beat);
            differences.contains(&Difference::Config) || differences.contains(&Difference::Content)
        };

        match self.primary().filter(|(_, beat)| self.first.state.holds_nothing() && differs(beat)) {
            None => Outcome::InEffect,
            Some(_) if self.is_drained => Outcome::Blocked(
                "the primary runs another configuration; update this file, or run `holdfast undrain`"
                    .into(),
            ),
            Some((_, beat)) if peers.can_align_with(beat) => Outcome::Applying,
            Some((name, _)) => Outcome::waiting_for(&[name.to_string()], false),
        }
    }

    /// Returns the running peers that have yet to load the offer, or any other obstacle.
    fn awaited_peers(&self, entry: &Entry, is_outdated: bool) -> Result<Vec<String>, String> {
        let peers = self.first.peers;
        let mut awaited = Vec::new();

        for index in entry.needed(self.now_us, self.first) {
            let name = peers[index].name;
            if entry.is_held_by(peers, index) {
                continue;
            }

            if !self.is_running(&peers[index]) {
                return Err(if is_outdated {
                    format!("{OUTDATED}, or run `holdfast reload --force` to go back to it")
                } else {
                    format!(
                        "{name} is down; start it with the same file, or run `holdfast reload --force` to \
                         continue without it"
                    )
                });
            }
            if entry.offer.was_abandoned_by(&peers[index]) && !entry.is_retry {
                return Err(format!(
                    "{name} has abandoned this change; `holdfast status` there shows why; correct or undo the change, \
                     then run `holdfast reload` on each node"
                ));
            }
            if peers[index].heartbeat().is_some_and(has_pending_edit) {
                return Err(format!(
                    "{name} has loaded another change; give both nodes the same file, then run `holdfast reload` on each"
                ));
            }
            awaited.push(name.to_string());
        }

        let successor =
            if entry.offer.needs_switchover { self.awaited_successor(&entry.offer)? } else { None };
        if awaited.is_empty() {
            awaited.extend(successor.map(|name| name.to_string()));
        }
        Ok(awaited)
    }

    /// Checks that a switchover is possible. Returns a peer that must load the offer for it.
    fn awaited_successor(&self, offer: &Offer) -> Result<Option<NodeName>, String> {
        let own_name = self.first.peers.identity().name;
        let explain = |obstacle| format!("the change needs a switchover, but {obstacle}");
        if self.is_drained {
            return Err(explain(drained(own_name)));
        }

        let primary_faults = match self.primary() {
            _ if self.first.state == NodeState::Primary => self.first.faults,
            Some((_, beat)) if beat.digests() != offer.digests() => beat.faults(),
            // The switchover is complete, or no node has connections to pass on.
            _ => return Ok(None),
        };

        let mut obstacles = Vec::new();
        if self.first.state != NodeState::Primary {
            if is_fit_successor(self.first.faults, primary_faults) {
                return Ok(None);
            }
            obstacles.push(unfit(own_name));
        }

        let mut unprepared = None;
        for peer in self.first.peers.iter() {
            let name = peer.name;
            let Some(beat) = peer.heartbeat().filter(|_| self.is_running(peer)) else {
                obstacles.push(format!("{name} is down; give it the same file, and run `systemctl start holdfast` there"));
                continue;
            };
            if beat.state == NodeState::Primary {
                continue;
            }

            if beat.drained && peer.restart_stage(self.now_us) == RestartStage::None {
                obstacles.push(drained(name));
            } else if beat.digests() != offer.digests()
                && !is_fit_successor(beat.faults(), primary_faults)
            {
                obstacles.push(unfit(name));
            } else if offer.is_held_by(beat) {
                return Ok(None);
            } else {
                unprepared = Some(name);
            }
        }
        unprepared.map(Some).ok_or_else(|| explain(obstacles.join(", and ")))
    }

    fn primary(&self) -> Option<(NodeName, &Heartbeat)> {
        let peers = self.first.peers;
        let (index, beat) =
            peers.reachable(self.now_us).find(|(_, beat)| beat.state == NodeState::Primary)?;
        Some((peers[index].name, beat))
    }

    fn is_running(&self, peer: &Peer) -> bool {
        !peer.is_silent(self.now_us) || peer.restart_stage(self.now_us) == RestartStage::Restarting
    }
}

fn has_pending_edit(beat: &Heartbeat) -> bool {
    beat.offered.is_some() && beat.fields.file == FileState::Pending
}

fn drained(name: NodeName) -> String {
    format!("{name} is drained; run `holdfast undrain` on {name}")
}

fn unfit(name: NodeName) -> String {
    format!("{name} cannot take over; repair the fault that `holdfast status --check` reports")
}
