//! The simulated network: a learning switch with a line to each station, and replication links between the nodes.

mod ecmp;
mod line;
mod router;

use std::collections::{BTreeMap, HashMap};

pub use ecmp::Ecmp;
pub use line::{Burst, Conditions, Delivery, Line};
pub use router::Router;

use contract::Link;

use crate::coverage::Coverage;
use crate::node;
use crate::plan::{MAX_BACKENDS, MAX_NODES, MAX_POOLS};
use random::Random;

/// A network interface that sends and receives frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Station {
    /// A node's port on the service LAN.
    Lan(usize),
    /// A node's port on the replication link.
    Link(usize),
    /// A node's port on the second replication link, if there is one.
    SecondLink(usize),
    /// A client host.
    Host(usize),
    /// A backend host.
    Backend(usize),
}

impl Station {
    /// Returns a node's port on a replication link.
    #[must_use]
    pub fn of_link(link: Link, node: usize) -> Station {
        match link {
            Link::First => Station::Link(node),
            Link::Second => Station::SecondLink(node),
        }
    }

    /// Returns the link and the node if this is a port on a replication link.
    #[must_use]
    pub fn on_link(self) -> Option<(Link, usize)> {
        match self {
            Station::Link(node) => Some((Link::First, node)),
            Station::SecondLink(node) => Some((Link::Second, node)),
            Station::Lan(_) | Station::Host(_) | Station::Backend(_) => None,
        }
    }
}

/// The direction of a line, relative to its station. Replication links have only `Out` lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    /// Away from the station.
    Out,
    /// To the station.
    In,
}

impl Direction {
    /// Returns the opposite direction.
    #[must_use]
    pub fn reverse(self) -> Direction {
        match self {
            Direction::Out => Direction::In,
            Direction::In => Direction::Out,
        }
    }
}

/// One direction of one line.
pub type LineId = (Station, Direction);

/// A frame in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The frame, starting at the Ethernet header and excluding the FCS.
    pub bytes: Vec<u8>,
    /// Whether a line has corrupted the frame.
    pub damaged: bool,
}

impl Frame {
    /// Creates an undamaged frame.
    #[must_use]
    pub fn new(bytes: Vec<u8>) -> Frame {
        Frame { bytes, damaged: false }
    }
}

#[derive(Debug)]
enum Hop {
    Switch {
        from: Station,
    },
    Arrive(Station),
    /// From one node's port on a link to another's.
    Link {
        link: Link,
        from: usize,
        to: usize,
    },
    /// An ICMP error from a router at the far end of this line, addressed to the sender.
    Back(LineId),
}

/// A path on the replication links that loses a share of its frames.
#[derive(Debug)]
struct Block {
    to: usize,
    from: usize,
    permille: u32,
    until_ns: u64,
}

/// Returns the nodes that receive a frame on a replication link: the addressed node, or all others for multicast.
fn link_receivers(
    (link, from): (Link, usize),
    nodes: usize,
    frame: &Frame,
) -> impl Iterator<Item = usize> {
    let destination: Option<[u8; 6]> = frame.bytes.get(..6).and_then(|mac| mac.try_into().ok());
    let others = move |to: &usize| *to != from;
    let receives = move |to: &usize| {
        let is_addressed =
            destination.is_none_or(|mac| mac[0] & 1 == 1 || mac == node::link_mac(link, *to).0);
        // A link between two nodes is a direct cable.
        nodes == 2 || is_addressed
    };
    (0..nodes).filter(others).filter(receives)
}

/// Returns the index of a line in `Network::lines`.
fn line_index((station, direction): LineId) -> usize {
    let number = match station {
        Station::Lan(node) => node,
        Station::Link(node) => MAX_NODES + node,
        Station::SecondLink(node) => 2 * MAX_NODES + node,
        Station::Backend(backend) => 3 * MAX_NODES + backend,
        Station::Host(host) => 3 * MAX_NODES + MAX_POOLS * MAX_BACKENDS + host,
    };
    2 * number + usize::from(direction == Direction::In)
}

/// All lines, and the frames in flight on them.
#[derive(Debug)]
pub struct Network {
    /// Indexed by `line_index`.
    lines: Vec<Option<(LineId, Line)>>,
    /// Keyed by arrival time and a counter, which keeps simultaneous frames in order.
    in_flight: BTreeMap<(u64, u64), (Hop, Frame)>,
    sent: u64,
    /// Number of nodes on the replication link.
    nodes: usize,
    blocked: Vec<Block>,
    random: Random,
    /// The station at which the switch last saw each MAC address.
    mac_table: HashMap<[u8; 6], Station>,
    pub ecmp: Option<Ecmp>,
}

impl Network {
    #[must_use]
    pub fn new(seed: u64, plan: &[(LineId, Conditions)]) -> Network {
        let nodes = plan.iter().filter(|(id, _)| matches!(id.0, Station::Link(_))).count();
        let len = plan.iter().map(|(id, _)| line_index(*id) + 1).max().unwrap_or(0);
        let mut lines: Vec<_> = (0..len).map(|_| None).collect();
        for (number, (id, conditions)) in plan.iter().enumerate() {
            let random = Random::new(seed, 1000 + number as u64);
            lines[line_index(*id)] = Some((*id, Line::new(*conditions, random)));
        }
        Network {
            lines,
            in_flight: BTreeMap::new(),
            sent: 0,
            nodes,
            blocked: Vec::new(),
            random: Random::new(seed, 3191),
            mac_table: HashMap::new(),
            ecmp: None,
        }
    }

    /// Returns a line, so that its conditions can be changed.
    pub fn line(&mut self, id: LineId) -> Option<&mut Line> {
        self.lines.get_mut(line_index(id))?.as_mut().map(|(_, line)| line)
    }

    /// Returns the time at which a line's queue last overflowed.
    #[must_use]
    pub fn full_ns(&self, id: LineId) -> u64 {
        self.lines[line_index(id)].as_ref().map_or(0, |(_, line)| line.full_ns)
    }

    /// Drops a share of the link traffic from one node to another until `until_ns`.
    pub fn block(&mut self, to: usize, from: usize, permille: u32, until_ns: u64) {
        self.blocked.push(Block { to, from, permille, until_ns });
    }

    fn is_blocked(&mut self, now_ns: u64, to: usize, from: usize) -> bool {
        self.blocked.iter().any(|block| {
            (block.to, block.from) == (to, from)
                && now_ns < block.until_ns
                && self.random.permille(block.permille)
        })
    }

    pub fn lines(&mut self) -> impl Iterator<Item = (LineId, &mut Line)> {
        self.lines.iter_mut().flatten().map(|(id, line)| (*id, line))
    }

    pub fn send(&mut self, now_ns: u64, from: Station, frame: Frame, coverage: &Coverage) {
        self.pass(now_ns, (from, Direction::Out), frame, coverage);
    }

    fn pass(&mut self, now_ns: u64, line: LineId, frame: Frame, coverage: &Coverage) {
        let Some(wire) = self.line(line) else { return };
        let delivery = wire.pass(now_ns, frame, coverage);
        for (at_ns, frame) in delivery.arrives {
            if let Some((link, from)) = line.0.on_link() {
                for to in link_receivers((link, from), self.nodes, &frame) {
                    self.schedule(at_ns, Hop::Link { link, from, to }, frame.clone());
                }
                continue;
            }
            match line {
                (station, Direction::In) => self.schedule(at_ns, Hop::Arrive(station), frame),
                (from, Direction::Out) => self.schedule(at_ns, Hop::Switch { from }, frame),
            }
        }
        if let Some((at_ns, frame)) = delivery.response {
            self.schedule(at_ns, Hop::Back(line), frame);
        }
    }

    fn schedule(&mut self, at_ns: u64, hop: Hop, frame: Frame) {
        self.sent += 1;
        self.in_flight.insert((at_ns, self.sent), (hop, frame));
    }

    /// Returns the time at which the next frame reaches the end of a line.
    #[must_use]
    pub fn next_ns(&self) -> Option<u64> {
        self.in_flight.first_key_value().map(|((at_ns, _), _)| *at_ns)
    }

    /// Returns the next frame that has arrived at a station by `now_ns`.
    pub fn arrived(&mut self, now_ns: u64, coverage: &Coverage) -> Option<(Station, Frame)> {
        loop {
            let entry = self.in_flight.first_entry()?;
            if entry.key().0 > now_ns {
                return None;
            }
            match entry.remove() {
                (Hop::Arrive(station), frame) => return Some((station, frame)),
                (Hop::Link { link, from, to }, frame) => {
                    if !self.is_blocked(now_ns, to, from) {
                        return Some((Station::of_link(link, to), frame));
                    }
                    coverage.count("frames", "blocked between two nodes");
                }
                (Hop::Switch { from }, frame) => self.switch(now_ns, from, frame, coverage),
                (Hop::Back((station, direction)), frame) => {
                    coverage.count("frames", "ICMP packet too big");
                    self.pass(now_ns, (station, direction.reverse()), frame, coverage);
                }
            }
        }
    }

    fn switch(&mut self, now_ns: u64, from: Station, frame: Frame, coverage: &Coverage) {
        let mac = |at: usize| -> Option<[u8; 6]> { frame.bytes.get(at..at + 6)?.try_into().ok() };
        let (Some(destination), Some(source)) = (mac(0), mac(6)) else { return };
        self.mac_table.insert(source, from);
        let routed = self.ecmp.as_ref().and_then(|ecmp| ecmp.route(now_ns, &frame));
        let learned = || self.mac_table.get(&destination).map(|station| vec![*station]);
        let to = routed.or_else(learned).unwrap_or_else(|| self.flooded());
        for station in to.into_iter().filter(|station| *station != from) {
            self.pass(now_ns, (station, Direction::In), frame.clone(), coverage);
        }
    }

    fn flooded(&self) -> Vec<Station> {
        let ids = self.lines.iter().flatten().map(|(id, _)| *id);
        ids.filter(|(_, direction)| *direction == Direction::In)
            .map(|(station, _)| station)
            .collect()
    }

    /// Drops up to `frames` of the most recent frames in flight to `station`. Returns the number dropped.
    pub fn lose_tail(&mut self, station: Station, frames: usize) -> usize {
        self.lose_last(frames, |hop| match hop {
            Hop::Arrive(to) => *to == station,
            Hop::Link { link, to, .. } => Station::of_link(*link, *to) == station,
            Hop::Switch { .. } | Hop::Back(_) => false,
        })
    }

    fn lose_last(&mut self, frames: usize, matches: impl Fn(&Hop) -> bool) -> usize {
        let last = self.in_flight.iter().rev().filter(|(_, (hop, _))| matches(hop));
        let keys: Vec<_> = last.take(frames).map(|(key, _)| *key).collect();
        keys.iter().for_each(|key| drop(self.in_flight.remove(key)));
        keys.len()
    }

    /// Returns the number of frames in flight on the outgoing line of `from`.
    #[must_use]
    pub fn leaving(&self, from: Station) -> usize {
        self.in_flight.values().filter(|(hop, _)| hop.starts_at(from)).count()
    }

    /// Drops the last `frames` frames that `from` sent, as if its NIC had failed along with the machine.
    pub fn lose_leaving(&mut self, from: Station, frames: usize) {
        self.lose_last(frames, |hop| hop.starts_at(from));
    }
}

impl Hop {
    /// Returns whether this is the first hop after `station`.
    fn starts_at(&self, station: Station) -> bool {
        match self {
            Hop::Link { link, from, .. } => Station::of_link(*link, *from) == station,
            Hop::Switch { from } => *from == station,
            Hop::Arrive(_) | Hop::Back(_) => false,
        }
    }
}
