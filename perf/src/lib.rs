//! `holdfast-perf`: loads, checks and measures a TCP server.
//!
//! Start reading at `cli`. `load` generates and measures load over a `backend`, `result` stores
//! the figures, and `report` renders them. `probe` has the clients that check a service through a
//! failover. The tools in `bin` serve the benchmarks.

mod backend;
mod cli;
mod load;
pub mod nic;
mod probe;
mod report;
mod result;
mod system;

pub use cli::{main, probe_main};
