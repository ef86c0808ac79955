//! The log between this worker and the other nodes. A primary writes it (`writer`), and a backup follows it (`reader`).
//! In both roles, session channels carry the log over a replication link.
//!
//! The directive selects the link for each log. When the link changes, the session retransmits all unconfirmed data on
//! the new link. Datagrams are sized to fit every link.

pub(crate) mod channel;
mod keys;
mod reader;
mod throttle;
pub(super) mod transfer;
mod watermarks;
mod writer;

use contract::{Directive, GateMode, KeyRing, LinkSecrets, MAX_PEERS, PeerIndex, PeerLog};
use replication::loans::MAX_LOANS;
use replication::snapshot::SnapshotChunker;
use replication::{Gate, Loans, Lsn, Nonces, Protection, confirmed_by_all};

use crate::Ingress;
use crate::config::GroupConfig;
use crate::counters::Counters;
use crate::io::port::Destination;
use crate::io::{Io, Ports};
use crate::latency::Recorder;
use crate::nic::{Frame, Nic};

use self::channel::{Channel, ChannelOpener};
use self::transfer::StateTransfer;
use self::watermarks::Watermarks;
use super::primary::egress::Held;
use super::shards::Waiting;

/// Transmit queue entries reserved for heartbeats, so that a busy link is not mistaken for a failed one.
const CONTROL_FRAMES: usize = 16;

pub(crate) type PeerLogs = [Option<PeerLog>; MAX_PEERS];

/// The logs that a worker writes or follows, and the frames that are waiting for confirmation.
pub(crate) struct WorkerLog<F> {
    group: u8,
    pub channels: Vec<Channel>,
    /// Channels of logs that have ended, kept so that their memory can be reused.
    idle: Vec<Channel>,
    protection: Protection,
    pub secrets: LinkSecrets,
    /// In flood mode, the secret for the tags of references.
    tap_secret: Option<[u8; 16]>,
    /// Nonce source for all datagrams that this incarnation sends on session channels.
    nonces: Nonces,
    pub gate: Gate<Held<F>>,
    /// The received frames that unconfirmed records refer to.
    pub loans: Loans<Waiting<F>>,
    /// The logs for which channels are open.
    logs: PeerLogs,
    /// On a frozen backup, the tail exchanges for which channels are open.
    tails: PeerLogs,
    /// The LSN of the current iteration, if it logs anything.
    pub lsn: Lsn,
    pub watermarks: Watermarks,
    pub transfer: Option<StateTransfer>,
    /// The longest time for which a shard was paused for its snapshot.
    pub transfer_pause_ns: u64,
    /// The rest of an aborted snapshot, which is freed over many iterations.
    pub unsent: SnapshotChunker,
    /// In routed mode, a confirmation also proves that the kernel no longer forwards the connections that have ended.
    confirms_after_applying: bool,
    /// All packets must pass through the gate, even if it is open, because SYNs are being held.
    pub holds_syns: bool,
}

/// Returns whether `left` and `right` identify the same logs, regardless of how the logs are used.
fn are_same(left: &PeerLogs, right: &PeerLogs) -> bool {
    left.iter().zip(right).all(|(one, other)| is_same(one.as_ref(), other.as_ref()))
}

fn is_same(one: Option<&PeerLog>, other: Option<&PeerLog>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one.is_same(other),
        (one, other) => one.is_none() && other.is_none(),
    }
}

/// Returns the single log that a backup or joining node follows, with its peer.
pub(crate) fn followed_log(logs: &PeerLogs) -> Option<(PeerIndex, PeerLog)> {
    PeerIndex::all().find_map(|peer| Some((peer, logs[peer.as_usize()]?)))
}

impl<F: Frame> WorkerLog<F> {
    pub fn new<N: Nic>(io: &Io<N>, group: u8, config: &GroupConfig) -> WorkerLog<F> {
        let (node, groups) = (&io.node, io.ports.lan.local.layout.groups);
        WorkerLog {
            group,
            channels: Vec::new(),
            idle: Vec::new(),
            protection: match node.protection.clone() {
                Protection::Sealed(keys) => Protection::Sealed(keys.for_group(group)),
                unencrypted => unencrypted,
            },
            secrets: LinkSecrets::default(),
            tap_secret: node.ingress.flood_limits().map(|_| config.shard.isn_key),
            nonces: Nonces::default(),
            gate: Gate::new(config.gate_packets(node), node.commit.waits),
            loans: Loans::new(MAX_LOANS / usize::from(groups)),
            logs: PeerLogs::default(),
            tails: PeerLogs::default(),
            lsn: Lsn::START.next(),
            watermarks: Watermarks::new(config.waits_for_majority()),
            transfer: None,
            transfer_pause_ns: 0,
            unsent: SnapshotChunker::default(),
            confirms_after_applying: node.ingress == Ingress::Routed,
            holds_syns: false,
        }
    }

    pub fn has_logs(&self, logs: &PeerLogs) -> bool {
        are_same(&self.logs, logs)
    }

    /// Queues batches, retransmissions and confirmations on their links, and flushes the links' ports.
    pub fn send<N: Nic>(&mut self, now_us: u64, io: &mut Io<N>) {
        let Io { ports: Ports { links, links_idle, .. }, counters, node, rings, .. } = io;
        for Channel { peer, number, link, session, log, secrecy, .. } in &mut self.channels {
            if self.confirms_after_applying && !log.is_empty() {
                continue;
            }
            let link = &mut links[link.index()];
            let port = node.control_port_of(self.group).wrapping_add(1).wrapping_add(*number);
            let to = Destination { peer: *peer, port, channel: *number };
            session.poll_transmit(
                now_us,
                *links_idle,
                log,
                &self.loans,
                &mut self.nonces,
                &mut |sending| {
                    secrecy.is_unavailable()
                        || link.free_space() > CONTROL_FRAMES
                            && link.send_sealed(now_us, to, sending, counters)
                },
            );
        }
        if !self.loans.is_empty() {
            let needed = self.channels.iter().filter_map(|channel| channel.session.oldest_loan());
            self.loans.release(needed.min());
        }
        for port in links {
            port.poll_neighbors(now_us, false, counters);
            port.flush(rings);
        }
    }

    /// Updates each log's confirmed position, and reports the progress of logs and shards to the latency recorder.
    pub fn record_progress(&mut self, now_ns: u64, counters: &Counters, recorder: &mut Recorder) {
        for Channel { session, progress, .. } in &mut self.channels {
            progress.confirm(session.confirmed());
        }
        // While the gate is open, no log is required, so measure the log of the state transfer.
        let open = self.gate.mode() == GateMode::Open;
        let timed = || self.channels.iter().filter(|channel| channel.required || open);
        let logged = timed().map(|channel| channel.progress.last_closed()).min();
        let confirmed = confirmed_by_all(timed().map(|channel| &channel.progress));
        let segments = counters.segments + counters.segments_applied;
        recorder.ready(self.group, now_ns, segments, logged.unwrap_or(Lsn::START));
        recorder.confirmed(self.group, confirmed);
    }

    /// Updates the longest transfer pause if the iteration that ended at `ended_ns` completed a snapshot.
    pub fn record_transfer_pause(&mut self, ended_ns: u64) {
        if let Some(transfer) = &mut self.transfer
            && let Some(start_us) = transfer.take_pause_start_us()
        {
            let pause_ns = ended_ns.saturating_sub(start_us * 1000);
            self.transfer_pause_ns = self.transfer_pause_ns.max(pause_ns);
        }
    }

    /// Moves each log to the link that the directive selects, and retransmits data that the old link may have lost.
    pub fn change_links<N: Nic>(&mut self, directive: &Directive, io: &mut Io<N>) {
        for channel in &mut self.channels {
            let logs = match channel.exchange {
                None => &directive.logs,
                Some(_) => &directive.majority.tails,
            };
            let Some(log) = logs[channel.peer.as_usize()] else { continue };
            if log.link != channel.link {
                channel.link = log.link;
                channel.session.retransmit_all();
                channel.session.allow_bundles(io.ports.sends_bundles(log.link, channel.peer));
                io.counters.logs_moved += 1;
            }
        }
    }

    /// Resolves the peers' MAC addresses on all links before a log moves. Heartbeats do so only for the main worker.
    pub fn resolve_peers<N: Nic>(&self, now_us: u64, io: &mut Io<N>) {
        let Io { ports: Ports { links, .. }, counters, .. } = io;
        for channel in &self.channels {
            let Some(port) = links.get_mut(channel.link.other().index()) else { return };
            if let Some(&peer) = port.net.peers.get(channel.peer.as_usize()) {
                port.warm_up(now_us, peer, counters);
            }
        }
    }

    /// Replaces the keys that encrypt subsequent datagrams.
    pub fn change_keys(&mut self, keys: KeyRing) {
        if let Protection::Sealed(ring) = &mut self.protection {
            *ring = keys.for_group(self.group);
        }
        for channel in &mut self.channels {
            channel.session.set_protection(&channel.secrecy.protection(&self.protection));
        }
    }

    /// Stops writing and following all logs.
    pub fn retire(&mut self, recorder: &mut Recorder) {
        self.logs = PeerLogs::default();
        self.tails = PeerLogs::default();
        self.unsent = SnapshotChunker::default();
        recorder.log_ended(self.group);
        for channel in self.channels.drain(..) {
            channel.retire(&mut self.idle);
        }
    }

    /// Closes all sessions, so that no further records are accepted.
    pub fn close(&mut self) {
        self.channels.iter_mut().for_each(|channel| channel.session.close());
    }

    /// Returns whether the whole log is confirmed and the gate is empty.
    pub fn is_settled(&self) -> bool {
        let confirmed = |channel: &Channel| channel.session.all_confirmed();
        self.gate.is_empty() && self.channels.iter().all(confirmed)
    }

    /// Drops all packets in the gate, and returns how many were dropped.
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
        let WorkerLog { protection, secrets, idle, group, tap_secret, .. } = self;
        let max_datagram = io.ports.max_datagram(peer);
        let bundles = io.ports.sends_bundles(log.link, peer);
        ChannelOpener {
            node: &io.node,
            protection,
            secrets,
            idle,
            peer,
            log,
            max_datagram,
            sessions_on_link: u32::from(io.workers) * u32::from(io.ports.lan.local.layout.groups),
            bundles,
            group: *group,
            tap_secret: tap_secret.as_ref(),
        }
    }
}
