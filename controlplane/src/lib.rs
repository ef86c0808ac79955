//! Decides which node is primary: failure detector, register, role changes.
//!
//! The core is sans-I/O. A [`Member`] takes datagrams and the time in microseconds, and returns
//! datagrams, a [`Directive`](contract::Directive) for the poll loop and [`Event`]s for the log. It
//! has no clock, socket or thread, so a test can crash, freeze and partition two of them thousands
//! of times.
//!
//! What this crate must never do: let two members of one cluster serve at once while any path
//! between them works; let a node serve that does not hold the state; trust a datagram.
//!
//! Start reading at `member/mod.rs`, then `register/mod.rs` and `peers/mod.rs`. `message.rs` has the
//! messages between nodes, `status.rs` what operators read.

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
pub use member::{Member, Offer, OfferMismatch, ReloadView};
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
