//! The poll loop of a core: checks each received frame once, logs the input, steps the shard, and
//! holds its packets in the gate until the log is confirmed.
//!
//! A [`Worker`] owns its queues, its shards, its session channels and its gate; workers of a node
//! share nothing but bounded rings and a wait-free board. It is compiled for a [`Nic`], a
//! [`Clock`] and a [`ControlPlane`], so a simulation runs the very same loop.
//!
//! On the packet path it must never allocate from the heap, take a lock, make a system call or
//! format a string. It knows nothing of TCP's states (`engine`) nor of how batches cross the link (`replication`).
//!
//! Start reading at `worker`, which is the loop. `io` has frames in and out, `replica` the shards
//! in their role, `replica/log` the log.

pub mod build;
pub mod capture;
pub mod checks;
pub mod clock;
pub mod config;
pub mod control_plane;
pub mod counters;
pub mod events;
mod group;
mod idle;
pub mod io;
pub mod latency;
mod layout;
mod mailbox;
mod monitor;
pub mod nic;
pub mod query;
mod replica;
mod settings;
pub mod worker;

pub use build::{BuildError, Shares, Workers, build, spawn};
pub use clock::{At, Clock, MonotonicClock};
pub use config::{
    AddressConfig, ConfirmLimits, FloodLimits, GroupConfig, Ingress, NetworkConfig, WorkerConfig,
};
pub use control_plane::ControlPlane;
pub use counters::{Counter, Counters};
pub use events::Event;
pub use group::Group;
pub use io::classify::MAX_VIPS;
pub use io::conflict::ConflictingHost;
pub use io::frames;
pub use layout::{Layout, PORTS_PER_GROUP, Split};
#[cfg(feature = "dpdk")]
pub use nic::dpdk::DpdkNic;
pub use nic::memory::{MemoryNic, Wire};
pub use nic::{Frame, Nic, Offloads, RxChecksum, TxChecksum};
pub use query::Query;
pub use replica::input::LOG_VERSION;
pub use settings::Settings;
pub use worker::{LoopOutcome, Worker};
