//! Decides what to ask etcd next, and what its answer means.
//!
//! A request without an answer may take effect at any time, or never. So it proves nothing and
//! needs no memory: the proposer asks the same again, of the next endpoint. Epochs grow, so no value
//! comes twice, and a transaction that etcd makes late can only be the one that follows the present
//! view. If the first attempt was made after all, the second one is not, and etcd answers with the
//! very view that was wanted.
//!
//! A key that is missing, that holds no view, or an older one than was decided, is reported and
//! never overwritten.

use contract::Epoch;
use controlplane::View;
use controlplane::register::{Change, ViewError};
use thiserror::Error;

/// A request to etcd, about the cluster's key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "there is one at a time")]
pub enum Operation {
    /// What the key holds, by a linearizable read.
    Read,
    /// If there is no such key: make it, with the view of a cluster that was never formed.
    Create,
    /// If the key holds exactly these bytes: put `next` in their place.
    Swap { expected: Vec<u8>, next: View },
}

/// What etcd says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The write was made.
    Written,
    /// What the key holds; of a write, that it was not made.
    Value(Option<Vec<u8>>),
}

/// Why nothing can change although etcd answers.
#[derive(Debug, Error)]
pub enum KeyError {
    #[error(
        "there is no such key; a new cluster's is made by the option --init, once, at one node"
    )]
    Missing,
    #[error("the key was deleted; put back the view of epoch {0}: see \"etcd that forgot\"")]
    Deleted(Epoch),
    #[error("{0}; it was not written by Holdfast: put the cluster's view back")]
    Foreign(#[from] ViewError),
    #[error(
        "the key holds the view of epoch {found}, and {known} was decided: etcd was restored from an \
         old backup, or the key was written by hand; see \"etcd that forgot\""
    )]
    RolledBack { found: Epoch, known: Epoch },
    #[error(
        "the key holds another view of epoch {0} than was decided: it was written by hand; see \
         \"etcd that forgot\""
    )]
    Rewritten(Epoch),
}

/// Proposes one node's changes to etcd, and learns the decided views.
#[derive(Debug)]
pub struct Proposer {
    /// The newest view that is known to be decided.
    view: View,
    /// The same as the key holds it, unless there is trouble.
    stored: Option<Vec<u8>>,
    /// What the node asks for.
    pending: Option<Change>,
    /// An answer came since then, so the next one is to a question that was asked since then, too.
    replied_since_proposal: bool,
    /// The key may hold something else by now.
    needs_read: bool,
    error: Option<KeyError>,
}

impl Default for Proposer {
    /// A proposer that knows nothing yet.
    fn default() -> Self {
        Proposer {
            view: View::default(),
            stored: None,
            pending: None,
            replied_since_proposal: false,
            needs_read: true,
            error: None,
        }
    }
}

impl Proposer {
    /// The newest view that is known to be decided.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// What blocks changes, according to the last answer.
    #[must_use]
    pub fn error(&self) -> Option<&KeyError> {
        self.error.as_ref()
    }

    /// A change is asked for and has no outcome yet.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// The node asks for a change. It is pursued until a view of its epoch is decided.
    pub fn propose(&mut self, change: Change) {
        self.pending = Some(change);
        self.replied_since_proposal = false;
        self.schedule_read();
        self.settle();
    }

    /// The key may have changed.
    pub fn schedule_read(&mut self) {
        self.needs_read = true;
    }

    /// What is to be asked now. It stays the same until there is an answer.
    #[must_use]
    pub fn next(&self) -> Option<Operation> {
        let change = self.pending.as_ref().filter(|change| change.expected == self.view.epoch);
        if let (Some(change), Some(stored)) = (change, &self.stored) {
            return Some(Operation::Swap { expected: stored.clone(), next: change.next.clone() });
        }
        self.needs_read.then_some(Operation::Read)
    }

    /// Handles the answer to `operation`.
    pub fn handle_reply(&mut self, operation: &Operation, response: Reply) {
        self.needs_read = false;
        match (operation, response) {
            (Operation::Swap { next, .. }, Reply::Written) => {
                self.adopt(next.to_json().into_bytes())
            }
            (Operation::Create, Reply::Written) => {
                self.adopt(View::default().to_json().into_bytes())
            }
            (Operation::Read, Reply::Written) => {}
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

    /// The highest epoch that was decided, as far as this node knows: its change follows it.
    fn decided_epoch(&self) -> Epoch {
        let expected = self.pending.as_ref().map(|change| change.expected);
        self.view.epoch.max(expected.unwrap_or_default())
    }

    fn adopt(&mut self, bytes: Vec<u8>) {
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

    /// A change has an outcome once a view of its epoch is decided, be it that one or another.
    fn settle(&mut self) {
        let epoch = self.view.epoch;
        self.pending.take_if(|change| change.expected < epoch);
    }
}

#[cfg(test)]
mod tests;
