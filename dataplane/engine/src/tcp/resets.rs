//! Tracks connections that were reset with data in flight. A peer that missed some of the data replies to the RST with
//! a challenge ACK and needs a second RST (RFC 5961 section 3.2). While SYN cookies are in use, the guard would drop
//! that ACK unless the flow is listed here. Disconnected clients are listed too, in case their RST is lost.

use crate::addr::Flow;

const CAPACITY: usize = 64;

/// A ring buffer of recently reset flows. It is not replicated, since a missing entry only drops a challenge ACK.
#[derive(Debug, Default)]
pub(crate) struct Resets {
    flows: Vec<Flow>,
    next: usize,
}

impl Resets {
    /// Creates an empty ring with its full capacity allocated.
    pub fn new() -> Resets {
        Resets { flows: Vec::with_capacity(CAPACITY), next: 0 }
    }

    /// Records that `flow` was reset, replacing the oldest entry if the ring is full.
    pub fn record(&mut self, flow: Flow) {
        match self.flows.get_mut(self.next) {
            Some(oldest) => *oldest = flow,
            None => self.flows.push(flow),
        }
        self.next = (self.next + 1) % CAPACITY;
    }

    pub fn contains(&self, flow: &Flow) -> bool {
        self.flows.contains(flow)
    }
}
