//! Invariants that must hold at all times, under any fault.

use contract::{Directive, Epoch, Role};

use controlplane::View;

use super::history::History;
use super::workers::Workers;
use super::{OPEN, World, peer_of};

/// Maximum time for a primary to learn of its successor if any path works. It covers one heartbeat interval, the
/// slowest delivery, one poll loop iteration and one lost datagram.
const OVERLAP_US: u64 = 15_000;

/// Counts how often each checked scenario occurred.
#[derive(Debug, Default, Clone)]
pub struct Tally {
    pub takeovers: u64,
    /// Number of completed switchovers.
    pub switchovers: u64,
    pub rejoins: u64,
    pub fresh_starts: u64,
    pub power_offs: u64,
    pub simulated_ms: u64,
}

impl Tally {
    pub fn add(&mut self, other: &Tally) {
        self.takeovers += other.takeovers;
        self.switchovers += other.switchovers;
        self.rejoins += other.rejoins;
        self.fresh_starts += other.fresh_starts;
        self.power_offs += other.power_offs;
        self.simulated_ms += other.simulated_ms;
    }
}

#[derive(Default)]
pub struct Checker {
    /// Set in scenarios where a pair does not guarantee a consistent state.
    pub ignores_state: bool,
    /// Set if datagram delays may exceed the limit on the overlap of two primaries.
    pub ignores_overlap: bool,
    pub tally: Tally,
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
    pub fn started(&mut self, side: usize) {
        self.must_rejoin[side] = false;
        self.last_role[side] = None;
    }

    /// Records `epoch` and returns whether it is the highest so far. A primary that has been superseded without
    /// noticing may hold less input, but has no backup that confirms its log.
    fn is_newest(&mut self, epoch: Epoch) -> bool {
        let is_newest = epoch > self.epoch;
        self.epoch = self.epoch.max(epoch);
        is_newest
    }

    fn check_spare_promotions(&mut self, awake: [Option<&Workers>; 2]) {
        for (index, node) in awake.iter().enumerate() {
            if let Some(node) = node {
                self.check_spare_promotion(index, node);
            }
        }
    }

    /// Asserts that at most one node sends to clients with an open gate. A silent or quiescing node sends nothing.
    fn check_one_open_gate(&self, nodes: [Option<&Workers>; 2]) {
        let is_open = |node: &&Workers| {
            let Directive { role, silent, quiesce, .. } = node.directive;
            role == OPEN && !silent && quiesce == 0
        };
        assert!(
            nodes.iter().flatten().filter(|node| is_open(node)).count() < 2,
            "both nodes have an open gate"
        );
    }

    /// Asserts that a gate is open only if the peer is powered off or has no role. Applies only with a fence.
    fn check_open_gate_is_exclusive(&self, nodes: [Option<&Workers>; 2]) {
        let [Some(a), Some(b)] = nodes else { return };
        for (one, other) in [(a, b), (b, a)] {
            let is_open = one.directive.role == OPEN;
            assert!(
                !is_open || !other.is_holder(),
                "a gate is open although the peer has not been fenced"
            );
        }
    }

    /// Asserts that a node that lost its role gets a new one only by joining. It then becomes a backup, or the primary
    /// if it received the entire state in a switchover.
    fn check_spare_promotion(&mut self, index: usize, node: &Workers) {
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

    fn check_one_primary(&mut self, now_us: u64, awake: [Option<&Workers>; 2], works: bool) {
        let serves = |node: &Option<&Workers>| {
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

impl World {
    /// Checks the invariants that relate the nodes to each other, at the end of a step.
    pub(super) fn check_nodes(&mut self) {
        let (has_store, has_fence) = (self.has_store(), self.has_fence());
        let works = self.has_working_path();
        let processes = self.processes.each_ref().map(Option::as_ref);
        let running = processes.map(|process| Some(&process?.workers));
        let awake = processes.map(|process| {
            process
                .filter(|process| !process.is_paused(self.now_us))
                .map(|process| &process.workers)
        });

        if !self.checker.ignores_overlap {
            self.checker.check_one_primary(self.now_us, awake, works);
        }
        self.checker.check_spare_promotions(awake);
        if has_store {
            self.checker.check_one_open_gate(running);
        }
        if has_fence {
            self.checker.check_open_gate_is_exclusive(running);
        }
    }

    /// Checks the role that a poll has given a node, which had the role `before`.
    pub(super) fn check_role(&mut self, side: usize, before: Role) {
        let role = self.role(side);
        let tally = &mut self.checker.tally;
        match (before, role) {
            (Role::Backup, OPEN) => tally.takeovers += 1,
            (Role::Backup | Role::Joining, Role::Primary(_)) => tally.switchovers += 1,
            (Role::Joining, Role::Backup) => tally.rejoins += 1,
            (Role::Spare, Role::Primary(_)) => tally.fresh_starts += 1,
            _ => {}
        }
        if before == Role::Spare && matches!(role, Role::Primary(_) | Role::Backup) {
            self.check_fresh_start(side);
        }
        if !matches!(role, Role::Primary(_)) {
            return;
        }

        self.check_right_to_serve(side, before);
        if !matches!(before, Role::Primary(_)) {
            let Workers { state, directive, .. } = *self.workers_of(side);
            let is_successor = self.checker.is_newest(directive.epoch) || self.has_fence();
            if is_successor && !self.checker.ignores_state {
                self.checker.history.check_successor(state);
            }
            self.process_mut(side).workers.state = self.checker.history.fork(state);
        }
    }

    /// Checks the output that a node has just released to its clients.
    pub(super) fn check_release(&mut self, side: usize) {
        if self.checker.ignores_state {
            return;
        }
        let Workers { state, released, .. } = *self.workers_of(side);
        self.checker.history.release(state.prefix(released));

        let peer = peer_of(side);
        let has_backup = self.is_running(peer) && self.role(peer) == Role::Backup;
        self.checker.state_must_survive |= self.role(side) == OPEN || has_backup;
    }

    /// Checks a node that assumes a role with an empty state. This is valid only if no node holds the previous state.
    fn check_fresh_start(&mut self, side: usize) {
        let Directive { epoch, role, .. } = self.directive(side);
        let mut began = Epoch::default();
        if let Some(store) = &self.store {
            let peer = self.all_workers()[peer_of(side)];
            let held = store.view_before(epoch).zip(peer).is_some_and(|(view, peer)| {
                // An empty state can be replaced by another without loss.
                let holds = peer.is_holder() && peer.state.count > 0;
                holds && view.in_sync.iter().any(|node| node.incarnation == peer.incarnation)
            });
            assert!(!held, "node {side} started fresh although its peer held the state");
            self.checker.started(side);
            began = epoch;
        }
        if self.has_store() || self.has_fence() {
            assert!(!self.checker.state_must_survive, "the state was dropped without a crash");
        }

        let state = if self.has_fence() {
            // A pair's epochs restart from the beginning.
            self.checker.started(side);
            self.checker.history.begin_unrelated()
        } else {
            self.checker.history.begin(began)
        };
        let workers = &mut self.process_mut(side).workers;
        (workers.state, workers.released) = (state, 0);
        self.note(format!("node {side} started fresh as {role:?}"));
    }

    /// Asserts that a serving node is the primary of a decided view, and was in sync beforehand unless it received the
    /// entire state. During a switchover, the old primary may still serve in the view that names its successor, with
    /// its gate closed, but only until the successor starts serving.
    fn check_right_to_serve(&self, side: usize, before: Role) {
        let Some(store) = &self.store else { return };
        let Workers { directive, incarnation, .. } = self.workers_of(side);
        let epoch = directive.epoch;
        let waits = directive.role != OPEN;
        let is_primary =
            |view: &View| view.primary.map(|node| node.incarnation) == Some(*incarnation);
        let view_before = store.view_before(epoch);
        if let Some(view) = store.view(epoch) {
            let switching_over = matches!(before, Role::Primary(_)) && waits;
            let switching_over = switching_over && view_before.is_some_and(is_primary);
            assert!(
                is_primary(view) || switching_over,
                "node {side} is serving in epoch {epoch} but is not its primary"
            );
            let alone = view.in_sync.len() == 1;
            assert!(
                alone || waits,
                "node {side} has an open gate despite a backup in epoch {epoch}"
            );
            let other = self.all_workers()[peer_of(side)].map(|peer| peer.directive);
            let serves =
                |other: &Directive| matches!(other.role, Role::Primary(_)) && other.epoch == epoch;
            assert!(!other.as_ref().is_some_and(serves), "both nodes are serving in epoch {epoch}");
        }
        if let (Role::Backup, Some(view)) = (before, view_before) {
            let in_sync = view.in_sync.iter().any(|node| node.incarnation == *incarnation);
            assert!(in_sync, "node {side} took over in epoch {epoch} without being in sync");
        }
    }
}
