//! Load generation: workloads, their scheduling, and measurement. This module is independent of sockets and packets;
//! see [`transport`].
//!
//! Start reading at [`driver`], the main loop of a run, and at [`workload`], which it drives. [`threads`] runs them on
//! a backend, and [`run`] writes the result. [`sweep`] performs a series of runs.

pub mod context;
pub mod driver;
pub mod errors;
mod failover;
mod job;
pub mod meter;
mod nodes;
mod opening;
mod progress;
mod recorder;
pub mod run;
mod schedule;
mod status;
pub mod sweep;
mod threads;
pub mod transport;
pub mod workload;

#[cfg(test)]
mod tests;
