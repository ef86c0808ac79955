//! The simulated network: a learning LAN switch, and replication links that are switched if there are more than two
//! nodes. Frames are dropped, delayed, reordered and duplicated pseudo-randomly, depending on the seed.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};

use contract::Link;
use engine::wire::ethernet::{HEADER_LEN, Mac};
pub use random::Random;

use crate::packets::{fragmentation_needed, packet_too_big};
use crate::world::{LINK_NICS, VIP, VIP_V6, VMAC, mac};

/// A network attachment point at which frames can be delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Location {
    Lan(usize),
    Link(usize),
    SecondLink(usize),
    Client(usize),
}

/// Probabilities of network faults, in permille.
#[derive(Clone, Copy, Debug, Default)]
pub struct Impairments {
    pub lan_loss: u64,
    pub link_loss: u64,
    pub link_reorder: u64,
    pub link_duplicate: u64,
}

const LAN_DELAY_US: u64 = 250;
const LINK_DELAY_US: u64 = 20;
const MAX_LOG_QUEUE_US: u64 = 50_000;

pub type Arrival = Reverse<(u64, u64, Location, Vec<u8>)>;

/// Statistics on the frames that a node has sent from the service addresses.
#[derive(Debug, Default)]
pub struct ServiceTx {
    pub frames: u64,
    first: Option<Vec<u8>>,
}

pub struct Network {
    pub impairments: Impairments,
    /// Pairs of a link and a node whose frames that link drops.
    pub cut: HashSet<(Link, usize)>,
    /// A node that receives no frames on the LAN.
    pub rx_blocked: Option<usize>,
    /// Number of frames sent on each link.
    pub link_frames: [u64; 2],
    /// The rate of the log in Mbit/s, if it is limited. At 0, the log is lost. Heartbeats are not affected.
    pub log_mbit: Option<u64>,
    log_busy_until_us: u64,
    random: Random,
    nodes: usize,
    /// The switch's MAC address table.
    mac_table: HashMap<Vec<u8>, Location>,
    locations: Vec<Location>,
    in_flight: BinaryHeap<Arrival>,
    sequence: u64,
    /// The service frames sent by each node.
    pub service_tx: Vec<ServiceTx>,
    /// The path MTU for the service's packets. A router replies to larger packets with an ICMP error.
    pub mtu: usize,
    /// The watched MAC address, and the frames that were sent to it.
    watch: Option<(Vec<u8>, Vec<Vec<u8>>)>,
    /// The tapped location, and the frames that it has sent to the switch.
    tapped: Option<(Location, Vec<Vec<u8>>)>,
}

impl Network {
    pub fn new(seed: u64, nodes: usize, clients: usize) -> Network {
        let mut locations: Vec<_> = (0..nodes).map(Location::Lan).collect();
        locations.extend((0..clients).map(Location::Client));
        Network {
            impairments: Impairments::default(),
            cut: HashSet::new(),
            rx_blocked: None,
            link_frames: [0; 2],
            log_mbit: None,
            log_busy_until_us: 0,
            random: Random(seed),
            nodes,
            mac_table: HashMap::new(),
            locations,
            in_flight: BinaryHeap::new(),
            sequence: 0,
            service_tx: (0..nodes).map(|_| ServiceTx::default()).collect(),
            mtu: usize::MAX,
            watch: None,
            tapped: None,
        }
    }

    /// Sends a frame from a node or a client.
    pub fn send(&mut self, now_us: u64, from: Location, frame: Vec<u8>) {
        if let Some((_, frames)) = self.watch.as_mut().filter(|(mac, _)| frame[..6] == mac[..]) {
            frames.push(frame.clone());
        }
        match from {
            Location::Link(node) => self.send_on_link(now_us, Link::First, node, &frame),
            Location::SecondLink(node) => self.send_on_link(now_us, Link::Second, node, &frame),
            Location::Lan(_) | Location::Client(_) => self.switch(now_us, from, frame),
        }
    }

    fn send_on_link(&mut self, now_us: u64, link: Link, from: usize, frame: &[u8]) {
        self.link_frames[link.index()] += 1;
        if self.cut.contains(&(link, from)) {
            return;
        }
        let Some(now_us) = self.departure_us(now_us, frame) else { return };
        for to in (0..self.nodes).filter(|to| *to != from) {
            if self.nodes == 2 || frame[0] & 1 == 1 || frame[..6] == link_mac(link, to) {
                let location = match link {
                    Link::First => Location::Link(to),
                    Link::Second => Location::SecondLink(to),
                };
                self.cross_link(now_us, location, frame.to_vec());
            }
        }
    }

    /// Applies `log_mbit`. Returns `None` if the frame is dropped.
    fn departure_us(&mut self, now_us: u64, frame: &[u8]) -> Option<u64> {
        // Confirmations are shorter, and heartbeats use the control port.
        let is_log = frame.len() > 200 && frame[36..38] != 7400_u16.to_be_bytes();
        let Some(mbit) = self.log_mbit.filter(|_| is_log) else { return Some(now_us) };
        if mbit == 0 || self.log_busy_until_us > now_us + MAX_LOG_QUEUE_US {
            return None;
        }

        self.log_busy_until_us = self.log_busy_until_us.max(now_us) + 8 * frame.len() as u64 / mbit;
        Some(self.log_busy_until_us)
    }

    /// Drops a random number of the last frames that `node` sent on the link, as if its NIC had failed before
    /// transmitting them.
    pub fn lose_last_on_link(&mut self, node: usize) {
        let lost = |arrival: &Arrival| {
            matches!(arrival.0.2, Location::Link(_))
                && arrival.0.3[6..12] == link_mac(Link::First, node)
        };
        let count = self.in_flight.iter().filter(|arrival| lost(arrival)).count() as u64;
        let mut kept = self.random.below(count + 1);
        let mut in_order = std::mem::take(&mut self.in_flight).into_sorted_vec();
        // `Reverse` sorts the latest arrival first, so restore chronological order.
        in_order.reverse();
        in_order.retain(|arrival| {
            let keep = !lost(arrival) || kept > 0;
            kept -= u64::from(lost(arrival) && keep);
            keep
        });
        self.in_flight = in_order.into();
    }

    /// Starts recording the frames that are sent to `mac`.
    pub fn watch(&mut self, mac: &[u8]) {
        self.watch = Some((mac.to_vec(), Vec::new()));
    }

    pub fn watched(&mut self) -> Vec<Vec<u8>> {
        self.watch.take().map_or_else(Vec::new, |(_, frames)| frames)
    }

    /// Starts recording the frames that are sent from `location`.
    pub fn tap(&mut self, location: Location) {
        self.tapped = Some((location, Vec::new()));
    }

    pub fn tapped(&mut self) -> Vec<Vec<u8>> {
        self.tapped.take().map_or_else(Vec::new, |(_, frames)| frames)
    }

    pub fn first_service_frame(&self, node: usize) -> &[u8] {
        self.service_tx[node].first.as_ref().expect("the node should have sent a service frame")
    }

    fn cross_link(&mut self, now_us: u64, to: Location, frame: Vec<u8>) {
        let Impairments { link_loss, link_reorder, link_duplicate, .. } = self.impairments;
        if self.random.chance(link_loss, 1000) {
            return;
        }
        let late_us =
            if self.random.chance(link_reorder, 1000) { self.random.below(300) } else { 0 };
        if self.random.chance(link_duplicate, 1000) {
            let later_us = self.random.below(1000);
            self.deliver(now_us + LINK_DELAY_US + later_us, to, frame.clone());
        }
        self.deliver(now_us + LINK_DELAY_US + late_us, to, frame);
    }

    fn switch(&mut self, now_us: u64, from: Location, frame: Vec<u8>) {
        let from_service = frame[6..12] == VMAC.0 || is_from_vip(&frame);
        if let (Location::Lan(node), true) = (from, from_service) {
            self.service_tx[node].frames += 1;
            self.service_tx[node].first.get_or_insert_with(|| frame.clone());
        }
        if let Some((_, frames)) = self.tapped.as_mut().filter(|(location, _)| *location == from) {
            frames.push(frame.clone());
        }
        self.mac_table.insert(frame[6..12].to_vec(), from);
        if from_service && frame.len() > HEADER_LEN.saturating_add(self.mtu) {
            let response = match frame[12..14] {
                [0x86, 0xdd] => packet_too_big(&frame, self.mtu),
                _ => fragmentation_needed(&frame, self.mtu),
            };
            return self.deliver(now_us + LAN_DELAY_US, from, response);
        }
        let known = self.mac_table.get(&frame[..6]).copied();
        let to: Vec<Location> = match known {
            Some(location) => vec![location],
            None => self.locations.iter().copied().filter(|location| *location != from).collect(),
        };
        let rx_blocked = self.rx_blocked.map(Location::Lan);
        let receives = |location: &Location| *location != from && rx_blocked != Some(*location);
        for location in to.into_iter().filter(receives) {
            if !self.random.chance(self.impairments.lan_loss, 1000) {
                self.deliver(now_us + LAN_DELAY_US, location, frame.clone());
            }
        }
    }

    /// Returns the location at which the switch has learned `mac`.
    pub fn learned(&self, mac: Mac) -> Option<Location> {
        self.mac_table.get(&mac.0[..]).copied()
    }

    /// Adds an entry to the switch's MAC address table.
    pub fn learn(&mut self, mac: Mac, location: Location) {
        self.mac_table.insert(mac.0.to_vec(), location);
    }

    /// Removes an entry from the switch's MAC address table, as if it had aged out.
    pub fn forget(&mut self, mac: Mac) {
        self.mac_table.remove(&mac.0[..]);
    }

    fn deliver(&mut self, at_us: u64, to: Location, frame: Vec<u8>) {
        self.sequence += 1;
        self.in_flight.push(Reverse((at_us, self.sequence, to, frame)));
    }

    /// Returns the next frame that has arrived by `now_us`.
    pub fn arrived(&mut self, now_us: u64) -> Option<(Location, Vec<u8>)> {
        if self.next_arrival_us()? > now_us {
            return None;
        }
        self.in_flight.pop().map(|Reverse((_, _, location, frame))| (location, frame))
    }

    pub fn next_arrival_us(&self) -> Option<u64> {
        self.in_flight.peek().map(|Reverse((at_us, ..))| *at_us)
    }
}

fn link_mac(link: Link, node: usize) -> [u8; 6] {
    mac(node, LINK_NICS[link.index()]).0
}

/// Returns whether an IP packet or ARP message has a VIP as its source address.
fn is_from_vip(frame: &[u8]) -> bool {
    match frame[12..14] {
        [0x08, 0x00] => frame[26..30] == VIP.octets(),
        [0x08, 0x06] => frame[28..32] == VIP.octets(),
        [0x86, 0xdd] => frame[22..38] == VIP_V6.octets(),
        _ => false,
    }
}
