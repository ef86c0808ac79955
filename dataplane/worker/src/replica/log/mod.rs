//! The log between this worker and the other nodes: written by a primary (`writer`), followed by a
//! backup (`reader`). Either way it crosses a link in session channels.
//!
//! The directive names the link of each log. When that changes, the session sends everything
//! unconfirmed again on the other link. Datagrams are cut so that every link can carry them.

pub(crate) mod channel;
mod reader;
pub(super) mod transfer;
mod watermarks;
mod writer;

use replication::{
    Directive, Gate, GateMode, KeyRing, Lsn, MAX_PEERS, Nonces, PeerIndex, PeerLog, Protection,
    confirmed_by_all,
};

use crate::config::{GroupConfig, WorkerConfig};
use crate::counters::Counters;
use crate::io::port::Destination;
use crate::io::{Io, Ports};
use crate::latency::Recorder;
use crate::nic::Nic;

use self::channel::{Channel, ChannelOpener};
use self::transfer::StateTransfer;
use self::watermarks::Watermarks;

/// Frames of a link's queue that the log leaves to heartbeats: they tell that the link lives.
const CONTROL_FRAMES: usize = 16;

/// The log with each of the other nodes.
pub(crate) type PeerLogs = [Option<PeerLog>; MAX_PEERS];

/// What a worker logs, or follows, and the packets `P` that wait for its confirmation.
pub(crate) struct WorkerLog<P> {
    group: u8,
    pub channels: Vec<Channel>,
    /// Those of logs that are over: their memory serves for the next.
    idle: Vec<Channel>,
    protection: Protection,
    /// Of every datagram that leaves on a session channel in this run.
    nonces: Nonces,
    pub gate: Gate<P>,
    /// The logs that the channels were opened for.
    logs: PeerLogs,
    /// As a sealed backup: the exchanges that channels were opened for.
    tails: PeerLogs,
    /// Of this loop, if it logs anything.
    pub lsn: Lsn,
    pub watermarks: Watermarks,
    /// Shards on their way to a node that joins.
    pub transfer: Option<StateTransfer>,
}

/// Whether these are the same logs, whatever they are used for.
fn are_same(left: &PeerLogs, right: &PeerLogs) -> bool {
    left.iter().zip(right).all(|(one, other)| is_same(one.as_ref(), other.as_ref()))
}

fn is_same(one: Option<&PeerLog>, other: Option<&PeerLog>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one.is_same(other),
        (one, other) => one.is_none() && other.is_none(),
    }
}

/// The log of a node that follows one: there is no more than one.
pub(crate) fn followed_log(logs: &PeerLogs) -> Option<(PeerIndex, PeerLog)> {
    PeerIndex::all().find_map(|peer| Some((peer, logs[peer.as_usize()]?)))
}

impl<P> WorkerLog<P> {
    pub fn new(node: &WorkerConfig, group: u8, config: &GroupConfig) -> WorkerLog<P> {
        WorkerLog {
            group,
            channels: Vec::new(),
            idle: Vec::new(),
            protection: match node.protection.clone() {
                Protection::Sealed(keys) => Protection::Sealed(keys.for_group(group)),
                unencrypted => unencrypted,
            },
            nonces: Nonces::default(),
            gate: Gate::new(config.gate_packets(node), node.commit.waits),
            logs: PeerLogs::default(),
            tails: PeerLogs::default(),
            lsn: Lsn::START.next(),
            watermarks: Watermarks::new(config.waits_for_majority()),
            transfer: None,
        }
    }

    /// Whether the channels are those of `logs`.
    pub fn has_logs(&self, logs: &PeerLogs) -> bool {
        are_same(&self.logs, logs)
    }

    /// Hands batches, retransmissions and confirmations to their links' ports, and lets them go.
    pub fn send<N: Nic>(&mut self, now_us: u64, io: &mut Io<N>) {
        let Io { ports: Ports { links, links_idle, .. }, counters, node, rings, .. } = io;
        for Channel { peer, number, link, session, log, .. } in &mut self.channels {
            let link = &mut links[link.index()];
            let port = node.control_port_of(self.group).wrapping_add(1).wrapping_add(*number);
            let to = Destination { peer: *peer, port };
            session.poll_transmit(now_us, *links_idle, log, &mut self.nonces, &mut |sending| {
                link.free_space() > CONTROL_FRAMES
                    && link.send_sealed(now_us, to, sending, counters)
            });
        }
        for port in links {
            port.poll_neighbors(now_us, false, counters);
            port.flush(rings);
        }
    }

    /// Takes down what is confirmed, and tells the recorder what the logs and the shards got, at `now_ns`.
    pub fn record_progress(&mut self, now_ns: u64, counters: &Counters, recorder: &mut Recorder) {
        for Channel { session, progress, .. } in &mut self.channels {
            progress.confirm(session.confirmed());
        }
        // While none counts, the one by which the state is handed over.
        let open = self.gate.mode() == GateMode::Open;
        let timed = || self.channels.iter().filter(|channel| channel.required || open);
        let logged = timed().map(|channel| channel.progress.last_closed()).min();
        let confirmed = confirmed_by_all(timed().map(|channel| &channel.progress));
        let segments = counters.segments + counters.segments_applied;
        recorder.ready(self.group, now_ns, segments, logged.unwrap_or(Lsn::START));
        recorder.confirmed(self.group, confirmed);
    }

    /// Moves each log to the link that the directive names. What was sent on the other one may be lost.
    pub fn change_links(&mut self, directive: &Directive, counters: &mut Counters) {
        for channel in &mut self.channels {
            let logs = match channel.exchange {
                None => &directive.logs,
                Some(_) => &directive.majority.tails,
            };
            let Some(log) = logs[channel.peer.as_usize()] else { continue };
            if log.link != channel.link {
                channel.link = log.link;
                channel.session.retransmit_all();
                counters.logs_moved += 1;
            }
        }
    }

    /// Resolves the peers on all links before a log moves. Heartbeats do that only for the lead.
    pub fn resolve_peers<N: Nic>(&self, now_us: u64, io: &mut Io<N>) {
        let Io { ports: Ports { links, .. }, counters, .. } = io;
        for channel in &self.channels {
            let Some(port) = links.get_mut(channel.link.other().index()) else { return };
            if let Some(&peer) = port.net.peers.get(channel.peer.as_usize()) {
                port.warm_up(now_us, peer, counters);
            }
        }
    }

    /// Seals what is sent from now on with other keys.
    pub fn change_keys(&mut self, keys: KeyRing) {
        if let Protection::Sealed(ring) = &mut self.protection {
            *ring = keys.for_group(self.group);
        }
        for channel in &mut self.channels {
            channel.session.set_protection(&self.protection);
        }
    }

    /// No log is written or followed any more.
    pub fn retire(&mut self, recorder: &mut Recorder) {
        self.logs = PeerLogs::default();
        self.tails = PeerLogs::default();
        recorder.log_ended(self.group);
        for channel in self.channels.drain(..) {
            channel.retire(&mut self.idle);
        }
    }

    /// Nothing more of these logs is taken.
    pub fn close(&mut self) {
        self.channels.iter_mut().for_each(|channel| channel.session.close());
    }

    /// What was logged is confirmed, and no packet waits for that.
    pub fn is_settled(&self) -> bool {
        let confirmed = |channel: &Channel| channel.session.all_confirmed();
        self.gate.is_empty() && self.channels.iter().all(confirmed)
    }

    /// Drops the packets that wait; returns how many those were.
    pub fn discard(&mut self, counters: &mut Counters, recorder: &mut Recorder) -> usize {
        let packets = self.gate.discard();
        recorder.gate_discarded(self.group);
        counters.drop_gate_discarded += packets as u64;
        packets
    }

    fn opener<'a, N: Nic>(
        &'a mut self,
        io: &'a Io<N>,
        peer: PeerIndex,
        log: &'a PeerLog,
    ) -> ChannelOpener<'a> {
        let WorkerLog { protection, idle, .. } = self;
        let max_datagram = io.ports.max_datagram(peer);
        ChannelOpener { node: &io.node, protection, idle, peer, log, max_datagram }
    }
}
