//! Runs the production Raft voters on a separate management network.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::rc::Rc;

use controlplane::register::QuorumChannels;
use controlplane::{AnyRegister, NodeName, View};
use quorum::{Disk, Voter, Voters, is_announcement};

use crate::node::NAMES;
use crate::time::MS;
use random::Random;

const TICK_NS: u64 = 10 * MS;
/// Tick interval in an idle world. Raft measures all time in ticks, so a longer interval only saves CPU time.
const IDLE_TICK_NS: u64 = 160 * MS;

/// An in-memory disk whose writes complete instantly.
#[derive(Debug, Default)]
struct MemoryDisk {
    saved: Option<Vec<u8>>,
    fails: bool,
    /// Whether a write has been started. If the disk hangs, nothing that the voter does afterward takes effect.
    is_writing: Rc<Cell<bool>>,
}

impl Disk for MemoryDisk {
    fn save(&mut self, memory: &[u8]) -> io::Result<()> {
        if self.fails {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }
        self.is_writing.set(true);
        self.saved = Some(memory.to_vec());
        Ok(())
    }
}

/// The share of a voter's messages that are lost, in permille.
#[derive(Clone, Copy, Debug, Default)]
pub struct Loss {
    pub received: u32,
    pub sent: u32,
}

/// A node or the witness.
#[derive(Debug)]
struct Machine {
    name: NodeName,
    disk: MemoryDisk,
    /// The disk as it was when the voter first knew a view.
    backup: Option<Vec<u8>>,
    /// Whether the disk starts with version 1 or 2 of `register.state`.
    is_legacy: bool,
    /// Whether the register counted the voter's votes when it last ran.
    is_member: bool,
    voter: Option<Voter>,
    /// The channels to the node's members. Empty for a witness.
    channels: Vec<QuorumChannels>,
    frozen_until_ns: u64,
    cut_until_ns: u64,
    disk_fails_until_ns: u64,
    disk_hangs_until_ns: u64,
    loss: Loss,
}

/// All voters, and the messages between them.
#[derive(Debug)]
pub struct Raft {
    /// The nodes, followed by the witness.
    machines: Vec<Machine>,
    nodes: usize,
    /// The nodes after the voting ones.
    learners: Range<usize>,
    /// The time at which the witness restarts, if it is down.
    witness_ns: u64,
    /// For each group, the newest view that any voter knows to be decided.
    decided: Vec<View>,
    /// Sender, receiver and message, keyed by arrival time and a counter.
    in_flight: BTreeMap<(u64, u64), (usize, usize, Vec<u8>)>,
    sent: u64,
    starts: u64,
    tick_ns: u64,
    delay_ns: u64,
    random: Random,
}

impl Raft {
    pub fn new(
        delay_ns: u64,
        learners: Range<usize>,
        groups: usize,
        is_legacy: bool,
        random: Random,
    ) -> Raft {
        let nodes = learners.start;
        let names =
            NAMES.into_iter().take(nodes).chain(nodes.is_multiple_of(2).then_some("witness"));
        let machine = |name| Machine {
            name: NodeName::new(name).expect("the voter names should be valid"),
            disk: MemoryDisk::default(),
            backup: None,
            is_legacy,
            is_member: false,
            voter: None,
            channels: Vec::new(),
            frozen_until_ns: 0,
            cut_until_ns: 0,
            disk_fails_until_ns: 0,
            disk_hangs_until_ns: 0,
            loss: Loss::default(),
        };
        Raft {
            machines: names.map(machine).collect(),
            nodes,
            learners,
            witness_ns: 0,
            decided: vec![View::default(); groups],
            in_flight: BTreeMap::new(),
            sent: 0,
            starts: 0,
            tick_ns: 0,
            delay_ns,
            random,
        }
    }

    /// Starts a machine's voter from its disk, and returns the register of each group.
    pub fn start(&mut self, index: usize) -> Vec<AnyRegister> {
        let me = self.machines[index].name;
        let others = self.machines.iter().map(|it| it.name).filter(|name| *name != me).collect();
        let witness = self.machines.get(self.nodes).map(|witness| witness.name);
        let machine = &mut self.machines[index];
        let voters = Voters::new("sim", me, others, witness);
        if std::mem::take(&mut machine.is_legacy) {
            machine.disk.saved = Some(voters.legacy_state());
        }
        if machine.disk.saved.is_none() {
            // The real channels reject datagrams for an earlier incarnation, on which a blank voter relies.
            self.in_flight.retain(|_, (_, to, _)| *to != index);
        }
        self.starts += 1;
        let voter = Voter::new(voters, machine.disk.saved.as_deref(), self.starts);
        let voter = voter.expect("a voter should be able to read its saved state");
        machine.disk.saved.get_or_insert_with(|| voter.encode_state());
        let groups = 0..if index < self.nodes { self.decided.len() as u8 } else { 0 };
        let (registers, channels): (Vec<_>, _) = groups.map(|group| voter.register(group)).unzip();
        (machine.voter, machine.channels, machine.frozen_until_ns) = (Some(voter), channels, 0);
        registers.into_iter().map(AnyRegister::Quorum).collect()
    }

    pub fn is_learner(&self, node: usize) -> bool {
        self.learners.contains(&node)
    }

    pub fn stop(&mut self, index: usize) {
        self.machines[index].voter = None;
    }

    /// Erases a voter's disk and returns true, unless the other members are not a majority. The caller stops the voter.
    pub fn erase_disk(&mut self, index: usize) -> bool {
        let members = self.machines.iter().filter(|it| it.is_member).count();
        let remaining = members - usize::from(self.machines[index].is_member);
        let can_erase = remaining > self.machines.len() / 2;
        if can_erase {
            self.replace_disk(index, false);
        }
        can_erase
    }

    /// Gives a voter an empty disk, or its backup. The caller stops the voter.
    pub fn replace_disk(&mut self, index: usize, has_backup: bool) {
        let machine = &mut self.machines[index];
        machine.disk.saved = machine.backup.clone().filter(|_| has_backup);
        machine.is_member = false;
    }

    pub fn is_complete(&self) -> bool {
        self.machines.iter().all(|machine| machine.is_member)
    }

    /// Kills the witness, which restarts at `until_ns`.
    pub fn stop_witness(&mut self, until_ns: u64) {
        self.stop(self.nodes);
        self.witness_ns = until_ns;
    }

    pub fn freeze(&mut self, node: usize, until_ns: u64) {
        let machine = &mut self.machines[node];
        machine.frozen_until_ns = machine.frozen_until_ns.max(until_ns);
    }

    pub fn cut_off(&mut self, node: usize, until_ns: u64) {
        let machine = &mut self.machines[node];
        machine.cut_until_ns = machine.cut_until_ns.max(until_ns);
    }

    pub fn fail_disk(&mut self, voter: usize, until_ns: u64) {
        self.machines[voter].disk_fails_until_ns = until_ns;
    }

    /// Blocks a voter in its next write until `until_ns`.
    pub fn hang_disk(&mut self, voter: usize, until_ns: u64) {
        self.machines[voter].disk_hangs_until_ns = until_ns;
    }

    pub fn set_loss(&mut self, voter: usize, loss: Loss) {
        self.machines[voter].loss = loss;
    }

    pub fn recover(&mut self) {
        self.witness_ns = 0;
        for machine in &mut self.machines {
            machine.cut_until_ns = 0;
            machine.disk_fails_until_ns = 0;
            machine.loss = Loss::default();
        }
    }

    /// Returns whether a majority of voters would remain after one more node crash. The witness always restarts.
    pub fn can_lose_a_node(&self) -> bool {
        let dead = self.machines[..self.nodes].iter().filter(|it| it.voter.is_none()).count();
        dead < self.machines.len() / 2
    }

    pub fn decided(&self, group: usize) -> &View {
        &self.decided[group]
    }

    pub fn next_ns(&self) -> u64 {
        let arrival = self.in_flight.first_key_value();
        arrival.map_or(self.tick_ns, |((at_ns, _), _)| self.tick_ns.min(*at_ns))
    }

    /// Returns whether a node's voter has yet to learn the decided view. If Raft's messages are reordered, that can take
    /// until the leader's next heartbeat.
    pub fn is_spreading(&self, group: usize) -> bool {
        let mut voters = self.machines[..self.nodes].iter().filter_map(|it| it.voter.as_ref());
        voters.any(|voter| voter.view(group as u8).epoch < self.decided[group].epoch)
    }

    /// Delivers changes, messages and ticks.
    pub fn poll(&mut self, now_ns: u64, is_idle: bool) {
        let witness = self.machines.get(self.nodes);
        if witness.is_some_and(|witness| witness.voter.is_none()) && now_ns >= self.witness_ns {
            self.start(self.nodes);
        }
        let ticks = now_ns >= self.tick_ns;
        if ticks {
            self.tick_ns = now_ns + if is_idle { IDLE_TICK_NS } else { TICK_NS };
        }
        for index in 0..self.machines.len() {
            let machine = &mut self.machines[index];
            let is_awake = machine.frozen_until_ns <= now_ns;
            let Some(voter) = machine.voter.as_mut().filter(|_| is_awake) else { continue };
            let mut has_work = ticks;
            for (group, channels) in (0..).zip(&mut machine.channels) {
                while let Ok(change) = channels.changes.try_recv() {
                    voter.propose(group, change);
                    has_work = true;
                }
            }
            if ticks {
                voter.tick(&Vec::from_iter(machine.channels.iter().map(QuorumChannels::usage)));
            }
            if has_work {
                self.act(now_ns, index);
            }
        }
        while let Some(entry) = self.in_flight.first_entry().filter(|it| it.key().0 <= now_ns) {
            let (from, to, message) = entry.remove();
            self.deliver(now_ns, from, to, message);
        }
    }

    fn deliver(&mut self, now_ns: u64, from: usize, to: usize, message: Vec<u8>) {
        let (name, machine) = (self.machines[from].name, &mut self.machines[to]);
        if machine.frozen_until_ns > now_ns {
            // The message waits in the socket buffer until the node resumes.
            let at_ns = machine.frozen_until_ns;
            self.send(at_ns, from, to, message);
        } else if let Some(voter) =
            machine.voter.as_mut().filter(|_| machine.cut_until_ns <= now_ns)
        {
            voter.receive(name, &message);
            self.act(now_ns, to);
        }
    }

    fn act(&mut self, now_ns: u64, index: usize) {
        let machine = &mut self.machines[index];
        let Some(voter) = &mut machine.voter else { return };
        let mut out = Vec::new();
        machine.disk.fails = machine.disk_fails_until_ns > now_ns;
        let hangs = machine.disk_hangs_until_ns > now_ns;
        let is_writing = Rc::clone(&machine.disk.is_writing);
        is_writing.set(false);

        let acted = voter.process_ready(&mut machine.disk, &mut |to, bytes| {
            if !(hangs && is_writing.get()) {
                out.push((to, bytes.to_vec()));
            }
        });
        assert!(acted.is_ok() || machine.disk.fails, "{acted:?}");
        for (group, decided) in (0..).zip(&mut self.decided) {
            let view = voter.view(group);
            assert!(
                view.epoch != decided.epoch || view == decided,
                "two different views have the same epoch"
            );
            if view.epoch > decided.epoch {
                decided.clone_from(view);
            }
        }
        if machine.backup.is_none() && voter.view(0).primary.is_some() {
            machine.backup.clone_from(&machine.disk.saved);
        }
        if hangs && is_writing.get() {
            machine.frozen_until_ns = machine.disk_hangs_until_ns;
        } else {
            voter.publish(&machine.channels);
        }
        machine.is_member = voter.raft_status().is_member;
        if machine.cut_until_ns > now_ns {
            return;
        }
        for (name, message) in out {
            let to = self
                .machines
                .iter()
                .position(|it| it.name == name)
                .expect("the recipient should be a known voter");
            let losses = [self.machines[index].loss.sent, self.machines[to].loss.received];
            if losses.into_iter().any(|permille| permille > 0 && self.random.permille(permille)) {
                continue;
            }

            // Announcements draw no random number, so that seeds recorded without them keep their worlds.
            let delay_ns = match is_announcement(&message) {
                true => self.delay_ns,
                false => self.random.between(self.delay_ns / 2, self.delay_ns * 2),
            };
            self.send(now_ns + delay_ns, index, to, message);
        }
    }

    fn send(&mut self, at_ns: u64, from: usize, to: usize, message: Vec<u8>) {
        self.sent += 1;
        self.in_flight.insert((at_ns, self.sent), (from, to, message));
    }
}
