//! The register's voters: three or five of them decide by majority (Raft).
//!
//! The nodes are voters; where their number is even, a witness is one more, which holds nothing but
//! its vote. A [`Voter`] is sans-I/O: it counts time in ticks, takes and returns messages, and is
//! given its [`Disk`]. So the simulation of the control plane runs the same code. The module
//! [`thread`] gives it a thread, a UDP socket and a file.
//!
//! What this crate must never do: answer before its disk holds what the answer promises; accept a
//! datagram without proof that a voter of this cluster sent it; touch a poll loop, which only knows
//! a [`controlplane::QuorumRegister`].
//!
//! Start reading at `voter.rs`. `log.rs` is a voter's memory, `state_file.rs` its form on disk,
//! `datagram.rs` the format between voters.

mod datagram;
mod log;
mod state_file;
pub mod thread;
mod voter;

pub use datagram::{DatagramError, Key};
pub use log::{LogError, Voters};
pub use state_file::{StateError, StateFile};
pub use voter::{Disk, RaftStatus, Role, Voter, VoterError};
