//! Frames in and out of one worker: its ports, the rings to the other workers, and what the node
//! answers by itself. It belongs to the machine. A group shows it only its [`Ownership`].

pub(crate) mod announce;
pub(crate) mod classify;
pub(crate) mod conflict;
mod discovery;
pub mod frames;
pub(crate) mod lan_probe;
pub(crate) mod limit;
pub(crate) mod neighbors;
mod ownership;
pub(crate) mod port;
pub(crate) mod responses;
pub(crate) mod rings;
mod steer;

use std::sync::Arc;

use arrayvec::ArrayVec;
use engine::addr::Addr;
use engine::wire::ethernet::Mac;
use replication::{MAX_LINKS, Path, PeerIndex};

use crate::config::WorkerConfig;
use crate::counters::Counters;
use crate::events::Events;
use crate::latency::Recorder;
use crate::nic::Nic;

use self::lan_probe::LanProbe;
use self::limit::RateLimit;
pub(crate) use self::ownership::{Claim, Ownership};
use self::port::Port;
use self::rings::{Handoff, Rings};

/// The worker that runs the control plane.
pub(crate) const MAIN_WORKER: u16 = 0;
/// Echo replies of a worker: enough for any monitoring, too few to be of use to a flood.
const ECHO_REPLIES_PER_SECOND: u32 = 50_000;
/// Stateless resets of a worker.
const RESETS_PER_SECOND: u32 = 10_000;
/// ICMP errors for a worker's shards. All connections may meet a smaller MTU at once, but forged errors must not fill
/// the log.
const ICMP_ERRORS_PER_SECOND: u32 = 1_000;

/// What a worker reaches the world through.
pub(crate) struct Io<N: Nic> {
    /// Which worker this is.
    pub index: u16,
    pub node: Arc<WorkerConfig>,
    /// How many the node has.
    pub workers: u16,
    pub ports: Ports<N>,
    pub rings: Rings<N::Frame>,
    /// Other workers have handed over more than this loop took.
    pub handoffs_left: bool,
    /// All groups are silent, so the node sends nothing on the LAN but to its peers.
    pub silent: bool,
    /// At the lead, while the control plane doubts that the LAN port works.
    pub probe: Option<LanProbe>,
    /// The switch sends the frames of all groups here, so this node passes them on, from that MAC address.
    pub dispatches_from: Option<Mac>,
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

/// Rate limits on the work that unknown hosts can cause.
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

impl<N: Nic> Ports<N> {
    /// The port of this path.
    #[inline]
    pub fn at(&mut self, path: Path) -> &mut Port<N> {
        match path {
            Path::Lan => &mut self.lan,
            Path::Link(link) => &mut self.links[link.index()],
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
    pub fn hand_off(&mut self, worker: u16, path: Path, frame: N::Frame) {
        match self.rings.send(worker, Handoff::Received(path, frame)) {
            Ok(()) => self.counters.handed_over += 1,
            Err(_) => self.counters.drop_ring_full += 1,
        }
    }

    /// Asks where the servers behind relays are, before a connection to one has to wait for that.
    pub fn resolve_backends(&mut self, now_us: u64, backends: impl Iterator<Item = Addr>) {
        if self.silent {
            return;
        }
        let Io { ports: Ports { lan, .. }, counters, .. } = self;
        backends.for_each(|backend| lan.warm_up(now_us, backend, counters));
    }

    /// Asks neighbours on the service LAN whether they hear this node, if that is `enabled` and due. A
    /// silent node asks nobody.
    pub fn probe_lan(&mut self, now_us: u64, enabled: bool) {
        if !enabled || self.silent || self.index != MAIN_WORKER {
            self.probe = None;
            return;
        }
        let probe = self.probe.get_or_insert_default();
        if now_us < probe.next_deadline_us() {
            return;
        }
        let lan = &mut self.ports.lan;
        let unicast = probe.start_round(now_us, &lan.probe_targets(now_us));
        for neighbor in probe.targets() {
            lan.solicit(*neighbor, unicast, &mut self.counters);
        }
    }

    /// A neighbour on the service LAN has answered a question of this node.
    pub fn handle_probe_reply(&mut self, from: Addr) {
        if self.index != MAIN_WORKER {
            // A full ring means a busy lead; the next answer will find room.
            let _full = self.rings.send(MAIN_WORKER, Handoff::ProbeReply(from));
        } else if let Some(probe) = &mut self.probe {
            probe.record_reply(from);
        }
    }
}
