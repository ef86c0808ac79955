//! Hardware profiles: the settings for each type of NIC or virtual device, including EAL arguments, queues, offloads,
//! buffers, idle strategy and failover timers.
//!
//! The built-in profiles are compiled in from the TOML files in `profiles/`, which list only what differs from those in
//! `profiles/base/`. An operator's file can override individual keys ([`load`]). This crate contains only data, so that
//! any crate can depend on it. It must never access a device, a clock or DPDK.
//!
//! Start reading at [`Profile`]. [`for_nic`] finds the profile for a PCI device.

mod builtin;
mod pci;
mod profile;

pub use builtin::{ProfileError, builtin, for_nic, load, load_text, names};
pub use pci::{NotAPciId, PciId};
pub use profile::{
    Attach, Device, Eal, Frames, Idle, IdleStrategy, LongSegments, Mempool, Offloads,
    PACKET_SOCKET, Profile, Queues, Timers,
};
