//! The kinds of loads: each a state machine for each of its connections, fed by the
//! [`driver`](super::driver).

pub mod bulk;
pub mod crr;
mod exchange;
mod http;
pub mod rpc;

pub use exchange::Exchange;

use super::context::Context;
use super::transport::{Index, Notice, Transport};

/// A load.
pub trait Workload {
    /// How many connections must be open before the measurement begins: indices 0 up to that.
    fn connections(&self) -> u32;

    /// The measurement begins, at `context.now_ns`. Connections that could not be opened are over.
    fn begin<T: Transport>(&mut self, context: &mut Context<T>);

    /// Something happened to a connection, before or after the beginning.
    fn notice<T: Transport>(&mut self, context: &mut Context<T>, notice: Notice);

    /// Does a bounded share of the work that is due at `context.now_ns`. Returns the next deadline,
    /// or `u64::MAX` if only a notice brings more work.
    fn run_due<T: Transport>(&mut self, context: &mut Context<T>) -> u64;

    /// Checks acknowledgments and stalls, which raise no events. Called ten times a second.
    fn inspect<T: Transport>(&mut self, context: &mut Context<T>);

    /// Whether the target owes an answer.
    fn is_waiting(&self) -> bool;

    /// Whether all work is done before the time is over.
    fn is_complete(&self) -> bool;

    /// The measurement is over: nothing new begins.
    fn stop(&mut self, now_ns: u64);

    /// Abandons and counts the unanswered requests, some time after the stop.
    fn abandon_outstanding<T: Transport>(&mut self, context: &mut Context<T>);

    /// Starts the final liveness check; each call of [`run_due`](Self::due) checks more connections.
    /// Returns false if this load has no such check.
    fn verify(&mut self) -> bool {
        false
    }

    /// Reports each connection's longest stall in nanoseconds, since the start or
    /// [`reset_stalls`](Self::forget_stalls). Skips connections that never expected progress.
    fn stalls(&self, now_ns: u64, is_open: &dyn Fn(Index) -> bool, report: &mut dyn FnMut(u64));

    /// Resets the longest stalls. An ongoing stall keeps its length.
    fn reset_stalls(&mut self);

    /// Connections that have passed the liveness check.
    fn verified(&self) -> u64 {
        0
    }

    /// What the user should know beside the numbers.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
}

/// Where the bytes of a connection begin in the pattern: far from its neighbours', so that bytes
/// which end up in another connection are noticed.
#[inline]
fn base(index: Index) -> u64 {
    u64::from(index) * 1_000_003
}
