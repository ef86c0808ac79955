//! Fitness: whether a node could serve, according to its own tests and those of its peers.
//!
//! Some tests are conclusive by themselves. Others can fail for reasons that concern the whole cluster, such as a dead
//! backend or a firewall that admits only certain clients. Those make a node unfit only if a peer passes the same item.
//! Each node assesses itself, and sends the result in its heartbeats.
//!
//! Real traffic outranks all of that: a node does not fail an item for which it passes new connections. Such traffic is
//! not held against the peers, because an idle node has no chance to match it.

pub mod clients;
pub mod rounds;

use std::fmt;

use contract::Outcomes;

/// How long a node must fail an item that a peer passes. The nodes run their tests at different times.
const SETTLE_US: u64 = 2_000_000;
/// How long a difference is remembered while the nodes have nothing to compare, as during a reload.
const GAP_US: u64 = 10_000_000;
/// The tests whose items are compared with the peers', in the order of [`Fitness::outcomes`].
const COMPARED: [Test; 6] =
    [Test::Services, Test::BackendPaths, Test::Mtu, Test::Checks, Test::Register, Test::Networks];

/// The discriminants are part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Test {
    Lan = 0,
    Forwarding = 1,
    Services = 2,
    BackendPaths = 3,
    Mtu = 4,
    Checks = 5,
    Clients = 6,
    Disk = 7,
    Register = 8,
    Router = 9,
    Networks = 10,
    Loss = 11,
    Claim = 12,
}

/// How much of the service a node could not provide.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impairment {
    None,
    Partial,
    Total,
}

impl Test {
    pub const ALL: [Test; 13] = {
        use Test::*;
        [
            Lan,
            Forwarding,
            Services,
            BackendPaths,
            Mtu,
            Checks,
            Clients,
            Disk,
            Register,
            Router,
            Networks,
            Loss,
            Claim,
        ]
    };

    /// Returns the name in the status and the metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Test::Lan => "lan",
            Test::Forwarding => "forwarding",
            Test::Services => "services",
            Test::BackendPaths => "backend_paths",
            Test::Mtu => "mtu",
            Test::Checks => "checks",
            Test::Clients => "clients",
            Test::Disk => "disk",
            Test::Register => "register",
            Test::Router => "router",
            Test::Networks => "networks",
            Test::Loss => "loss",
            Test::Claim => "claim",
        }
    }

    #[must_use]
    pub fn from_name(name: &str) -> Option<Test> {
        Test::ALL.into_iter().find(|test| test.name() == name)
    }

    /// Returns how long a peer must do better. The network probes have their own hysteresis.
    fn settle_us(self) -> u64 {
        if self == Test::Networks { 0 } else { SETTLE_US }
    }

    pub(crate) fn impairment(self) -> Impairment {
        match self {
            Test::Lan | Test::Forwarding | Test::Networks | Test::Claim => Impairment::Total,
            Test::Services | Test::BackendPaths | Test::Mtu | Test::Checks | Test::Loss => {
                Impairment::Partial
            }
            // A client that gets itself banned must not be able to move the service.
            Test::Clients | Test::Disk | Test::Register => Impairment::None,
            // A primary needs no route of its own, because the other nodes pass packets to it.
            Test::Router => Impairment::None,
        }
    }
}

/// Describes the failure of the test, and the likely remedy.
impl fmt::Display for Test {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failure = match self {
            Test::Lan => "it has lost its LAN; check its cable, NIC and switch port",
            Test::Forwarding => {
                "its host passes no traffic for the VIPs; run `holdfast doctor` there, and check its firewall, routes \
                 and addresses"
            }
            Test::Services => {
                "its host blocks a service that a peer's host admits, or it cannot reach a gateway that a peer reaches; \
                 compare their firewalls, routes and gateways"
            }
            Test::BackendPaths => {
                "its host blocks the traffic with a backend, unlike a peer's host; compare their firewalls and routes"
            }
            Test::Mtu => {
                "its host or switch port has a smaller MTU than a peer's; give both the same MTU"
            }
            Test::Checks => {
                "it cannot reach a backend that a peer reaches; `holdfast backends` there shows the cause"
            }
            Test::Clients => {
                "its host blocks a connected client or routes it differently than a peer's host; compare their \
                 firewalls and routes"
            }
            Test::Register => {
                "it cannot reach the register, unlike a peer; see the register line of its status, and check its firewall"
            }
            Test::Router => {
                "a BGP session of its host is down; check its routing daemon with `holdfast doctor` there"
            }
            Test::Networks => {
                "it has lost a network; see the networks line of its status, and check that cable, switch port and VLAN"
            }
            Test::Loss => "its network loses many packets; check its cable, NIC and switch port",
            Test::Claim => {
                "its node.claim command could not move the VIPs; see claim_failed in its log, and repair the command; \
                 a backup then needs a restart, or `holdfast switchover --force`"
            }
            Test::Disk => {
                "its voter cannot write register.state; repair the disk, and the voter resumes"
            }
        };
        write!(f, "fails the {} test: {failure}", self.name())
    }
}

/// A set of failed tests. It may contain those of a later release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Faults(pub(crate) u16);

impl Faults {
    #[must_use]
    pub fn with(self, test: Test, is_failed: bool) -> Faults {
        Faults(self.0 & !(1 << test as u16) | u16::from(is_failed) << test as u16)
    }

    #[must_use]
    pub fn has(self, test: Test) -> bool {
        self.0 & 1 << test as u16 != 0
    }

    pub fn iter(self) -> impl Iterator<Item = Test> {
        Test::ALL.into_iter().filter(move |test| self.has(*test))
    }

    #[must_use]
    pub fn impairment(self) -> Impairment {
        self.iter().map(Test::impairment).max().unwrap_or(Impairment::None)
    }

    #[must_use]
    pub fn names(self) -> Vec<String> {
        self.iter().map(|test| test.name().into()).collect()
    }
}

/// The results of sending packets through the host's routing and firewall.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PathResults {
    /// No flow passes in both directions, and that cannot be explained by a list of admitted clients.
    pub is_blocked: bool,
    /// New connections to each service, from its own network and from behind the gateway.
    pub services: Outcomes,
    pub backends: Outcomes,
    /// A scale of packet sizes.
    pub mtu: Outcomes,
    pub served: Served,
}

/// The items of each test for which the node has recently passed new connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Served {
    pub services: u32,
    pub backends: u32,
    pub checks: u32,
}

impl Served {
    fn items(self, test: Test) -> u32 {
        match test {
            Test::Services => self.services,
            Test::BackendPaths => self.backends,
            Test::Checks => self.checks,
            _ => 0,
        }
    }
}

/// A node's assessment of itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Fitness {
    pub faults: Faults,
    pub(crate) outcomes: [Outcomes; COMPARED.len()],
}

impl Fitness {
    /// Returns whether the node is cut off from the register right now. Its faults show that only after a delay.
    pub(crate) fn lacks_register(&self) -> bool {
        COMPARED
            .iter()
            .zip(self.outcomes)
            .any(|(test, outcomes)| *test == Test::Register && outcomes.failed != 0)
    }
}

/// What a node knows about itself, apart from its paths.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Evidence {
    pub has_lost_lan: bool,
    pub is_lossy: bool,
    pub has_failed_disk: bool,
    pub lacks_register: bool,
    pub lacks_session: bool,
    pub checks: Outcomes,
    pub networks: Outcomes,
    pub gateways: Outcomes,
}

#[derive(Debug, Default)]
pub(crate) struct Assessor {
    pub paths: PathResults,
    pub clients: clients::Sample,
    /// Whether the NIC of a further network has lost its carrier.
    pub lacks_network_carrier: bool,
    /// Whether the last attempt to move the VIPs to this node by a command has failed.
    pub has_failed_claim: bool,
    pub own: Fitness,
    comparisons: [Comparison; COMPARED.len()],
}

/// Compares the items of one test with the peers'.
#[derive(Debug, Default)]
struct Comparison {
    /// The items on which a peer has done better since `since_us`.
    behind: u32,
    since_us: u64,
    compared_us: u64,
    is_failed: bool,
}

impl Comparison {
    /// Returns whether the node fails the test.
    fn update(&mut self, now_us: u64, test: Test, own: Outcomes, peers: Outcomes) -> bool {
        let is_repaired = self.behind & own.passed & !own.failed == self.behind;
        if [own, peers].contains(&Outcomes::default())
            && !is_repaired
            && now_us < self.compared_us + GAP_US
        {
            return self.is_failed;
        }
        let items = own.failed & peers.passed;
        // Backends that fail one after the other must not add up to a lasting difference.
        (self.behind, self.since_us) = match self.behind & items {
            _ if self.is_failed => (items, self.since_us),
            0 => (items, now_us),
            lasting => (lasting, self.since_us),
        };
        self.compared_us = now_us;
        self.is_failed = items != 0 && now_us >= self.since_us + test.settle_us();
        self.is_failed
    }
}

impl Assessor {
    /// Updates the node's fitness. `peers` are the reachable nodes with the same configuration.
    pub fn assess(
        &mut self,
        now_us: u64,
        evidence: Evidence,
        peers: impl Iterator<Item = Fitness>,
    ) {
        let PathResults { is_blocked, services, backends, mtu, served } = self.paths;
        let is_blocked = is_blocked && served.services | served.backends == 0;

        // Only hosts have path probes, and only appliances probe their gateways.
        let services = if services == Outcomes::default() { evidence.gateways } else { services };

        let mut register = Outcomes::default();
        register.add(0, !evidence.lacks_register);
        let outcomes = [services, backends, mtu, evidence.checks, register, evidence.networks];
        let mut elsewhere = [Outcomes::default(); COMPARED.len()];
        for peer in peers {
            for (all, theirs) in elsewhere.iter_mut().zip(peer.outcomes) {
                all.passed |= theirs.passed & !theirs.failed;
                all.failed |= theirs.failed;
            }
        }

        let mut faults = Faults::default()
            .with(Test::Lan, evidence.has_lost_lan)
            .with(Test::Loss, evidence.is_lossy)
            .with(Test::Forwarding, is_blocked)
            .with(Test::Clients, self.clients.failed_client().is_some() && !is_blocked)
            .with(Test::Router, evidence.lacks_session)
            .with(Test::Claim, self.has_failed_claim)
            .with(Test::Disk, evidence.has_failed_disk);
        for (index, test) in COMPARED.into_iter().enumerate() {
            let comparison = &mut self.comparisons[index];
            let is_behind = comparison.update(now_us, test, outcomes[index], elsewhere[index]);
            let is_failed = is_behind && comparison.behind & !served.items(test) != 0;
            // A host that passes nothing fails all of these tests.
            faults = faults.with(test, is_failed && !is_blocked);
        }
        if self.lacks_network_carrier {
            faults = faults.with(Test::Networks, true);
        }
        self.own = Fitness { faults, outcomes };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the faults after a series of pairs of own and peer's failed checks, each of which lasts for a second.
    fn faults(series: impl IntoIterator<Item = (u32, u32)>) -> Faults {
        let mut assessor = Assessor::default();
        for (second, (own, theirs)) in (0..).zip(series) {
            let [checks, theirs] = [own, theirs].map(|failed| Outcomes { failed, passed: !failed });
            let mut peer = Fitness::default();
            peer.outcomes[3] = theirs;
            let evidence = Evidence { checks, ..Evidence::default() };
            assessor.assess(second * 1_000_000, evidence, [peer].into_iter());
        }
        assessor.own.faults
    }

    #[test]
    fn traffic_outranks_only_the_items_that_it_uses() {
        let faults = |is_blocked, items| {
            let failed = Outcomes { failed: 0b11, passed: 0 };
            let served = Served { services: items, backends: items, checks: items };
            let paths = PathResults {
                is_blocked,
                services: failed,
                backends: failed,
                served,
                ..PathResults::default()
            };
            let mut assessor = Assessor { paths, ..Assessor::default() };

            let peer = Fitness {
                outcomes: [Outcomes { failed: 0, passed: 0b11 }; _],
                ..Fitness::default()
            };
            let evidence = Evidence { checks: failed, ..Evidence::default() };
            for now_us in [0, SETTLE_US] {
                assessor.assess(now_us, evidence, [peer].into_iter());
            }
            assert_eq!(assessor.own.outcomes[0].passed, 0, "an idle peer could not match this");
            assessor.own.faults.names()
        };
        assert_eq!(faults(true, 0), ["forwarding"]);
        assert_eq!(faults(false, 0b01), ["services", "backend_paths", "checks"]);
        assert!(faults(true, 0b11).is_empty());
    }

    #[test]
    fn difference_outlasts_a_reload_but_not_a_repair() {
        let [none, fails, passes] =
            [(0, 0), (1, 0), (0, 1)].map(|(failed, passed)| Outcomes { failed, passed });
        let mut comparison = Comparison::default();
        for (second, own, peers, is_failed) in [
            (0, fails, passes, false),
            (1, none, passes, false),
            (2, fails, passes, true),
            (3, fails, none, true),
            (4, passes, none, false),
            (5, fails, passes, false),
            (7, fails, passes, true),
            (17, none, none, false),
        ] {
            assert_eq!(
                comparison.update(second * 1_000_000, Test::Checks, own, peers),
                is_failed,
                "at {second} s"
            );
        }
    }

    #[test]
    fn only_a_lasting_difference_from_a_peer_makes_a_node_unfit() {
        assert!(faults([(0b01, 0b10); 3]).has(Test::Checks));
        assert_eq!(faults([(0b01, 0b10); 2]), Faults::default(), "the peer may still notice");
        assert_eq!(faults([(0b11, 0b11); 60]), Faults::default(), "the backends are down");
        let rolling_restart = (0..30).map(|second| (1 << (second / 2), 0));
        assert_eq!(faults(rolling_restart), Faults::default());
    }
}
