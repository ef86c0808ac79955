//! Runs real nodes, backends and clients through faults. An end-to-end test runs one round, and a drill runs many.
//!
//! A [`Lab`] is the topology of `scripts/lab`. A [`Scenario`] waits until its [`Workload`]s make progress, injects
//! [`Fault`]s, waits for recovery, and verifies the data. `daemon/tests/e2e/kills.rs` has short examples.
//!
//! A failed expectation panics, which prints the logs and removes the lab.

#![allow(clippy::unwrap_used, missing_debug_implementations)]

mod backend;
mod client;
mod fault;
mod isolation;
mod lab;
mod nodes;
mod scenario;

use std::time::{Duration, Instant};

pub use backend::{BACKEND_HOST, Backend, CHECKS, Service, web_address};
pub use client::Client;
pub use fault::Fault;
pub use isolation::{Alone, run_alone};
pub use lab::*;
pub use nodes::{Node, Status, peer_of};
pub use rustix::process::Signal;
pub use scenario::{Progress, Scenario, Sockets, Workload};
use serde_json::Value;

/// Returns a status value as an integer. Panics if it has another type.
pub fn count(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("expected a count, found {value}"))
}

/// Returns the elements of an array, or none if the value has another type.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a value as it is printed in a table.
pub fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Returns whether `condition` becomes true within `seconds`.
pub fn eventually(seconds: u64, mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    while !condition() {
        if Instant::now() > deadline {
            return false;
        }
        elapse(20);
    }
    true
}

/// Polls until `condition` is true. After `seconds`, panics with a message that includes `description`.
#[track_caller]
pub fn wait_for(description: &str, seconds: u64, condition: impl FnMut() -> bool) {
    assert!(
        eventually(seconds, condition),
        "timed out after {seconds} s waiting for {description}"
    );
}

/// Sleeps. Use this only if the time itself matters, as for the length of a fault or a timer that must not fire.
pub fn elapse(milliseconds: u64) {
    std::thread::sleep(Duration::from_millis(milliseconds));
}
