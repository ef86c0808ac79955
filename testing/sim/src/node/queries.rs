//! Sends queries to a worker. The daemon's threads block on a full queue, which a simulation cannot do.

use std::cell::RefCell;
use std::collections::VecDeque;

use worker::{Query, WakingSender};

#[derive(Debug)]
pub(super) struct QuerySender {
    queue: WakingSender<Query>,
    /// The queries that did not fit in the queue, oldest first.
    blocked: RefCell<VecDeque<Query>>,
}

impl QuerySender {
    pub fn new(queue: WakingSender<Query>) -> QuerySender {
        QuerySender { queue, blocked: RefCell::default() }
    }

    pub fn send(&self, query: Query) {
        self.blocked.borrow_mut().push_back(query);
        self.flush();
    }

    /// Moves blocked queries to the queue, and returns whether there were any.
    pub fn flush(&self) -> bool {
        let mut blocked = self.blocked.borrow_mut();
        let was_blocked = !blocked.is_empty();

        while let Some(query) = blocked.pop_front() {
            if let Err(full) = self.queue.try_send(query) {
                blocked.push_front(full.into_inner());
                break;
            }
        }
        was_blocked
    }
}
