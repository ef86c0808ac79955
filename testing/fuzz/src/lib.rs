//! The fuzz targets, one per module. A finding is a panic, either in the code under test or in an assertion of an
//! invariant that must hold for every input.
//!
//! `fuzz_targets/` contains only the entry points, and `examples/seeds.rs` generates the checked-in corpora.

pub mod admin;
pub mod batch;
pub mod chain;
pub mod config;
pub mod control;
pub mod engine;
pub mod first_bytes;
pub mod forwarding;
pub mod frame;
pub mod http;
mod input;
/// Only segments and settings can be invalid.
const VALID: &str = "the shard should accept this input";

#[cfg(test)]
mod last_release;
pub mod link;
pub mod node;
pub mod options;
pub mod packets;
pub mod replay;
mod sealer;
pub mod snapshot;
pub mod standby;
pub mod tls;
pub mod tls_records;
pub mod translation;
pub mod tunnel;
