//! A simulated register with three voters: both nodes and a witness. The voters have their own network, and disks whose
//! writes can be interrupted by a crash.

use std::collections::BTreeMap;
use std::io;

use contract::Epoch;
use controlplane::{NodeName, QuorumChannels, QuorumRegister, View};
use quorum::{Disk, Voter, Voters};
use random::Random;

pub const WITNESS: usize = 2;
const NAMES: [&str; 3] = ["a", "b", "w"];
const TICK_US: u64 = 10_000;

fn name(index: usize) -> NodeName {
    NodeName::new(NAMES[index]).unwrap()
}

#[derive(Default)]
struct SimDisk {
    data: Option<Vec<u8>>,
    /// If set, the process crashes during the next write. The value determines whether that write is persisted.
    crash: Option<bool>,
}

impl Disk for SimDisk {
    fn save(&mut self, memory: &[u8]) -> io::Result<()> {
        let crash = self.crash.take();
        if crash != Some(false) {
            self.data = Some(memory.to_vec());
        }
        match crash {
            Some(_) => Err(io::Error::other("simulated crash during a write")),
            None => Ok(()),
        }
    }
}

pub struct Trio {
    random: Random,
    pub loss_percent: u64,
    /// Maximum delay of the occasional slow message, including disk latency.
    pub max_delay_us: u64,
    voters: [Option<Voter>; 3],
    disks: [SimDisk; 3],
    channels: [Option<QuorumChannels>; 2],
    /// Whether each path is cut, indexed as `cut[from][to]`.
    pub cut: [[bool; 3]; 3],
    wire: BTreeMap<(u64, u64), (usize, usize, Vec<u8>)>,
    sent: u64,
    next_tick_us: [u64; 3],
    tick_us: [u64; 3],
    paused_until_us: [u64; 3],
    /// Whether each voter has had any input since it was last polled.
    has_work: [bool; 3],
    /// All views decided so far.
    decided: BTreeMap<Epoch, View>,
}

impl Trio {
    pub fn new(seed: u64) -> Trio {
        let mut trio = Trio {
            random: Random(seed ^ 0x7219_f00d),
            loss_percent: 0,
            max_delay_us: 40_000,
            voters: [None, None, None],
            disks: Default::default(),
            channels: [None, None],
            cut: [[false; 3]; 3],
            wire: BTreeMap::new(),
            sent: 0,
            next_tick_us: [0; 3],
            tick_us: [TICK_US; 3],
            paused_until_us: [0; 3],
            has_work: [true; 3],
            decided: BTreeMap::new(),
        };
        trio.start(WITNESS);
        trio
    }

    pub fn start(&mut self, index: usize) {
        let others = (0..3).filter(|other| *other != index).map(name).collect();
        let voters = Voters::new("sim", name(index), others, Some(name(WITNESS)));
        let data = self.disks[index].data.get_or_insert_with(|| voters.legacy_state());
        let voter = Voter::new(voters, Some(data), self.sent).unwrap();
        self.voters[index] = Some(voter);
        self.paused_until_us[index] = 0;
        self.has_work[index] = true;
    }

    /// Sets the drift of the voter's clock, in parts per million.
    pub fn drift(&mut self, index: usize, ppm: i64) {
        self.tick_us[index] = TICK_US.saturating_add_signed(TICK_US as i64 * -ppm / 1_000_000);
    }

    /// Pauses the voter until `until_us`.
    pub fn pause(&mut self, index: usize, until_us: u64) {
        self.paused_until_us[index] = until_us;
    }

    /// Starts a node's voter, and returns the register for its member.
    pub fn start_node(&mut self, index: usize) -> QuorumRegister {
        self.start(index);
        let view = self.voters[index].as_ref().unwrap().view(0).clone();
        let (register, channels) = QuorumRegister::new(view);
        self.channels[index] = Some(channels);
        register
    }

    pub fn crash(&mut self, index: usize) {
        self.voters[index] = None;
        if let Some(channels) = self.channels.get_mut(index) {
            *channels = None;
        }
    }

    pub fn is_running(&self, index: usize) -> bool {
        self.voters[index].is_some()
    }

    pub fn view(&self, epoch: Epoch) -> Option<&View> {
        self.decided.get(&epoch)
    }

    /// Crashes the voter during its next write. If the voter belongs to a node, that node crashes too.
    pub fn tear_next_write(&mut self, index: usize) {
        self.disks[index].crash = Some(self.random.between(0, 1) == 0);
    }

    pub fn isolate(&mut self, index: usize) {
        for other in 0..3 {
            self.cut[index][other] = true;
            self.cut[other][index] = true;
        }
    }

    /// Repairs the network and restarts the witness.
    pub fn recover(&mut self) {
        self.heal();
        if !self.is_running(WITNESS) {
            self.start(WITNESS);
        }
    }

    pub fn heal(&mut self) {
        self.cut = [[false; 3]; 3];
        self.disks.iter_mut().for_each(|disk| disk.crash = None);
    }

    /// Delivers the messages that are due, and polls all voters that are not paused.
    pub fn step(&mut self, now_us: u64) {
        while let Some(first) = self.wire.first_entry() {
            if first.key().0 > now_us {
                break;
            }
            let (from, to, bytes) = first.remove();
            let resume_us = self.paused_until_us[to];
            if resume_us > now_us {
                // The message stays in the socket buffer until the voter resumes.
                self.sent += 1;
                self.wire.insert((resume_us, self.sent), (from, to, bytes));
            } else if let Some(voter) = self.voters[to].as_mut() {
                voter.receive(name(from), &bytes);
                self.has_work[to] = true;
            }
        }
        for index in 0..3 {
            if self.paused_until_us[index] <= now_us {
                self.poll_once(now_us, index);
            }
        }
    }

    fn poll_once(&mut self, now_us: u64, index: usize) {
        let Some(voter) = &mut self.voters[index] else { return };
        if now_us >= self.next_tick_us[index] {
            self.next_tick_us[index] = now_us + self.tick_us[index];
            let channels = self.channels.get(index).and_then(Option::as_ref);
            voter.tick(channels.map(QuorumChannels::usage).as_slice());
            self.has_work[index] = true;
        }
        let channels = self.channels.get_mut(index).and_then(Option::as_mut);
        if let Some(channels) = channels {
            channels.set_health(voter.health());
            while let Ok(change) = channels.changes.try_recv() {
                voter.propose(0, change);
                self.has_work[index] = true;
            }
        }
        if !std::mem::take(&mut self.has_work[index]) {
            return;
        }
        let mut out = Vec::new();
        let mut send = |to: NodeName, bytes: &[u8]| out.push((to, bytes.to_vec()));
        if voter.process_ready(&mut self.disks[index], &mut send).is_err() {
            self.crash(index);
        } else if let Some(Some(channels)) = self.channels.get_mut(index) {
            channels.views.send_if_modified(|view| {
                let is_newer = voter.view(0).epoch > view.epoch;
                if is_newer {
                    view.clone_from(voter.view(0));
                }
                is_newer
            });
        }
        if let Some(voter) = &self.voters[index] {
            let view = voter.view(0);
            let first = self.decided.entry(view.epoch).or_insert_with(|| view.clone());
            assert_eq!(*first, *view, "two views were decided for one epoch");
        }
        for (to, bytes) in out {
            let to = (0..3).find(|other| name(*other) == to).unwrap();
            self.transmit(now_us, index, to, bytes);
        }
    }

    fn transmit(&mut self, now_us: u64, from: usize, to: usize, bytes: Vec<u8>) {
        if self.cut[from][to] || self.random.between(0, 99) < self.loss_percent {
            return;
        }
        let copies = if self.random.between(0, 49) == 0 { 2 } else { 1 };
        for _ in 0..copies {
            let late = self.random.between(0, 49) == 0;
            // The delay includes disk latency.
            let delay_us = if late {
                self.random.between(2_000, self.max_delay_us)
            } else {
                self.random.between(100, 1_500)
            };
            self.sent += 1;
            self.wire.insert((now_us + delay_us, self.sent), (from, to, bytes.clone()));
        }
    }
}
