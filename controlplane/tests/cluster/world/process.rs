//! The random timing of a seeded world: the poll loops and clocks of its nodes, and the delays between them.

use std::collections::BTreeMap;

use contract::{Epoch, Incarnation, Link, Path, Role};

use super::clock::Clock;
use super::workers::{Replication, Workers};
use super::{A, B, World, peer_of};

const LINK: Path = Path::Link(Link::First);
const RING_CAPACITY: usize = 64;

#[derive(Debug, Clone)]
enum Payload {
    Control(Vec<u8>),
    Replication(Replication),
}

/// The poll loop that drives a member.
pub struct Process {
    pub workers: Workers,
    pub clock: Clock,
    pub paused_until_us: u64,
    /// The time of the last poll, on the node's own clock.
    last_poll_us: u64,
    next_poll_us: u64,
    inbox: Vec<(Path, Payload)>,
}

impl Process {
    pub fn is_paused(&self, now_us: u64) -> bool {
        now_us < self.paused_until_us
    }
}

/// Loses, duplicates and delays datagrams.
#[derive(Default)]
pub struct Network {
    pub loss_percent: u64,
    /// Maximum delay of the occasional slow datagram, or 0 for the short default.
    pub max_delay_us: u64,
    /// Overrides the capacity of a paused node's receive ring on each path. Further datagrams are dropped.
    pub ring_capacity: Option<usize>,
    /// The datagrams in flight and their receivers, ordered by arrival time.
    in_flight: BTreeMap<(u64, u64), (usize, Path, Payload)>,
    sent: u64,
}

impl World {
    /// Starts the next incarnation of a node, with a poll loop and a model of its workers.
    pub fn boot(&mut self, side: usize) {
        self.boots += 1;
        self.start(side, self.boots);
        self.note(format!("start node {side}"));

        let drift_ppm = self.random.between(0, 2 * self.drift_ppm) as i64 - self.drift_ppm as i64;
        if let Some(store) = &mut self.store {
            store.drift(side, drift_ppm);
        }

        let state = self.checker.history.begin(Epoch::default());
        self.checker.started(side);
        self.processes[side] = Some(Process {
            workers: Workers::new(Incarnation(self.boots), self.directive(side), state),
            clock: Clock::new(self.now_us, drift_ppm),
            paused_until_us: 0,
            last_poll_us: self.now_us,
            next_poll_us: self.now_us,
            inbox: Vec::new(),
        });
    }

    /// Returns whether the node is joining and has restored the snapshots.
    pub fn has_restored(&self, side: usize) -> bool {
        self.role(side) == Role::Joining && self.workers_of(side).restored
    }

    /// Moves the datagrams that have arrived into the receive rings.
    pub(super) fn fill_inboxes(&mut self) {
        let capacity = self.network.ring_capacity.unwrap_or(RING_CAPACITY);
        while let Some(first) = self.network.in_flight.first_entry() {
            if first.key().0 > self.now_us {
                break;
            }
            let (to, path, payload) = first.remove();
            if let Some(process) = &mut self.processes[to] {
                let waiting = process.inbox.iter().filter(|(other, _)| *other == path).count();
                if waiting < capacity {
                    process.inbox.push((path, payload));
                }
            }
        }
    }

    /// Runs one iteration of a node's poll loop, if it is due.
    pub(super) fn run_process(&mut self, side: usize) {
        let period_us = self.random.between(50, 4 * self.step_us - 100);
        let (Some(process), Some(member)) = (&mut self.processes[side], &mut self.members[side])
        else {
            return;
        };
        if process.is_paused(self.now_us) || self.now_us < process.next_poll_us {
            return;
        }
        process.next_poll_us = self.now_us + period_us;
        let local_us = process.clock.read(self.now_us);

        let mut confirmations = Vec::new();
        for (path, payload) in process.inbox.drain(..) {
            match payload {
                // A member rejects duplicates, and the datagrams of earlier incarnations.
                Payload::Control(bytes) => drop(member.receive(local_us, 0, path, &bytes)),
                Payload::Replication(message) => {
                    confirmations.extend(process.workers.receive(local_us, message));
                }
            }
        }

        self.reports[side] = process.workers.report(local_us, local_us - process.last_poll_us);
        process.last_poll_us = local_us;
        let before = process.workers.directive;
        self.poll_member(side);
        self.process_mut(side).workers.directive = self.directive(side);
        self.check_role(side, before.role);

        let mut log = Vec::new();
        let workers = &mut self.process_mut(side).workers;
        let released = workers.released;
        workers.work(local_us, before, &mut log);
        if workers.released > released {
            self.check_release(side);
        }

        for message in confirmations {
            self.transmit(side, LINK, Payload::Replication(message));
        }
        for (.., path, bytes) in std::mem::take(&mut self.sent) {
            self.transmit(side, path, Payload::Control(bytes));
        }
        for message in log {
            self.transmit(side, LINK, Payload::Replication(message));
        }
    }

    fn transmit(&mut self, from: usize, path: Path, payload: Payload) {
        let is_lost = self.random.between(0, 99) < self.network.loss_percent;
        if is_lost || self.is_cut(from, peer_of(from), path) {
            return;
        }

        let network = &mut self.network;
        let copies = if self.random.between(0, 99) == 0 { 2 } else { 1 };
        for _ in 0..copies {
            let is_late = self.random.between(0, 49) == 0;
            let delay_us = match is_late {
                true if network.max_delay_us > 0 => self.random.between(500, network.max_delay_us),
                true => self.random.between(500, 4_000),
                false => self.random.between(30, 400),
            };
            network.sent += 1;
            let arrival = (self.now_us + delay_us, network.sent);
            network.in_flight.insert(arrival, (peer_of(from), path, payload.clone()));
        }
    }

    /// Returns whether the link or the LAN works in both directions.
    pub(super) fn has_working_path(&self) -> bool {
        [LINK, Path::Lan]
            .into_iter()
            .any(|path| !self.is_cut(A, B, path) && !self.is_cut(B, A, path))
    }

    pub(super) fn all_workers(&self) -> [Option<&Workers>; 2] {
        self.processes.each_ref().map(|process| process.as_ref().map(|process| &process.workers))
    }

    #[track_caller]
    pub(super) fn workers_of(&self, side: usize) -> &Workers {
        self.all_workers()[side].expect("node should be running")
    }

    #[track_caller]
    pub(super) fn process_mut(&mut self, side: usize) -> &mut Process {
        self.processes[side].as_mut().expect("node should be running")
    }
}
