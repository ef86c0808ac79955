//! `holdfast-perf` generates load for a TCP server, verifies its responses and measures its performance.
//!
//! Start reading at `cli`. `load` generates and measures load over a `backend`, `result` stores the results, and
//! `report` renders them. The crate `probe` has the clients that verify a service across a failover.

mod backend;
pub mod bare;
mod cli;
mod load;
pub mod nic;
mod report;
mod result;
pub mod serve;
mod system;
mod wire;

pub use cli::main;
pub use system::pin;
