//! The workloads. Each one keeps a state machine per connection and is run by the [`driver`](super::driver).

pub mod bulk;
pub mod crr;
mod exchange;
mod http;
pub mod rpc;

pub use exchange::Exchange;

use super::context::Context;
use super::transport::{Index, Notice, Transport};

/// A traffic pattern that the driver can run.
pub trait Workload {
    /// Returns the number of connections to open before the measurement starts. Their indices start at 0.
    fn connections(&self) -> u32;

    /// Starts the measurement at `context.now_ns`. Connections that failed to open are already closed.
    fn begin<T: Transport>(&mut self, context: &mut Context<T>);

    /// Handles events on a connection. This may also be called before the measurement starts.
    fn notice<T: Transport>(&mut self, context: &mut Context<T>, notice: Notice);

    /// Performs a bounded amount of the work that is due at `context.now_ns`. Returns the next deadline, or `u64::MAX`
    /// if further work depends on a notice.
    fn run_due<T: Transport>(&mut self, context: &mut Context<T>) -> u64;

    /// Checks for acknowledgments and stalls, which generate no events. Called ten times per second.
    fn inspect<T: Transport>(&mut self, context: &mut Context<T>);

    /// Returns whether a response from the target is outstanding.
    fn is_waiting(&self) -> bool;

    /// Returns whether all work is done, so that the run can end before its time limit.
    fn is_complete(&self) -> bool;

    /// Ends the measurement. No new work is started afterward.
    fn stop(&mut self, now_ns: u64);

    /// Abandons and counts the requests that are still outstanding some time after the measurement ended.
    fn abandon_outstanding<T: Transport>(&mut self, context: &mut Context<T>);

    /// Starts the final liveness check. Each call to [`run_due`](Self::run_due) then checks more connections. Returns
    /// false if the workload has no such check.
    fn verify(&mut self) -> bool {
        false
    }

    /// Reports each connection's longest stall in nanoseconds, since the start or the last call to
    /// [`reset_stalls`](Self::reset_stalls). Skips connections that never expected progress.
    fn stalls(&self, now_ns: u64, is_open: &dyn Fn(Index) -> bool, report: &mut dyn FnMut(u64));

    /// Resets the longest stalls. An ongoing stall keeps its length.
    fn reset_stalls(&mut self);

    /// Returns the number of connections that have passed the liveness check.
    fn verified(&self) -> u64 {
        0
    }

    /// Returns warnings to show alongside the results.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
}

/// Returns a connection's starting offset in the pattern. The offsets are far apart so that data delivered to the wrong
/// connection is detected.
#[inline]
fn base(index: Index) -> u64 {
    u64::from(index) * 1_000_003
}
