//! Stands in for a worker's handshake thread. Steps take simulated time, so their results can arrive after a reset, a
//! reload or a change of role.

use handshake::StepRunner;

use crate::time::{MS, US};

/// The durations of consecutive steps. The length is prime, so that each step of a handshake gets each duration.
const DURATIONS_NS: [u64; 7] = [0, 100 * US, 2 * MS, 50 * US, 300 * US, 20 * MS, 100 * US];

#[derive(Debug)]
pub struct HandshakeThread {
    runner: StepRunner,
    /// The index of the current step's duration.
    index: usize,
    done_at_ns: Option<u64>,
}

impl HandshakeThread {
    pub fn new(runner: StepRunner, seed: u64) -> HandshakeThread {
        HandshakeThread {
            runner,
            index: (seed % DURATIONS_NS.len() as u64) as usize,
            done_at_ns: None,
        }
    }

    /// Completes the current step if it is due. Returns the time at which the worker must run again.
    pub fn run(&mut self, now_ns: u64) -> u64 {
        if !self.runner.has_step() {
            return u64::MAX;
        }
        let done_at_ns = *self.done_at_ns.get_or_insert(now_ns + DURATIONS_NS[self.index]);
        if done_at_ns <= now_ns {
            self.runner.run_once();
            (self.index, self.done_at_ns) = ((self.index + 1) % DURATIONS_NS.len(), None);
        }
        done_at_ns.max(now_ns)
    }
}
