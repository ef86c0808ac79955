//! The two transports of a load: this project's TCP over DPDK, and the kernel's sockets.

pub mod engine;
pub mod kernel;
