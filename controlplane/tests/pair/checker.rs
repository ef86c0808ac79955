//! Invariants that must hold at all times, under any fault.

use contract::{Directive, Epoch, GateMode, Role};

use crate::history::History;
use crate::world::{Node, Side};

/// Maximum time for a primary to learn of its successor if any path works. It covers one heartbeat interval, the
/// slowest delivery, one poll loop iteration and one lost datagram.
const OVERLAP_US: u64 = 15_000;

#[derive(Default)]
pub struct Checker {
    pub history: History,
    /// The highest epoch in which a node has served.
    epoch: Epoch,
    /// Whether clients rely on the state, and no fault since then could have destroyed it.
    pub state_must_survive: bool,
    must_rejoin: [bool; 2],
    last_role: [Option<Role>; 2],
    overlap_since_us: Option<u64>,
    path_works_since_us: Option<u64>,
}

impl Checker {
    pub fn started(&mut self, side: Side) {
        self.must_rejoin[side as usize] = false;
        self.last_role[side as usize] = None;
    }

    /// Records `epoch` and returns whether it is the highest so far. A primary that has been superseded without
    /// noticing may hold less input, but has no backup that confirms its log.
    pub fn is_newest(&mut self, epoch: Epoch) -> bool {
        let is_newest = epoch > self.epoch;
        self.epoch = self.epoch.max(epoch);
        is_newest
    }

    pub fn check_spare_promotions(&mut self, awake: [Option<&Node>; 2]) {
        for (index, node) in awake.iter().enumerate() {
            if let Some(node) = node {
                self.check_spare_promotion(index, node);
            }
        }
    }

    /// Asserts that at most one node sends to clients with an open gate. A silent or quiescing node sends nothing.
    pub fn check_one_open_gate(&self, nodes: [Option<&Node>; 2]) {
        let is_open = |node: &&Node| {
            let Directive { role, silent, quiesce, .. } = node.directive;
            role == Role::Primary(GateMode::Open) && !silent && quiesce == 0
        };
        assert!(
            nodes.iter().flatten().filter(|node| is_open(node)).count() < 2,
            "both nodes have an open gate"
        );
    }

    /// Asserts that a gate is open only if the peer is powered off or has no role. Applies only with a fence.
    pub fn check_open_gate_is_exclusive(&self, nodes: [Option<&Node>; 2]) {
        let [Some(a), Some(b)] = nodes else { return };
        for (one, other) in [(a, b), (b, a)] {
            let is_open = one.directive.role == Role::Primary(GateMode::Open);
            assert!(
                !is_open || !other.is_holder(),
                "a gate is open although the peer has not been fenced"
            );
        }
    }

    /// Asserts that a node that lost its role gets a new one only by joining. It then becomes a backup, or the primary
    /// if it received the entire state in a switchover.
    fn check_spare_promotion(&mut self, index: usize, node: &Node) {
        let role = node.directive.role;
        let before = self.last_role[index].replace(role);
        if role == Role::Spare && before.is_some_and(|before| before != Role::Spare) {
            self.must_rejoin[index] = true;
        }
        let has_state = role == Role::Backup || matches!(role, Role::Primary(_)) && node.restored;
        if role == Role::Joining || has_state && before == Some(Role::Joining) {
            self.must_rejoin[index] = role == Role::Joining;
            return;
        }
        assert!(
            role == Role::Spare || !self.must_rejoin[index],
            "a spare became {role:?} without joining"
        );
    }

    pub fn check_one_primary(&mut self, now_us: u64, awake: [Option<&Node>; 2], works: bool) {
        let serves = |node: &Option<&Node>| {
            node.is_some_and(|node| {
                matches!(node.directive.role, Role::Primary(_)) && !node.directive.silent
            })
        };
        self.path_works_since_us = works.then_some(self.path_works_since_us.unwrap_or(now_us));
        let both = awake.iter().all(serves);
        self.overlap_since_us = both.then_some(self.overlap_since_us.unwrap_or(now_us));
        if let (Some(overlap_us), Some(works_us)) =
            (self.overlap_since_us, self.path_works_since_us)
        {
            let for_us = now_us - overlap_us.max(works_us);
            assert!(for_us <= OVERLAP_US, "two primaries for {for_us} µs");
        }
    }
}
