//! A deterministic simulator that runs entire clusters in a single thread.
//!
//! A seed generates a [`plan`](plan::Plan): nodes, clients, network lines and a schedule of faults. A
//! [`World`](world::World) executes the plan. It runs the production workers, engine, replication and control plane on
//! [simulated NICs and clocks](node). [Clients](host) use either smoltcp or our own TCP stack, and connect over
//! impaired [lines](net). [Checkers](check) validate every frame. The same seed always produces the same trace, bit for
//! bit.
//!
//! This crate must never read a real clock or use real randomness inside a world, require a simulation-only hook in the
//! product, or tolerate a failure without reporting it in the coverage table.
//!
//! Start with `world/mod.rs`, then read `plan/faults.rs` and `check/connection.rs`.

pub mod check;
pub mod coverage;
pub mod crypto;
pub mod host;
pub mod net;
pub mod node;
pub mod panics;
pub mod plan;
pub mod shrink;
pub mod time;
pub mod trace;
pub mod wire;
pub mod world;
