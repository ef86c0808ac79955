//! The backup's side of the log: the channels that carry the primary's log, and the tail exchange between backups.
//!
//! The exchange is needed for the majority commit rule (`quorum`), where a backup may be missing input whose output
//! clients have received (`controlplane/src/member/majority.rs`). A *frozen* backup no longer accepts or confirms the
//! primary's log. It sends its recent steps, up to 17 MiB for each of the primary's workers, to the other frozen
//! backups, and applies the steps that it was missing.

use contract::{Epoch, MAX_PEERS, PeerIndex};
use replication::{Rejected, Tail};

use crate::io::Io;
use crate::io::bundle::Position;
use crate::nic::{Frame, Nic};

use super::channel::{Channel, exchange_at};
use super::{PeerLogs, WorkerLog, followed_log, is_same};

/// Maximum size of the tail that a backup retains of each worker's log: the largest session window (see
/// [`tail`](replication::tail)) plus one batch.
const TAIL_BYTES: usize = 17 << 20;
/// Maximum number of iterations that a session window can span, plus a margin.
const TAIL_ITERATIONS: usize = 4096 + 16;

impl<F: Frame> WorkerLog<F> {
    /// Opens the channels that receive the primary's log. The log starts at `position` or, if that is `None`, at the
    /// position that a later watermark announces.
    pub fn follow<N: Nic>(&mut self, logs: PeerLogs, position: Option<u64>, io: &mut Io<N>) {
        self.retire(&mut io.recorder);
        self.logs = logs;
        if let Some((peer, log)) = followed_log(&logs) {
            let workers = io.workers;
            self.channels = self.opener(io, peer, &log).incoming(io.index, workers);
        }
        if !self.watermarks.enabled {
            return;
        }
        for channel in &mut self.channels {
            if channel.tail.is_disabled() {
                channel.tail = Tail::new(TAIL_BYTES, TAIL_ITERATIONS);
            }
            channel.tail.begin(position);
        }
    }

    /// Passes a datagram from a peer, or a segment of a bundle, to its channel. Adds what is rejected to `dropped`.
    pub fn receive(
        &mut self,
        now_us: u64,
        (peer, number): (PeerIndex, u16),
        payload: &mut [u8],
        bundle: Option<Position>,
        dropped: &mut u64,
    ) {
        let mut channels = self.channels.iter_mut();
        let channel = channels.find(|own| own.number == number && own.peer == peer);
        let channel = channel.filter(|channel| !channel.secrecy.is_unavailable());
        let Some(Channel { session, log, reassembly, .. }) = channel else { return *dropped += 1 };
        let datagram = match bundle {
            Some(position) => reassembly.add(position, payload, dropped),
            None => Some(payload),
        };
        if let Some(datagram) = datagram {
            // One node always opens a session before the other, which is not a fault. The session counts it separately.
            let result = session.receive(now_us, datagram, log);
            *dropped += u64::from(!matches!(result, Ok(()) | Err(Rejected::Closed)));
        }
    }

    pub fn awaits_tap(&self) -> bool {
        self.channels.iter().any(|channel| channel.session.tap_deadline_us().is_some())
    }

    /// Returns whether all received records have been applied.
    pub fn is_applied(&self) -> bool {
        self.channels.iter().all(|channel| channel.log.is_empty())
    }

    /// Freezes this backup, and starts exchanging tails with the peers in `tails`.
    pub fn freeze<N: Nic>(&mut self, tails: PeerLogs, io: &Io<N>) {
        // A closed session no longer replies, so nothing more is confirmed to the primary.
        let followed = |channel: &&mut Channel| channel.exchange.is_none();
        for channel in self.channels.iter_mut().filter(followed) {
            if channel.session.is_open() {
                channel.session.close();
            }
        }
        let old = std::mem::replace(&mut self.tails, tails);
        for peer in PeerIndex::all() {
            let (old, new) = (old[peer.as_usize()], tails[peer.as_usize()]);
            if !is_same(old.as_ref(), new.as_ref()) {
                self.end_exchange(peer);
                self.begin_exchange(peer, io);
            }
        }
    }

    fn end_exchange(&mut self, peer: PeerIndex) {
        let is_exchange = |channel: &Channel| channel.peer == peer && channel.exchange.is_some();
        while let Some(index) = self.channels.iter().position(is_exchange) {
            self.channels.swap_remove(index).retire(&mut self.idle);
        }
    }

    fn begin_exchange<N: Nic>(&mut self, peer: PeerIndex, io: &Io<N>) {
        let Some(log) = self.tails[peer.as_usize()] else { return };
        let followed = self.channels.iter().filter(|channel| channel.exchange.is_none());
        let numbers: Vec<u16> = followed.map(|channel| channel.number).collect();
        for number in numbers {
            let channel = self.opener(io, peer, &log).exchange(number);
            self.channels.push(channel);
        }
    }

    /// Sends this node's tails to the other backups. A tail is final once all received records have been applied.
    pub fn send_tails(&mut self) {
        for index in 0..self.channels.len() {
            let Some((channel, followed)) = exchange_at(&mut self.channels, index) else {
                continue;
            };
            let Some(exchange) = &mut channel.exchange else { continue };
            if !followed.log.is_empty() {
                continue;
            }
            let session = &mut channel.session;
            exchange.sending.send(&followed.tail, |shard, kind, parts| {
                session.append(shard, kind, parts).is_ok()
            });
            session.close_batch();
        }
    }

    /// Returns, for each peer, the epoch of the exchange in which its complete tails have been received.
    pub fn exchanged(&self) -> [Option<Epoch>; MAX_PEERS] {
        let mut exchanged = [None; MAX_PEERS];
        for peer in PeerIndex::all() {
            let mut channels = self.channels.iter().filter(|channel| channel.peer == peer);
            let complete = channels.all(|channel| {
                let exchange = channel.exchange.as_ref();
                exchange.is_some_and(|exchange| exchange.receiving.is_complete())
            });
            let log = self.tails[peer.as_usize()].filter(|_| complete);
            exchanged[peer.as_usize()] = log.map(|log| log.epoch);
        }
        exchanged
    }
}
