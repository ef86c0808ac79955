//! The backup's side: the channels that carry the primary's log, and the exchange between backups.
//!
//! The exchange is for commit rule `quorum`, where a backup may lack a part of what clients were
//! told (`controlplane/src/member/majority.rs`). A *sealed* backup accepts nothing more of the
//! primary's log and confirms nothing more. It sends the other sealed backups the recent steps that
//! it keeps, up to 17 MiB for each of the primary's workers, and applies what it lacks.

use replication::{Epoch, MAX_PEERS, PeerIndex, Tail};

use crate::io::Io;
use crate::nic::Nic;

use super::channel::{Channel, exchange_at};
use super::{PeerLogs, WorkerLog, followed_log, is_same};

/// What a backup keeps of each worker's log at most: the longest window of a session, see
/// [`tail`](replication::tail), and a batch.
const TAIL_BYTES: usize = 17 << 20;
/// Loops that a window carries at most, and a few.
const TAIL_ITERATIONS: usize = 4096 + 16;

impl<P> WorkerLog<P> {
    /// Opens the channels by which the primary's log comes: from its place 0 on, or from one that a
    /// milestone will tell.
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

    /// Takes a datagram of another node for its channel; says whether it was one.
    pub fn receive(
        &mut self,
        now_us: u64,
        peer: PeerIndex,
        number: u16,
        datagram: &mut [u8],
    ) -> bool {
        let mut channels = self.channels.iter_mut();
        let channel = channels.find(|own| own.number == number && own.peer == peer);
        channel.is_some_and(|channel| {
            channel.session.receive(now_us, datagram, &mut channel.log).is_ok()
        })
    }

    /// Nothing that was received is left to apply.
    pub fn is_applied(&self) -> bool {
        self.channels.iter().all(|channel| channel.log.is_empty())
    }

    /// This backup is sealed, and exchanges what it holds with the nodes of `tails`.
    pub fn freeze<N: Nic>(&mut self, tails: PeerLogs, io: &Io<N>) {
        // What is sent on these is answered no more, and so confirmed no more.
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

    /// Gives the others what this node holds, once all that it received of it is applied: nothing follows any more.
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

    /// For each of the other nodes the exchange by which it has given all that it holds.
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
