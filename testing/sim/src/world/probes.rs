//! Models the hosts' path probes during an [`Incident`], and checks the resulting alarms and roles.

use controlplane::fitness::clients::{Client, ClientPath, PathKind, Probed, Survey, gateway_bits};
use controlplane::fitness::rounds::{GatewayEntry, Round, Rounds};

use super::{CheckResult, World};
use crate::plan::Incident;
use crate::time::{MS, S, US};

/// When an incident begins, after some healthy rounds.
const BEGIN_NS: u64 = 2 * S;
const GATEWAY_RETURNS_NS: u64 = 12 * S;
/// The time within which a member handles a request.
const REPLY_NS: u64 = 20 * MS;
/// More client networks than a round can probe.
const NETWORKS: u8 = 150;

struct ProbedHost {
    incident: Incident,
    /// Whether the node was the primary at first.
    is_primary: bool,
    /// The client network that needs a static route.
    inner_network: u8,
    rounds: Rounds,
    survey: Survey,
    next_round_ns: u64,
    failed_tests: Vec<String>,
}

impl World {
    pub(super) fn run_incident(&mut self, incident: Incident) -> CheckResult {
        let Some(primary) = self.first_primary() else { return Ok(()) };
        let began_ns = self.now_ns;
        let inner_network = self.random.below(NETWORKS.into()) as u8;
        let mut hosts = [0, 1].map(|node| ProbedHost {
            incident,
            is_primary: node == primary,
            inner_network,
            rounds: Rounds::default(),
            survey: Survey::default(),
            next_round_ns: began_ns + self.random.below(S),
            failed_tests: Vec::new(),
        });

        while self.now_ns < began_ns + Incident::DURATION_NS {
            let node = usize::from(hosts[1].next_round_ns < hosts[0].next_round_ns);
            self.run_until(hosts[node].next_round_ns)?;
            self.run_round(node, &mut hosts[node], self.now_ns - began_ns)?;
            hosts[node].next_round_ns += S + self.random.below(100 * MS);
        }

        if hosts.iter().any(|host| host.failed_tests != host.expected_failure().as_slice()) {
            return Err(format!("{incident:?}: a broken host was not reported"));
        }
        if (self.first_primary() != Some(primary)) != (incident == Incident::BlockedPrimary) {
            return Err(format!("{incident:?}: the wrong node serves"));
        }
        self.coverage.count("probe incidents", &format!("{incident:?}"));
        Ok(())
    }

    fn first_primary(&self) -> Option<usize> {
        self.processes().find(|(_, process)| process.serves(0)).map(|(node, _)| node)
    }

    /// Does what the daemon's probe thread does, and checks for a false alarm.
    fn run_round(&mut self, node: usize, host: &mut ProbedHost, elapsed_ns: u64) -> CheckResult {
        let Some(process) = &self.nodes[node].process else { return Ok(()) };
        let reply = process.request(|node, now_us| {
            (node.client_listings(now_us), node.status(now_us, 0).failed_tests)
        });
        self.run_until(self.now_ns + REPLY_NS)?;
        let Some((listings, failed_tests)) = reply.take() else { return Ok(()) };

        let is_false = |test: &&String| host.expected_failure() != Some(test.as_str());
        if let Some(test) = failed_tests.iter().find(is_false) {
            return Err(format!("{:?}: healthy node {node} fails the {test} test", host.incident));
        }
        host.failed_tests = failed_tests;

        if host.survey.needs_clients() {
            host.survey.add_clients((0..NETWORKS).map(client).collect(), true);
        }
        let agenda = host.survey.begin_round(&listings);
        let clients = agenda.compared.iter().chain(&agenda.swept);
        let probed =
            clients.map(|client| (*client, host.probe_client(*client, elapsed_ns))).collect();
        let sample = host.survey.end_round(&listings, &agenda, &probed);

        let results = host.rounds.add(host.probe_service(elapsed_ns));
        if let Some(process) = &self.nodes[node].process {
            process.request(move |node, _| {
                node.note_paths(results);
                node.note_clients(&sample);
            });
        }
        Ok(())
    }
}

impl ProbedHost {
    fn expected_failure(&self) -> Option<&'static str> {
        match (self.incident, self.is_primary) {
            (Incident::BlockedPrimary, true) => Some("services"),
            (Incident::MissingRoute, false) => Some("clients"),
            _ => None,
        }
    }

    /// The primary's entry expires early and is restored late, whereas the backup's outlasts the outage.
    fn gateway_works(&self, elapsed_ns: u64) -> Option<bool> {
        let end_ns = GATEWAY_RETURNS_NS + if self.is_primary { 2500 * MS } else { 0 };
        let is_down = self.incident == Incident::GatewayReboot && elapsed_ns < end_ns;
        let silent_ns = if is_down { elapsed_ns.saturating_sub(BEGIN_NS) } else { 0 };
        let has_failed = self.is_primary && silent_ns > 3 * S;
        GatewayEntry { has_failed, silent_us: silent_ns / US }.works()
    }

    fn probe_service(&self, elapsed_ns: u64) -> Round {
        let has_firewall = self.is_primary
            && matches!(self.incident, Incident::RateLimit | Incident::BlockedPrimary);
        let drops_probes = has_firewall && elapsed_ns >= BEGIN_NS;
        let admits_one = self.incident == Incident::RateLimit && elapsed_ns % (4 * S) < 1200 * MS;

        let mut round = Round::default();
        round.services.add(0, !drops_probes);
        if let Some(works) = self.gateway_works(elapsed_ns) {
            round.services.add(1, works);
        }
        if has_firewall && (!drops_probes || admits_one) {
            round.traffic.services.add(0, true);
        }
        round
    }

    fn probe_client(&self, target: Client, elapsed_ns: u64) -> Probed {
        let works = self.gateway_works(elapsed_ns);
        let has_route = self.is_primary || self.incident != Incident::MissingRoute;
        let (kind, gateway, prefix) = match self.incident {
            _ if works == Some(false) => (PathKind::Blocked, 0, 0),
            _ if has_route && target == client(self.inner_network) => (PathKind::Static, 2, 24),
            Incident::OwnGateways if self.is_primary => (PathKind::Default, 3, 0),
            _ => (PathKind::Default, 1, 0),
        };

        let gateways = gateway_bits([192, 0, 2, gateway].into());
        let is_confirmed = works == Some(true);
        Probed {
            path: ClientPath { kind, gateways, is_confirmed, ..ClientPath::default() },
            prefix,
        }
    }
}

fn client(network: u8) -> Client {
    Client { address: [10, 0, network, 1].into(), vip: 0, port: 80 }
}
