//! Fitness: whether a node could serve, according to its own tests and those of its peers.
//!
//! Some tests are conclusive by themselves. Others can fail for reasons that concern the whole cluster, such as a dead
//! backend or a firewall that admits only certain clients. Those make a node unfit only if a peer passes the same item.
//! Each node assesses itself, and sends the result in its heartbeats.

use std::fmt;

use contract::Outcomes;

/// How long a node must fail an item that a peer passes. The nodes run their tests at different times.
const SETTLE_US: u64 = 2_000_000;
/// The tests whose items are compared with the peers', in the order of [`Fitness::outcomes`].
const COMPARED: [Test; 6] =
    [Test::Services, Test::BackendPaths, Test::Mtu, Test::Clients, Test::Checks, Test::Register];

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
}

/// How much of the service a node could not provide.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impairment {
    None,
    Partial,
    Total,
}

impl Test {
    pub const ALL: [Test; 9] = {
        use Test::*;
        [Lan, Forwarding, Services, BackendPaths, Mtu, Checks, Clients, Disk, Register]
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
        }
    }

    #[must_use]
    pub fn from_name(name: &str) -> Option<Test> {
        Test::ALL.into_iter().find(|test| test.name() == name)
    }

    fn impairment(self) -> Impairment {
        match self {
            Test::Lan | Test::Forwarding => Impairment::Total,
            Test::Services | Test::BackendPaths | Test::Mtu | Test::Checks => Impairment::Partial,
            // A client that gets itself banned must not be able to move the service.
            Test::Clients | Test::Disk | Test::Register => Impairment::None,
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
                "its host blocks a service that a peer's host admits; compare their firewalls, routes and gateways"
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
                "its host blocks or diverts a connected client, unlike a peer's host; compare their firewalls and routes"
            }
            Test::Register => {
                "it cannot reach the register, unlike a peer; see the register line of its status, and check its firewall"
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
    /// A sample of the open connections: whether they pass, and whether the replies leave on the VIP's network.
    pub clients: Outcomes,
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
    pub has_failed_disk: bool,
    pub lacks_register: bool,
    pub checks: Outcomes,
}

#[derive(Debug, Default)]
pub(crate) struct Assessor {
    pub paths: PathResults,
    pub own: Fitness,
    /// For each compared test, the items on which a peer has done better without interruption, and since when.
    behind: [Option<(u32, u64)>; COMPARED.len()],
}

impl Assessor {
    /// Updates the node's fitness. `peers` are the reachable nodes with the same configuration.
    pub fn assess(
        &mut self,
        now_us: u64,
        evidence: Evidence,
        peers: impl Iterator<Item = Fitness>,
    ) {
        let PathResults { is_blocked, services, backends, mtu, clients } = self.paths;
        let mut register = Outcomes::default();
        register.add(0, !evidence.lacks_register);
        let outcomes = [services, backends, mtu, clients, evidence.checks, register];
        let mut passed_elsewhere = [0; COMPARED.len()];
        for peer in peers {
            for (passed, theirs) in passed_elsewhere.iter_mut().zip(peer.outcomes) {
                *passed |= theirs.passed & !theirs.failed;
            }
        }
        let mut faults = Faults::default()
            .with(Test::Lan, evidence.has_lost_lan)
            .with(Test::Forwarding, is_blocked)
            .with(Test::Disk, evidence.has_failed_disk);
        for (index, test) in COMPARED.into_iter().enumerate() {
            let items = outcomes[index].failed & passed_elsewhere[index];
            let lasting = self.behind[index].map(|(earlier, since_us)| (earlier & items, since_us));
            let is_known = self.own.faults.has(test);
            self.behind[index] = match lasting {
                _ if items == 0 => None,
                Some((_, since_us)) if is_known => Some((items, since_us)),
                // Backends that fail one after the other must not add up to a lasting difference.
                Some((0, _)) | None => Some((items, now_us)),
                lasting => lasting,
            };
            let is_due =
                self.behind[index].is_some_and(|(_, since_us)| now_us >= since_us + SETTLE_US);
            // A host that passes nothing fails all of these tests.
            faults = faults.with(test, is_due && !is_blocked);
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
            peer.outcomes[4] = theirs;
            let evidence = Evidence { checks, ..Evidence::default() };
            assessor.assess(second * 1_000_000, evidence, [peer].into_iter());
        }
        assessor.own.faults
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
