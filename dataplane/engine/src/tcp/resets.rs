//! Connections that were reset with something on its way to the peer. A peer that lacks a part of it
//! takes no RST from behind that part: it asks, and gets one with the number that it names (RFC 5961
//! section 3.2). Where nobody knew the connection any more, and ACKs may be late answers to cookies,
//! the question would be dropped, and the peer would wait for ever.

use crate::addr::Flow;

/// As many as are remembered, the latest ones.
const CAPACITY: usize = 64;

/// The latest of these. It is no part of a shard's state: whoever forgets one only drops a question.
#[derive(Debug, Default)]
pub(crate) struct Resets {
    flows: Vec<Flow>,
    next: usize,
}

impl Resets {
    /// Without any, and with the memory for them.
    pub fn new() -> Resets {
        Resets { flows: Vec::with_capacity(CAPACITY), next: 0 }
    }

    /// A connection was reset whose peer may ask.
    pub fn note(&mut self, flow: Flow) {
        match self.flows.get_mut(self.next) {
            Some(oldest) => *oldest = flow,
            None => self.flows.push(flow),
        }
        self.next = (self.next + 1) % CAPACITY;
    }

    /// Whether it was one of these.
    pub fn has(&self, flow: &Flow) -> bool {
        self.flows.contains(flow)
    }
}
