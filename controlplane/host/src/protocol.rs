//! The messages between a node and its agent. Both are the same executable, so there are no versions.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// What a node needs from its host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    pub device: String,
    /// The MAC address of the host's end of the device.
    pub mac: [u8; 6],
    pub mtu: u16,
    pub vips: Vec<IpAddr>,
    /// The internal source addresses of the health checks, which the host translates to its own.
    pub internal: Vec<IpAddr>,
    pub address: IpAddr,
    pub peers: Vec<IpAddr>,
    /// The detection timeout, which is also the duration of the lease.
    pub timeout: Duration,
    pub detects_conflicts: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lease {
    #[default]
    Release,
    Renew,
    /// Lets the lease run out. A primary whose role is briefly uncertain thus does not make its routes flap.
    Lapse,
}

/// The state that the node requests. The poll loop sends it, so its encoding does not allocate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// Changes whenever another field does.
    pub serial: u8,
    pub lease: Lease,
    pub tests_connectivity: bool,
    pub probes_vips: bool,
}

impl Request {
    #[must_use]
    pub fn to_bytes(self) -> [u8; 4] {
        [self.serial, self.lease as u8, self.tests_connectivity.into(), self.probes_vips.into()]
    }

    pub(crate) fn from_bytes([serial, lease, tests, probes]: [u8; 4]) -> Request {
        let lease = [Lease::Renew, Lease::Lapse]
            .into_iter()
            .find(|it| *it as u8 == lease)
            .unwrap_or_default();
        Request { serial, lease, tests_connectivity: tests != 0, probes_vips: probes != 0 }
    }
}

/// The agent's state, which it sends as a line of JSON after each change, and at least once per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The serial number of the latest request.
    pub serial: u8,
    /// Whether the VIPs are routed to the node and have been announced.
    pub holds_vips: bool,
    /// Whether packets that the node sends to a VIP can reach its successor.
    pub can_redirect: bool,
    /// Whether the interfaces of all VIPs have a carrier.
    pub has_carrier: bool,
    pub is_connected: Option<bool>,
    /// A VIP that another host has claimed since the previous status, and that host's MAC address.
    pub conflict: Option<(IpAddr, [u8; 6])>,
    /// Whether another host has announced a VIP since the previous status, although conflicts are ignored.
    pub saw_announcement: bool,
}
