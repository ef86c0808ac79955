//! Updates the router's routes, and checks the leases of routed mode.

use controlplane::fields::Sessions;

use super::{CheckResult, Repair, World};
use crate::check::segment::flags;
use crate::net::{Direction, Station};
use crate::plan::is_vip;
use crate::time::S;
use crate::wire::Header;

/// Measures how long the router has lacked a route that a node could provide.
#[derive(Default)]
pub(super) struct RouteGap {
    since_ns: Option<u64>,
}

impl RouteGap {
    fn check(&mut self, now_ns: u64, is_missing: bool) -> CheckResult {
        self.since_ns = is_missing.then(|| self.since_ns.unwrap_or(now_ns));
        if self.since_ns.is_some_and(|since_ns| now_ns > since_ns + S) {
            return Err(
                "the router has had no route for a second, although a node could stand in".into()
            );
        }
        Ok(())
    }
}

impl World {
    pub(super) fn has_session(&self, node: usize) -> bool {
        self.nodes.get(node).is_some_and(|node| {
            !node.repairs.iter().any(|(_, repair)| matches!(repair, Repair::Routing))
        })
    }

    /// Sets the result of each node's test of its BGP session.
    pub(super) fn report_sessions(&self) {
        for (node, process) in self.processes().filter(|_| self.plan.routed.is_some()) {
            let up = if self.has_session(node) { Sessions::IPV4 } else { 0 };
            let sessions = Sessions { up, down: Sessions::IPV4 & !up };
            process.request(move |node, _| node.note_sessions(sessions));
        }
    }

    pub(super) fn update_routes(&mut self) -> CheckResult {
        if self.plan.routed.is_none() {
            return Ok(());
        }
        let next_hops = std::array::from_fn(|node| {
            let process = self.nodes.get(node).and_then(|node| node.process.as_ref());
            let has_session = self.has_session(node);
            let mut is_cut = |direction| {
                self.network.line((Station::Lan(node), direction)).is_some_and(|line| line.is_cut())
            };
            process.is_some_and(|process| process.routes(self.now_ns) == host::Routes::Exported)
                && has_session
                && !is_cut(Direction::In)
                && !is_cut(Direction::Out)
        });
        self.network.ecmp.iter_mut().for_each(|ecmp| ecmp.update(self.now_ns, next_hops));
        self.check_stand_in()
    }

    /// Checks that the router keeps a route while a node with a session can pass packets to a primary without one.
    fn check_stand_in(&mut self) -> CheckResult {
        let connected = || self.processes().filter(|(node, _)| self.has_session(*node));
        let can_stand_in = connected().any(|(node, process)| {
            let primary = process.directive(0).routed.and_then(|routed| routed.passes_to);
            let primary =
                primary.and_then(|peer| self.plan.machines[node].others().nth(peer.as_usize()));
            let is_healthy =
                self.nodes[node].repairs.iter().all(|(_, repair)| matches!(repair, Repair::Drain));
            primary.is_some_and(|primary| !self.has_session(primary))
                && is_healthy
                && process.frozen_until_ns <= self.now_ns
                && !self.record.is_lan_impaired(node, self.now_ns)
        });
        let is_missing = can_stand_in
            && connected()
                .all(|(_, process)| process.routes(self.now_ns) != host::Routes::Exported);
        self.route_gap.check(self.now_ns, is_missing)
    }

    /// Checks that a primary that may send SYNs has left no node with a lease behind.
    pub(super) fn check_forwarders(&self, index: usize) -> CheckResult {
        let Some(primary) = &self.nodes[index].process else { return Ok(()) };
        let directive = primary.directive(0);
        let sends_syns = primary.serves(0) && directive.routed.is_some_and(|it| !it.holds_syns);
        if !sends_syns || self.is_lost(0) {
            return Ok(());
        }

        let isolated = self.processes().find(|(node, process)| {
            let mut logs = directive.logs.iter().flatten();
            *node != index
                && process.has_lease(self.now_ns)
                && process.directive(0).epoch <= directive.epoch
                && !logs.any(|log| log.required && log.incarnation == process.incarnation)
        });
        isolated.map_or(Ok(()), |(node, _)| {
            Err(format!("node {index} may reassign ports while isolated node {node} has a lease"))
        })
    }

    /// Checks that no node forwards without the log of a primary that sends a SYN, which may reuse any backend's port.
    pub(super) fn check_leases(&self, sender: usize, at_ns: u64, frame: &[u8]) -> CheckResult {
        let is_syn = |header: Header| {
            is_vip(header.source.0) && header.has(flags::SYN) && !header.has(flags::ACK)
        };
        let Some(primary) = &self.nodes[sender].process else { return Ok(()) };
        if self.plan.routed.is_none() || self.is_lost(0) || !Header::read(frame).is_some_and(is_syn)
        {
            return Ok(());
        }
        let (directive, mut others) =
            (primary.directive(0), self.processes().filter(|(node, _)| *node != sender));
        let isolated = others.find(|(_, process)| {
            let mut logs = directive.logs.iter().flatten();
            // A node with a newer view has left this primary behind, rather than the reverse.
            process.forwards(at_ns)
                && (process.directive(0).epoch <= directive.epoch)
                && !logs.any(|log| log.required && log.incarnation == process.incarnation)
        });
        isolated.map_or(Ok(()), |(node, _)| {
            Err(format!(
                "a port may have been reassigned while isolated node {node} still forwards"
            ))
        })
    }
}
