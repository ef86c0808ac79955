//! Safe wrappers for DPDK: the environment ([`Eal`]), ports and their queues ([`Port`], [`RxQueue`], [`TxQueue`]), and
//! owned frames ([`Mempool`], [`Mbuf`]).
//!
//! The type system guarantees that a frame is freed once and only by its owner, that a queue has one user at a time,
//! and that a port is closed only after its last queue handle is dropped. This crate must not contain policy (which
//! cores, frames or addresses to use), allocate or lock in a burst call, or depend on any protocol above Ethernet.
//!
//! Ports on kernel interfaces use this crate's own packet socket backend (`port/socket`), behind the same API.
//!
//! Start reading at [`Eal::init`], then [`Port::open`]. The hot path is [`RxQueue::receive`] and [`TxQueue::transmit`].
//!
//! ```no_run
//! use arrayvec::ArrayVec;
//! use dpdk::{Eal, EalConfig, Mbuf, Mempool, Port, PortConfig, ThreadRegistration};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let profile = hw_profiles::load("af_packet", None)?;
//! let eal = Eal::init(&EalConfig::from_profile(&profile.eal, "hf-a", Vec::new()))?;
//! let config = PortConfig::from_profile(&profile, 0, "eth0", 1, 1500).ok_or("MTU too large")?;
//! let pool = Mempool::new(&eal, "lan", &config.mempool(&profile).ok_or("MTU too large")?)?;
//! let mut port = Port::open(&eal, &config, &pool)?;
//!
//! // On a worker thread, echo every received frame.
//! let mut queues = port.take_queues().remove(0);
//! let _registration = ThreadRegistration::new(&eal)?;
//! let mut frames = ArrayVec::<Mbuf, 32>::new();
//! loop {
//!     queues.rx.receive(&mut frames);
//!     queues.tx.transmit(&mut frames);
//! }
//! # }
//! ```

// Only this crate and `dpdk-sys` call foreign code. Each unsafe block documents why it is sound.
#![allow(unsafe_code)]

mod cache;
mod eal;
mod error;
mod heap;
mod log;
mod mbuf;
mod mempool;
mod port;
mod shared;
mod system;
mod thread;
mod wiping;

pub use cache::prefetch;
pub use eal::{Eal, EalConfig};
pub use error::{EalError, MempoolError, PortError, ThreadError};
pub use heap::map_large_allocations;
pub use mbuf::{ChecksumStatus, Mbuf, TxChecksum, free_burst};
pub use mempool::{Mempool, MempoolConfig};
pub use port::{
    BondMember, BondMode, Link, LongFrames, MacFilter, Offloads, Port, PortConfig, QueueCounters,
    QueuePair, RxQueue, Stats, Steering, TxQueue, vlan,
};
pub use shared::map_shared;
pub use system::KERNEL_DRIVERS;
pub use thread::{ThreadRegistration, use_batch_scheduling};
pub use wiping::WipingAllocator;

/// The year and month of the DPDK release that this build uses, such as `(22, 11)`.
pub const RELEASE: (u32, u32) = (dpdk_sys::RTE_VER_YEAR, dpdk_sys::RTE_VER_MONTH);
