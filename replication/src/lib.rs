//! The log between the nodes: records, batches, snapshots, the link session, the gate.
//!
//! A primary appends each input of a shard to a [`Session`] as a record. The records of one poll
//! loop are a batch. The session delivers batches in order and exactly once, over a link that
//! loses, reorders and duplicates datagrams; the other node reads them from a [`ReceivedLog`]. Each
//! other node has a session of its own. Packets wait in a [`Gate`] until the log that they depend
//! on is confirmed. A [`Progress`] translates the confirmations of one session to LSNs, which all
//! sessions share.
//!
//! Everything here is sans-I/O: no clock, socket or thread. Time comes in as microseconds of the
//! caller's monotonic clock; datagrams come in and go out as byte slices. Record bodies are opaque.
//! All memory is allocated at construction. Bad input from the link gives an error value and a
//! counter, never a panic.
//!
//! Start reading at `session.rs`, then `frame.rs` (format of a datagram), `seal.rs` (its
//! encryption) and `record.rs` (format of a batch). What the worker shares with the control plane
//! is in the crate `contract`.

pub mod frame;
pub mod gate;
pub mod progress;
pub mod received;
pub mod record;
pub mod seal;
pub mod session;
pub mod snapshot;
pub mod tail;

pub use contract::{
    Address, BatchNumber, Directive, Epoch, GateMode, Incarnation, KeyId, KeyRing, KeyRingError,
    LanResponses, Link, MAX_GROUPS, MAX_LINKS, MAX_PEERS, Majority, Mismatch, Path, PeerIndex,
    PeerLog, Report, Role, Transfer, Votes, keys, majority_of,
};
pub use gate::{Gate, GateCounters, GateQueue};
pub use progress::{Lsn, Progress, confirmed_by_all, held_by_majority};
pub use received::ReceivedLog;
pub use record::{Record, RecordKind, Watermark};
pub use seal::{Nonces, OutgoingFrame, Protection};
pub use session::{AppendError, Rejected, Session, SessionConfig, SessionCounters};
pub use tail::Tail;
