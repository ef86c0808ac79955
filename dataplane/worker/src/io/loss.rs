//! Tracks whether this node is dropping frames, so that it does not blame the backends for timeouts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// One observer's handle to the node's record of frames that were lost to overload. Each worker
/// has a clone, and so does the thread that reads the NIC's counters.
#[derive(Clone, Debug, Default)]
pub struct FrameLoss {
    reports: Arc<AtomicU64>,
    /// The total that this observer has seen last.
    dropped: u64,
    /// The number of reports at the last poll, and when it last changed.
    polled: u64,
    last_us: Option<u64>,
}

impl FrameLoss {
    /// Reports a loss if the observer's total of dropped frames has grown.
    pub fn observe(&mut self, dropped: u64) {
        if dropped > std::mem::replace(&mut self.dropped, dropped) {
            self.report();
        }
    }

    pub(crate) fn report(&self) {
        self.reports.fetch_add(1, Relaxed);
    }

    pub(crate) fn poll(&mut self, now_us: u64) {
        let reports = self.reports();
        if reports != std::mem::replace(&mut self.polled, reports) {
            self.last_us = Some(now_us);
        }
    }

    /// Returns when a poll last found that any observer had reported a loss.
    pub(crate) fn last_us(&self) -> Option<u64> {
        self.last_us
    }

    /// Returns the number of losses that all observers have reported.
    pub(crate) fn reports(&self) -> u64 {
        self.reports.load(Relaxed)
    }
}
