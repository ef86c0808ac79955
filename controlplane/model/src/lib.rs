//! A model of register, roles and gate, small enough to visit every state.
//!
//! It describes two nodes in the terms of `controlplane` and `replication`, without time, frames
//! and TCP. Every event is an [`Action`], and the checker tries them in every order. The model runs
//! none of the product's code. Its comments name the method of `Member` or of a register that a
//! function represents: change both together.
//!
//! There are three registers. [`Kind::Quorum`] is asynchronous: a message may be late, lost, repeated
//! or reordered, a timeout may fire at any moment, and a frozen node is never scheduled.
//! [`Kind::Pair`] assumes more: a node suspects only a peer that is dead, frozen or cut off on
//! every path, and whose earlier messages have arrived. [`Kind::Fenced`] is a pair that
//! switches a silent peer off first, and so also tolerates partitions.
//!
//! Left out:
//!
//! - how a majority decides: the register is never wrong and may never answer.
//!   `controlplane/quorum` tests the voters, with disks that tear;
//! - frames, batches and windows: a log delivers a prefix of what was appended, or nothing;
//! - a second shard or worker, and the bytes of a connection: an input stands for what a client
//!   sent, an answer for all that follows from it;
//! - in-sync sets of more than two nodes, except in [`Majority`];
//! - other configurations, manifests, drains, and an operator's statement that a run has ended.
//!
//! Start reading at `cluster.rs`, then `member.rs` (rules of the phases) and `log.rs` (the gate).

mod cluster;
mod fence;
mod log;
mod majority;
mod member;
mod mutant;
mod pair;
mod properties;
mod quorum;
mod state;

pub use cluster::{Action, Cluster, Faults, InitialState, Kind, Mismatch};
pub use majority::{Majority, MajorityMutant};
pub use member::Decision;
pub use mutant::Mutant;
pub use state::World;
