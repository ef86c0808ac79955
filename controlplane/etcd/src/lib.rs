//! A register stored in a single etcd key. Many clusters can share one etcd.
//!
//! A [`Proposer`] decides which requests to send to etcd and interprets the responses. It is sans-I/O, so the control
//! plane simulation runs the same code against an in-memory etcd. The [`thread`] module provides it with a thread,
//! connections and a clock.
//!
//! The key is `<prefix>/<cluster>/view`, and its value is the view as JSON, with its [`Owner`]. The key is only modified by a transaction
//! that compares it, byte for byte, with the previous view. Every value that the key has ever held was therefore
//! decided, and there is exactly one per epoch. Each additional group has its own key,
//! `<prefix>/<cluster>/view.<group>`, and its own thread.
//!
//! This crate must never assume that a write succeeded or failed before etcd has confirmed it, recreate a deleted key,
//! revert to an older view, overwrite another cluster's view, or interact with a poll loop other than through a [`controlplane::QuorumRegister`].
//!
//! Start reading at `proposer.rs`. `gateway.rs` encodes requests, `client.rs` manages connections, and `tls.rs` loads
//! certificates.

mod client;
mod endpoint;
mod gateway;
mod owner;
mod proposer;
pub mod thread;
mod tls;
mod watch;

pub use client::Login;
pub use endpoint::{Endpoint, EndpointError};
pub use owner::Owner;
pub use proposer::{KeyError, Operation, Proposer, Reply};
pub use tls::{Identity, Tls, TlsError};
