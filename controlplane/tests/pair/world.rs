//! Simulates two nodes, two paths, faults, and the replicated log that the members' decisions must protect.

mod node;

use std::collections::BTreeMap;

use arrayvec::ArrayVec;
use contract::{Directive, Epoch, GateMode, Incarnation, KeyRing, Path, Role};
use controlplane::{
    AnyRegister, History, Identity, Manifest, MemberConfig, NodeName, PairRegister, RoleCommand,
    View,
};
use random::Random;

use crate::checker::Checker;
use crate::clock::Clock;
use crate::etcd::Etcd;
use crate::fence::{Fences, PowerOff};
use crate::history::State;
use crate::store::Store;
use crate::trio::Trio;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    A,
    B,
}

impl Side {
    pub fn other(self) -> Side {
        if self == Side::A { Side::B } else { Side::A }
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Fault {
    Crash(Side),
    /// Pauses the node for the given number of microseconds.
    Pause(Side, u64),
    /// Pauses only the poll loop, while the node's voter keeps running.
    PauseLoop(Side, u64),
    /// Advances the node's clock by the given number of microseconds, as after a machine suspend.
    ClockJump(Side, u64),
    LinkDown {
        a_to_b: bool,
        b_to_a: bool,
    },
    LanDown {
        a_to_b: bool,
        b_to_a: bool,
    },
    /// Restores both paths.
    Heal,
    /// Makes the backup's state diverge from the primary's.
    Diverge(Side),
}

/// A simulated process. Its state is modeled as a count of logged inputs.
pub struct Node {
    member: controlplane::Node<AnyRegister>,
    pub incarnation: Incarnation,
    clock: Clock,
    pub directive: Directive,
    /// The time of the last poll, on the node's own clock.
    last_poll_us: u64,
    next_poll_us: u64,
    paused_until_us: u64,
    inbox: Vec<(Path, Payload)>,
    pub state: State,
    /// Number of inputs that the peer has confirmed in this session.
    confirmed: u64,
    /// Number of inputs whose packets have been released.
    pub released: u64,
    unconfirmed_since_us: Option<u64>,
    diverged: bool,
    /// Number of inputs in the last snapshot of a state transfer, once the primary has sent it.
    snapshot_inputs: Option<u64>,
    /// When the last snapshot is sent.
    snapshot_at_us: u64,
    /// Number of inputs that had been released when the gate closed for the joining node.
    closed_at: Option<u64>,
    /// Whether this joining node has received all snapshots.
    pub restored: bool,
}

/// A node that sees no peer for this long serves alone.
pub const LONE_START_US: u64 = 600_000;

#[derive(Debug, Clone)]
enum Payload {
    Control(Vec<u8>),
    Log { epoch: Epoch, from: Incarnation, to: Option<Incarnation>, state: State, complete: bool },
    Confirm { epoch: Epoch, from: Incarnation, to: Option<Incarnation>, count: u64 },
}

/// Counts how often each checked scenario occurred.
#[derive(Debug, Default, Clone)]
pub struct Tally {
    pub takeovers: u64,
    /// Number of completed switchovers.
    pub switchovers: u64,
    pub rejoins: u64,
    pub fresh_starts: u64,
    pub power_offs: u64,
    pub simulated_ms: u64,
}

impl Tally {
    pub fn add(&mut self, other: &Tally) {
        self.takeovers += other.takeovers;
        self.switchovers += other.switchovers;
        self.rejoins += other.rejoins;
        self.fresh_starts += other.fresh_starts;
        self.power_offs += other.power_offs;
        self.simulated_ms += other.simulated_ms;
    }
}

pub struct World {
    pub now_us: u64,
    pub loss_percent: u64,
    /// Capacity of a paused node's receive ring on each path. Further datagrams are dropped.
    pub ring_capacity: usize,
    /// Whether to check state consistency. Disabled in scenarios where a pair gives no guarantee.
    pub checks_state: bool,
    /// Whether to limit the overlap of two primaries. Disabled if datagram delays may exceed that limit.
    pub checks_overlap: bool,
    /// Maximum delay of the occasional slow datagram, or 0 for the short default.
    pub max_delay_us: u64,
    /// Maximum clock drift of nodes started from now on.
    pub drift_ppm: u64,
    pub config: MemberConfig,
    /// The simulation time step. A node's polls are up to about four steps apart.
    pub step_us: u64,
    pub trace: Vec<String>,
    pub tally: Tally,
    /// The log versions of nodes started from now on.
    pub log_versions: [u16; 2],
    pub workers: [u16; 2],
    pub random: Random,
    incarnations: u64,
    nodes: [Option<Node>; 2],
    /// Datagrams in flight, ordered by arrival time.
    wire: BTreeMap<(u64, u64), (Side, Path, Payload)>,
    sent: u64,
    /// Whether each direction is down, indexed as `down[path][sender]`.
    down: [[bool; 2]; 2],
    checker: Checker,
    /// The external register, or `None` for a pair register.
    store: Option<Store>,
    fences: Option<Fences>,
}

impl World {
    pub fn new(seed: u64) -> World {
        World {
            now_us: 1_000_000,
            loss_percent: 0,
            ring_capacity: 64,
            checks_state: true,
            checks_overlap: true,
            max_delay_us: 0,
            drift_ppm: 0,
            step_us: 250,
            config: MemberConfig { lone_start_us: LONE_START_US, ..MemberConfig::default() },
            trace: Vec::new(),
            tally: Tally::default(),
            log_versions: [1; 2],
            workers: [1; 2],
            random: Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x5bd1_e995),
            incarnations: 0,
            nodes: [None, None],
            wire: BTreeMap::new(),
            sent: 0,
            down: [[false; 2]; 2],
            checker: Checker::default(),
            store: None,
            fences: None,
        }
    }

    /// Creates a world whose register has three voters, including a witness.
    pub fn with_witness(seed: u64) -> World {
        World { store: Some(Store::Voters(Trio::new(seed))), ..World::new(seed) }
    }

    /// Creates a world whose register is in etcd.
    pub fn with_etcd(seed: u64) -> World {
        World { store: Some(Store::Etcd(Etcd::new(seed))), ..World::new(seed) }
    }

    /// Creates a world whose nodes can fence each other.
    pub fn with_fence(seed: u64) -> World {
        World { fences: Some(Fences::new()), ..World::new(seed) }
    }

    pub fn has_fence(&self) -> bool {
        self.fences.is_some()
    }

    pub fn fences(&mut self) -> &mut Fences {
        self.fences.as_mut().expect("world has no fence")
    }

    pub fn has_store(&self) -> bool {
        self.store.is_some()
    }

    pub fn store(&mut self) -> &mut Store {
        self.store.as_mut().expect("world has no external register")
    }

    pub fn trio(&mut self) -> &mut Trio {
        match &mut self.store {
            Some(Store::Voters(trio)) => trio,
            _ => panic!("world has no witness"),
        }
    }

    pub fn etcd(&mut self) -> &mut Etcd {
        match &mut self.store {
            Some(Store::Etcd(etcd)) => etcd,
            _ => panic!("world has no etcd"),
        }
    }

    pub fn note(&mut self, message: impl std::fmt::Display) {
        self.trace.push(format!("{} {message}", self.now_us));
    }

    pub fn start(&mut self, side: Side) {
        self.incarnations += 1;
        let name = |side| NodeName::new(if side == Side::A { "a" } else { "b" }).unwrap();
        let incarnation = Incarnation(self.incarnations);
        let drift_ppm = self.random.between(0, 2 * self.drift_ppm) as i64 - self.drift_ppm as i64;
        let clock = Clock::new(self.now_us, drift_ppm);
        let identity = Identity {
            name: name(side),
            incarnation,
            peers: ArrayVec::from_iter([name(side.other())]),
            keys: KeyRing::single("sim", b""),
            config: Manifest::new("shards = 4\n"),
            content: Manifest::new(""),
            source: None,
            log_version: self.log_versions[side as usize],
            link_version: 1,
            snapshot_version: 1,
            workers: self.workers[side as usize],
        };
        let register = match (&mut self.store, &mut self.fences) {
            (Some(store), _) => AnyRegister::Quorum(store.start_node(side as usize)),
            (None, Some(fences)) => AnyRegister::Fenced(fences.start_node(side)),
            (None, None) => AnyRegister::Pair(PairRegister::default()),
        };
        if let Some(store) = &mut self.store {
            store.drift(side as usize, drift_ppm);
        }
        let config = self.config.clone();
        let member =
            controlplane::Node::new(config, identity, [register], History::default(), self.now_us)
                .unwrap();
        let state = self.checker.history.begin(Epoch::default());
        self.trace.push(format!("{} start {side:?}", self.now_us));
        self.checker.started(side);
        self.nodes[side as usize] = Some(Node {
            directive: member.directive(0),
            member,
            incarnation,
            clock,
            last_poll_us: self.now_us,
            next_poll_us: self.now_us,
            paused_until_us: 0,
            inbox: Vec::new(),
            state,
            confirmed: 0,
            released: 0,
            unconfirmed_since_us: None,
            diverged: false,
            snapshot_inputs: None,
            snapshot_at_us: 0,
            closed_at: None,
            restored: false,
        });
    }

    pub fn inject(&mut self, fault: Fault) {
        self.trace.push(format!("{} {fault:?}", self.now_us));
        match fault {
            Fault::Crash(side) => self.crash(side),
            Fault::Pause(side, for_us) => {
                self.pause_loop(side, for_us);
                if let Some(store) = &mut self.store {
                    store.pause(side as usize, self.now_us + for_us);
                }
            }
            Fault::PauseLoop(side, for_us) => self.pause_loop(side, for_us),
            Fault::ClockJump(side, by_us) => {
                if let Some(node) = &mut self.nodes[side as usize] {
                    node.clock.jump(by_us);
                }
            }
            Fault::LinkDown { a_to_b, b_to_a } => self.down[0] = [a_to_b, b_to_a],
            Fault::LanDown { a_to_b, b_to_a } => self.down[1] = [a_to_b, b_to_a],
            Fault::Heal => self.down = [[false; 2]; 2],
            Fault::Diverge(side) => {
                if let Some(node) = &mut self.nodes[side as usize] {
                    node.diverged = true;
                }
            }
        }
    }

    fn pause_loop(&mut self, side: Side, for_us: u64) {
        if let Some(node) = &mut self.nodes[side as usize] {
            node.paused_until_us = self.now_us + for_us;
        }
    }

    fn crash(&mut self, side: Side) {
        if self.is_running(side) && self.role(side) != Role::Spare {
            self.checker.state_must_survive = false;
        }
        self.stop(side);
    }

    fn stop(&mut self, side: Side) {
        self.nodes[side as usize] = None;
        if let Some(fences) = &mut self.fences {
            fences.crash(side);
        }
        if let Some(store) = &mut self.store {
            store.crash(side as usize);
        }
    }

    /// Repairs all paths and the register, and restarts all stopped nodes.
    pub fn recover(&mut self) {
        self.inject(Fault::Heal);
        self.recover_register();
        for side in [Side::A, Side::B] {
            if !self.is_running(side) {
                self.start(side);
            }
        }
    }

    /// Makes the external register available again.
    pub fn recover_register(&mut self) {
        if let Some(store) = &mut self.store {
            store.recover();
        }
    }

    pub fn is_running(&self, side: Side) -> bool {
        self.nodes[side as usize].is_some()
    }

    #[track_caller]
    fn node(&self, side: Side) -> &Node {
        self.nodes[side as usize].as_ref().expect("node should be running")
    }

    pub fn role(&self, side: Side) -> Role {
        self.node(side).directive.role
    }

    pub fn role_since_us(&self, side: Side) -> u64 {
        let node = self.node(side);
        node.member.status(node.last_poll_us, 0).since_us
    }

    pub fn silent(&self, side: Side) -> bool {
        self.node(side).directive.silent
    }

    /// Returns whether the node is joining and has restored the snapshots.
    pub fn has_restored(&self, side: Side) -> bool {
        self.role(side) == Role::Joining && self.node(side).restored
    }

    /// Sends an operator command to the node, which may reject it.
    pub fn command(&mut self, side: Side, command: RoleCommand) {
        let now_us = self.now_us;
        if let Some(node) = &mut self.nodes[side as usize]
            && node.paused_until_us <= now_us
        {
            let response = node.member.command(node.clock.read(now_us), command);
            self.trace.push(format!("{now_us} {side:?}: {command:?}: {response:?}"));
        }
    }

    pub fn run_random_us(&mut self, low: u64, high: u64) {
        let for_us = self.random.between(low, high);
        self.run_us(for_us);
    }

    pub fn run_us(&mut self, for_us: u64) {
        let end_us = self.now_us + for_us;
        self.tally.simulated_ms += for_us / 1_000;
        while self.now_us < end_us {
            self.now_us += self.step_us;
            self.deliver();
            self.step_register();
            self.fence();
            for side in [Side::A, Side::B] {
                self.poll_once(side);
            }
            self.check();
        }
    }

    /// Runs for at most `max_us` until `condition` holds, checking once per millisecond. Returns whether it holds.
    pub fn run_until(&mut self, max_us: u64, condition: impl Fn(&World) -> bool) -> bool {
        self.poll_until(1_000, max_us, condition)
    }

    /// Like `run_until`, but checks after every step, for a state that may last less than a millisecond.
    pub fn step_until(&mut self, max_us: u64, condition: impl Fn(&World) -> bool) -> bool {
        self.poll_until(self.step_us, max_us, condition)
    }

    fn poll_until(
        &mut self,
        every_us: u64,
        max_us: u64,
        condition: impl Fn(&World) -> bool,
    ) -> bool {
        let end_us = self.now_us + max_us;
        while self.now_us < end_us && !condition(self) {
            self.run_us(every_us);
        }
        condition(self)
    }

    fn check(&mut self) {
        let works = (0..2).any(|path| self.down[path] == [false, false]);
        let awake = self
            .nodes
            .each_ref()
            .map(|node| node.as_ref().filter(|node| node.paused_until_us <= self.now_us));
        if self.checks_overlap {
            self.checker.check_one_primary(self.now_us, awake, works);
        }
        self.checker.check_spare_promotions(awake);
        let nodes = self.nodes.each_ref().map(Option::as_ref);
        if self.has_store() {
            self.checker.check_one_open_gate(nodes);
        }
        if self.has_fence() {
            self.checker.check_open_gate_is_exclusive(nodes);
        }
    }

    fn fence(&mut self) {
        if !self.has_fence() {
            return;
        }
        let now_us = self.now_us;
        while let Some(PowerOff { target, holder, .. }) = self.fences().next_power_off(now_us) {
            self.note(format!("{target:?} was powered off"));
            self.tally.power_offs += 1;
            // A node that holds the state must keep it when it powers off its peer.
            if self.nodes.iter().flatten().any(|node| Some(node.incarnation) == holder) {
                self.stop(target);
            } else {
                self.crash(target);
            }
        }
        for side in [Side::A, Side::B] {
            let holder = self.nodes[side as usize].as_ref().filter(|node| node.is_holder());
            let holder = holder.map(|node| node.incarnation);
            self.fences().step(now_us, side, holder);
        }
    }

    fn step_register(&mut self) {
        let Some(store) = &mut self.store else { return };
        store.step(self.now_us);
        let died = [Side::A, Side::B].map(|side| !store.is_running(side as usize));
        for side in [Side::A, Side::B] {
            if self.is_running(side) && died[side as usize] {
                self.trace.push(format!("{} {side:?} crashed during a write", self.now_us));
                self.crash(side);
            }
        }
    }

    /// Checks a node that assumes a role with an empty state. This is valid only if no node holds the previous state.
    fn check_fresh_start(&mut self, side: Side) {
        let Directive { epoch, role, .. } = self.node(side).directive;
        let mut began = Epoch::default();
        if let Some(store) = &self.store {
            let held = store.view_before(epoch).is_some_and(|view| {
                self.nodes[side.other() as usize].as_ref().is_some_and(|node| {
                    // An empty state can be replaced by another without loss.
                    let role = node.directive.role;
                    let serves = matches!(role, Role::Primary(_) | Role::Backup);
                    let holds = serves && node.state.count > 0;
                    let in_sync =
                        view.in_sync.iter().any(|member| member.incarnation == node.incarnation);
                    holds && in_sync
                })
            });
            assert!(!held, "{side:?} started fresh although its peer held the state");
            self.checker.started(side);
            began = epoch;
        }
        if self.has_store() || self.has_fence() {
            assert!(!self.checker.state_must_survive, "the state was dropped without a crash");
        }
        let state = if self.has_fence() {
            // A pair's epochs restart from the beginning.
            self.checker.started(side);
            self.checker.history.begin_unrelated()
        } else {
            self.checker.history.begin(began)
        };
        if let Some(node) = &mut self.nodes[side as usize] {
            (node.state, node.released) = (state, 0);
        }
        self.trace.push(format!("{} {side:?} started fresh as {role:?}", self.now_us));
    }

    /// Asserts that a serving node is the primary of a decided view, and was in sync beforehand unless it received the
    /// entire state. During a switchover, the old primary may still serve in the view that names its successor, with
    /// its gate closed, but only until the successor starts serving.
    fn check_right_to_serve(&self, side: Side, before: Role) {
        let Some(store) = &self.store else { return };
        let Node { directive, incarnation, .. } = self.node(side);
        let epoch = directive.epoch;
        let waits = directive.role != Role::Primary(GateMode::Open);
        let is_primary =
            |view: &View| view.primary.map(|node| node.incarnation) == Some(*incarnation);
        let view_before = store.view_before(epoch);
        if let Some(view) = store.view(epoch) {
            let switching_over = matches!(before, Role::Primary(_)) && waits;
            let switching_over = switching_over && view_before.is_some_and(is_primary);
            assert!(
                is_primary(view) || switching_over,
                "{side:?} is serving in epoch {epoch} but is not its primary"
            );
            let alone = view.in_sync.len() == 1;
            assert!(alone || waits, "{side:?} has an open gate despite a backup in epoch {epoch}");
            let other = self.nodes[side.other() as usize].as_ref().map(|node| node.directive);
            let serves =
                |other: &Directive| matches!(other.role, Role::Primary(_)) && other.epoch == epoch;
            assert!(!other.as_ref().is_some_and(serves), "both nodes are serving in epoch {epoch}");
        }
        if let (Role::Backup, Some(view)) = (before, view_before) {
            let in_sync = view.in_sync.iter().any(|node| node.incarnation == *incarnation);
            assert!(in_sync, "{side:?} took over in epoch {epoch} without being in sync");
        }
    }

    fn deliver(&mut self) {
        while let Some(first) = self.wire.first_entry() {
            if first.key().0 > self.now_us {
                break;
            }
            let (to, path, payload) = first.remove();
            if let Some(node) = &mut self.nodes[to as usize] {
                // Once a paused node's receive ring is full, newer datagrams are dropped.
                let waiting = node.inbox.iter().filter(|(other, _)| *other == path).count();
                if waiting < self.ring_capacity {
                    node.inbox.push((path, payload));
                }
            }
        }
    }

    /// Runs one iteration of a node's poll loop.
    fn poll_once(&mut self, side: Side) {
        let period_us = self.random.between(50, 4 * self.step_us - 100);
        let now_us = self.now_us;
        let Some(node) = &mut self.nodes[side as usize] else { return };
        if now_us < node.paused_until_us || now_us < node.next_poll_us {
            return;
        }
        node.next_poll_us = now_us + period_us;
        let now_us = node.clock.read(now_us);
        let mut out = Vec::new();
        for (path, payload) in std::mem::take(&mut node.inbox) {
            node.receive(now_us, path, payload, &mut out);
        }
        let report = node.report(now_us);
        node.last_poll_us = now_us;
        let before = node.directive;
        node.directive = node.member.poll(now_us, 0, &report, &mut |path, _, bytes| {
            out.push((path, Payload::Control(bytes.to_vec())));
        });
        while let Some((_, event)) = node.member.next_event(0) {
            self.trace.push(format!("{} {side:?}: {event}", self.now_us));
        }
        self.check_roles(side, before.role);
        let Some(node) = &mut self.nodes[side as usize] else { return };
        let released = node.released;
        node.work(now_us, before, &mut out);
        if self.checks_state && node.released > released {
            let released = node.state.prefix(node.released);
            self.checker.history.release(released);
            let is_open = node.directive.role == Role::Primary(GateMode::Open);
            let has_backup =
                self.is_running(side.other()) && self.role(side.other()) == Role::Backup;
            self.checker.state_must_survive |= is_open || has_backup;
        }
        for (path, payload) in out {
            self.transmit(side, path, payload);
        }
    }

    fn check_roles(&mut self, side: Side, before: Role) {
        let role = self.node(side).directive.role;
        match (before, role) {
            (Role::Backup, Role::Primary(GateMode::Open)) => self.tally.takeovers += 1,
            (Role::Backup | Role::Joining, Role::Primary(_)) => self.tally.switchovers += 1,
            (Role::Joining, Role::Backup) => self.tally.rejoins += 1,
            (Role::Spare, Role::Primary(_)) => self.tally.fresh_starts += 1,
            _ => {}
        }
        if before == Role::Spare && matches!(role, Role::Primary(_) | Role::Backup) {
            self.check_fresh_start(side);
        }
        if !matches!(role, Role::Primary(_)) {
            return;
        }
        self.check_right_to_serve(side, before);
        if !matches!(before, Role::Primary(_)) {
            let Node { state, directive, .. } = *self.node(side);
            if (self.checker.is_newest(directive.epoch) || self.has_fence()) && self.checks_state {
                self.checker.history.check_successor(state);
            }
            let state = self.checker.history.fork(state);
            if let Some(node) = &mut self.nodes[side as usize] {
                node.state = state;
            }
        }
    }

    fn transmit(&mut self, from: Side, path: Path, payload: Payload) {
        let lost = self.random.between(0, 99) < self.loss_percent;
        if lost || self.down[usize::from(path == Path::Lan)][from as usize] {
            return;
        }
        let copies = if self.random.between(0, 99) == 0 { 2 } else { 1 };
        for _ in 0..copies {
            let late = self.random.between(0, 49) == 0;
            let delay_us = match late {
                true if self.max_delay_us > 0 => self.random.between(500, self.max_delay_us),
                true => self.random.between(500, 4_000),
                false => self.random.between(30, 400),
            };
            self.sent += 1;
            self.wire
                .insert((self.now_us + delay_us, self.sent), (from.other(), path, payload.clone()));
        }
    }
}
