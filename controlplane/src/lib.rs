//! Decides which node is the primary, using a failure detector, the register and role changes.
//!
//! The core is sans-I/O. A [`Member`] consumes datagrams and the time in microseconds, and produces datagrams, a
//! [`Directive`](contract::Directive) for the poll loop and [`Event`]s for the log. It has no clock, socket or thread,
//! so tests can crash, pause and partition two members thousands of times.
//!
//! This crate must never let two members of a cluster serve at the same time while any path between them works, let a
//! node serve without holding the state, or trust the contents of a datagram.
//!
//! Start reading at `member/mod.rs`, then `register/mod.rs` and `peers/mod.rs`. `message.rs` defines the messages
//! between nodes, and `status.rs` defines the status shown to operators.

pub mod config;
pub mod events;
pub mod identity;
pub mod manifest;
pub mod member;
pub mod message;
pub mod node_state;
mod peers;
pub mod register;
pub mod role_command;
pub mod status;
pub mod timeline;

pub use config::{ConfigError, MemberConfig};
pub use events::{Event, Severity};
pub use identity::{Identity, LegacyManifests, NameError, NodeId, NodeName};
pub use manifest::Manifest;
pub use member::{Member, Need, Offer, OfferMismatch, PrimaryConfig, ReloadView};
pub use message::MessageError;
pub use node_state::NodeState;
pub use peers::CommandId;
pub use register::{
    AnyRegister, FenceChannels, FenceRequest, FencedRegister, PairRegister, QuorumChannels,
    QuorumRegister, Register, View,
};
pub use role_command::{Accepted, RoleCommand, RoleCommandError};
pub use status::MemberStatus;
pub use timeline::Timeline;
