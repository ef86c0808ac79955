//! Further networks beside the service LAN, as VLANs or on further NICs.
//!
//! Each VIP and each of the node's own addresses belongs to one network, and its packets arrive and
//! leave only there. If the node uses a client's address, the backend's network applies instead.
//! The [`Topology`] derives the network from a frame's addresses, so frames carry no network number,
//! and the rest of the worker sees a single port. The node uses the same MAC addresses on all networks.

mod ends;
mod gateways;
mod multiplexer;
mod probe;
#[cfg(test)]
mod tests;

pub(crate) use ends::{Heading, network_of};
pub(crate) use gateways::GatewayProbes;
pub(crate) use multiplexer::Multiplexer;
pub(crate) use probe::NetworkProbes;
pub use worker_config::{Attachment, LAN, MAX_NETWORKS, Network, StaticRoute, Topology};
