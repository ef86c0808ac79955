//! The cases in which connections may be lost. `docs/guarantees.md` explains each one to users.
//!
//! `group_state.rs` detects a loss, and this module decides whether the [record](super::record) of injected faults
//! explains it. A node's own reports can trigger that check, but never determine its result.

use controlplane::View;
use replication::majority_of;

use super::World;
use crate::plan::Register;
use crate::time::MS;

/// A node of a pair that has stalled for longer than this never serves without a reply from its peer.
const SHORT_STALL_NS: u64 = 200 * MS;
/// Maximum difference between the recorded length of a stall and the length that the node measures.
const STALL_ERROR_NS: u64 = 10 * MS;

/// A reason why a group's connections are allowed to be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Excuse {
    AllKilled,
    MajorityKilled,
    Diverged,
    Unaware,
    FewerWorkers,
    Partition,
    ShortFreeze,
    Quarantined,
    NoDispatcher,
}

impl Excuse {
    /// Returns the name of the excuse in the coverage table.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Excuse::AllKilled => "every member of the in-sync set was killed",
            Excuse::MajorityKilled => "a majority was killed, including the primary",
            Excuse::Diverged => "the only backup had a different configuration",
            Excuse::Unaware => "the primary was killed before its new backup learned of its role",
            Excuse::FewerWorkers => "a successor with fewer workers was killed",
            Excuse::Partition => "all paths of a pair without a fence failed",
            Excuse::ShortFreeze => "one node of a pair froze briefly, then the other crashed",
            Excuse::Quarantined => "a stalled node of a pair lost its peer",
            Excuse::NoDispatcher => "the group that owns the shared VIP was lost",
        }
    }
}

impl World {
    /// Returns the excuse, if any, for an in-sync node that drops the state. `was_primary` is set if it served until
    /// now.
    pub(super) fn excuse_drop(
        &self,
        group: usize,
        node: usize,
        was_primary: bool,
    ) -> Option<Excuse> {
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
        } else {
            None
        }
    }

    /// Returns the excuse, if any, for all members of `view` losing the state. `drops` has each node's last excuse.
    pub(super) fn excuse_loss(&self, view: &View, drops: &[Option<Excuse>]) -> Option<Excuse> {
        if !self.record.is_killed(view.primary?.incarnation) {
            return self.plan.diverges.map(|_| Excuse::Diverged);
        }
        let mut alive = view.in_sync.iter().filter(|it| !self.record.is_killed(it.incarnation));
        alive.next().map_or(Some(Excuse::AllKilled), |it| drops[self.node_of(it.incarnation)])
    }

    /// Returns whether the *majority* commit rule forbids a takeover after the primary was killed, if only `left`
    /// members can supply the log.
    pub(super) fn lacks_majority(&self, view: &View, left: usize) -> bool {
        let nodes = view.in_sync.len();
        self.plan.machines[0].member.by_majority && left <= nodes - majority_of(nodes).min(nodes)
    }

    /// Returns whether `primary` may serve alone while `other` is running and has not dropped the state.
    pub(super) fn may_serve_alone(&self, primary: usize, other: usize) -> bool {
        match self.plan.register {
            Register::Pair => self.is_silenced(other, primary, self.now_ns),
            Register::Fenced(_) => false,
            Register::Binding { .. } | Register::Raft { .. } => true,
        }
    }

    /// Returns the excuse, if any, for `node` serving alone although its peer has served without it. If `node` has
    /// stale state, `stale_ns` is the time at which it became stale.
    pub(super) fn excuse_fork(&self, node: usize, stale_ns: Option<u64>) -> Option<Excuse> {
        let process =
            self.nodes[node].process.as_ref().filter(|_| self.plan.register == Register::Pair)?;
        let peer = 1 - node;
        if !self.is_silenced(peer, node, self.now_ns) {
            return None;
        }
        let Some(stale_ns) = stale_ns else { return Some(Excuse::Partition) };
        let stall = self.record.stalls(process.incarnation).find(|stall| stall.contains(&stale_ns));
        match stall {
            Some(stall) if stall.end - stall.start > SHORT_STALL_NS + STALL_ERROR_NS => None,
            Some(_) if self.nodes[peer].process.is_none() => Some(Excuse::ShortFreeze),
            _ => self.is_silenced(node, peer, stale_ns).then_some(Excuse::Partition),
        }
    }

    /// Returns the excuse, if any, for `node` holding the state but never serving: it stalled, it cannot know what it
    /// missed, and its peer was killed.
    pub(super) fn excuse_silence(&self, node: usize) -> Option<Excuse> {
        let process =
            self.nodes[node].process.as_ref().filter(|_| !self.plan.register.is_binding())?;
        let stalls = || self.record.stalls(process.incarnation);
        let is_long =
            stalls().map(|it| it.end - it.start).sum::<u64>() + STALL_ERROR_NS > SHORT_STALL_NS;
        let is_uncertain = is_long
            || stalls().any(|stall| {
                self.record.is_any_path_impaired(stall.start)
                    || self.is_silenced(1 - node, node, stall.start)
            });
        (is_uncertain && self.nodes[1 - node].was_killed()).then_some(Excuse::Quarantined)
    }

    pub(super) fn is_silenced(&self, from: usize, to: usize, at_ns: u64) -> bool {
        self.record.is_silenced(from, to, at_ns, self.plan.machines[0].links())
    }
}
