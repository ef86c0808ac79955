//! The replication log: records, batches, snapshots, the link session and the gate.
//!
//! A primary appends each shard input to a [`Session`] as a record. The records of one poll loop iteration form a
//! batch. The session delivers batches in order and exactly once over a link that may lose, reorder or duplicate
//! datagrams, and the peer reads them from a [`ReceivedLog`]. Each peer has its own session. Packets wait in a [`Gate`]
//! until the log records that they depend on are confirmed. A [`Progress`] translates the confirmations of one session
//! to LSNs, which are common to all sessions.
//!
//! This crate is sans-I/O: it uses no clocks, sockets or threads. The caller supplies monotonic time in microseconds
//! and exchanges datagrams as byte slices. Record bodies are opaque. All memory is allocated at construction. Invalid
//! input from the link returns an error and increments a counter; it never causes a panic.
//!
//! Start reading at `session.rs`, then `frame.rs` (datagram format), `seal.rs` (encryption) and `record.rs` (batch
//! format). Types that the worker shares with the control plane are in the `contract` crate.

pub mod frame;
pub mod gate;
pub mod loans;
pub mod progress;
pub mod received;
pub mod record;
pub mod seal;
pub mod session;
pub mod snapshot;
pub mod tail;
pub mod tap;

pub use gate::{Gate, GateCounters, GateQueue};
pub use loans::{Loan, Loans, NO_LOANS};
pub use progress::{Lsn, Progress, confirmed_by_all, held_by_majority};
pub use received::ReceivedLog;
pub use record::{Record, RecordKind, Watermark};
pub use seal::{Nonces, OutgoingFrame, Protection};
pub use session::{AppendError, Rejected, Session, SessionConfig, SessionCounters};
pub use tail::Tail;
