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
use super::{PeerLogs, WorkerLog, is_same, only};

/// What a backup keeps of each worker's log at most: the longest window of a session, see
/// [`tail`](replication::tail), and a batch.
const TAIL_BYTES: usize = 17 << 20;
/// Loops that a window carries at most, and a few.
const TAIL_LOOPS: usize = 4096 + 16;

impl<P> WorkerLog<P> {
    /// Opens the channels by which the primary's log comes: from its place 0 on, or from one that a
    /// milestone will tell.
    pub fn follow<N: Nic>(&mut self, logs: PeerLogs, place: Option<u64>, io: &mut Io<N>) {
        self.retire(&mut io.recorder);
        self.logs = logs;
        if let Some((peer, log)) = only(&logs) {
            let workers = io.workers;
            self.channels = self.opening(io, peer, &log).incoming(io.index, workers);
        }
        if !self.milestones.on {
            return;
        }
        for channel in &mut self.channels {
            if channel.tail.is_none() {
                channel.tail = Tail::new(TAIL_BYTES, TAIL_LOOPS);
            }
            channel.tail.begin(place);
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
    pub fn seal<N: Nic>(&mut self, tails: PeerLogs, io: &Io<N>) {
        // What is sent on these is answered no more, and so confirmed no more.
        let followed = |channel: &&mut Channel| channel.exchange.is_none();
        for channel in self.channels.iter_mut().filter(followed) {
            if channel.session.is_open() {
                channel.session.close();
            }
        }
        let old = std::mem::replace(&mut self.tails, tails);
        for peer in PeerIndex::all() {
            let (old, new) = (old[peer.place()], tails[peer.place()]);
            if !is_same(old.as_ref(), new.as_ref()) {
                self.end_exchange(peer);
                self.begin_exchange(peer, io);
            }
        }
    }

    fn end_exchange(&mut self, peer: PeerIndex) {
        let over = |channel: &Channel| channel.peer == peer && channel.exchange.is_some();
        while let Some(place) = self.channels.iter().position(over) {
            self.channels.swap_remove(place).retire(&mut self.idle);
        }
    }

    fn begin_exchange<N: Nic>(&mut self, peer: PeerIndex, io: &Io<N>) {
        let Some(log) = self.tails[peer.place()] else { return };
        let followed = self.channels.iter().filter(|channel| channel.exchange.is_none());
        let numbers: Vec<u16> = followed.map(|channel| channel.number).collect();
        for number in numbers {
            let channel = self.opening(io, peer, &log).exchange(number);
            self.channels.push(channel);
        }
    }

    /// Gives the others what this node holds, once all that it received of it is applied: nothing follows any more.
    pub fn give_tails(&mut self) {
        for place in 0..self.channels.len() {
            let Some((channel, followed)) = exchange_at(&mut self.channels, place) else {
                continue;
            };
            let Some(exchange) = &mut channel.exchange else { continue };
            if !followed.log.is_empty() {
                continue;
            }
            let session = &mut channel.session;
            exchange.giving.give(&followed.tail, |shard, kind, parts| {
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
                exchange.is_some_and(|exchange| exchange.gathering.is_complete())
            });
            let log = self.tails[peer.place()].filter(|_| complete);
            exchanged[peer.place()] = log.map(|log| log.epoch);
        }
        exchanged
    }
}
