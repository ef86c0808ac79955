//! The cases in which connections may be lost. `docs/failures.md` explains each one to users.
//!
//! `group_state.rs` detects a loss, and this module decides whether the [record](super::record) of injected faults
//! explains it. It reads only that record, the plan, and which machines are running.

use std::ops::Range;

use super::World;
use crate::node::Process;
use crate::plan::Register;
use crate::time::{MS, US};

/// A node of a pair that has stalled for longer than this never serves without a reply from its peer.
const SHORT_STALL_NS: u64 = 200 * MS;
/// Maximum difference between the recorded length of a stall and the length that the node measures.
const STALL_ERROR_NS: u64 = 10 * MS;
/// A node of a pair distrusts its state after it has been without a network for this long.
const LAN_OUTAGE_NS: u64 = 2000 * MS;
/// Time after a fault within which every running node is in sync again.
const SETTLE_NS: u64 = 2500 * MS;

/// A reason why a group's connections are allowed to be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Excuse {
    AllKilled,
    MajorityKilled,
    Diverged,
    Unaware,
    FewerWorkers,
    Converted,
    Upgraded,
    Partition,
    ShortFreeze,
    Quarantined,
    NoDispatcher,
    GivenUp,
    Promoted,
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
            Excuse::Converted => "a successor with a new configuration was killed",
            Excuse::Upgraded => "a successor with another log version was killed",
            Excuse::Partition => "all paths of a pair without a fence failed",
            Excuse::ShortFreeze => "one node of a pair froze briefly, then the other crashed",
            Excuse::Quarantined => "a stalled node of a pair lost its peer",
            Excuse::NoDispatcher => "the group that owns the shared VIP was lost",
            Excuse::GivenUp => "the only holder was absent for most of the holder timeout",
            Excuse::Promoted => "an operator promoted the last node",
        }
    }
}

impl World {
    /// Returns the period in which a fault must have occurred to affect roles or the in-sync set during `time_ns`.
    fn causal_period(&self, time_ns: Range<u64>) -> Range<u64> {
        let home_ns = self.plan.machines[0]
            .member
            .home_after_us
            .filter(|_| self.plan.groups().len() > 1)
            .unwrap_or(0)
            * US;
        let fence_ns = match self.plan.register {
            Register::Fenced(fence) => fence.delay_ns + fence.command_ns,
            _ => 0,
        };
        // Nodes back off further with each fault.
        let settle_ns = SETTLE_NS * self.record.disturbances(&(0..time_ns.start)) as u64;
        time_ns.start.saturating_sub(settle_ns + home_ns + fence_ns)..time_ns.end
    }

    /// Returns whether injected faults or commands can explain a change of roles during `time_ns`.
    pub(super) fn may_fail_over(&self, time_ns: Range<u64>) -> bool {
        self.plan.diverges.is_some() || self.record.is_disturbed(&self.causal_period(time_ns))
    }

    /// Returns whether the latest crash exceeded the guarantees: it hit the last node, or it came before the cluster
    /// had time to recover from another fault.
    pub(super) fn may_lose_all_copies(&self) -> bool {
        let is_second_fault =
            |at_ns| self.record.disturbances(&self.causal_period(at_ns..self.now_ns)) > 1;
        self.plan.diverges.is_some()
            || self.processes().next().is_none()
            || self.record.last_crash_ns().is_some_and(is_second_fault)
    }

    /// Returns whether `primary` may serve alone while `other` is running and has not dropped the state.
    pub(super) fn may_serve_alone(&self, primary: usize, other: usize) -> bool {
        let member = &self.plan.machines[primary].member;
        // A node tests its network halfway through the detection timeout, and cannot know of a later cut.
        let tested_ns = self.now_ns.saturating_sub(member.detection_timeout_us * US / 2);
        let is_isolated = member.shared_path
            && self.record.is_lan_impaired(primary, tested_ns)
            && self.nodes[primary].process.as_ref().is_some_and(|it| it.is_unplugged());
        match self.plan.register {
            Register::Pair => !is_isolated && self.seems_dead(other, primary),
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
        if !self.seems_dead(peer, node) {
            return None;
        }
        let Some(stale_ns) = stale_ns else {
            let holder = self.nodes[peer].process.as_ref();
            let given_up = holder.and_then(|holder| self.excuse_holder_timeout(node, holder));
            return given_up.or(Some(Excuse::Partition));
        };
        let stall = self.record.stalls(process.incarnation).find(|stall| stall.contains(&stale_ns));
        match stall {
            Some(stall) if stall.end - stall.start > SHORT_STALL_NS + STALL_ERROR_NS => None,
            Some(_) if self.nodes[peer].process.is_none() => Some(Excuse::ShortFreeze),
            // Without a gateway, a deaf appliance cannot distinguish its own fault from the loss of all neighbors.
            _ if self.is_deaf_without_gateway(node) => Some(Excuse::Partition),
            _ => self.is_silenced(node, peer, stale_ns).then_some(Excuse::Partition),
        }
    }

    fn is_deaf_without_gateway(&self, node: usize) -> bool {
        let member = &self.plan.machines[node].member;
        !member.shared_path && !member.has_gateway && self.seems_dead(node, 1 - node)
    }

    /// Returns the excuse, if any, for `node` starting without the state that `holder` has.
    pub(super) fn excuse_holder_timeout(&self, node: usize, holder: &Process) -> Option<Excuse> {
        let timeout_ns = self.plan.machines[node].member.holder_timeout_us? * US;
        let mut stalls = self.record.stalls(holder.incarnation);
        let is_absent =
            stalls.any(|stall| stall.start + timeout_ns / 2 < self.now_ns.min(stall.end));
        let is_broken = self.record.is_broken(
            self.node_of(holder.incarnation),
            self.now_ns.saturating_sub(timeout_ns / 2),
        );
        ((is_absent || is_broken) && self.now_ns > self.nodes[node].started_ns + timeout_ns)
            .then_some(Excuse::GivenUp)
    }

    /// Returns the excuse, if any, for `node` holding the state but never serving: it stalled or lost its network, it
    /// cannot know what it missed, and its peer was killed.
    pub(super) fn excuse_silence(&self, node: usize) -> Option<Excuse> {
        let process =
            self.nodes[node].process.as_ref().filter(|_| !self.plan.register.is_binding())?;
        let stalls = || self.record.stalls(process.incarnation);
        let is_long =
            stalls().map(|it| it.end - it.start).sum::<u64>() + STALL_ERROR_NS > SHORT_STALL_NS;
        let was_unplugged = self.plan.register == Register::Pair
            && self.record.had_lan_outage(node, LAN_OUTAGE_NS, self.now_ns);

        let is_uncertain = is_long
            || was_unplugged
            || stalls().any(|stall| {
                self.record.is_any_path_impaired(stall.start)
                    || self.is_silenced(1 - node, node, stall.start)
            });
        (is_uncertain && self.nodes[1 - node].was_killed()).then_some(Excuse::Quarantined)
    }

    /// Returns whether faults explain why a node of a pair seems dead to `observer`, which ignores a deaf node.
    pub(super) fn seems_dead(&self, node: usize, observer: usize) -> bool {
        self.is_silenced(node, observer, self.now_ns)
            || self.is_silenced(observer, node, self.now_ns)
                && self.record.was_lan_impaired_before(node, self.now_ns)
    }

    pub(super) fn is_silenced(&self, from: usize, to: usize, at_ns: u64) -> bool {
        self.record.is_silenced(from, to, at_ns, self.plan.machines[0].links())
    }
}
