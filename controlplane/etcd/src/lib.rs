//! The register as one key in etcd. One etcd serves many clusters.
//!
//! A [`Proposer`] decides what to ask etcd and what its answers mean. It is sans-I/O, so the
//! simulation of the control plane runs the same code against an etcd in memory. The module
//! [`thread`] gives it a thread, connections and a clock.
//!
//! The key is `<prefix>/<cluster>/view`, its value the view as JSON. It changes by a transaction
//! only, which etcd makes only if the key still holds, byte for byte, the view before. So every
//! value that the key ever had was decided, and there is one for each epoch. Each further
//! group has a key of its own, `<prefix>/<cluster>/view.<group>`, and a thread.
//!
//! What this crate must never do: assume that a write was made, or was not made, before etcd has
//! confirmed it; create a key again that is gone; go back to an older view; touch a poll loop,
//! which only knows a [`controlplane::QuorumRegister`].
//!
//! Start reading at `proposer.rs`. `gateway.rs` has the requests, `client.rs` the connections,
//! `tls.rs` the certificates.

mod client;
mod endpoint;
mod gateway;
mod proposer;
pub mod thread;
mod tls;
mod watch;

pub use client::Login;
pub use endpoint::{Endpoint, EndpointError};
pub use proposer::{KeyError, Operation, Proposer, Reply};
pub use tls::{Identity, Tls, TlsError};
