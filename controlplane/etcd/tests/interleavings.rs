//! Runs several nodes against an in-memory etcd, with delayed requests, lost replies and node restarts. Each of the
//! thousands of schedules has a seed. Set `ETCD_SEED=n` to rerun one.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;

use contract::{Epoch, Incarnation};
use controlplane::register::{Proposal, Register as _};
use controlplane::{NodeId, NodeName, QuorumChannels, QuorumRegister, View};
use etcd::{Operation, Proposer, Reply};
use random::Random;

const SEEDS: u64 = 6_000;
const NODES: usize = 3;

/// An in-memory etcd that holds the key and the history of its values.
struct Etcd {
    value: Vec<u8>,
    history: BTreeMap<Epoch, View>,
}

impl Etcd {
    fn new() -> Etcd {
        let view = View::default();
        Etcd { value: view.to_json().into_bytes(), history: [(view.epoch, view)].into() }
    }

    fn serve(&mut self, operation: &Operation) -> Reply {
        match operation {
            Operation::Swap { expected, next } if *expected == self.value => {
                let view = View::from_json(next).unwrap();
                let last = self.history.last_key_value().map(|(epoch, _)| epoch.next());
                assert_eq!(last, Some(view.epoch), "an epoch was skipped or repeated");
                self.history.insert(view.epoch, view);
                self.value.clone_from(next);
                Reply::Written
            }
            _ => Reply::Value(Some(self.value.clone())),
        }
    }
}

struct Node {
    id: NodeId,
    proposer: Proposer,
    register: QuorumRegister,
    channels: QuorumChannels,
    /// The view that the member keeps proposing until the proposal is decided.
    proposed: Option<View>,
    /// The number of the outstanding request.
    outstanding: Option<u64>,
}

impl Node {
    fn start(index: usize, incarnation: u64) -> Node {
        let name = NodeName::new(["a", "b", "c"][index]).unwrap();
        let (register, channels) = QuorumRegister::new(View::default());
        let id = NodeId { name, incarnation: Incarnation(incarnation) };
        Node {
            id,
            proposer: Proposer::new(Default::default()),
            register,
            channels,
            proposed: None,
            outstanding: None,
        }
    }

    fn handle_reply(&mut self, operation: &Operation, response: Reply) {
        self.proposer.handle_reply(operation, response);
        assert!(self.proposer.error().is_none(), "{:?}", self.proposer.error());
        self.channels.views.send_if_modified(|view| {
            let is_newer = self.proposer.view().epoch > view.epoch;
            view.clone_from(self.proposer.view());
            is_newer
        });
    }
}

/// A request or reply in flight.
struct InFlight {
    number: u64,
    from: usize,
    operation: Operation,
    response: Option<Reply>,
}

struct World {
    random: Random,
    etcd: Etcd,
    nodes: Vec<Node>,
    wire: Vec<InFlight>,
    sent: u64,
    incarnations: u64,
    won: usize,
}

impl World {
    fn new(seed: u64) -> World {
        let nodes = (0..NODES).map(|index| Node::start(index, index as u64 + 1)).collect();
        World {
            random: Random(seed),
            etcd: Etcd::new(),
            nodes,
            wire: Vec::new(),
            sent: 0,
            incarnations: NODES as u64,
            won: 0,
        }
    }

    fn step(&mut self) {
        let index = self.random.index(NODES);
        match self.random.index(16) {
            0..=4 => self.poll_member(index),
            5..=8 => self.send(index),
            9..=12 => self.deliver(),
            // The outstanding request times out.
            13 => self.nodes[index].outstanding = None,
            14 => self.nodes[index].proposer.schedule_read(),
            _ if self.random.index(8) == 0 => {
                self.incarnations += 1;
                self.nodes[index] = Node::start(index, self.incarnations);
            }
            _ => self.receive_heartbeat(index),
        }
    }

    /// Runs one poll of the member, which repeats the same proposal until it is decided.
    fn poll_member(&mut self, index: usize) {
        let others = self.random.index(2);
        let node = &mut self.nodes[index];
        node.register.refresh();
        let backup = NodeId { name: NodeName::new("x").unwrap(), ..node.id };
        let view = node.register.view();
        let next = node.proposed.take().unwrap_or_else(|| view.next(node.id, &[backup][..others]));
        match node.register.compare_and_set(next.epoch.previous(), &next) {
            Proposal::Pending => node.proposed = Some(next),
            // A lost proposal must never take effect later. If it did take effect, it has already been superseded.
            Proposal::Lost => {
                let decided = self.etcd.history.get(&next.epoch);
                let known = self.nodes[index].register.view().epoch;
                assert!(
                    decided.is_some(),
                    "the proposal was reported as lost, but its epoch is undecided"
                );
                assert!(
                    decided != Some(&next) || known > next.epoch,
                    "the current view was reported as lost"
                );
            }
            Proposal::Won => {
                assert_eq!(
                    self.etcd.history.get(&next.epoch),
                    Some(&next),
                    "the proposal was reported as won, but etcd does not hold it"
                );
                self.won += 1;
            }
        }
        let view = self.nodes[index].register.view();
        assert_eq!(
            self.etcd.history.get(&view.epoch),
            Some(view),
            "the node holds a view that was never decided"
        );
    }

    fn send(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        while let Ok(change) = node.channels.changes.try_recv() {
            node.proposer.propose(change);
        }
        if let (None, Some(operation)) = (node.outstanding, node.proposer.next()) {
            self.sent += 1;
            node.outstanding = Some(self.sent);
            self.wire.push(InFlight { number: self.sent, from: index, operation, response: None });
        }
    }

    /// Delivers or drops a random request or reply. A node ignores replies that it is no longer waiting for.
    fn deliver(&mut self) {
        if self.wire.is_empty() {
            return;
        }
        let mut message = self.wire.swap_remove(self.random.index(self.wire.len()));
        if self.random.index(6) == 0 {
            return;
        }
        let Some(response) = message.response.take() else {
            message.response = Some(self.etcd.serve(&message.operation));
            self.wire.push(message);
            return;
        };
        let node = &mut self.nodes[message.from];
        if node.outstanding == Some(message.number) {
            node.outstanding = None;
            node.handle_reply(&message.operation, response);
        }
    }

    /// Simulates a heartbeat that carries another node's view.
    fn receive_heartbeat(&mut self, index: usize) {
        let from = self.random.index(NODES);
        let view = self.nodes[from].register.view().clone();
        self.nodes[index].register.observe(&view);
    }
}

#[test]
fn nodes_agree_on_history_despite_message_loss() {
    let fixed_seed = std::env::var("ETCD_SEED").ok().and_then(|seed| seed.parse().ok());
    let mut won = 0;
    for seed in fixed_seed.map_or(0..SEEDS, |seed| seed..seed + 1) {
        let mut world = World::new(seed);
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            (0..400).for_each(|_| world.step());
        }));
        if let Err(panic) = outcome {
            eprintln!("seed {seed}");
            std::panic::resume_unwind(panic);
        }
        won += world.won;
    }
    assert!(fixed_seed.is_some() || won > SEEDS as usize, "too few changes were decided: {won}");
}
