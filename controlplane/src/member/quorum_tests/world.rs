//! Test harness: members with an external register, connected by lossless paths that can be cut.

use contract::{Directive, LanResponses, Path, PeerIndex, Report};

use super::*;
use crate::identity::{Identity, NodeId, NodeName};
use crate::member::Member;
use crate::register::{Change, QuorumChannels, QuorumRegister, View};
use crate::status::MemberStatus;

const MAX_NODES: usize = 3;
const NAMES: [&str; MAX_NODES] = ["a", "b", "c"];
pub const LONE_START_MS: u64 = 3_000;

pub fn id(side: usize, incarnation: u64) -> NodeId {
    let name = NodeName::new(NAMES[side]).unwrap();
    NodeId { name, incarnation: Incarnation(incarnation) }
}

pub struct Node {
    pub member: Member<QuorumRegister>,
    pub channels: QuorumChannels,
    pub waiting: Vec<Change>,
    pub directive: Directive,
    pub report: Report,
    pub events: Vec<Event>,
}

/// A set of members and a register that decides every proposal that reaches it.
pub struct World {
    pub now_us: u64,
    /// Number of members.
    pub size: usize,
    pub nodes: [Option<Node>; MAX_NODES],
    pub decided: View,
    /// Nodes that are cut off from the register in both directions.
    pub register_cut: [bool; MAX_NODES],
    /// Nodes whose proposals reach the register, but which receive no responses.
    pub responses_lost: [bool; MAX_NODES],
    pub cut: bool,
    /// Nodes whose service LAN is down.
    pub unplugged: [bool; MAX_NODES],
    /// Whether the majority commit rule is used.
    pub by_majority: bool,
    /// The remaining settings, shared by all members.
    pub config: MemberConfig,
    pub workers: [u16; MAX_NODES],
    pub log_versions: [u16; MAX_NODES],
    /// Datagrams in flight, as (sender, receiver, path, bytes).
    pub sent: Vec<(usize, usize, Path, Vec<u8>)>,
}

impl Default for World {
    fn default() -> World {
        World {
            now_us: 0,
            size: 2,
            nodes: Default::default(),
            decided: View::default(),
            register_cut: [false; MAX_NODES],
            responses_lost: [false; MAX_NODES],
            cut: false,
            unplugged: [false; MAX_NODES],
            by_majority: false,
            config: MemberConfig::default(),
            workers: [1; MAX_NODES],
            log_versions: [1; MAX_NODES],
            sent: Vec::new(),
        }
    }
}

/// Returns the peers of `side`, ordered by peer index.
pub fn others(side: usize, size: usize) -> impl Iterator<Item = usize> {
    (0..size).filter(move |other| *other != side)
}

impl World {
    pub fn start(&mut self, side: usize, incarnation: u64) {
        let peers = others(side, self.size).map(|other| NAMES[other]);
        let (workers, log_version) = (self.workers[side], self.log_versions[side]);
        let identity =
            Identity { workers, log_version, ..Identity::sample(NAMES[side], incarnation, peers) };
        let (lone_start_us, by_majority) = (LONE_START_MS * 1_000, self.by_majority);
        let config = MemberConfig { lone_start_us, by_majority, ..self.config.clone() };
        let (register, channels) = QuorumRegister::new(View::default());
        let member = Member::with_register(config, identity, register, self.now_us).unwrap();
        let directive = member.directive();
        let (waiting, report, events) = (Vec::new(), Report::default(), Vec::new());
        let node = Node { member, channels, waiting, directive, report, events };
        self.nodes[side] = Some(node);
    }

    /// Returns a world of two nodes, with a as primary and b in sync.
    pub fn formed() -> World {
        World::formed_of(2)
    }

    /// Returns a world of `size` nodes, with a as primary and all others in sync.
    pub fn formed_of(size: usize) -> World {
        World::formed_with(World { size, ..World::default() })
    }

    /// Starts all nodes of a new `world`, and runs it until a is primary and all others are in sync.
    pub fn formed_with(mut world: World) -> World {
        let size = world.size;
        (0..size).for_each(|side| world.start(side, side as u64 + 1));
        world.run_ms(50);
        assert_eq!(world.role(0), CONFIRMED);
        (1..size).for_each(|side| assert_eq!(world.role(side), Role::Backup));
        world
    }

    /// Returns a world of three nodes, of which only a and b have started.
    pub fn formed_without_c() -> World {
        let mut world = World { size: 3, ..World::default() };
        world.start(A, 1);
        world.start(B, 2);
        world.run_ms(50);
        world
    }

    #[track_caller]
    pub fn run_until(&mut self, condition: impl Fn(&World) -> bool) {
        while !condition(self) {
            assert!(self.now_us < 5_000_000, "condition not met in the first five seconds");
            self.run_ms(1);
        }
    }

    pub fn run_ms(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now_us += 1_000;
            for (from, to, path, bytes) in std::mem::take(&mut self.sent) {
                let unplugged = path == Path::Lan && (self.unplugged[from] || self.unplugged[to]);
                let lost = self.cut || unplugged;
                if let Some(node) = self.nodes[to].as_mut().filter(|_| !lost) {
                    let _refused = node.member.receive(self.now_us, path, &bytes);
                }
            }
            (0..self.size).for_each(|side| self.decide(side));
            (0..self.size).for_each(|side| self.probe_neighbors(side));
            (0..self.size).for_each(|side| self.poll_once(side));
        }
    }

    fn decide(&mut self, side: usize) {
        let Some(node) = &mut self.nodes[side] else { return };
        node.waiting.extend(node.channels.changes.try_recv());
        if self.register_cut[side] {
            return;
        }
        for change in node.waiting.drain(..) {
            if change.expected == self.decided.epoch {
                self.decided = change.next;
            }
        }
        if !self.responses_lost[side] {
            node.channels.views.send_if_modified(|view| {
                let is_newer = view.epoch < self.decided.epoch;
                view.clone_from(&self.decided);
                is_newer
            });
        }
    }

    fn probe_neighbors(&mut self, side: usize) {
        let responded = !self.unplugged[side];
        let now_us = self.now_us;
        let Some(node) = self.nodes[side].as_mut() else { return };
        let before = node.report.lan.and_then(|lan| lan.unanswered_since_us);
        let unanswered_since_us = (!responded).then_some(before.unwrap_or(now_us));
        let responses = LanResponses { neighbors: 3, responded, unanswered_since_us };
        node.report.lan = node.directive.probe_lan.then_some(responses);
    }

    fn poll_once(&mut self, side: usize) {
        let Some(node) = &mut self.nodes[side] else { return };
        let (sent, size) = (&mut self.sent, self.size);
        let mut emit = |path, to: PeerIndex, bytes: &[u8]| {
            let to = others(side, size).nth(to.as_usize()).unwrap();
            sent.push((side, to, path, bytes.to_vec()));
        };
        node.directive = node.member.poll(self.now_us, &node.report, &mut emit);
        node.events.extend(std::iter::from_fn(|| node.member.next_event()).map(|(_, event)| event));
    }

    #[track_caller]
    pub fn node(&self, side: usize) -> &Node {
        self.nodes[side].as_ref().expect("node should be running")
    }

    #[track_caller]
    pub fn role(&self, side: usize) -> Role {
        self.node(side).directive.role
    }

    pub fn roles(&self) -> (Role, Role) {
        (self.role(A), self.role(B))
    }

    pub fn serves(&self, side: usize) -> bool {
        matches!(self.role(side), Role::Primary(_))
    }

    pub fn is_in_sync(&self, side: usize) -> bool {
        self.decided.in_sync.iter().any(|node| node.name.as_str() == NAMES[side])
    }

    pub fn status(&self, side: usize) -> MemberStatus {
        self.node(side).member.status(self.now_us)
    }

    pub fn command(&mut self, side: usize, command: &RoleCommand) -> CommandResult {
        self.nodes[side].as_mut().unwrap().member.command(self.now_us, command)
    }

    pub fn report(&mut self, side: usize) -> &mut Report {
        &mut self.nodes[side].as_mut().expect("node should be running").report
    }

    pub fn happened(&self, side: usize, event: impl Fn(&Event) -> bool) -> bool {
        self.node(side).events.iter().any(event)
    }

    pub fn reason(&self, side: usize) -> String {
        self.status(side).reason.unwrap_or_default()
    }
}
