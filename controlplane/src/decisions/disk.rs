//! Tracks whether the record is on the node's disk. Another thread writes it.

use contract::decisions::Record;
use serde::{Deserialize, Serialize};

/// How long a write may delay the clients. A node with a failed disk keeps serving, and the register protects the record.
const PATIENCE_US: u64 = 1_000_000;

/// What a node stores for one group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    pub record: Record,
    /// This node of a pair has served without its peer, which has not seen the record since.
    pub is_sole: bool,
}

/// A request to replace a group's [`Stored`]. Pass it to [`Node::note_written`](crate::Node::note_written) afterward.
#[derive(Debug, Clone)]
pub struct Write {
    pub group: usize,
    pub stored: Stored,
    pub(super) number: u64,
}

#[derive(Debug, Default)]
pub(super) struct Disk {
    /// The numbers of the latest change, and of the latest ones that were requested and written.
    changed: u64,
    requested: u64,
    written: u64,
    /// Since when any change has been waiting.
    behind_since_us: Option<u64>,
}

impl Disk {
    pub fn note_change(&mut self, now_us: u64) {
        self.changed += 1;
        self.behind_since_us.get_or_insert(now_us);
    }

    /// Returns the number of a write that is due.
    pub fn take_request(&mut self) -> Option<u64> {
        (self.requested < self.changed).then(|| {
            self.requested = self.changed;
            self.changed
        })
    }

    pub fn note_written(&mut self, now_us: u64, write: &Write) {
        self.written = write.number;
        self.behind_since_us = (!self.is_written()).then_some(now_us);
    }

    pub fn is_written(&self) -> bool {
        self.written == self.changed
    }

    /// Returns whether the record is written, or no longer worth waiting for.
    pub fn is_done(&self, now_us: u64) -> bool {
        self.behind_since_us.is_none_or(|since_us| now_us > since_us + PATIENCE_US)
    }
}
