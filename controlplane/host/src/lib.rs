//! Host mode: the node sits behind its host's kernel, which routes the VIPs to it while it is the primary.
//!
//! ```text
//!  LAN --- NIC --- host's kernel --- veth --- node
//!           |           | routes                | renews the lease
//!           '------- agent (ARP, NDP) ----------'
//! ```
//!
//! [`Attachment`] creates the device and starts the [`agent`], a separate process that outlives a frozen or killed
//! node. The agent installs the routes and announces the VIPs for as long as the node renews its lease. It also keeps
//! the host's settings up to date (`reconcile`), and restores them at the end.

pub mod agent;
mod attachment;
pub mod bgp;
pub mod claim;
mod detours;
pub mod filters;
pub mod firewall;
mod guards;
mod lease;
mod masquerading;
mod neighbors;
mod netlink;
mod probe;
mod protocol;
mod reconcile;
mod record;
mod ruleset;
mod site;
mod sysctl;
#[cfg(test)]
mod testing;
mod topology;

use std::net::UdpSocket;

use nix::sys::socket::{setsockopt, sockopt};

pub use attachment::Attachment;
pub use detours::Detour;
pub use lease::LeaseClient;
pub use netlink::policies::{PolicyEvents, ensure_plain_routing};
pub use netlink::{Blackhole, GSO_MAX_SIZE};
pub use probe::{PathProber, ProbeResults, Targets};
pub use protocol::{Lease, Peers, Plan, Request, Routes, Status};
pub use reconcile::{clean_up, has_detours, set_detours};
pub use record::DIRECTORY as RECORD_DIRECTORY;
pub use ruleset::optional::check_ruleset;
pub use topology::{Interface, Topology};

const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Prepares a socket for traffic between nodes. The host sends the datagrams of an `urgent` socket first.
///
/// # Errors
/// Fails if the kernel rejects an option.
pub fn tune(socket: &UdpSocket, urgent: bool) -> std::io::Result<()> {
    socket.set_nonblocking(true)?;
    // In a container, the forced variants may not be permitted.
    setsockopt(socket, sockopt::RcvBufForce, &SOCKET_BUFFER_BYTES)
        .or_else(|_| setsockopt(socket, sockopt::RcvBuf, &SOCKET_BUFFER_BYTES))?;
    setsockopt(socket, sockopt::SndBufForce, &SOCKET_BUFFER_BYTES)
        .or_else(|_| setsockopt(socket, sockopt::SndBuf, &SOCKET_BUFFER_BYTES))?;
    if urgent {
        // This is `TC_PRIO_INTERACTIVE` (tc-prio(8)).
        let _optional = setsockopt(socket, sockopt::Priority, &6);
    }
    Ok(())
}
