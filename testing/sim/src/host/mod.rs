//! Simulated client and backend hosts.

pub mod backend;
mod corrections;
mod ecn;
mod engine_client;
pub mod exchange;
mod listen_queue;
mod loopback;
mod neighbor;
pub mod preamble;
pub mod proxy;
mod return_route;
pub mod session;
mod smoltcp_client;
mod stack;
pub mod tls;
pub mod work;

use std::net::IpAddr;

use engine::tcp::State;
use engine::wire::ethernet::Mac;

use crate::plan::{HostPlan, LAN, Stack, Version, networks};
use engine_client::EngineHost;
use smoltcp_client::SmoltcpHost;
use work::Job;

/// The addresses of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address {
    pub mac: Mac,
    /// An address in the service's subnet.
    pub ip: IpAddr,
}

impl Address {
    /// Returns the addresses of the client with this index.
    #[must_use]
    pub fn of(host: usize, version: Version) -> Address {
        let last = 10 + host as u8;
        Address { mac: Address::mac_of(last), ip: version.address(LAN, last) }
    }

    /// Returns the MAC address of the host whose IP address ends in `last`.
    #[must_use]
    pub fn mac_of(last: u8) -> Mac {
        Mac([2, 0, 0, 0, 9, last])
    }

    /// Returns the addresses of the backend with this index.
    #[must_use]
    pub fn of_backend(backend: usize, version: Version) -> Address {
        Address::of(30 + backend, version)
    }
}

/// The network settings of a host.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub address: Address,
    pub version: Version,
    /// The VIP that the host connects to.
    pub vip: IpAddr,
    /// The MTU of the host's NIC.
    pub mtu: u16,
    /// Whether the host requests ECN.
    pub ecn: bool,
    /// The seed for initial sequence numbers.
    pub seed: u64,
}

impl Settings {
    /// Returns the settings of the client host with this index, in the world of `seed`.
    #[must_use]
    pub fn of_client(index: usize, seed: u64, plan: &HostPlan) -> Settings {
        let HostPlan { version, mtu, ecn, .. } = *plan;
        let vip = if plan.is_routed { networks::vip(version) } else { version.nth_vip(plan.vip) };
        let seed = random::Random::new(seed, 100 + index as u64).bits();
        Settings { address: Address::of(index, version), version, vip, mtu, ecn, seed }
    }

    /// Returns the local port of a connection.
    #[must_use]
    pub fn port(&self, job: usize) -> u16 {
        40_000 + (self.seed % 1000) as u16 * 16 + job as u16
    }
}

/// A client host, running one of the two TCP stacks.
pub enum Host {
    /// A client that runs smoltcp.
    Smoltcp(Box<SmoltcpHost>),
    /// A client that runs our engine.
    Engine(Box<EngineHost>),
}

macro_rules! either {
    ($host:expr, $inner:ident => $call:expr) => {
        match $host {
            Host::Smoltcp($inner) => $call,
            Host::Engine($inner) => $call,
        }
    };
}

impl Host {
    /// Creates the host that `plan` describes.
    #[must_use]
    pub fn new(index: usize, seed: u64, plan: &HostPlan) -> Host {
        let settings = Settings::of_client(index, seed, plan);
        match plan.stack {
            Stack::Smoltcp(options) => Host::Smoltcp(Box::new(SmoltcpHost::new(settings, options))),
            Stack::Engine { buffer } => {
                Host::Engine(Box::new(EngineHost::new(settings, buffer, plan)))
            }
        }
    }

    /// Returns whether the host uses our engine as its TCP stack.
    #[must_use]
    pub fn uses_engine(&self) -> bool {
        matches!(self, Host::Engine(_))
    }

    /// Opens a connection and starts its job.
    pub fn start(&mut self, job: Job) {
        either!(self, host => host.start(job));
    }

    /// Queues a received frame.
    pub fn deliver(&mut self, frame: Vec<u8>) {
        either!(self, host => host.deliver(frame));
    }

    /// Processes received frames and timers, and returns the frames to send.
    pub fn poll(&mut self, now_ns: u64) -> Vec<Vec<u8>> {
        either!(self, host => host.poll(now_ns))
    }

    /// Returns the deadline for the next poll.
    pub fn next_ns(&mut self, now_ns: u64) -> Option<u64> {
        either!(self, host => host.next_ns(now_ns))
    }

    /// Returns the job of each connection.
    #[must_use]
    pub fn jobs(&self) -> Vec<&Job> {
        either!(self, host => host.jobs().collect())
    }

    pub fn job_mut(&mut self, job: usize) -> &mut Job {
        either!(self, host => host.job_mut(job))
    }

    /// Returns the service's endpoint of a connection.
    #[must_use]
    pub fn remote_endpoint(&self, job: &Job) -> (IpAddr, u16) {
        (either!(self, host => host.settings()).vip, job.plan().work.port())
    }

    /// Returns the host's endpoint of a connection.
    #[must_use]
    pub fn local_endpoint(&self, job: usize) -> (IpAddr, u16) {
        let settings = either!(self, host => host.settings());
        (settings.address.ip, settings.port(job))
    }

    /// Returns the local port and state of each connection.
    #[must_use]
    pub fn states(&self) -> Vec<(u16, State)> {
        either!(self, host => host.states().collect())
    }

    /// Describes any resources that the host still holds after all its connections have closed. This is only available
    /// for our own stack.
    #[must_use]
    pub fn leftover(&self) -> Option<String> {
        match self {
            Host::Smoltcp(_) => None,
            Host::Engine(host) => host.leftover(),
        }
    }

    /// Describes the state of a connection.
    #[must_use]
    pub fn describe(&self, job: usize) -> String {
        either!(self, host => host.describe(job))
    }
}

impl std::fmt::Debug for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.jobs()).finish()
    }
}
