//! Runs three voters with message loss, delay, duplication, partitions and failed disk writes, over thousands of seeds.
//! Only one view may be decided per epoch, and a decided view must never be lost.
//!
//! To rerun one seed, use `VOTER_SEED=n cargo test -p quorum --test voters`.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod membership;
mod recovery;
mod stored;

use std::collections::BTreeMap;
use std::io;

use contract::{Epoch, Incarnation};
use controlplane::register::{Change, Usage};
use controlplane::{NodeId, NodeName, View};
use quorum::{Disk, Role, Voter, Voters, is_announcement};
use random::Random;

/// These names and that of the cluster are those of the files in `daemon/tests/stored`.
const NAMES: [&str; 3] = ["a", "b", "w"];
const A: usize = 0;
const B: usize = 1;
const WITNESS: usize = 2;

fn name(index: usize) -> NodeName {
    NodeName::new(NAMES[index]).unwrap()
}

fn voters(index: usize, witness: Option<usize>) -> Voters {
    let others = (0..3).filter(|other| *other != index).map(name).collect();
    Voters::new("lab", name(index), others, witness.map(name))
}

/// A simulated disk with fault injection.
#[derive(Debug, Default, Clone)]
struct SimDisk {
    durable: Option<Vec<u8>>,
    /// Whether the machine crashes during the next write.
    crashes: bool,
    /// Whether writes fail while the machine keeps running.
    fails: bool,
    /// Whether writes report success without being stored, which no voter can tolerate.
    drops_writes: bool,
}

impl Disk for SimDisk {
    fn save(&mut self, data: &[u8]) -> io::Result<()> {
        if self.crashes || self.fails {
            return Err(io::Error::other("the machine crashed"));
        }
        if !self.drops_writes {
            self.durable = Some(data.to_vec());
        }
        Ok(())
    }
}

struct World {
    now_ms: u64,
    random: Random,
    loss_percent: u64,
    /// The time that every datagram waits in queues.
    queue_ms: u64,
    witness: Option<usize>,
    voters: [Option<Voter>; 3],
    disks: [SimDisk; 3],
    cut: [[bool; 3]; 3],
    wire: BTreeMap<(u64, u64), (usize, usize, Vec<u8>)>,
    sent: u64,
    starts: u64,
    /// Every view that any voter has reported as decided.
    decided: BTreeMap<(u8, Epoch), View>,
    /// The group that `propose` and `has_view` operate on.
    group: u8,
    /// What the first group's members report on the nodes `a` and `b`.
    usage: [Usage; 2],
    /// Whether voters were restored from backups, and can therefore decide an epoch again.
    may_fork: bool,
    /// Whether each voter's Raft messages lose the announcement that precedes them.
    omits_announcements: [bool; 3],
}

impl World {
    fn new(seed: u64) -> World {
        Self::with(seed, Some(WITNESS))
    }

    fn with(seed: u64, witness: Option<usize>) -> World {
        let mut world = World {
            now_ms: 0,
            random: Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x1234_5678),
            loss_percent: 0,
            queue_ms: 0,
            witness,
            voters: [None, None, None],
            disks: Default::default(),
            cut: [[false; 3]; 3],
            wire: BTreeMap::new(),
            sent: 0,
            starts: 0,
            decided: BTreeMap::new(),
            group: 0,
            usage: Default::default(),
            may_fork: false,
            omits_announcements: [false; 3],
        };
        for index in 0..3 {
            world.disks[index].durable = Some(voters(index, witness).legacy_state());
            world.start(index);
        }
        world
    }

    fn start(&mut self, index: usize) {
        let data = self.disks[index].durable.clone();
        self.disks[index].crashes = false;
        self.starts += 1;
        let voter = Voter::new(voters(index, self.witness), data.as_deref(), self.starts).unwrap();
        if data.is_none() {
            // The real channels reject datagrams for an earlier incarnation.
            self.wire.retain(|_, (_, to, _)| *to != index);
            self.disks[index].durable = Some(voter.encode_state());
        }
        self.voters[index] = Some(voter);
    }

    fn crash(&mut self, index: usize) {
        self.voters[index] = None;
    }

    fn run_ms(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now_ms += 1;
            self.deliver();
            for index in 0..3 {
                if let Some(voter) = &mut self.voters[index]
                    && (self.now_ms + index as u64).is_multiple_of(10)
                {
                    voter.tick(self.usage.get(index..=index).unwrap_or_default());
                }
                self.process_ready(index);
            }
        }
    }

    fn deliver(&mut self) {
        while let Some(first) = self.wire.first_entry() {
            if first.key().0 > self.now_ms {
                break;
            }
            let (from, to, bytes) = first.remove();
            if let Some(voter) = &mut self.voters[to] {
                voter.receive(name(from), &bytes);
                self.process_ready(to);
            }
        }
    }

    fn process_ready(&mut self, index: usize) {
        let Some(voter) = &mut self.voters[index] else { return };
        let mut out = Vec::new();
        let mut send = |to: NodeName, bytes: &[u8]| out.push((to, bytes.to_vec()));
        let survived = voter.process_ready(&mut self.disks[index], &mut send).is_ok()
            || !self.disks[index].crashes;
        if survived {
            for group in 0..3 {
                let view = voter.view(group);
                let first = self.decided.entry((group, view.epoch)).or_insert_with(|| view.clone());
                if !self.may_fork {
                    assert_eq!(first, view, "two different views were decided for one epoch");
                }
            }
        } else {
            self.voters[index] = None;
        }
        for (to, mut bytes) in out {
            if self.omits_announcements[index] && !is_announcement(&bytes) {
                let length = (0..bytes.len()).rfind(|end| is_announcement(&bytes[..*end]));
                bytes.drain(..length.unwrap());
            }
            let to = (0..3).find(|other| name(*other) == to).unwrap();
            self.transmit(index, to, bytes);
        }
    }

    fn transmit(&mut self, from: usize, to: usize, bytes: Vec<u8>) {
        if self.cut[from][to] || self.random.between(0, 99) < self.loss_percent {
            return;
        }
        let copies = if self.random.between(0, 49) == 0 { 2 } else { 1 };
        for _ in 0..copies {
            let late = self.random.between(0, 19) == 0;
            let delay_ms = self.queue_ms + if late { self.random.between(2, 60) } else { 1 };
            self.sent += 1;
            self.wire.insert((self.now_ms + delay_ms, self.sent), (from, to, bytes.clone()));
        }
    }

    /// Makes node `index` propose itself as the primary, based on the view known to its voter.
    fn propose(&mut self, index: usize) -> Option<View> {
        self.propose_with(index, &[])
    }

    /// Like `propose`, but also puts `others` in the in-sync set.
    fn propose_with(&mut self, index: usize, others: &[usize]) -> Option<View> {
        let mut node_id = |index| NodeId {
            name: name(index),
            incarnation: Incarnation(self.random.between(1, u64::MAX - 1)),
        };
        let node = node_id(index);
        let others: Vec<NodeId> = others.iter().copied().map(node_id).collect();
        let voter = self.voters[index].as_mut()?;
        let expected = voter.view(self.group).epoch;
        let next = voter.view(self.group).next(node, &others);
        voter.propose(self.group, Change { expected, next: next.clone() });
        self.process_ready(index);
        Some(next)
    }

    fn leader(&self) -> Option<usize> {
        let is_leader = |index: &usize| {
            let raft_status = self.voters[*index].as_ref().map(Voter::raft_status);
            raft_status.is_some_and(|raft_status| raft_status.role == Role::Leader)
        };
        (0..3).find(is_leader)
    }

    fn has_view(&self, index: usize, view: &View) -> bool {
        self.voters[index].as_ref().is_some_and(|voter| voter.view(self.group) == view)
    }

    fn heal(&mut self) {
        self.cut = [[false; 3]; 3];
        self.loss_percent = 0;
        for index in 0..3 {
            self.disks[index].crashes = false;
            if self.voters[index].is_none() {
                self.start(index);
            }
        }
    }

    /// Injects random faults, interleaved with proposals.
    fn inject_faults(&mut self, faults: u64) {
        self.loss_percent = self.random.between(0, 15);
        for _ in 0..faults {
            let index = self.random.between(0, 2) as usize;
            let other = (index + 1 + self.random.between(0, 1) as usize) % 3;
            match self.random.between(0, 7) {
                0 => self.crash(index),
                1 => self.disks[index].crashes = true,
                2 => self.cut[index][other] = true,
                3 => {
                    for other in 0..3 {
                        self.cut[index][other] = true;
                        self.cut[other][index] = true;
                    }
                }
                4 => self.cut = [[false; 3]; 3],
                _ => {
                    let side = self.random.between(0, 1) as usize;
                    self.propose(side);
                }
            }
            let duration_ms = self.random.between(0, 150);
            self.run_ms(duration_ms);
            if self.voters[index].is_none() && self.random.between(0, 1) == 0 {
                self.start(index);
            }
        }
    }
}

fn for_seeds(count: u64, schedule: impl Fn(&mut World)) {
    let fixed_seed = std::env::var("VOTER_SEED").ok().and_then(|seed| seed.parse().ok());
    for seed in fixed_seed.map_or(random::seeds(0..count), |seed| seed..seed + 1) {
        let mut world = World::new(seed);
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            schedule(&mut world);
        }));
        if let Err(panic) = outcome {
            eprintln!("seed {seed} at {} ms", world.now_ms);
            std::panic::resume_unwind(panic);
        }
    }
}

#[test]
fn change_is_decided_and_reaches_all_voters() {
    for_seeds(20, |world| {
        world.run_ms(50);
        let view = world.propose(A).unwrap();
        world.run_ms(1_500);
        assert!((0..3).all(|index| world.has_view(index, &view)));
    });
}

#[test]
fn voter_that_receives_nothing_cannot_replace_the_primary() {
    // Without a witness, the deaf backup is also the leader.
    for (witness, leader) in [(Some(WITNESS), WITNESS), (None, B)] {
        let mut world = World::with(1, witness);
        world.run_ms(1_000);
        world.propose_with(A, &[B]).unwrap();
        world.run_ms(3_000);
        assert_eq!(world.leader(), Some(leader));

        world.cut.iter_mut().for_each(|to| to[B] = true);
        world.propose(B).unwrap();
        world.run_ms(3_000);
        let removal = world.propose(A).unwrap();
        world.run_ms(1_000);
        assert!(removal.epoch == Epoch(2) && world.has_view(A, &removal));
    }
}

#[test]
fn survivor_commits_within_a_few_round_trips() {
    for_seeds(200, |world| {
        world.run_ms(1_000);
        let view = world.propose(A).unwrap();
        world.run_ms(1_500);
        assert!(world.has_view(B, &view));
        assert_eq!(world.leader(), Some(WITNESS), "the witness should be the leader");
        world.crash(A);
        let started_ms = world.now_ms;
        let view = world.propose(B).unwrap();
        while !world.has_view(B, &view) {
            world.run_ms(1);
        }
        // The change takes two round trips of 2 ms each, unless a datagram is delayed.
        assert!(world.now_ms - started_ms <= 150, "{} ms", world.now_ms - started_ms);
    });
}

#[test]
fn long_queues_cause_no_election() {
    for_seeds(20, |world| {
        world.run_ms(1_000);
        world.propose_with(A, &[B]).unwrap();
        world.run_ms(3_000);
        let term = |world: &World| world.voters[A].as_ref().unwrap().raft_status().term;
        let before = term(world);

        world.queue_ms = 60;
        let view = world.propose_with(A, &[B]).unwrap();
        world.run_ms(600);
        assert!(world.has_view(A, &view));
        assert_eq!(term(world), before);
    });
}

/// With three nodes, the leader is not the primary and has not yet detected the primary's failure.
#[test]
fn successor_uses_the_leader_that_its_view_excludes() {
    const C: usize = WITNESS;
    for seed in 0..50 {
        let mut world = World::with(seed, None);
        world.run_ms(1_000);
        let view = world.propose_with(A, &[B, C]).unwrap();
        world.run_ms(1_500);
        assert!(world.has_view(C, &view));
        assert_eq!(
            world.leader(),
            Some(B),
            "seed {seed}: the first non-primary node should be the leader"
        );
        let term = |world: &World| world.voters[C].as_ref().unwrap().raft_status().term;
        let before = term(&world);
        world.crash(A);
        let view = world.propose(C).unwrap();
        while !world.has_view(C, &view) {
            world.run_ms(1);
            assert_eq!(term(&world), before, "seed {seed}: no election should be needed");
        }
    }
}

/// With three nodes, if the primary is also the leader and fails, both other nodes start an election immediately.
#[test]
fn simultaneous_elections_resolve_quickly() {
    for seed in 0..200 {
        let mut world = World::with(seed, None);
        world.run_ms(1_000);
        let leader = world.leader().expect("no leader was elected");
        let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
        let view = world.propose_with(leader, &others).unwrap();
        while !others.iter().all(|index| world.has_view(*index, &view)) {
            world.run_ms(1);
        }
        world.crash(leader);
        let gap_ms = world.random.between(0, 3);
        let started_ms = world.now_ms;
        let views: Vec<_> = others
            .iter()
            .map(|index| {
                let view = world.propose(*index).unwrap();
                world.run_ms(gap_ms);
                view
            })
            .collect();
        while !others.iter().all(|index| views.iter().any(|view| world.has_view(*index, view))) {
            world.run_ms(1);
        }
        let elapsed_ms = world.now_ms - started_ms;
        assert!(elapsed_ms <= 300, "seed {seed}: {elapsed_ms} ms");
    }
}

#[test]
fn decisions_need_a_majority_and_survive_restarts() {
    for_seeds(50, |world| {
        world.run_ms(1_000);
        world.crash(WITNESS);
        world.crash(B);
        let view = world.propose(A).unwrap();
        world.run_ms(3_000);
        assert!(!world.decided.contains_key(&(0, view.epoch)));
        world.start(WITNESS);
        world.run_ms(2_000);
        assert!(world.has_view(A, &view) && world.has_view(WITNESS, &view));
        // The view must survive a restart of all voters.
        (0..3).for_each(|index| world.crash(index));
        (0..3).for_each(|index| world.start(index));
        world.run_ms(2_000);
        assert!((0..3).all(|index| world.has_view(index, &view)));
    });
}

#[test]
fn lagging_voter_catches_up_from_a_snapshot() {
    for_seeds(20, |world| {
        world.run_ms(1_000);
        world.crash(WITNESS);
        for _ in 0..40 {
            world.propose(A).unwrap();
            world.run_ms(200);
        }
        let view = world.voters[A].as_ref().unwrap().view(0).clone();
        assert!(view.epoch >= Epoch(30), "{view:?}");
        world.start(WITNESS);
        world.run_ms(2_000);
        assert!(world.has_view(WITNESS, &view));
        assert!(world.disks[WITNESS].durable.as_ref().unwrap().len() < 8_000);
    });
}

#[test]
fn one_view_is_decided_per_epoch_despite_faults() {
    for_seeds(1_500, |world| {
        let faults = world.random.between(5, 40);
        world.inject_faults(faults);
        world.heal();
        world.run_ms(3_000);
        let view = world.propose(B).unwrap();
        world.run_ms(2_000);
        assert!(
            world.decided.contains_key(&(0, view.epoch)),
            "the voters should make progress after recovery"
        );
        let newest = world.decided.range(..(1, Epoch(0))).next_back().unwrap().1.clone();
        assert!((0..3).all(|index| world.has_view(index, &newest)));
    });
}

#[test]
fn idle_voter_reports_a_failed_disk_and_resumes_after_the_repair() {
    for_seeds(30, |world| {
        let broken = world.random.between(0, 2) as usize;
        let health = |world: &World, index: usize| world.voters[index].as_ref().unwrap().health();
        world.run_ms(2_000);
        world.disks[broken].fails = true;
        world.run_ms(6_000);
        assert!(
            health(world, broken).has_failed_disk
                && (0..3).all(|index| !health(world, index).is_redundant)
        );
        // The proposal needs the broken voter.
        let proposer = if broken == B { B } else { A };
        world.crash((0..3).rfind(|index| ![broken, proposer].contains(index)).unwrap());
        let view = world.propose(proposer).unwrap();
        world.run_ms(2_000);
        assert!(broken == proposer || !world.has_view(proposer, &view));
        world.disks[broken].fails = false;
        world.run_ms(3_000);
        assert!(world.has_view(proposer, &view));
    });
}

/// Verifies that `one_view_is_decided_per_epoch_despite_faults` can fail: a disk that loses writes allows two decisions for one epoch.
#[test]
fn disk_that_loses_writes_is_detected() {
    let decided_twice = |seed: &u64| {
        let mut world = World::new(*seed);
        world.disks[WITNESS].drops_writes = true;
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            world.inject_faults(40);
        }));
        outcome.is_err()
    };
    assert!((0..2_000).any(|seed| decided_twice(&seed)));
}

#[test]
fn groups_agree_despite_faults_and_snapshots_cover_all() {
    for_seeds(30, |world| {
        for round in 0..30 {
            world.group = round % 3;
            world.inject_faults(2);
        }
        world.heal();
        world.run_ms(3_000);
        world.crash(WITNESS);
        let mut views = Vec::new();
        for round in 0..21 {
            world.group = round % 3;
            views.push((world.group, world.propose(A).unwrap()));
            world.run_ms(500);
        }
        world.start(WITNESS);
        world.run_ms(2_000);
        for (group, view) in &views[18..] {
            world.group = *group;
            assert!((0..3).all(|index| world.has_view(index, view)), "group {group}");
        }
    });
}

/// Each of the three nodes serves a group, so the leader is also a primary.
#[test]
fn all_groups_fail_over_together_when_the_leader_crashes() {
    let mut times_ms = Vec::new();
    for seed in 0..30 {
        let mut world = World::with(seed, None);
        for node in 0..3 {
            world.group = node as u8;
            world.propose_with(node, &[(node + 1) % 3, (node + 2) % 3]);
        }
        world.run_ms(3_500);
        assert_eq!(world.leader(), Some(A));
        world.crash(A);
        let started_ms = world.now_ms;
        let gap_ms = seed % 3;
        for (group, node, others, pause_ms) in
            [(0, B, &[][..], 0), (1, B, &[2], gap_ms), (2, 2, &[B], 0)]
        {
            world.group = group;
            world.propose_with(node, others);
            world.run_ms(pause_ms);
        }
        while !(0..3).all(|group| world.decided.contains_key(&(group, Epoch(2)))) {
            world.run_ms(1);
            assert!(world.now_ms - started_ms < 400, "seed {seed}");
        }
        times_ms.push(world.now_ms - started_ms);
    }
    times_ms.sort_unstable();
    assert!(times_ms[15] < 20, "one election should cover all groups: {times_ms:?}");
}
