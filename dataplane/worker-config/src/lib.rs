//! The workers' settings that are plain data: networks, groups, health checks and the limits of the log.
//!
//! The `config` crate builds them from `node.toml`, and so needs neither the worker nor DPDK. This crate does no I/O.

mod authorities;
mod checks;
mod layout;
mod network;
mod replication;
mod topology;

pub use authorities::Authorities;
pub use checks::{Bytes, CheckKind, PoolCheck, Trust};
pub use layout::{Layout, PORTS_PER_GROUP, Split};
pub use network::{AddressConfig, MAX_VIPS, NetworkConfig};
pub use replication::{ConfirmLimits, FloodLimits, Ingress};
pub use topology::{Attachment, LAN, MAX_NETWORKS, Network, StaticRoute, Topology};
