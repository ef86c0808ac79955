//! Opens the connections of a run during the ramp-up period. Concurrent handshakes are limited to avoid overflowing the
//! target's listen backlog.

use super::context::Context;
use super::driver::Plan;
use super::errors::RunError;
use super::schedule::Schedule;
use super::transport::{Index, Transport};

/// Maximum number of connections to start before polling the transport again.
const BATCH_SIZE: u32 = 64;

/// State of the ramp-up.
#[derive(Debug)]
pub struct Opening {
    total: u32,
    started: u32,
    /// Maximum number of concurrent handshakes.
    handshakes: u32,
    pending_handshakes: u32,
    schedule: Option<Schedule>,
}

impl Opening {
    /// Schedules connections `0..total` to be opened, starting at `now_ns`.
    pub fn new(now_ns: u64, total: u32, plan: Plan) -> Opening {
        let schedule = (plan.ramp_ns > 0)
            .then(|| Schedule::new(now_ns, f64::from(total) * 1e9 / plan.ramp_ns as f64));
        Opening { total, started: 0, handshakes: plan.handshakes, pending_handshakes: 0, schedule }
    }

    /// Starts the connections that are due. Returns the time at which the next one is due.
    pub fn start_due<T: Transport>(&mut self, context: &mut Context<T>) -> u64 {
        for _ in 0..BATCH_SIZE {
            if self.started == self.total
                || self.pending_handshakes >= self.handshakes
                || context.exhausted.is_some()
            {
                return u64::MAX;
            }
            let due_ns = self.schedule.map_or(0, |schedule| schedule.due_ns(self.started.into()));
            if due_ns > context.now_ns {
                return due_ns;
            }
            self.pending_handshakes += u32::from(context.open(self.started));
            self.started += 1;
        }
        context.now_ns
    }

    /// Records that a handshake succeeded or failed.
    pub fn handshake_ended(&mut self) {
        self.pending_handshakes = self.pending_handshakes.saturating_sub(1);
    }

    /// Returns whether every connection has either opened or failed.
    pub fn is_done(&self) -> bool {
        self.started == self.total && self.pending_handshakes == 0
    }

    /// Returns whether any handshake is in progress.
    pub fn is_waiting(&self) -> bool {
        self.pending_handshakes > 0
    }

    /// Stops opening connections and aborts the handshakes in progress.
    pub fn abandon<T: Transport>(&mut self, context: &mut Context<T>) {
        let pending: Vec<Index> = (0..self.started).filter(|i| context.is_pending(*i)).collect();
        for index in pending {
            context.abandon(index);
        }
        let missing = self.total - self.started;
        context.tally.add_many(RunError::HandshakeTimeout, missing.into(), None);
        (self.total, self.pending_handshakes) = (self.started, 0);
    }
}
