//! Tracks which nodes hold each group's state. Unless an [excuse](super::excuse) applies, a world fails if:
//!
//! - a member of the in-sync set drops the state;
//! - no node holds the state anymore;
//! - a node of a pair opens its gate while its peer can still take over;
//! - a node serves alone with stale state or without any state;
//! - two primaries coexist for longer than they need to detect each other;
//! - a holder serves again after the register has given up on it.
//!
//! Only injected faults grant an excuse. The nodes' views must also match a documented case, so a view can make a
//! world fail, but cannot justify a loss.
//!
//! Once a group has an excuse, its connections are no longer checked. Other groups are unaffected.

use contract::{GateMode, Incarnation, Role, majority_of};
use controlplane::{NodeId, View};
use worker::Split;

use super::excuse::Excuse;
use super::{CheckResult, World};
use crate::node::trigger::Halt;
use crate::node::{NAMES, Process};
use crate::plan::MAX_NODES;
use crate::time::{MS, S, US};

/// Time within which one of two connected primaries must step down: a heartbeat, its delivery and one iteration.
const OVERLAP_NS: u64 = 40 * MS;
/// Time without an active primary after which a group's outage needs an excuse.
const UNSERVED_NS: u64 = S;
/// Replaces `UNSERVED_NS` behind a flooding switch, where the other groups need group 0 only for ARP and NDP. No
/// connection fails sooner without those.
const UNANNOUNCED_NS: u64 = 5 * S;

/// The version of a group's state that a node holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum NodeCopy {
    #[default]
    Nothing,
    Current {
        is_primary: bool,
    },
    /// Another node has been serving without this node since `since_ns`.
    Stale {
        since_ns: u64,
    },
}

/// The simulator's record of one group's state.
#[derive(Debug, Default)]
pub(super) struct GroupState {
    /// The last decided view. In a pair, this is the newest copy that either node has held.
    pub view: View,
    /// The reason why the group's connections may be lost, and the time from which it applies.
    pub excuse: Option<(Excuse, u64)>,
    node_copies: [NodeCopy; MAX_NODES],
    /// The excuse for each node's most recent drop of the state.
    drops: [Option<Excuse>; MAX_NODES],
    /// Each node's copy of a pair's register, as last read.
    views: [View; MAX_NODES],
    /// The last time at which any node served the group.
    served_ns: u64,
    /// The last time at which no node served the group.
    pub unserved_ns: u64,
    /// Whether a new register has decided its first view.
    pub has_moved: bool,
    overlap_since_ns: Option<u64>,
    /// The holder that was left behind by the holder timeout.
    given_up: Option<Incarnation>,
}

impl GroupState {
    /// Records that a node has crashed and lost its state.
    pub fn on_crash(&mut self, node: usize) {
        self.node_copies[node] = NodeCopy::Nothing;
    }

    fn contains(&self, process: &Process) -> bool {
        self.view.in_sync.iter().any(|member| member.incarnation == process.incarnation)
    }
}

impl World {
    /// Returns whether a group's connections are allowed to be lost.
    pub(super) fn is_lost(&self, group: usize) -> bool {
        self.groups[group].excuse.is_some()
    }

    /// Returns whether the last decided view contains a node's current incarnation.
    pub(super) fn is_in_sync(&self, group: usize, node: usize) -> bool {
        self.nodes[node]
            .process
            .as_ref()
            .is_some_and(|process| self.groups[group].contains(process))
    }

    /// Records the latest view of a binding register.
    pub(super) fn record_decided_view(&mut self, group: usize) {
        let known = &self.groups[group].view;
        let Some(view) = self.registers.decided(group).filter(|it| it.epoch > known.epoch).cloned()
        else {
            return;
        };

        // A primary that has switched over may still be in the view, although it has dropped the state.
        // The copies of a lost group are no longer tracked.
        let has_dropped = |node: &NodeId| {
            let copy = self.groups[group].node_copies[self.node_of(node.incarnation)];
            copy == NodeCopy::Nothing && !self.is_lost(group)
        };
        let starter =
            view.primary.filter(|node| !known.in_sync.contains(node) || has_dropped(node));

        let given_up =
            starter.zip(self.holders(group).next()).and_then(|(starter, (_, holder))| {
                let excuse =
                    self.excuse_holder_timeout(self.node_of(starter.incarnation), holder)?;
                Some((excuse, holder.incarnation))
            });
        if let Some((excuse, holder)) = given_up {
            self.groups[group].given_up = Some(holder);
            self.mark_lost(group, excuse);
        }
        self.groups[group].view = view;
    }

    /// Checks the changes that a node made in its last iteration.
    pub(super) fn check_node(&mut self, group: usize, node: usize) -> CheckResult {
        // A node that thaws finishes its iteration before it can notice the pause.
        if self.nodes[node].process.as_ref().is_some_and(|process| {
            self.groups[group].given_up == Some(process.incarnation)
                && process.serves(group)
                && self.now_ns > process.frozen_until_ns + MS
        }) {
            return Err(format!("node {node} serves connections that were given up"));
        }
        let Some(process) = self.nodes[node].process.as_ref().filter(|_| !self.is_lost(group))
        else {
            return Ok(());
        };
        let state = &mut self.groups[group];
        let (role, held) = (process.role(group), state.node_copies[node]);
        let copy = process.view(group);
        if !self.plan.register.is_binding() && *copy != state.views[node] {
            state.views[node].clone_from(&copy);
            // A node without state proposes a fresh start, and that view is unrelated to the old state.
            let is_informed = held != NodeCopy::Nothing || self.formed_ns.is_none();
            if is_informed && copy.epoch >= state.view.epoch {
                state.view.clone_from(&copy);
            }
        }
        drop(copy);
        let serves_alone = role == Role::Primary(GateMode::Open) && process.serves(group);
        // A primary pauses before it proposes a successor, which may learn of the decision first.
        let is_paused = process.directive(group).quiesce != 0;
        let current = NodeCopy::Current { is_primary: matches!(role, Role::Primary(_)) };
        self.groups[group].node_copies[node] = match (held, role) {
            (_, Role::Spare) => NodeCopy::Nothing,
            (NodeCopy::Stale { .. }, _) => held,
            _ => current,
        };
        if self.formed_ns.is_none() {
            return Ok(());
        }
        match held {
            NodeCopy::Current { is_primary } if role == Role::Spare => {
                self.check_drop(group, node, is_primary)
            }
            NodeCopy::Stale { .. } if role == Role::Spare => {
                self.groups[group].drops[node] = Some(Excuse::Unaware);
                Ok(())
            }
            NodeCopy::Nothing if !matches!(role, Role::Spare | Role::Joining) => self
                .require_excuse(group, self.excuse_fork(node, None), || {
                    format!("node {node} started without state although another node holds it")
                }),
            NodeCopy::Stale { since_ns } if serves_alone && !is_paused => {
                self.require_excuse(group, self.excuse_fork(node, Some(since_ns)), || {
                    format!("node {node} is serving alone with stale state")
                })
            }
            NodeCopy::Current { .. } if serves_alone => self.mark_others_stale(group, node),
            _ => Ok(()),
        }
    }

    /// Returns the documented case, if any, that a node's drop of the state matches. `was_primary` is set if the node
    /// served until now.
    fn classify_drop(&self, group: usize, node: usize, was_primary: bool) -> Option<Excuse> {
        let process = self.nodes[node].process.as_ref()?;
        let view = process.view(group);
        let workers = |node: usize| self.plan.machines[node].workers;
        let successor = view.primary.map(|primary| self.node_of(primary.incarnation));
        if self.plan.diverges.is_some() {
            Some(Excuse::Diverged)
        } else if !view.in_sync.iter().any(|member| member.incarnation == process.incarnation) {
            // The node was removed, or has not yet learned that it was added.
            Some(Excuse::Unaware)
        } else if was_primary && successor.is_some_and(|next| workers(next) < workers(node)) {
            Some(Excuse::FewerWorkers)
        } else if was_primary
            && successor.is_some_and(|next| self.nodes_differ(group, node, NAMES[next]))
        {
            Some(Excuse::Converted)
        } else if was_primary && successor.is_some_and(|next| self.releases_differ(node, next)) {
            Some(Excuse::Upgraded)
        } else {
            None
        }
    }

    /// Returns the documented case, if any, that matches the loss of the state on all members of `view`.
    fn classify_loss(&self, view: &View, drops: &[Option<Excuse>]) -> Option<Excuse> {
        if !self.record.is_killed(view.primary?.incarnation) {
            return self.plan.diverges.map(|_| Excuse::Diverged);
        }
        let mut alive = view.in_sync.iter().filter(|it| !self.record.is_killed(it.incarnation));
        alive.next().map_or(Some(Excuse::AllKilled), |it| drops[self.node_of(it.incarnation)])
    }

    /// Returns whether the *majority* commit rule forbids a takeover after the primary was killed, if only `left`
    /// members can supply the log.
    fn lacks_majority(&self, view: &View, left: usize) -> bool {
        let nodes = view.in_sync.len();
        self.plan.machines[0].member.by_majority && left <= nodes - majority_of(nodes).min(nodes)
    }

    /// Returns whether the *majority* commit rule has kept a backup from taking over for most of its holder timeout.
    fn has_lost_majority_for_good(&self, group: usize, backup: usize) -> bool {
        let Some(timeout_us) = self.plan.machines[backup].member.holder_timeout_us else {
            return false;
        };
        let since_ns = self.now_ns.saturating_sub(timeout_us * US / 2);
        let is_absent = |member: &NodeId| {
            self.record.is_killed(member.incarnation)
                || self.record.is_broken(self.node_of(member.incarnation), since_ns)
        };

        let view = &self.groups[group].view;
        let left = view.in_sync.iter().filter(|member| !is_absent(member)).count();
        view.primary.as_ref().is_some_and(is_absent) && self.lacks_majority(view, left)
    }

    fn check_drop(&mut self, group: usize, node: usize, was_primary: bool) -> CheckResult {
        if !self.may_fail_over(self.now_ns..self.now_ns) {
            return Err(format!(
                "node {node} dropped the state of group {group} although no fault was injected"
            ));
        }
        if !was_primary && self.has_lost_majority_for_good(group, node) {
            self.mark_lost(group, Excuse::MajorityKilled);
            return Ok(());
        }

        let excuse = self.classify_drop(group, node, was_primary);
        self.groups[group].drops[node] = excuse;
        excuse
            .map(drop)
            .ok_or_else(|| format!("node {node} dropped the state of group {group} while in sync"))
    }

    /// Marks the state of all other nodes as stale, because `primary` serves alone. A joining node still follows the
    /// log.
    fn mark_others_stale(&mut self, group: usize, primary: usize) -> CheckResult {
        for node in (0..self.nodes.len()).filter(|node| *node != primary) {
            let joins =
                self.nodes[node].process.iter().any(|process| process.role(group) == Role::Joining);
            if joins || !matches!(self.groups[group].node_copies[node], NodeCopy::Current { .. }) {
                continue;
            }
            if !self.may_serve_alone(primary, node) {
                return Err(format!(
                    "node {primary} is serving group {group} alone while node {node} can still take over"
                ));
            }
            self.groups[group].node_copies[node] = NodeCopy::Stale { since_ns: self.now_ns };
        }
        Ok(())
    }

    /// Returns the nodes that hold the state and could still serve it. In a pair, this includes a removed node.
    fn holders(&self, group: usize) -> impl Iterator<Item = (usize, &Process)> {
        let (state, is_binding) = (&self.groups[group], self.plan.register.is_binding());
        self.processes().filter(move |(_, process)| match process.role(group) {
            Role::Spare => false,
            Role::Joining => state.contains(process),
            Role::Backup | Role::Primary(_) => state.contains(process) || !is_binding,
        })
    }

    /// Checks that the group's state still exists, and that only one node serves it.
    pub(super) fn check_group(&mut self, group: usize) -> CheckResult {
        if self.formed_ns.is_none() {
            return Ok(());
        }
        let is_serving =
            |process: &Process| process.frozen_until_ns <= self.now_ns && process.serves(group);
        let serving = self.processes().filter(|(_, process)| is_serving(process)).count();
        if serving > 0 {
            self.groups[group].served_ns = self.now_ns;
        } else {
            self.groups[group].unserved_ns = self.now_ns;
        }
        if self.is_lost(group) {
            return Ok(());
        }
        let (state, left) = (&self.groups[group], self.holders(group).count());
        if left == 0 {
            let excuse = self
                .classify_loss(&state.view, &state.drops)
                .filter(|_| self.may_lose_all_copies());
            return self.require_excuse(group, excuse, || {
                "no node holds the state, and no injected fault explains the loss".to_owned()
            });
        }
        if let Some(excuse) = self.excuse_outage(group, left) {
            self.mark_lost(group, excuse);
        }
        self.check_overlap(group, serving > 1)
    }

    /// Returns the reason why a group with `left` remaining holders may never be served again, if there is one.
    fn excuse_outage(&self, group: usize, left: usize) -> Option<Excuse> {
        let view = &self.groups[group].view;
        let is_unserved =
            |group: usize, for_ns| self.now_ns > self.groups[group].served_ns + for_ns;
        if self.lacks_majority(view, left) && self.record.is_killed(view.primary?.incarnation) {
            return self.may_lose_all_copies().then_some(Excuse::MajorityKilled);
        }
        let timeout_ns = if self.plan.floods() { UNANNOUNCED_NS } else { UNSERVED_NS };
        if self.plan.machines[0].split == Split::Hash
            && self.is_lost(0)
            && is_unserved(0, timeout_ns)
        {
            return Some(Excuse::NoDispatcher);
        }
        if left > 1 || !is_unserved(group, UNSERVED_NS) {
            return None;
        }
        let (node, process) = self.holders(group).next()?;
        process.directive(group).silent.then(|| self.excuse_silence(node))?
    }

    fn check_overlap(&mut self, group: usize, overlaps: bool) -> CheckResult {
        if !overlaps {
            self.groups[group].overlap_since_ns = None;
            return Ok(());
        }
        self.coverage.count("transient states", "two primaries");
        // An old primary that receives nothing from its peers or the register keeps its gate closed.
        let is_cut_off = self.processes().any(|(node, process)| {
            let mut peers = (0..self.nodes.len()).filter(|peer| *peer != node);
            // A peer that has never received this node's incarnation cannot address it, so its messages are ignored.
            let is_unknown_to = |peer: usize| {
                [self.nodes[peer].started_ns, self.now_ns]
                    .iter()
                    .all(|at_ns| self.is_silenced(node, peer, *at_ns))
            };
            process.serves(group)
                && self.registers.may_be_unaware(group, node, self.now_ns)
                && peers
                    .all(|peer| self.is_silenced(peer, node, self.now_ns) || is_unknown_to(peer))
        });
        let since_ns = &mut self.groups[group].overlap_since_ns;
        *since_ns = since_ns.filter(|_| !is_cut_off).or(Some(self.now_ns));
        match since_ns {
            Some(since_ns) if self.now_ns - *since_ns > OVERLAP_NS => {
                Err(format!("two primaries for more than {} ms", OVERLAP_NS / MS))
            }
            _ => Ok(()),
        }
    }

    /// Marks the group as lost if there is an excuse. Fails with `message` otherwise.
    fn require_excuse(
        &mut self,
        group: usize,
        excuse: Option<Excuse>,
        message: impl Fn() -> String,
    ) -> CheckResult {
        self.mark_lost(group, excuse.ok_or_else(|| format!("group {group}: {}", message()))?);
        Ok(())
    }

    pub(super) fn mark_lost(&mut self, group: usize, excuse: Excuse) {
        self.groups[group].excuse = Some((excuse, self.now_ns));
        self.trace.note(self.now_ns, format_args!("group {group} may be lost: {}", excuse.name()));
    }

    /// Returns whether any group would be left without a successor if this node crashed now.
    pub(super) fn is_indispensable(&self, node: usize) -> bool {
        let mut groups = self.plan.groups().filter(|group| !self.is_lost(*group));
        groups.any(|group| {
            let state = &self.groups[group];
            let can_succeed = |(other, process): &(usize, &Process)| {
                let is_awake = process.frozen_until_ns <= self.now_ns
                    && !process.directive(group).silent
                    && !matches!(process.trigger.pending(), Some(Halt::Freeze(_)));
                *other != node
                    && matches!(state.node_copies[*other], NodeCopy::Current { .. })
                    && process.role(group) != Role::Joining
                    && !self.nodes[*other].unit.is_busy()
                    && !self.record.is_drained(process.incarnation, self.now_ns)
                    && (is_awake || self.plan.register.is_binding())
            };
            let left = self.holders(group).filter(can_succeed).count();
            let primary = state.view.primary.map(|primary| primary.incarnation);
            let keeps_primary = self
                .processes()
                .any(|(other, process)| other != node && Some(process.incarnation) == primary);
            left == 0 || !keeps_primary && self.lacks_majority(&state.view, left)
        })
    }
}
