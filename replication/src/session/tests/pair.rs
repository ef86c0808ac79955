//! A test harness that connects two sessions over a simulated link, in virtual time.

use crate::loans::is_lent;
use crate::record::HEADER_BYTES;
pub use random::Random;
use std::collections::BTreeMap;

use super::*;

pub const A: Incarnation = Incarnation(0xa);
pub const B: Incarnation = Incarnation(0xb);

pub fn config() -> SessionConfig {
    SessionConfig {
        channel: 3,
        max_datagram: 400,
        window_frames: 64,
        max_batch_bytes: 8_000,
        confirm_every_bytes: 4_000,
        confirm_delay_us: 200,
        retransmit_min_us: 1_000,
        retransmit_max_us: 8_000,
        sessions_on_link: 1,
    }
}

pub fn sealed() -> Protection {
    Protection::Sealed(KeyRing::single("lab", b"secret"))
}

/// The probability of each link fault in percent, and the delay jitter, which causes reordering.
#[derive(Clone, Copy, Default)]
pub struct LinkFaults {
    pub lost: usize,
    pub duplicated: usize,
    pub corrupted: usize,
    pub truncated: usize,
    pub replayed: usize,
    pub jitter_us: usize,
    /// The length in bytes above which every datagram is lost.
    pub mtu: Option<usize>,
}

/// The simulated link. Datagrams in flight are ordered by arrival time, then by send order.
#[derive(Default)]
pub struct Wire {
    pub faults: LinkFaults,
    pub in_flight: BTreeMap<(u64, u64), (usize, Vec<u8>)>,
    pub history: Vec<(usize, Vec<u8>)>,
    pub sent: u64,
}

impl Wire {
    fn send(&mut self, random: &mut Random, now_us: u64, to: usize, mut datagram: Vec<u8>) {
        let faults = self.faults;
        if self.history.len() < 200 {
            self.history.push((to, datagram.clone()));
        }
        if random.chance(faults.lost as u64, 100)
            || faults.mtu.is_some_and(|mtu| datagram.len() > mtu)
        {
            return;
        }
        if random.chance(faults.duplicated as u64, 100) {
            self.enqueue(random, now_us, to, datagram.clone());
        }
        if random.chance(faults.replayed as u64, 100) {
            let (to, old) = self.history[random.index(self.history.len())].clone();
            self.enqueue(random, now_us, to, old);
        }
        if random.chance(faults.corrupted as u64, 100) {
            let offset = random.index(datagram.len());
            datagram[offset] ^= 1 << random.index(8);
        }
        if random.chance(faults.truncated as u64, 100) {
            datagram.truncate(random.index(datagram.len()));
        }
        self.enqueue(random, now_us, to, datagram);
    }

    fn enqueue(&mut self, random: &mut Random, now_us: u64, to: usize, datagram: Vec<u8>) {
        let delay_us = 20 + random.index(self.faults.jitter_us + 1) as u64;
        self.sent += 1;
        self.in_flight.insert((now_us + delay_us, self.sent), (to, datagram));
    }
}

/// The batch number, shard and body of each record.
pub type Applied = Vec<(u64, u16, Vec<u8>)>;

pub struct Node {
    pub session: Session,
    pub nonces: Nonces,
    pub loans: Loans<Vec<u8>>,
    pub log: ReceivedLog,
    pub applied: Applied,
}

impl Node {
    /// Opens a session in epoch 1, with the smallest possible log.
    pub fn new(config: SessionConfig, me: Incarnation, peer: Incarnation, by: &Protection) -> Node {
        let mut session = Session::new(config);
        session.open(Epoch(1), me, peer, by);
        let capacity = 2 * (config.max_batch_bytes + 12) + 65_535;
        let log = ReceivedLog::new(capacity, config.max_batch_bytes);
        Node { session, nonces: Nonces::default(), loans: Loans::new(8), log, applied: Vec::new() }
    }

    /// Appends an input record, and leaves its batch open.
    pub fn append(&mut self, body: &[u8]) -> Result<BatchNumber, AppendError> {
        self.session.append(0, RecordKind::Input, &[body])
    }

    /// Appends an input record, and closes its batch.
    pub fn log_input(&mut self, body: &[u8]) {
        self.append(body).expect("the window has space");
        self.session.close_batch();
    }

    pub fn log_kick(&mut self) {
        self.session.append(0, RecordKind::Kick, &[]).expect("the window has space");
        self.session.close_batch();
    }

    pub fn receive(&mut self, now_us: u64, datagram: &[u8]) -> Result<(), Rejected> {
        self.session.receive(now_us, &mut datagram.to_vec(), &mut self.log)
    }

    pub fn transmit(&mut self, now_us: u64, idle: bool) -> Vec<Vec<u8>> {
        self.transmit_at_most(usize::MAX, now_us, idle)
    }

    /// Returns the datagrams that are sent through a NIC that accepts only `limit` of them.
    pub fn transmit_at_most(&mut self, limit: usize, now_us: u64, idle: bool) -> Vec<Vec<u8>> {
        let Node { session, nonces, loans, log, .. } = self;
        let mut sent = Vec::new();
        session.poll_transmit(now_us, idle, log, loans, nonces, &mut |sending| {
            let accepted = sent.len() < limit;
            sent.extend(accepted.then(|| sending.to_vec()));
            accepted
        });
        loans.release(session.oldest_loan());
        sent
    }
}

pub struct Pair {
    pub nodes: [Node; 2],
    pub wire: Wire,
    pub random: Random,
    seed: u64,
    pub now_us: u64,
}

impl Pair {
    pub fn new(config: SessionConfig, faults: LinkFaults, seed: u64) -> Pair {
        let nodes = [Node::new(config, A, B, &sealed()), Node::new(config, B, A, &sealed())];
        let wire = Wire { faults, ..Wire::default() };
        Pair { nodes, wire, random: Random(seed), seed, now_us: 0 }
    }

    /// Advances time by 10 µs and runs one poll loop iteration on both nodes. Node `i` applies up to `pops[i]` records.
    pub fn tick(&mut self, pops: [usize; 2]) {
        self.now_us += 10;
        let mut received = [0; 2];
        while let Some(entry) = self.wire.in_flight.first_entry() {
            if entry.key().0 > self.now_us {
                break;
            }
            let (to, datagram) = entry.remove();
            received[to] += 1;
            // Some tests cause rejections on purpose, and all of them check the outcome at the end.
            let _ = self.nodes[to].receive(self.now_us, &datagram);
        }
        for (i, node) in self.nodes.iter_mut().enumerate() {
            for _ in 0..pops[i] {
                let Some((position, record)) = node.log.pop_record() else { break };
                node.applied.push((position.0, record.shard, record.body.to_vec()));
            }
            for datagram in node.transmit(self.now_us, received[i] == 0) {
                self.wire.send(&mut self.random, self.now_us, 1 - i, datagram);
            }
        }
    }

    /// Appends a random batch at node `from`, as far as the window allows, and adds its records to `all`.
    pub fn append_batch(&mut self, from: usize, all: &mut Applied) {
        let Node { session, loans, .. } = &mut self.nodes[from];
        for _ in 0..1 + self.random.index(6) {
            let size = match self.random.index(10) {
                0 => 0,
                1..=7 => self.random.index(300),
                _ => self.random.index(4_000),
            };
            if session.available_bytes() < HEADER_BYTES + size {
                break;
            }
            let body: Vec<u8> = (0..size).map(|_| self.random.bits() as u8).collect();
            let shard = self.random.index(7) as u16;
            let (first, second) = body.split_at(size / 3);
            let loan = loans.next(2).filter(|_| self.random.chance(70, 100));
            let position = session
                .append_lent(shard, RecordKind::Input, &[first, second], loan)
                .expect("available_bytes() reported enough space");
            for part in [first, second].into_iter().filter(|part| loan.is_some() && is_lent(part)) {
                loans.push(part.to_vec());
            }
            all.push((position.0, shard, body));
        }
        session.close_batch();
    }

    pub fn run(&mut self, ticks: usize, pops: [usize; 2]) {
        (0..ticks).for_each(|_| self.tick(pops));
    }

    /// Sends a random batch from A in each of `ticks` iterations, and returns the records.
    pub fn send_batches(&mut self, ticks: usize, pops: [usize; 2]) -> Applied {
        let mut sent = Vec::new();
        for _ in 0..ticks {
            self.append_batch(0, &mut sent);
            self.tick(pops);
        }
        sent
    }

    /// Runs until all batches are confirmed, and applied by the nodes that apply any.
    #[track_caller]
    pub fn settle(&mut self, pops: [usize; 2]) {
        while !self.settled(pops) {
            self.tick(pops);
            assert!(self.now_us < 60_000_000, "seed {}: the logs did not settle", self.seed);
        }
    }

    fn settled(&self, pops: [usize; 2]) -> bool {
        let confirmed = self.nodes.iter().all(|node| node.session.all_confirmed());
        confirmed && (0..2).all(|i| pops[i] == 0 || self.nodes[i].log.is_empty())
    }
}
