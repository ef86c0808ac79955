//! The member's end of a register outside the member: voters, or etcd.
//!
//! The register runs on a thread of its own and may take its time. The poll loop only touches a
//! mailbox in each direction and never waits for either.

use contract::Epoch;
use tokio::sync::{mpsc, watch};

use super::{Observation, Proposal, Register, View};

/// Changes on their way to the register. A member asks for one at a time.
const CHANGE_CAPACITY: usize = 4;

/// A compare-and-set on its way to the register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub expected: Epoch,
    pub next: View,
}

/// A register whose views were all decided by a majority, so that they bind every node.
#[derive(Debug)]
pub struct QuorumRegister {
    view: View,
    views: watch::Receiver<View>,
    changes: mpsc::Sender<Change>,
    /// The change that was sent last.
    sent: Option<View>,
}

/// The other end of a [`QuorumRegister`], for whoever keeps the register.
#[derive(Debug)]
pub struct QuorumChannels {
    /// Takes each view once it is decided, and only then.
    pub views: watch::Sender<View>,
    /// What the member asks for. Each is to be pursued until a view of its epoch is decided: the
    /// member asks only once, and does nothing else meanwhile.
    pub changes: mpsc::Receiver<Change>,
}

impl QuorumRegister {
    /// A register that begins with `view`, which was decided at some time.
    #[must_use]
    pub fn new(view: View) -> (QuorumRegister, QuorumChannels) {
        let (views, views_rx) = watch::channel(view.clone());
        let (changes, changes_rx) = mpsc::channel(CHANGE_CAPACITY);
        let register = QuorumRegister { view, views: views_rx, changes, sent: None };
        (register, QuorumChannels { views, changes: changes_rx })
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
        let is_newer = newest.epoch > self.view.epoch;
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

    /// A peer sends only what was decided, so it can be believed before our own voter has heard.
    fn observe(&mut self, peer: &View) -> Observation {
        if *peer == self.view {
            return Observation::Same;
        }
        if peer.epoch > self.view.epoch {
            self.view.clone_from(peer);
            return Observation::Adopted;
        }
        if peer.epoch == self.view.epoch { Observation::Conflict } else { Observation::Older }
    }

    /// Two decided views of one epoch cannot be: there is nothing to give up.
    fn yield_to(&mut self, _winner: &View) {}

    /// What was decided stays.
    fn reset(&mut self) {}

    fn is_binding(&self) -> bool {
        true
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
        assert!(channels.changes.try_recv().is_err(), "it is asked for once");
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
