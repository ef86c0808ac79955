//! The per-core poll loop. It validates each received frame once, logs the input, steps the shard, and holds the
//! resulting packets in the gate until the log is confirmed.
//!
//! A [`Worker`] owns its queues, shards, session channels and gate. The workers of a node share only bounded rings and
//! wait-free mailboxes. A worker is generic over a [`Nic`], a [`Clock`] and a [`ControlPlane`], so the simulator runs
//! the same loop as production.
//!
//! The packet path must never allocate, take a lock, make a system call or format a string. TCP state is handled by the
//! `engine` crate, and the transport of batches over the link by the `replication` crate.
//!
//! Start reading at `worker`, which contains the loop. Each of the layers below it uses only the later ones: `group`
//! dispatches frames and queries, `monitor` runs the health checks, `replica` runs the shards according to the node's
//! role, and `io` receives and sends frames.

pub mod build;
pub mod capture;
pub mod checks;
pub mod clock;
pub mod config;
pub mod control_plane;
pub mod counters;
pub mod events;
pub mod flow_cache;
mod group;
mod idle;
pub mod io;
pub mod latency;
mod loaded_settings;
mod mailbox;
mod monitor;
pub mod networks;
pub mod nic;
pub mod query;
mod remembered;
mod replica;
pub mod worker;

pub use build::{BuildError, Shares, Workers, build, build_on, spawn};
pub use clock::{At, Clock, MonotonicClock};
pub use config::{GroupConfig, WorkerConfig};
pub use control_plane::ControlPlane;
pub use counters::{Counter, Counters};
pub use events::Event;
pub use group::Group;
pub use idle::waker::{Waker, WakingSender};
pub use io::conflict::ConflictingHost;
pub use io::frames;
pub use io::loss::FrameLoss;
pub use io::port::LINK_HASH_MODULUS;
pub use loaded_settings::LoadedSettings;
#[cfg(feature = "dpdk")]
pub use nic::dpdk::DpdkNic;
pub use nic::memory::{MemoryNic, Wire};
pub use nic::{Frame, Nic, Offloads, RxChecksum, TxChecksum};
pub use query::Query;
pub use replica::primary::backlog::BUFFERS_PER_BACKLOG;
pub use replica::primary::decisions::command_for;
pub use worker::{LoopOutcome, Wait, Worker};
pub use worker_config::{
    AddressConfig, ConfirmLimits, FloodLimits, Ingress, Layout, MAX_VIPS, NetworkConfig,
    PORTS_PER_GROUP, Split,
};
