//! Determines whether the gateways work right now.
//!
//! The node solicits them itself, and reads the time of their last reply from the kernel's neighbor cache. Making the
//! kernel verify its entries sooner would interrupt real traffic whenever a gateway is slow to reply.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use controlplane::fitness::rounds::GatewayEntry;
use engine::wire::ethernet::Mac;
use socket2::{Domain, Socket, Type};

use crate::Topology;
use crate::neighbors::Neighbors;
use crate::netlink::gateways::{self, Cached};

/// What the agent's [`ArpBudget`](contract::ArpBudget) leaves.
const ARP_FRAMES_PER_ROUND: usize = 2;
/// A gateway that replies is solicited in every other round.
const REFRESH_US: u64 = 1_500_000;
/// For how many rounds a gateway is watched after its last use, which may have been for a single client.
const WATCH_ROUNDS: u64 = 60;

#[derive(Debug)]
pub struct Gateways {
    sender: Neighbors,
    /// The keys are the interfaces and addresses.
    watched: BTreeMap<(u32, IpAddr), Watched>,
    round: u64,
}

#[derive(Debug, Default)]
struct Watched {
    cached: Option<Cached>,
    used_round: u64,
    solicited_round: u64,
}

impl Gateways {
    pub fn open() -> io::Result<Gateways> {
        // A packet socket without a protocol receives nothing.
        let open = || Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None);
        let sender = Neighbors { sockets: [open()?, open()?] };
        Ok(Gateways { sender, watched: BTreeMap::new(), round: 0 })
    }

    /// Reads the entries, and solicits the gateways that have waited longest.
    pub fn begin_round(&mut self, topology: &Topology) {
        self.round += 1;
        self.watched.retain(|_, watched| self.round <= watched.used_round + WATCH_ROUNDS);
        let mut all = Vec::from_iter(&mut self.watched);
        all.sort_by_key(|(_, watched)| watched.solicited_round);

        let mut arp_frames = 0;
        for (&(index, address), watched) in all {
            watched.cached = gateways::look_up(index, address);
            // The kernel itself keeps soliciting a gateway that has failed.
            let Some(Cached { entry, mac: Some(mac) }) = watched.cached else { continue };
            let has_budget = address.is_ipv6() || arp_frames < ARP_FRAMES_PER_ROUND;
            if let Some(on) = topology.at(index)
                && entry.silent_us >= REFRESH_US
                && has_budget
            {
                self.sender.request(on, on.source_for(address), address, Some(Mac(mac)));
                watched.solicited_round = self.round;
                arp_frames += usize::from(address.is_ipv4());
            }
        }
    }

    /// Returns whether a gateway works, if that is known.
    pub fn works(&mut self, interface: u32, address: IpAddr) -> Option<bool> {
        let new =
            || Watched { cached: gateways::look_up(interface, address), ..Watched::default() };
        let watched = self.watched.entry((interface, address)).or_insert_with(new);
        watched.used_round = self.round;
        watched.cached.map(|cached| cached.entry).and_then(GatewayEntry::works)
    }
}
