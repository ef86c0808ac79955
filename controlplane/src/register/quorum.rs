//! The member's interface to an external register, backed by Raft voters or etcd.
//!
//! The register runs on its own thread and may be slow. The poll loop only accesses one channel in each direction, and
//! never blocks on either.
//!
//! Safety does not depend on timing. A suspicion may be wrong at any moment, and a proposal may take effect at any
//! later time, or never. The failure detector determines only when a node proposes a change.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use contract::Epoch;
use tokio::sync::{mpsc, watch};

use super::watchdog::Watchdog;
use super::{Health, Observation, Proposal, Register, RegisterKind, Usage, View};
use crate::message::Heartbeat;

/// Capacity of the channel for proposed changes. A member proposes only one change at a time.
const CHANGE_CAPACITY: usize = 4;

/// A compare-and-set request for the register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub expected: Epoch,
    pub next: View,
}

impl Change {
    /// Returns whether the change may take the service or its state from a node, given the last `known` view.
    #[must_use]
    pub fn excludes_a_node_of(&self, known: &View) -> bool {
        known.epoch != self.expected || known.in_sync.iter().any(|node| !self.next.has(*node))
    }
}

/// A register whose views are decided by a majority, and are therefore binding on every node.
#[derive(Debug)]
pub struct QuorumRegister {
    view: View,
    views: watch::Receiver<View>,
    changes: mpsc::Sender<Change>,
    sent: Option<View>,
    health: Arc<AtomicU8>,
    usage: Arc<AtomicU64>,
    watchdog: Watchdog,
    kind: RegisterKind,
    is_declared_new: bool,
    /// Whether `view` is that of a pair, which any decided view replaces.
    is_inherited: bool,
    /// On a learner, the health that follows from its peers' heartbeats.
    learner: Option<Health>,
}

/// The channels through which the register thread serves a [`QuorumRegister`].
#[derive(Debug)]
pub struct QuorumChannels {
    /// Publishes views to the member. Only decided views may be sent.
    pub views: watch::Sender<View>,
    /// The member's proposals. Each must be retried until a view for its epoch is decided, because the member sends it
    /// only once and does nothing else in the meantime.
    pub changes: mpsc::Receiver<Change>,
    health: Arc<AtomicU8>,
    usage: Arc<AtomicU64>,
    iterations: Arc<AtomicU64>,
}

impl QuorumChannels {
    /// Shows that the voter is running. If these calls stop, its disk counts as failed.
    pub fn note_iteration(&self) {
        self.iterations.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the member's last report.
    #[must_use]
    pub fn usage(&self) -> Usage {
        Usage::from_bits(self.usage.load(Ordering::Relaxed))
    }

    /// Sets the result of [`Register::health`], which is initially the default.
    pub fn set_health(&self, Health { has_majority, is_redundant, has_failed_disk }: Health) {
        let bits =
            u8::from(has_majority) | u8::from(is_redundant) << 1 | u8::from(has_failed_disk) << 2;
        self.health.store(bits, Ordering::Relaxed);
    }
}

impl QuorumRegister {
    /// Creates a register that starts with `view`, which must be a decided view but may be outdated.
    #[must_use]
    pub fn new(view: View) -> (QuorumRegister, QuorumChannels) {
        let (views, views_rx) = watch::channel(view.clone());
        let (changes, changes_rx) = mpsc::channel(CHANGE_CAPACITY);
        let health = Arc::default();
        let usage = Arc::new(AtomicU64::new(Usage::default().to_bits()));
        let register = QuorumRegister {
            view,
            views: views_rx,
            changes,
            sent: None,
            health: Arc::clone(&health),
            usage: Arc::clone(&usage),
            watchdog: Watchdog::default(),
            kind: RegisterKind::Binding,
            is_declared_new: false,
            is_inherited: false,
            learner: None,
        };
        let iterations = Arc::clone(&register.watchdog.iterations);
        (register, QuorumChannels { views, changes: changes_rx, health, usage, iterations })
    }

    /// Creates the register of a *learner*: a node that is not a Raft voter, and so can be added or removed without
    /// changing the voters. Its heartbeats carry its proposals to the voting nodes, and theirs carry the decided views.
    /// That is enough, because there is at most one witness, so every majority includes a node.
    #[must_use]
    pub fn learner() -> QuorumRegister {
        QuorumRegister {
            learner: Some(Health::default()),
            ..QuorumRegister::new(View::default()).0
        }
    }

    /// Marks the register as [new](RegisterKind::New) until its first view is decided.
    pub fn mark_new(&mut self, is_declared: bool) {
        (self.kind, self.is_declared_new) = (RegisterKind::New, is_declared);
    }
}

impl Register for QuorumRegister {
    fn view(&self) -> &View {
        &self.view
    }

    fn refresh(&mut self) -> bool {
        if !self.views.has_changed().unwrap_or(false) {
            return false;
        }
        let newest = self.views.borrow_and_update();
        self.kind = RegisterKind::Binding;
        let is_newer = std::mem::take(&mut self.is_inherited) || newest.epoch > self.view.epoch;
        if is_newer {
            self.view.clone_from(&newest);
        }
        is_newer
    }

    fn compare_and_set(&mut self, expected: Epoch, next: &View) -> Proposal {
        // A view identifies its proposer, so an equal view is this node's own proposal.
        if self.view == *next {
            return Proposal::Won;
        }
        if self.view.epoch != expected || next.epoch != expected.next() {
            return Proposal::Lost;
        }
        if self.sent.as_ref() != Some(next) {
            let change = Change { expected, next: next.clone() };
            if self.changes.try_send(change).is_ok() {
                self.sent = Some(next.clone());
            }
        }
        Proposal::Pending
    }

    /// Peers send only decided views, so a peer's view can be adopted before the local voter has learned it.
    fn observe(&mut self, peer: &View) -> Observation {
        if *peer == self.view {
            return Observation::Same;
        }
        if peer.epoch > self.view.epoch {
            self.view.clone_from(peer);
            self.is_inherited = false;
            return Observation::Adopted;
        }
        if peer.epoch == self.view.epoch { Observation::Conflict } else { Observation::Older }
    }

    /// Does nothing, because there cannot be two decided views of the same epoch.
    fn yield_to(&mut self, _winner: &View) {}

    /// Does nothing, because decided views are permanent.
    fn reset(&mut self) {}

    fn is_binding(&self) -> bool {
        true
    }

    fn kind(&self) -> RegisterKind {
        self.kind
    }

    fn inherit(&mut self, view: &View) {
        self.view.clone_from(view);
        self.is_inherited = true;
    }

    fn is_inherited(&self) -> bool {
        self.is_inherited
    }

    fn is_declared_new(&self) -> bool {
        self.is_declared_new
    }

    fn is_learner(&self) -> bool {
        self.learner.is_some()
    }

    fn consult(&mut self, now_us: u64, beats: &[&Heartbeat]) {
        self.watchdog.check(now_us);

        if let Some(health) = &mut self.learner {
            let voters = || beats.iter().filter(|beat| beat.fields.relays);
            health.has_majority = voters().next().is_some();
            health.is_redundant = voters().filter(|beat| !beat.lacks_voters).count() > 1;
            return;
        }
        for next in beats.iter().filter_map(|beat| beat.fields.proposal).map(View::from) {
            // Any decision for an epoch settles all of its proposals.
            if self.sent.as_ref().is_none_or(|sent| sent.epoch < next.epoch) {
                let _outcome = self.compare_and_set(next.epoch.previous(), &next);
            }
        }
    }

    fn set_usage(&mut self, usage: Usage) {
        self.usage.store(usage.to_bits(), Ordering::Relaxed);
    }

    fn health(&self) -> Health {
        if let Some(health) = self.learner {
            return health;
        }
        if self.watchdog.has_expired() {
            return Health { has_failed_disk: true, ..Health::default() };
        }

        // The thread closes its channels if it fails.
        let bits = if self.changes.is_closed() { 0 } else { self.health.load(Ordering::Relaxed) };
        let [has_majority, is_redundant, has_failed_disk] = [1, 2, 4].map(|bit| bits & bit != 0);
        Health { has_majority, is_redundant, has_failed_disk }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::{NodeId, NodeName};
    use contract::Incarnation;

    fn node(name: &str) -> NodeId {
        NodeId { name: NodeName::new(name).unwrap(), incarnation: Incarnation(1) }
    }

    #[test]
    fn change_is_pending_until_it_is_decided() {
        let (mut register, mut channels) = QuorumRegister::new(View::default());
        let next = register.view().next(node("a"), &[]);
        for _ in 0..3 {
            assert_eq!(register.compare_and_set(Epoch(0), &next), Proposal::Pending);
        }
        let proposed = channels.changes.try_recv().unwrap();
        assert_eq!(proposed, Change { expected: Epoch(0), next: next.clone() });
        assert!(channels.changes.try_recv().is_err(), "the change should be sent only once");
        assert!(!register.refresh());
        channels.views.send_replace(next.clone());
        assert!(register.refresh());
        assert_eq!(register.compare_and_set(Epoch(0), &next), Proposal::Won);
    }

    #[test]
    fn change_is_lost_if_another_is_decided() {
        let (mut register, channels) = QuorumRegister::new(View::default());
        let ours = register.view().next(node("a"), &[]);
        let theirs = register.view().next(node("b"), &[]);
        assert_eq!(register.compare_and_set(Epoch(0), &ours), Proposal::Pending);
        channels.views.send_replace(theirs.clone());
        register.refresh();
        assert_eq!(register.compare_and_set(Epoch(0), &ours), Proposal::Lost);
        assert_eq!(*register.view(), theirs);
    }

    #[test]
    fn older_views_are_ignored() {
        let (mut register, channels) = QuorumRegister::new(View::default());
        let first = register.view().next(node("a"), &[]);
        let second = first.next(node("b"), &[]);
        assert_eq!(register.observe(&second), Observation::Adopted);
        channels.views.send_replace(first.clone());
        assert!(!register.refresh());
        assert_eq!(register.observe(&first), Observation::Older);
        assert_eq!(*register.view(), second);
    }
}
