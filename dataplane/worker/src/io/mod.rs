//! Frame I/O of one worker: its ports, the rings to the other workers, and the stateless responses of the node. This
//! state is common to all groups, each of which passes in only its [`Ownership`].

pub(crate) mod bundle;
pub(crate) mod classify;
pub(crate) mod conflict;
mod discovery;
pub mod frames;
pub(crate) mod held;
pub(crate) mod lan_probe;
pub(crate) mod limit;
pub(crate) mod loss;
pub(crate) mod neighbors;
mod ownership;
mod pacer;
pub(crate) mod passing;
pub(crate) mod port;
pub(crate) mod responses;
pub(crate) mod rings;
pub(crate) mod steer;
pub(crate) mod syns;
mod unmatched;

use std::sync::Arc;

use arrayvec::ArrayVec;
use contract::{Link, MAX_LINKS, Path, PeerIndex};
use engine::addr::Addr;
use engine::wire::ethernet::Mac;

use crate::config::WorkerConfig;
use crate::counters::Counters;
use crate::events::Events;
use crate::latency::Recorder;
use crate::nic::Nic;
use crate::query::PeerAddresses;

use self::held::HeldSegments;
use self::lan_probe::LanProbe;
use self::limit::RateLimit;
use self::loss::FrameLoss;
pub(crate) use self::ownership::{Claim, Ownership};
use self::pacer::Pacer;
use self::port::Port;
use self::rings::{Handoff, Rings};
use self::syns::SynSample;
use self::unmatched::UnmatchedSenders;

/// The worker that runs the control plane.
pub(crate) const MAIN_WORKER: u16 = 0;
/// Per-worker limit on echo replies. It is enough for any monitoring, but too low to be useful in a flood attack.
const ECHO_REPLIES_PER_SECOND: u32 = 50_000;
/// Per-worker limit on stateless resets.
const RESETS_PER_SECOND: u32 = 10_000;
/// Per-worker limit on ICMP errors delivered to shards. All connections may hit a smaller MTU at the same time, but
/// forged errors must not fill the log.
const ICMP_ERRORS_PER_SECOND: u32 = 1_000;
const LOGGED_REFUSALS_PER_SECOND: u32 = 10_000;

pub(crate) struct Io<N: Nic> {
    pub index: u16,
    pub node: Arc<WorkerConfig>,
    pub workers: u16,
    pub ports: Ports<N>,
    pub rings: Rings<N::Frame>,
    /// The frames for the control plane, which the main worker passes on after each burst.
    pub control_frames: Vec<ControlFrame<N::Frame>>,
    /// Whether handoffs from other workers are still pending after this iteration.
    pub handoffs_left: bool,
    /// The number of rounds of periodic work that are due in this iteration, which is usually 0.
    pub periods: u64,
    /// Whether all groups are silenced, in which case the node sends on the LAN only to its peers.
    pub silent: bool,
    /// The LAN probe, present on the main worker while the control plane suspects that the LAN port has failed.
    pub probe: Option<LanProbe>,
    /// The source MAC address for passing frames on to peers, if the switch delivers all groups' frames here.
    pub dispatches_from: Option<Mac>,
    pub limits: Limits,
    pub held: HeldSegments<N::Frame>,
    pub counters: Counters,
    pub frame_loss: FrameLoss,
    pub syns: SynSample,
    pub recorder: Recorder,
    pub events: Events,
}

pub(crate) struct ControlFrame<F> {
    pub group: usize,
    pub path: Path,
    pub frame: F,
    pub payload: std::ops::Range<usize>,
}

/// A worker's share of each of the node's ports.
pub(crate) struct Ports<N: Nic> {
    pub lan: Port<N>,
    /// The ports of the one or two replication links, indexed by [`Link`].
    pub links: ArrayVec<Port<N>, MAX_LINKS>,
    /// Whether the last poll drained the receive queues of all links.
    pub links_idle: bool,
    /// Whether the last poll drained the receive queue of the LAN.
    pub lan_idle: bool,
}

/// Rate limits on the work that unknown hosts can cause, and on the work that the node originates.
pub(crate) struct Limits {
    pub echo: RateLimit,
    pub resets: RateLimit,
    pub icmp_errors: RateLimit,
    /// The refused SYNs that are passed to the connection log.
    pub refusals: RateLimit,
    pub pacer: Pacer,
    pub unmatched: UnmatchedSenders,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            echo: RateLimit::per_second(ECHO_REPLIES_PER_SECOND),
            resets: RateLimit::per_second(RESETS_PER_SECOND),
            icmp_errors: RateLimit::per_second(ICMP_ERRORS_PER_SECOND),
            refusals: RateLimit::per_second(LOGGED_REFUSALS_PER_SECOND),
            pacer: Pacer::default(),
            unmatched: UnmatchedSenders::default(),
        }
    }
}

impl<N: Nic> Ports<N> {
    #[inline]
    pub fn at(&mut self, path: Path) -> &mut Port<N> {
        match path {
            Path::Lan => &mut self.lan,
            Path::Link(link) => &mut self.links[link.index()],
        }
    }

    /// Returns the largest datagram payload in bytes that every link can carry to `peer`. The minimum applies because a
    /// log may switch links at any time.
    pub fn max_datagram(&self, peer: PeerIndex) -> usize {
        self.links.iter().map(|port| port.max_datagram(peer)).min().unwrap_or(0)
    }

    /// Replaces the peers' addresses. The next datagram to a new address resolves it.
    pub fn set_peers(&mut self, addresses: &PeerAddresses) {
        let links = self.links.iter_mut().zip(&addresses.links);
        for (port, peers) in links.chain([(&mut self.lan, &addresses.lan)]) {
            port.net.peers.clone_from(peers);
            port.local.peers.clone_from(peers);
            port.nic.set_tunnel_peers(&addresses.hosts);
        }
    }

    pub fn sends_bundles(&self, link: Link, peer: PeerIndex) -> bool {
        self.links.get(link.index()).is_some_and(|port| port.sends_bundles(peer))
    }
}

impl<N: Nic> Io<N> {
    pub fn hand_off(&mut self, worker: u16, path: Path, frame: N::Frame) {
        match self.rings.send(worker, Handoff::Received(path, frame)) {
            Ok(()) => self.counters.handed_over += 1,
            Err(_) => self.counters.drop_ring_full += 1,
        }
    }

    /// Resolves the MAC addresses of relay backends in advance, so that connections do not have to wait.
    pub fn resolve_backends(&mut self, now_us: u64, backends: impl Iterator<Item = Addr>) {
        if self.silent {
            return;
        }
        let Io { ports: Ports { lan, .. }, counters, .. } = self;
        backends.for_each(|backend| lan.warm_up(now_us, backend, counters));
    }

    /// Probes neighbors on the service LAN to test connectivity, if probing is `enabled` and a probe is due. A silenced
    /// node does so too, because it must notice when its LAN returns, and the probes use only its own address.
    pub fn probe_lan(&mut self, now_us: u64, enabled: bool) {
        if !enabled || self.index != MAIN_WORKER {
            self.probe = None;
            return;
        }
        let probe = self.probe.get_or_insert_default();
        if now_us < probe.next_deadline_us() {
            return;
        }
        let lan = &mut self.ports.lan;
        let (targets, unicast) = probe.start_round(now_us, &lan.probe_targets(now_us));
        for &neighbor in targets {
            lan.solicit(neighbor, unicast, &mut self.counters);
        }
    }

    pub fn handle_probe_reply(&mut self, from: Addr) {
        if self.index != MAIN_WORKER {
            // If the ring is full, the main worker is busy. Dropping is safe, because more replies will follow.
            let _full = self.rings.send(MAIN_WORKER, Handoff::ProbeReply(from));
            return;
        }

        if let Some(probe) = &mut self.probe {
            probe.record_reply(from);
        }
        let lan = &mut self.ports.lan;
        lan.gateway_probes.record_reply(from);
        if let Some(probes) = &mut lan.network_probes {
            probes.record(lan.net.locate(from), from, true);
        }
    }
}
