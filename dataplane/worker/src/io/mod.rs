//! Frames in and out of one worker: its ports, the rings to the other workers, and what the node
//! answers by itself. Knows no role, only whether this worker may send for the service.

pub(crate) mod announce;
pub(crate) mod answers;
pub(crate) mod classify;
pub(crate) mod conflict;
mod discovery;
pub mod frames;
pub(crate) mod lan_probe;
pub(crate) mod limit;
pub(crate) mod neighbours;
pub(crate) mod port;
pub(crate) mod rings;

use std::sync::Arc;

use arrayvec::ArrayVec;
use engine::addr::Addr;
use engine::wire::ethernet::Mac;
use replication::{MAX_LINKS, Path, PeerIndex};

use crate::board::Board;
use crate::config::NodeConfig;
use crate::counters::Counters;
use crate::events::{Event, Events};
use crate::latency::Recorder;
use crate::nic::Nic;

use self::announce::Announcer;
use self::conflict::Conflict;
use self::lan_probe::LanProbe;
use self::limit::RateLimit;
use self::port::Port;
use self::rings::{Handoff, Rings};

/// The worker that runs the control plane.
pub(crate) const LEAD: u16 = 0;
/// Echo replies of a worker: enough for any monitoring, too few to be of use to a flood.
const ECHO_REPLIES_PER_SECOND: u32 = 50_000;
/// Stateless resets of a worker.
const RESETS_PER_SECOND: u32 = 10_000;
/// ICMP errors that a worker's shards are given: all their connections may meet a narrower path at
/// once, but who guesses numbers in flight must not fill the log.
const ICMP_ERRORS_PER_SECOND: u32 = 1_000;

/// What a worker reaches the world through.
pub(crate) struct Io<N: Nic> {
    /// Which worker this is.
    pub index: u16,
    pub node: Arc<NodeConfig>,
    pub board: Arc<Board>,
    pub ports: Ports<N>,
    pub rings: Rings<N::Frame>,
    /// Other workers have handed over more than this loop took.
    pub handoffs_left: bool,
    pub voice: Voice,
    /// The lead's, while its node has the service address.
    pub claim: Option<Claim>,
    /// The lead's.
    pub neighbourhood: Option<Neighbourhood>,
    pub limits: Limits,
    pub counters: Counters,
    pub recorder: Recorder,
    pub events: Events,
}

/// A worker's shares of its node's ports.
pub(crate) struct Ports<N: Nic> {
    pub lan: Port<N>,
    /// One or two, by the places of [`Link`](replication::Link).
    pub links: ArrayVec<Port<N>, MAX_LINKS>,
    /// The last poll has emptied the links' cards.
    pub links_idle: bool,
}

/// What this worker may say on the service LAN.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Voice {
    /// It holds its shards, and the node has the service address.
    pub in_service: bool,
    /// The control plane wants silence.
    pub muted: bool,
    /// The role is no older than this worker's last stall.
    pub trusted: bool,
}

/// The service address is this node's.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub since_us: u64,
    pub announcer: Announcer,
    /// The switch was to flood the service's frames, and has learned a port instead.
    pub learned: bool,
}

/// What the lead finds out about the service LAN.
#[derive(Debug, Default)]
pub(crate) struct Neighbourhood {
    /// While the control plane doubts that this node's port works.
    pub probe: Option<LanProbe>,
    pub conflict: Conflict,
}

/// What strangers can make a worker do.
pub(crate) struct Limits {
    pub echo: RateLimit,
    pub resets: RateLimit,
    pub icmp_errors: RateLimit,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            echo: RateLimit::per_second(ECHO_REPLIES_PER_SECOND),
            resets: RateLimit::per_second(RESETS_PER_SECOND),
            icmp_errors: RateLimit::per_second(ICMP_ERRORS_PER_SECOND),
        }
    }
}

impl Voice {
    /// Whether this worker speaks for the service at this moment.
    pub fn serves(self) -> bool {
        self.in_service && !self.is_silent()
    }

    /// Whether this worker suspects that its node is not what it was: after a stall it says nothing
    /// on the service LAN, but to its peers, which alone can tell.
    pub fn is_silent(self) -> bool {
        self.muted || !self.trusted
    }
}

impl<N: Nic> Ports<N> {
    /// The port of this path.
    #[inline]
    pub fn at(&mut self, path: Path) -> &mut Port<N> {
        match path {
            Path::Lan => &mut self.lan,
            Path::Link(link) => &mut self.links[link.place()],
        }
    }

    /// Payload of the longest datagram that every link carries to another node, in bytes: a log may
    /// move from one to the other at any time.
    pub fn max_datagram(&self, peer: PeerIndex) -> usize {
        self.links.iter().map(|port| port.max_datagram(peer)).min().unwrap_or(0)
    }
}

impl<N: Nic> Io<N> {
    /// Gives a frame to the worker that it is for.
    pub fn hand_over(&mut self, worker: u16, path: Path, frame: N::Frame) {
        match self.rings.hand(worker, Handoff::Received(path, frame)) {
            Ok(()) => self.counters.handed_over += 1,
            Err(_) => self.counters.drop_ring_full += 1,
        }
    }

    /// Whether a segment to `port` may concern a shard.
    pub fn may_be_ours(&self, port: u16) -> bool {
        self.node.shard.may_be_ours(port) || self.board.keeps_ports()
    }

    /// Asks where the servers behind relays are, before a connection to one has to wait for that.
    pub fn learn_backends(&mut self, now_us: u64, backends: impl Iterator<Item = Addr>) {
        if self.voice.is_silent() {
            return;
        }
        let Io { ports: Ports { lan, .. }, counters, .. } = self;
        backends.for_each(|backend| lan.warm_up(now_us, backend, counters));
    }

    /// Asks neighbours on the service LAN whether they hear this node, if that is `wanted` and due. A
    /// silent node asks nobody.
    pub fn probe_lan(&mut self, now_us: u64, wanted: bool) {
        let silent = self.voice.is_silent();
        let Some(Neighbourhood { probe, .. }) = &mut self.neighbourhood else { return };
        if !wanted || silent {
            *probe = None;
            return;
        }
        let probe = probe.get_or_insert_default();
        if now_us < probe.next_deadline_us() {
            return;
        }
        let lan = &mut self.ports.lan;
        let directly = probe.ask(now_us, &lan.worth_asking(now_us));
        for neighbour in probe.asked() {
            lan.solicit(*neighbour, directly, &mut self.counters);
        }
    }

    /// A neighbour on the service LAN has answered a question of this node.
    pub fn hear_answer(&mut self, by: Addr) {
        match &mut self.neighbourhood {
            // A full ring means a busy lead; the next answer will find room.
            None => drop(self.rings.hand(LEAD, Handoff::Answered(by))),
            Some(Neighbourhood { probe: Some(probe), .. }) => probe.answered(by),
            Some(_) => {}
        }
    }

    /// Asks in the node's own name who has the service addresses, now and then. Whoever serves answers
    /// other nodes.
    pub fn ask_for_rivals(&mut self, now_us: u64) {
        let Io { neighbourhood, ports: Ports { lan, .. }, voice, counters, node, .. } = self;
        // Where each node serves from its own address the network moves the service, and answers itself.
        let moved = node.vmac == lan.local.mac;
        let Some(Neighbourhood { conflict, .. }) = neighbourhood else { return };
        if now_us < conflict.next_deadline_us(voice.serves()) || moved || voice.is_silent() {
            return;
        }
        conflict.asked(now_us);
        for place in 0..lan.local.vips.len() {
            lan.solicit(lan.local.vips[place], false, counters);
        }
    }

    /// Somebody on the service LAN says that `address`, one of the service's, is at `mac`.
    pub fn hear_claim(&mut self, now_us: u64, address: Addr, mac: Mac) {
        let Some(Neighbourhood { conflict, .. }) = &mut self.neighbourhood else {
            // A full ring means a busy lead; it will be said again.
            return drop(self.rings.hand(LEAD, Handoff::Claimed(address, mac)));
        };
        if mac == self.node.vmac {
            conflict.served_elsewhere_us = Some(now_us);
        } else if conflict.note(now_us, address, mac) {
            self.events.tell(now_us, Event::AddressConflict { address, mac });
        }
    }
}
