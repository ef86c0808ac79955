//! Decides which node is the primary, using a failure detector, the register and role changes.
//!
//! The core is sans-I/O. A [`Node`] consumes datagrams and the time in microseconds, and produces datagrams, a
//! [`Directive`](contract::Directive) for the poll loop and [`Event`]s for the log. It has no clock, socket or thread,
//! so tests can crash, pause and partition two nodes thousands of times.
//!
//! This crate must never let two members of a cluster serve at the same time while any path between them works, let a
//! node serve without holding the state, or trust the contents of a datagram.
//!
//! Start reading at `member/mod.rs`, then `register/mod.rs`, `peers/mod.rs` and `rollout/mod.rs`. `message/` defines
//! the messages between nodes, and `status.rs` defines the status shown to operators.

mod backoff;
pub mod config;
pub mod decisions;
pub mod events;
pub mod fields;
pub mod fitness;
pub mod identity;
pub mod manifest;
mod member;
pub mod message;
mod node;
pub mod node_state;
mod patience;
mod peers;
pub mod private_file;
pub mod register;
pub mod role_command;
mod rollout;
pub mod status;
pub mod timeline;

pub use config::{ConfigError, MemberConfig};
pub use events::{Event, Severity};
pub use identity::{Identity, NameError, NodeId, NodeName};
pub use manifest::Manifest;
pub use message::MessageError;
pub use node::Node;
pub use node_state::NodeState;
pub use patience::Patience;
pub use peers::CommandId;
pub use register::{
    AnyRegister, FenceChannels, FenceRequest, FencedRegister, PairRegister, QuorumChannels,
    QuorumRegister, Register, View,
};
pub use role_command::{Accepted, ErrorCode, RoleCommand, RoleCommandError};
pub use rollout::{
    Action, FileStamp, History, Offer, OfferMismatch, Origin, Outcome, PeerConfig, ReloadView,
    Target, Ticket,
};
pub use status::MemberStatus;
pub use timeline::Timeline;
