//! Two or three members in virtual time, with their registers and the paths between them.
//!
//! By default, each member is polled in every step with the report that the test has set, and every datagram takes
//! exactly one step. In a [seeded](World::seeded) pair, a poll loop with random timing (`process.rs`) drives each
//! member instead. Its reports come from a model of the workers (`workers.rs`), whose output `checker.rs` verifies.

mod checker;
mod clock;
mod etcd;
mod faults;
mod fence;
mod history;
mod process;
mod store;
mod trio;
mod workers;

use contract::{
    Directive, GateMode, Incarnation, KeyRing, LanResponses, Link, Path, PeerLog, Report, Role,
};
use controlplane::register::{Change, Health};
use controlplane::{
    Accepted, AnyRegister, Event, FenceChannels, FencedRegister, FileStamp, History, Identity,
    Manifest, MemberConfig, MemberStatus, MessageError, Node, NodeName, Offer, Origin,
    PairRegister, QuorumChannels, QuorumRegister, RoleCommand, RoleCommandError, View,
};
use random::Random;

use self::etcd::Etcd;
use checker::Checker;
pub use checker::Tally;
pub use faults::Fault;
pub use fence::Behavior;
use fence::FenceThreads;
use process::{Network, Process};
use store::Store;
use trio::Trio;
pub use trio::WITNESS;

const MAX_NODES: usize = 3;
pub const NAMES: [&str; MAX_NODES] = ["a", "b", "c"];
pub const A: usize = 0;
pub const B: usize = 1;
pub const C: usize = 2;

pub const CONFIRMED: Role = Role::Primary(GateMode::Confirmed);
pub const OPEN: Role = Role::Primary(GateMode::Open);
pub const SWITCHOVER: RoleCommand = RoleCommand::Switchover { to: None, force: false };

// Sets of paths, for `World::cut`.
pub const NONE: &[Path] = &[];
pub const FIRST: &[Path] = &[Path::Link(Link::First)];
pub const SECOND: &[Path] = &[Path::Link(Link::Second)];
pub const LINKS: &[Path] = &[Path::Link(Link::First), Path::Link(Link::Second)];
pub const LAN: &[Path] = &[Path::Lan];
pub const ALL: &[Path] = &Path::ALL;

/// In a seeded world, a node that sees no peer for this long serves alone.
pub const LONE_START_US: u64 = 600_000;

pub type CommandResult = Result<Accepted, RoleCommandError>;

pub fn keys() -> KeyRing {
    KeyRing::single("lab", b"secret")
}

/// Returns an identity with a minimal configuration.
pub fn sample<'a>(
    name: &str,
    incarnation: u64,
    peers: impl IntoIterator<Item = &'a str>,
) -> Identity {
    let name_of = |name: &str| NodeName::new(name).unwrap();
    Identity {
        name: name_of(name),
        incarnation: Incarnation(incarnation),
        peers: peers.into_iter().map(name_of).collect(),
        keys: keys(),
        config: Manifest::new("shards = 4\n"),
        content: Manifest::new(""),
        source: None,
        log_version: 1,
        link_version: 1,
        snapshot_version: 1,
        workers: 1,
    }
}

/// Returns the identity of a node in a pair.
pub fn identity(name: &str, incarnation: u64) -> Identity {
    let peer = if name == "a" { "b" } else { "a" };
    Identity {
        config: Manifest::new("service[web].port = 80\nshards = 4\n"),
        content: Manifest::new("c0ffee 12 index.html\n"),
        workers: 2,
        ..sample(name, incarnation, [peer])
    }
}

/// Returns the peers of `side`, ordered by peer index.
pub fn others(side: usize, size: usize) -> impl Iterator<Item = usize> {
    (0..size).filter(move |other| *other != side)
}

/// Returns the other node of a pair.
pub fn peer_of(side: usize) -> usize {
    1 - side
}

pub enum RegisterType {
    Pair,
    Fenced,
    /// The world's store if it has one, or else a register that decides every proposal that reaches it.
    External,
    /// Like `External`, for a node that has seen no view of that register yet.
    NewExternal,
}

pub struct World {
    pub now_us: u64,
    /// The length of a step. The polls of a process are up to about four steps apart.
    pub step_us: u64,
    /// Number of nodes.
    pub size: usize,
    pub members: [Option<Node<AnyRegister>>; MAX_NODES],
    /// The history with which each node starts.
    pub histories: [History; MAX_NODES],
    pub reports: [Report; MAX_NODES],
    pub events: [Vec<Event>; MAX_NODES],
    /// The settings that [`World::start`] gives to a member.
    pub config: MemberConfig,
    pub workers: [u16; MAX_NODES],
    pub log_versions: [u16; MAX_NODES],

    /// Datagrams in flight, as (sender, receiver, path, bytes).
    pub sent: Vec<(usize, usize, Path, Vec<u8>)>,
    /// The paths that drop datagrams, indexed by sender.
    pub cut: [&'static [Path]; MAX_NODES],
    /// Whether a member may reject a datagram for a reason other than an unknown key.
    pub allows_rejections: bool,
    pub lan_tx_down: [bool; MAX_NODES],
    pub lan_rx_down: [bool; MAX_NODES],
    /// The number of LAN neighbors that each node can probe, or `None` to report no probe results.
    pub neighbors: Option<[u8; MAX_NODES]>,

    pub register: RegisterType,
    pub fences: [Option<FenceChannels>; MAX_NODES],
    pub channels: [Option<QuorumChannels>; MAX_NODES],
    /// The view in the external register, and the proposals that have not reached it yet.
    pub decided: View,
    pub waiting: [Vec<Change>; MAX_NODES],
    /// Nodes that are cut off from the external register in both directions.
    pub register_cut: [bool; MAX_NODES],
    /// Nodes whose proposals reach the external register, but which receive no responses.
    pub responses_lost: [bool; MAX_NODES],
    /// Real Raft voters or the real etcd client, in place of `decided`.
    pub store: Option<Store>,

    /// The events and faults in chronological order.
    pub trace: Vec<String>,
    pub is_seeded: bool,
    // The remaining fields apply only if the world is seeded.
    pub random: Random,
    /// Maximum clock drift of nodes started from now on.
    pub drift_ppm: u64,
    pub boots: u64,
    pub processes: [Option<Process>; 2],
    pub network: Network,
    pub fence_threads: FenceThreads,
    pub checker: Checker,
}

impl World {
    /// Returns `size` nodes, of which none has started.
    pub fn new(size: usize, register: RegisterType) -> World {
        World {
            now_us: 0,
            step_us: 1_000,
            size,
            members: Default::default(),
            histories: Default::default(),
            reports: Default::default(),
            events: Default::default(),
            config: MemberConfig::default(),
            workers: [1; MAX_NODES],
            log_versions: [1; MAX_NODES],
            sent: Vec::new(),
            cut: [NONE; MAX_NODES],
            allows_rejections: false,
            lan_tx_down: [false; MAX_NODES],
            lan_rx_down: [false; MAX_NODES],
            neighbors: None,
            register,
            fences: Default::default(),
            channels: Default::default(),
            decided: View::default(),
            waiting: Default::default(),
            register_cut: [false; MAX_NODES],
            responses_lost: [false; MAX_NODES],
            store: None,
            trace: Vec::new(),
            is_seeded: false,
            random: Random(0),
            drift_ppm: 0,
            boots: 0,
            processes: Default::default(),
            network: Network::default(),
            fence_threads: FenceThreads::default(),
            checker: Checker::default(),
        }
    }

    /// Returns a pair with random timing, whose nodes the test must [boot](World::boot).
    pub fn seeded(seed: u64) -> World {
        World {
            now_us: 1_000_000,
            step_us: 250,
            config: MemberConfig { lone_start_us: LONE_START_US, ..MemberConfig::default() },
            is_seeded: true,
            random: Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x5bd1_e995),
            ..World::new(2, RegisterType::Pair)
        }
    }

    /// Returns a seeded pair whose register has three voters, including a witness.
    pub fn with_witness(seed: u64) -> World {
        let store = Some(Store::Voters(Trio::new(seed)));
        World { register: RegisterType::External, store, ..World::seeded(seed) }
    }

    /// Returns a seeded pair whose register is in etcd.
    pub fn with_etcd(seed: u64) -> World {
        let store = Some(Store::Etcd(Etcd::new(seed)));
        World { register: RegisterType::External, store, ..World::seeded(seed) }
    }

    /// Returns a seeded pair whose nodes can fence each other.
    pub fn with_fence(seed: u64) -> World {
        World { register: RegisterType::Fenced, ..World::seeded(seed) }
    }

    /// Returns a pair without an external register, whose workers report that they have applied the log.
    pub fn pair(a: Option<Identity>, b: Option<Identity>) -> World {
        let caught_up = Report { log_applied: true, ..Report::default() };
        let mut pair =
            World { reports: [caught_up; MAX_NODES], ..World::new(2, RegisterType::Pair) };
        a.into_iter().for_each(|identity| pair.start_as(0, identity));
        b.into_iter().for_each(|identity| pair.start_as(1, identity));
        pair
    }

    pub fn pair_with([a, b]: [MemberConfig; 2]) -> World {
        let mut pair = World::pair(None, None);
        pair.start_with(0, a, identity("a", 1), 0);
        pair.start_with(1, b, identity("b", 2), 0);
        pair
    }

    pub fn formed_pair() -> World {
        World::pair_with(Default::default()).form()
    }

    /// Returns a pair in which a has made a lone start, and b has never run.
    pub fn serving_alone() -> World {
        let mut pair = World::pair(Some(identity("a", 1)), None);
        pair.run_ms(3_100);
        pair
    }

    /// Returns `size` nodes with an external register. None of them has started.
    pub fn external(size: usize) -> World {
        World { neighbors: Some([3; MAX_NODES]), ..World::new(size, RegisterType::External) }
    }

    /// Returns `size` nodes with an external register, with a as primary and all others in sync.
    pub fn formed(size: usize) -> World {
        World::external(size).start_all().form()
    }

    pub fn start_all(mut self) -> World {
        (0..self.size).for_each(|side| self.start(side, side as u64 + 1));
        self
    }

    /// Runs new members until a is primary and all others are in sync.
    pub fn form(mut self) -> World {
        self.run_ms(50);
        assert_eq!(self.role(0), CONFIRMED);
        (1..self.size).for_each(|side| assert_eq!(self.role(side), Role::Backup));
        self
    }

    /// Starts a member with the world's settings, and clears the node's report and events.
    pub fn start(&mut self, side: usize, incarnation: u64) {
        let peers = others(side, self.size).map(|other| NAMES[other]);
        let (workers, log_version) = (self.workers[side], self.log_versions[side]);
        let sample = sample(NAMES[side], incarnation, peers);
        (self.reports[side], self.events[side]) = Default::default();
        self.start_as(side, Identity { workers, log_version, ..sample });
    }

    pub fn start_as(&mut self, side: usize, identity: Identity) {
        self.start_with(side, self.config.clone(), identity, self.now_us);
    }

    pub fn start_with(&mut self, side: usize, config: MemberConfig, me: Identity, now_us: u64) {
        let register = self.start_register(side);
        self.members[side] =
            Some(Node::new(config, me, [register], self.histories[side].clone(), now_us).unwrap());
    }

    fn start_register(&mut self, side: usize) -> AnyRegister {
        match (&self.register, &mut self.store) {
            (RegisterType::Pair, _) => AnyRegister::Pair(PairRegister::default()),
            (RegisterType::Fenced, _) => {
                let (mut registers, fence) = FencedRegister::for_groups(1);
                self.fences[side] = Some(fence);
                AnyRegister::Fenced(registers.remove(0))
            }
            (_, Some(store)) => AnyRegister::Quorum(store.start_node(side)),
            (external, None) => {
                let (mut register, channels) = QuorumRegister::new(View::default());
                if matches!(external, RegisterType::NewExternal) {
                    register.mark_new(false);
                }
                (self.channels[side], self.waiting[side]) = (Some(channels), Vec::new());
                AnyRegister::Quorum(register)
            }
        }
    }

    pub fn run_ms(&mut self, ms: u64) {
        self.run_us(ms * 1_000);
    }

    pub fn run_us(&mut self, for_us: u64) {
        let end_us = self.now_us + for_us;
        self.checker.tally.simulated_ms += for_us / 1_000;
        while self.now_us < end_us {
            self.now_us += self.step_us;
            self.poll_once();
        }
    }

    pub fn run_random_us(&mut self, low: u64, high: u64) {
        let for_us = self.random.between(low, high);
        self.run_us(for_us);
    }

    /// Runs until `condition` is true, and returns the elapsed milliseconds.
    #[track_caller]
    pub fn run_until(&mut self, condition: impl Fn(&World) -> bool) -> u64 {
        let start_us = self.now_us;
        let is_met = self.run_at_most(5_000_000_u64.saturating_sub(start_us), condition);
        assert!(is_met, "condition not met in the first five seconds");
        (self.now_us - start_us) / 1_000
    }

    /// Runs for at most `max_us` until `condition` holds, checking once per millisecond. Returns whether it holds.
    pub fn run_at_most(&mut self, max_us: u64, condition: impl Fn(&World) -> bool) -> bool {
        self.poll_until(1_000, max_us, condition)
    }

    /// Like `run_at_most`, but checks after every step, for a state that may last less than a millisecond.
    pub fn step_at_most(&mut self, max_us: u64, condition: impl Fn(&World) -> bool) -> bool {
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

    /// Runs until `side` sends a datagram, and returns it.
    pub fn next_from(&mut self, side: usize) -> (Path, Vec<u8>) {
        loop {
            self.run_ms(1);
            if let Some((.., path, bytes)) = self.sent.iter().find(|(from, ..)| *from == side) {
                return (*path, bytes.clone());
            }
        }
    }

    /// Runs a step without advancing the time.
    pub fn poll_once(&mut self) {
        if self.is_seeded {
            self.fill_inboxes();
            self.step_store();
            self.step_fences();
            (0..self.size).for_each(|side| self.run_process(side));
            self.check_nodes();
            return;
        }

        self.deliver();
        (0..self.size).for_each(|side| self.decide(side));
        for side in 0..self.size {
            self.probe_neighbors(side);
            self.poll_member(side);
        }
    }

    fn deliver(&mut self) {
        for (from, to, path, bytes) in std::mem::take(&mut self.sent) {
            if !self.is_cut(from, to, path)
                && let Some(member) = &mut self.members[to]
            {
                let result = member.receive(self.now_us, 0, path, &bytes);
                let is_expected = matches!(result, Ok(()) | Err(MessageError::UnknownKey(_)));
                assert!(is_expected || self.allows_rejections, "{result:?}");
            }
        }
    }

    fn is_cut(&self, from: usize, to: usize, path: Path) -> bool {
        let is_unplugged = self.lan_tx_down[from] || self.lan_rx_down[to];
        self.cut[from].contains(&path) || path == Path::Lan && is_unplugged
    }

    /// Polls a member with its report, and collects its datagrams and events.
    fn poll_member(&mut self, side: usize) {
        let local_us = self.local_us(side);
        let Some(member) = &mut self.members[side] else { return };
        let directive = member.poll(local_us, 0, &self.reports[side], &mut |path, to, bytes| {
            let to = others(side, self.size).nth(to.as_usize()).unwrap();
            self.sent.push((side, to, path, bytes.to_vec()));
        });
        assert_eq!(directive, member.directive(0));

        while let Some((_, event)) = self.member_mut(side).next_event(0) {
            self.note(format!("node {side}: {event}"));
            self.events[side].push(event);
        }
    }

    /// Returns the time on a node's own clock.
    fn local_us(&self, side: usize) -> u64 {
        let process = self.processes.get(side).and_then(Option::as_ref);
        process.map_or(self.now_us, |process| process.clock.read(self.now_us))
    }

    /// Exchanges proposals and views between a node and the external register.
    pub fn decide(&mut self, side: usize) {
        let (Some(_), Some(channels)) = (&self.members[side], &mut self.channels[side]) else {
            return;
        };
        self.waiting[side].extend(channels.changes.try_recv());
        channels.set_health(Health::of_external(!self.register_cut[side]));
        if self.register_cut[side] {
            return;
        }
        for change in self.waiting[side].drain(..) {
            if change.expected == self.decided.epoch {
                self.decided = change.next;
            }
        }
        if !self.responses_lost[side] && channels.views.borrow().epoch < self.decided.epoch {
            channels.views.send_replace(self.decided.clone());
        }
    }

    /// Reports the results of LAN probes. Neighbors respond if the node's LAN works in both directions.
    fn probe_neighbors(&mut self, side: usize) {
        let (Some(member), Some(neighbors)) = (&self.members[side], self.neighbors) else { return };
        let (neighbors, is_down) =
            (neighbors[side], self.lan_tx_down[side] || self.lan_rx_down[side]);
        let lan = &mut self.reports[side].lan;
        let since_us = lan.and_then(|lan| lan.unanswered_since_us).unwrap_or(self.now_us);
        *lan = member.directive(0).probe_lan.then_some(LanResponses {
            neighbors,
            responded: neighbors > 0 && !is_down,
            unanswered_since_us: (neighbors > 0 && is_down).then_some(since_us),
            counts: Default::default(),
        });
    }

    pub fn set_unplugged(&mut self, side: usize, is_unplugged: bool) {
        (self.lan_tx_down[side], self.lan_rx_down[side]) = (is_unplugged, is_unplugged);
    }

    pub fn has_fence(&self) -> bool {
        matches!(self.register, RegisterType::Fenced)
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

    pub fn is_running(&self, side: usize) -> bool {
        self.members[side].is_some()
    }

    #[track_caller]
    pub fn member(&self, side: usize) -> &Node<AnyRegister> {
        self.members[side].as_ref().expect("node should be running")
    }

    #[track_caller]
    pub fn member_mut(&mut self, side: usize) -> &mut Node<AnyRegister> {
        self.members[side].as_mut().expect("node should be running")
    }

    pub fn command(&mut self, side: usize, command: &RoleCommand) -> CommandResult {
        let local_us = self.local_us(side);
        self.member_mut(side).command(local_us, *command)
    }

    /// Reloads a node, as if its file had just been edited.
    pub fn reload(&mut self, side: usize, offer: Offer) {
        let (now_us, file) = (self.now_us, FileStamp { digest: offer.number(), changed_ms: 0 });
        self.member_mut(side).offer(now_us, offer, Origin::Reload { file, force: false });
    }

    pub fn note_carrier(&mut self, side: usize, carrier: bool) {
        self.members[side].as_mut().unwrap().note_carrier(self.now_us, carrier);
    }

    pub fn status(&self, side: usize) -> MemberStatus {
        self.member(side).status(self.local_us(side), 0)
    }

    pub fn directive(&self, side: usize) -> Directive {
        self.member(side).directive(0)
    }

    pub fn role(&self, side: usize) -> Role {
        self.directive(side).role
    }

    pub fn roles(&self) -> (Role, Role) {
        (self.role(0), self.role(1))
    }

    /// Returns the log that `side` shares with its first peer.
    pub fn log(&self, side: usize) -> Option<PeerLog> {
        self.directive(side).logs[0]
    }

    pub fn happened(&self, side: usize, event: impl Fn(&Event) -> bool) -> bool {
        self.events[side].iter().any(event)
    }
}
