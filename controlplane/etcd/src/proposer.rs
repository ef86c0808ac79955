//! Chooses the next etcd request and interprets the response.
//!
//! A request that gets no response may take effect at any time, or never. It proves nothing, so the proposer does not
//! track it and simply retries on the next endpoint. Epochs only increase, so no value ever repeats, and a delayed
//! transaction can succeed only if it is based on the current view. If the first attempt did succeed, the retry fails
//! and etcd returns exactly the view that was proposed.
//!
//! If the key is missing, or holds an invalid view, another cluster's, or one older than the decided view, the proposer reports the problem
//! and never overwrites the key.

use contract::Epoch;
use controlplane::View;
use controlplane::register::{Change, ViewError};
use thiserror::Error;

use crate::owner::Owner;

/// An etcd operation on the cluster's key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Reads the key with a linearizable read.
    Read,
    /// Reads the key in a transaction whose write never applies. etcd refuses that if it would refuse a real write.
    TestWrite,
    /// Creates the key with this value, if it does not exist.
    Create(Vec<u8>),
    /// Sets the key to `next` if its value is exactly `expected`.
    Swap { expected: Vec<u8>, next: Vec<u8> },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    Written,
    /// The current value of the key. In response to a write, this means that the write failed.
    Value(Option<Vec<u8>>),
}

/// A problem with the key that blocks changes even though etcd is reachable.
#[derive(Debug, Error)]
pub enum KeyError {
    #[error(
        "the key does not exist; for a new cluster, create it by starting one node once with --init"
    )]
    Missing,
    #[error(
        "the key was deleted; restore the view of epoch {0} as described in docs/recovery.md#repair-the-key-in-etcd"
    )]
    Deleted(Epoch),
    #[error("{0}; the value was not written by Holdfast, so restore the cluster's view")]
    Foreign(#[from] ViewError),
    #[error(
        "the key belongs to {}; give this cluster its own cluster.name or register.prefix, or delete the key if that \
         cluster no longer exists",
        .0.describe()
    )]
    OtherCluster(Owner),
    #[error(
        "the key holds the view of epoch {found}, but epoch {known} was already decided: etcd was restored from an \
         old backup, or the key was modified manually; see docs/recovery.md#repair-the-key-in-etcd"
    )]
    RolledBack { found: Epoch, known: Epoch },
    #[error(
        "the key differs from the decided view of epoch {0}: it was modified manually; see \
         docs/recovery.md#repair-the-key-in-etcd"
    )]
    Rewritten(Epoch),
}

/// Proposes one node's changes to etcd and learns the decided views.
#[derive(Debug)]
pub struct Proposer {
    owner: Owner,
    /// The latest view that is known to be decided.
    view: View,
    /// The exact bytes of `view` as stored in etcd. `None` before the first read and while there is an error.
    stored: Option<Vec<u8>>,
    /// The change that the node has proposed.
    pending: Option<Change>,
    /// Whether a reply has arrived since the proposal, so that the next reply is to a request sent after it.
    replied_since_proposal: bool,
    /// Whether the key may have changed since it was last read.
    needs_read: bool,
    error: Option<KeyError>,
}

impl Proposer {
    #[must_use]
    pub fn new(owner: Owner) -> Proposer {
        Proposer {
            owner,
            view: View::default(),
            stored: None,
            pending: None,
            replied_since_proposal: false,
            needs_read: true,
            error: None,
        }
    }

    /// Returns the latest view that is known to be decided.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns the error that blocks changes, according to the last reply.
    #[must_use]
    pub fn error(&self) -> Option<&KeyError> {
        self.error.as_ref()
    }

    /// Returns whether a proposed change is still undecided.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Proposes a change, which is retried until a view with its epoch is decided.
    pub fn propose(&mut self, change: Change) {
        self.pending = Some(change);
        self.replied_since_proposal = false;
        self.schedule_read();
        self.settle();
    }

    pub fn schedule_read(&mut self) {
        self.needs_read = true;
    }

    /// Returns the next operation to send. The result stays the same until a reply arrives.
    #[must_use]
    pub fn next(&self) -> Option<Operation> {
        let change = self.pending.as_ref().filter(|change| change.expected == self.view.epoch);

        // A node that receives nothing could still write over an open connection, and would never learn that it has won.
        let change = change
            .filter(|change| self.replied_since_proposal || !change.excludes_a_node_of(&self.view));
        if let (Some(change), Some(stored)) = (change, &self.stored) {
            let next = self.owner.value_of(&change.next);
            return Some(Operation::Swap { expected: stored.clone(), next });
        }
        self.needs_read.then_some(Operation::Read)
    }

    pub fn handle_reply(&mut self, operation: &Operation, response: Reply) {
        self.needs_read = false;
        match (operation, response) {
            (Operation::Swap { next, .. } | Operation::Create(next), Reply::Written) => {
                self.adopt(next.clone())
            }
            (Operation::Read | Operation::TestWrite, Reply::Written) => {}
            (_, Reply::Value(Some(bytes))) => self.adopt(bytes),
            (_, Reply::Value(None)) => {
                let known = self.decided_epoch();
                let new = known == Epoch::default();
                self.fail(if new { KeyError::Missing } else { KeyError::Deleted(known) });
            }
        }
        self.replied_since_proposal = true;
        self.settle();
    }

    /// Returns the highest epoch known to be decided, including the epoch that the pending change is based on.
    fn decided_epoch(&self) -> Epoch {
        let expected = self.pending.as_ref().map(|change| change.expected);
        self.view.epoch.max(expected.unwrap_or_default())
    }

    fn adopt(&mut self, bytes: Vec<u8>) {
        if let Some(other) = self.owner.other_in(&bytes) {
            return self.fail(KeyError::OtherCluster(other));
        }
        let view = match View::from_json(&bytes) {
            Ok(view) => view,
            Err(error) => return self.fail(error.into()),
        };
        let (found, known) = (view.epoch, self.decided_epoch());
        if found < self.view.epoch || (found < known && self.replied_since_proposal) {
            return self.fail(KeyError::RolledBack { found, known });
        }
        self.needs_read = found < known;
        if found == self.view.epoch && view != self.view {
            return self.fail(KeyError::Rewritten(found));
        }
        self.view = view;
        self.stored = Some(bytes);
        self.error = None;
    }

    fn fail(&mut self, error: KeyError) {
        self.stored = None;
        self.error = Some(error);
    }

    /// Clears the pending change once any view with its epoch is decided, whether or not the change won.
    fn settle(&mut self) {
        let epoch = self.view.epoch;
        self.pending.take_if(|change| change.expected < epoch);
    }
}

#[cfg(test)]
mod tests;
