//! Checks the nodes: their roles, their backends' health and their counts of connections.

use std::collections::HashSet;

use harness::{Lab, Node, eventually, items, peer_of, text};

use super::{Outcome, Site, Step, TIMEOUT_S};

/// These events may occur only as a step's own. The epoch cannot replace the ones about roles,
/// because a primary without its peer keeps raising it.
const EVENTS: &[&str] = &[
    "took_over",
    "switched_over",
    "admission_began",
    "backup_removed",
    "lone_start",
    "two_primaries",
    "diverged",
    "backend_down",
    "backends_unreachable",
    "no_backend",
];

pub struct Watch<'a> {
    lab: &'a Lab,
    primary: Node,
    seen_lines: HashSet<String>,
}

impl Watch<'_> {
    pub fn new(lab: &Lab) -> Watch<'_> {
        let mut watch = Watch { lab, primary: lab.primary(), seen_lines: HashSet::new() };
        // A node that starts late joins by a state transfer.
        watch.new_lines("admission_began");
        watch
    }

    /// Checks that only `step` has happened since the last call, and records the nodes' memory.
    pub(super) fn check(&mut self, step: Option<Step>, outcome: &mut Outcome) {
        self.check_roles(step, outcome);
        self.check_events(step, outcome);

        for node in self.lab.nodes() {
            let resident_kib = self.lab.resident_kib(node);
            outcome.row[format!("rss_{node}_mib")] = (resident_kib.unwrap_or(0) / 1024).into();
            if resident_kib.is_some() {
                self.check_backends(node, outcome);
            }
        }
    }

    fn check_roles(&mut self, step: Option<Step>, outcome: &mut Outcome) {
        let is_failover = step.is_some_and(Step::is_failover);
        let expected = if is_failover { peer_of(self.primary) } else { self.primary };
        self.primary = self.lab.primary();
        if self.primary != expected {
            outcome.fail(format!("The primary is {} instead of {expected}", self.primary));
        }

        if step != Some(Step::Crash) && !self.lab.node(peer_of(self.primary)).in_sync {
            outcome.fail("The backup is not in sync");
        }
    }

    fn check_events(&mut self, step: Option<Step>, outcome: &mut Outcome) {
        for &event in EVENTS {
            let expected = usize::from(step.and_then(Step::event) == Some(event));
            let lines = self.new_lines(event);
            if lines.len() != expected {
                eprintln!("{}", lines.join("\n"));
                outcome.fail(format!("Expected {expected} {event} events, found {}", lines.len()));
            }
        }
    }

    /// Reads the logs, which unlike `holdfast events` evict nothing and outlast a crash.
    fn new_lines(&mut self, event: &str) -> Vec<String> {
        let field = format!("event=\"{event}\"");
        let mut lines = Vec::new();
        for node in self.lab.nodes() {
            for line in self.lab.log(node).lines() {
                if line.contains(&field) && self.seen_lines.insert(line.into()) {
                    lines.push(format!("{node}: {line}"));
                }
            }
        }
        lines
    }

    /// A backup does not log the results of its health checks.
    fn check_backends(&self, node: Node, outcome: &mut Outcome) {
        for pool in self.lab.rows("backends", node) {
            let backends = items(&pool["backends"]).iter();
            let down = backends.filter(|backend| backend["health"]["state"] == "down").count();
            if down > 0 {
                let name = text(&pool["name"]);
                outcome.fail(format!("Node {node} finds {down} backends of pool {name} down"));
            }
        }
    }
}

/// Checks that the backends and the nodes hold only the connections that clients have left open.
pub(super) fn check_connections(site: &Site, open: u64, outcome: &mut Outcome) {
    let mut check = |holder: &str, connections: &dyn Fn() -> u64| {
        if !eventually(TIMEOUT_S, || connections() == open) {
            outcome
                .fail(format!("Expected {open} connections on {holder}, found {}", connections()));
        }
    };

    check("the backends", &|| site.backend_sockets(""));
    for node in site.lab.nodes() {
        // A relayed client counts twice, so this also shows that all are forwarded.
        check(&format!("node {node}"), &|| site.lab.node(node).connections);
    }
}
