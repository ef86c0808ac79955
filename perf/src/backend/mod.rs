//! The two transports for load generation: Holdfast's TCP over DPDK, and kernel sockets.

pub mod engine;
pub mod kernel;
