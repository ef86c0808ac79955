//! Test harness: two members running in virtual time.

use super::*;
use crate::register::{AnyRegister, FenceChannels, FencedRegister, PairRegister};

const CONFIG: &str = "service[web].port = 80\nshards = 4\n";
const POLL_US: u64 = 1_000;

// Sets of paths, for `Pair::cut`.
pub const NONE: &[Path] = &[];
pub const FIRST: &[Path] = &[Path::Link(Link::First)];
pub const SECOND: &[Path] = &[Path::Link(Link::Second)];
pub const LINKS: &[Path] = &[Path::Link(Link::First), Path::Link(Link::Second)];
pub const LAN: &[Path] = &[Path::Lan];
pub const ALL: &[Path] = &Path::ALL;

pub fn identity(name: &str, incarnation: u64) -> Identity {
    let peer = if name == "a" { "b" } else { "a" };
    Identity {
        config: Manifest::new(CONFIG),
        content: Manifest::new("c0ffee 12 index.html\n"),
        workers: 2,
        ..Identity::sample(name, incarnation, [peer])
    }
}

/// Two members connected by lossless paths that can be cut, with a record of their events.
#[derive(Default)]
pub struct Pair {
    pub now_us: u64,
    pub members: [Option<Member<AnyRegister>>; 2],
    pub has_fence: bool,
    pub fences: [Option<FenceChannels>; 2],
    pub reports: [Report; 2],
    pub directives: [Option<Directive>; 2],
    pub events: [Vec<Event>; 2],
    /// The paths that drop datagrams, indexed by sender.
    pub cut: [&'static [Path]; 2],
    /// Whether each side's transmissions on the LAN are dropped.
    pub lan_tx_down: [bool; 2],
    pub sent: Vec<(usize, Path, Vec<u8>)>,
}

impl Pair {
    pub fn new(a: Option<Identity>, b: Option<Identity>) -> Pair {
        let caught_up = Report { log_applied: true, ..Report::default() };
        let mut pair = Pair { reports: [caught_up; 2], ..Pair::default() };
        for (side, identity) in [(0, a), (1, b)] {
            if let Some(identity) = identity {
                pair.start(side, identity);
            }
        }
        pair
    }

    pub fn with_configs([a, b]: [MemberConfig; 2]) -> Pair {
        let mut pair = Pair::new(None, None);
        pair.start_with(0, a, identity("a", 1), 0);
        pair.start_with(1, b, identity("b", 2), 0);
        pair
    }

    pub fn formed() -> Pair {
        Pair::with_configs(Default::default()).form()
    }

    /// Returns a pair in which a has made a lone start, and b has never run.
    pub fn serving_alone() -> Pair {
        let mut pair = Pair::new(Some(identity("a", 1)), None);
        pair.run_ms(3_100);
        pair
    }

    /// Runs two new members until a is primary and b is its backup.
    pub fn form(mut self) -> Pair {
        self.run_ms(50);
        assert_eq!(self.roles(), (CONFIRMED, Role::Backup));
        self
    }

    pub fn start(&mut self, side: usize, identity: Identity) {
        self.start_with(side, MemberConfig::default(), identity, self.now_us);
    }

    pub fn start_with(&mut self, side: usize, config: MemberConfig, me: Identity, now_us: u64) {
        let register = if self.has_fence {
            let (mut registers, fence) = FencedRegister::for_groups(1);
            self.fences[side] = Some(fence);
            AnyRegister::Fenced(registers.remove(0))
        } else {
            AnyRegister::Pair(PairRegister::default())
        };
        self.members[side] = Some(Member::with_register(config, me, register, now_us).unwrap());
    }

    pub fn run_ms(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now_us += POLL_US;
            self.poll_once();
        }
    }

    pub fn poll_once(&mut self) {
        for (from, path, bytes) in std::mem::take(&mut self.sent) {
            if let Some(member) = &mut self.members[1 - from]
                && !self.cut[from].contains(&path)
                && !(path == Path::Lan && self.lan_tx_down[from])
            {
                let result = member.receive(self.now_us, path, &bytes);
                assert!(matches!(result, Ok(()) | Err(MessageError::UnknownKey(_))), "{result:?}");
            }
        }
        for side in 0..2 {
            let Some(member) = &mut self.members[side] else { continue };
            let sent = &mut self.sent;
            let mut emit = |path, _, bytes: &[u8]| sent.push((side, path, bytes.to_vec()));
            self.directives[side] = Some(member.poll(self.now_us, &self.reports[side], &mut emit));
            while let Some((_, event)) = member.next_event() {
                self.events[side].push(event);
            }
        }
    }

    /// Runs until `side` sends a datagram, and returns it.
    pub fn next_from(&mut self, side: usize) -> (Path, Vec<u8>) {
        loop {
            self.run_ms(1);
            if let Some((_, path, bytes)) = self.sent.iter().find(|(from, ..)| *from == side) {
                return (*path, bytes.clone());
            }
        }
    }

    pub fn member(&mut self, side: usize) -> &mut Member<AnyRegister> {
        self.members[side].as_mut().unwrap()
    }

    pub fn command(&mut self, side: usize, command: &RoleCommand) -> CommandResult {
        self.members[side].as_mut().unwrap().command(self.now_us, command)
    }

    pub fn note_carrier(&mut self, side: usize, carrier: bool) {
        self.members[side].as_mut().unwrap().note_carrier(self.now_us, carrier);
    }

    pub fn status(&self, side: usize) -> MemberStatus {
        self.members[side].as_ref().unwrap().status(self.now_us)
    }

    pub fn directive(&self, side: usize) -> Directive {
        self.directives[side].expect("member should have been polled")
    }

    pub fn roles(&self) -> (Role, Role) {
        (self.role(0), self.role(1))
    }

    pub fn role(&self, side: usize) -> Role {
        self.directive(side).role
    }

    /// Returns the log that `side` shares with its peer.
    pub fn log(&self, side: usize) -> Option<PeerLog> {
        self.directive(side).logs[0]
    }

    pub fn happened(&self, side: usize, event: impl Fn(&Event) -> bool) -> bool {
        self.events[side].iter().any(event)
    }
}
