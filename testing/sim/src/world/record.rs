//! The simulator's own record of the faults that it has injected. It is independent of anything that nodes report.

use std::ops::Range;

use contract::{Incarnation, Link};

use crate::net::{Direction, LineId, Station};
use crate::plan::{Fault, Incident};
use crate::time::MS;

/// Time within which a node reacts to an unresponsive peer: the maximum detection timeout plus a few heartbeats.
const REACTION_NS: u64 = 150 * MS;
/// Maximum interval between a node's address resolution requests for one neighbor.
const NEIGHBOR_RETRY_NS: u64 = 500 * MS;

/// The effect of an injected fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Impact {
    /// A line may lose heartbeats. On a replication link, the direction `In` represents the receiving NIC.
    Line(LineId),
    /// `node` receives nothing from `peer` on the replication links.
    Blocked { node: usize, peer: usize },
    /// A node is frozen, or its clock has jumped by the duration of the entry.
    Stall { node: usize, stalled: Incarnation },
    /// A node is down.
    Dead { node: usize, dead: Incarnation },
    /// A node or the witness has a lasting fault.
    Broken { machine: usize },
    /// A node runs with the wrong key.
    WrongKey { node: usize },
    /// An operator has drained a node.
    Drain { incarnation: Incarnation },
    /// An operator has reloaded a node.
    Reload { edition: u8 },
    /// Any other fault or command that can move a role or delay a join.
    Disturbance,
}

/// All injected faults, each with its time range.
#[derive(Debug, Default)]
pub(super) struct FaultRecord {
    entries: Vec<(Impact, Range<u64>)>,
}

impl FaultRecord {
    pub fn add(&mut self, impact: Impact, time: Range<u64>) {
        self.entries.push((impact, time));
    }

    /// Records a fault whose impact does not depend on the state of a node.
    pub fn add_fault(&mut self, now_ns: u64, fault: &Fault) {
        let nic = |station| {
            [Direction::In, Direction::Out]
                .map(|direction| Impact::Line((station, direction)))
                .to_vec()
        };
        let (impacts, for_ns) = match *fault {
            Fault::Cut { line, for_ns }
            | Fault::Loss { line, for_ns, .. }
            | Fault::Bursts { line, for_ns, .. }
            | Fault::Mangle { line, for_ns, .. }
            | Fault::Throttle { line, for_ns, .. } => (vec![Impact::Line(line)], for_ns),
            Fault::TailLoss { station, .. } => (vec![Impact::Line((station, Direction::In))], 1),
            Fault::RoutingDown { node, for_ns } => {
                (vec![Impact::Line((Station::Lan(node), Direction::In))], for_ns)
            }
            Fault::Unplug { host, for_ns } => {
                (vec![Impact::Line((Station::Host(host), Direction::In))], for_ns)
            }
            Fault::BlockPeer { node, peer, for_ns } => {
                (vec![Impact::Blocked { node, peer }], for_ns)
            }
            Fault::LimitNic { node, link: true, for_ns, .. } => (nic(Station::Link(node)), for_ns),
            Fault::LimitNic { node, link: false, for_ns, .. }
            | Fault::CutNetwork { node, for_ns, .. } => (nic(Station::Lan(node)), for_ns),
            Fault::Reload { edition, .. } => (vec![Impact::Reload { edition }], 1),
            Fault::RollBack { .. } => (vec![Impact::Reload { edition: 0 }], 1),
            Fault::Switchover | Fault::Resize { .. } | Fault::Install { .. } => {
                (vec![Impact::Disturbance], 1)
            }
            Fault::Probes(Incident::BlockedPrimary) => {
                (vec![Impact::Disturbance], Incident::DURATION_NS)
            }
            Fault::Slow { for_ns, .. }
            | Fault::Misconfig { for_ns, .. }
            | Fault::CutRegister { for_ns, .. }
            | Fault::FailDisk { for_ns, .. }
            | Fault::Unfit { for_ns, .. }
            | Fault::FailClaim { for_ns, .. }
            | Fault::WitnessDown { for_ns }
            | Fault::FenceDown { for_ns }
            | Fault::ReduceMtu {
                line: (Station::Lan(_) | Station::Link(_) | Station::SecondLink(_), _),
                for_ns,
                ..
            } => (vec![Impact::Disturbance], for_ns),
            _ => return,
        };
        self.entries.extend(impacts.into_iter().map(|impact| (impact, now_ns..now_ns + for_ns)));
    }

    /// Closes the open-ended entries of a node that restarts.
    pub fn restart(&mut self, now_ns: u64, index: usize) {
        for (impact, time) in &mut self.entries {
            if matches!(*impact, Impact::Dead { node, .. } | Impact::WrongKey { node } if node == index)
            {
                time.end = time.end.min(now_ns);
            }
        }
    }

    fn has(&self, during: &Range<u64>, predicate: impl Fn(Impact) -> bool) -> bool {
        let overlaps = |time: &Range<u64>| time.start <= during.end && during.start < time.end;
        self.entries.iter().any(|(impact, time)| overlaps(time) && predicate(*impact))
    }

    /// Returns the latest edition of the configuration that any node had been given by `at_ns`.
    pub fn edition_at(&self, at_ns: u64) -> usize {
        let editions = self.entries.iter().filter_map(|(impact, time)| match impact {
            Impact::Reload { edition } if time.start <= at_ns => Some(usize::from(*edition)),
            _ => None,
        });
        editions.max().unwrap_or(0)
    }

    /// Returns the number of faults and commands that affected the cluster during a period. A dead node counts only
    /// when it crashes and when it restarts.
    pub fn disturbances(&self, during: &Range<u64>) -> usize {
        let is_within = |at_ns| usize::from((during.start..=during.end).contains(&at_ns));
        let counts = self.entries.iter().map(|(impact, time)| match impact {
            Impact::Line((Station::Host(_) | Station::Backend(_), _)) => 0,
            Impact::Dead { .. } => is_within(time.start) + is_within(time.end),
            _ => usize::from(time.start <= during.end && during.start <= time.end),
        });
        counts.sum()
    }

    pub fn is_disturbed(&self, during: &Range<u64>) -> bool {
        self.disturbances(during) > 0
    }

    /// Returns whether nothing has kept a heartbeat from arriving promptly in the seconds before `at_ns`.
    pub fn is_undisturbed(&self, at_ns: u64) -> bool {
        !self.has(&(at_ns.saturating_sub(2_000 * MS)..at_ns), |impact| match impact {
            Impact::Line((station, _)) => {
                !matches!(station, Station::Host(_) | Station::Backend(_))
            }
            _ => matches!(impact, Impact::Blocked { .. } | Impact::Stall { .. }),
        })
    }

    /// Returns whether a node's line to the service LAN was impaired at some time in `during`.
    pub fn has_lan_fault(&self, during: Range<u64>) -> bool {
        self.has(&during, |impact| matches!(impact, Impact::Line((Station::Lan(_), _))))
    }

    /// Returns whether the line to a client's host was impaired at `at_ns`.
    pub fn may_miss_frames(&self, host: usize, at_ns: u64) -> bool {
        self.has(&(at_ns..at_ns), |impact| {
            impact == Impact::Line((Station::Host(host), Direction::In))
        })
    }

    pub fn is_lan_impaired(&self, node: usize, at_ns: u64) -> bool {
        self.is_impaired(Station::Lan(node), Station::Lan(node), &(at_ns..at_ns))
    }

    /// Returns whether a node's LAN port was impaired so shortly before `at_ns` that its peer may still react to that.
    pub fn was_lan_impaired_before(&self, node: usize, at_ns: u64) -> bool {
        self.is_impaired(Station::Lan(node), Station::Lan(node), &before(at_ns))
    }

    /// Returns whether a fault on a node's LAN port had lasted for `min_ns` by `at_ns`.
    pub fn had_lan_outage(&self, node: usize, min_ns: u64, at_ns: u64) -> bool {
        self.entries.iter().any(|(impact, time)| {
            matches!(*impact, Impact::Line((station, _)) if station == Station::Lan(node))
                && time.start + min_ns <= time.end.min(at_ns)
        })
    }

    /// Returns the time of the latest crash, if there was one.
    pub fn last_crash_ns(&self) -> Option<u64> {
        let crash = self.entries.iter().rfind(|(impact, _)| matches!(impact, Impact::Dead { .. }));
        crash.map(|(_, time)| time.start)
    }

    /// Returns whether a machine had a lasting fault at `at_ns`.
    pub fn is_broken(&self, machine: usize, at_ns: u64) -> bool {
        self.has(&(at_ns..at_ns), |impact| impact == Impact::Broken { machine })
    }

    pub fn is_killed(&self, incarnation: Incarnation) -> bool {
        self.has(
            &(0..u64::MAX),
            |impact| matches!(impact, Impact::Dead { dead, .. } if dead == incarnation),
        )
    }

    /// Returns whether a drain command may have been in effect at `at_ns`.
    pub fn is_drained(&self, incarnation: Incarnation, at_ns: u64) -> bool {
        self.has(&before(at_ns), |impact| impact == Impact::Drain { incarnation })
    }

    pub fn stalls(&self, incarnation: Incarnation) -> impl Iterator<Item = Range<u64>> {
        let is_stall =
            move |impact| matches!(impact, Impact::Stall { stalled, .. } if stalled == incarnation);
        self.entries
            .iter()
            .filter(move |(impact, _)| is_stall(*impact))
            .map(|(_, time)| time.clone())
    }

    /// Returns whether injected faults explain why `to` received no heartbeat from `from` shortly before `at_ns`.
    pub fn is_silenced(&self, from: usize, to: usize, at_ns: u64, links: usize) -> bool {
        let during = before(at_ns);
        let is_sender_down = |impact| match impact {
            Impact::Stall { node, .. } | Impact::Dead { node, .. } => node == from,
            Impact::WrongKey { node } => node == from,
            _ => false,
        };
        // A node with the wrong key can still see on the LAN that its peer is serving.
        let is_blocked = |impact| {
            impact == Impact::Blocked { node: to, peer: from }
                || impact == Impact::WrongKey { node: to }
        };
        let is_cut = |link| {
            self.is_impaired(Station::of_link(link, from), Station::of_link(link, to), &during)
        };
        let has_no_link =
            self.has(&during, is_blocked) || Link::ALL.into_iter().take(links).all(is_cut);
        self.has(&during, is_sender_down)
            || has_no_link && self.is_impaired(Station::Lan(from), Station::Lan(to), &during)
    }

    fn is_impaired(&self, from: Station, to: Station, during: &Range<u64>) -> bool {
        self.has(during, |impact| {
            impact == Impact::Line((from, Direction::Out))
                || impact == Impact::Line((to, Direction::In))
        })
    }

    /// Returns whether `node` may not have resolved its peer's MAC addresses by `at_ns`, because it received nothing
    /// from that peer between its restart and its last request.
    pub fn is_unresolved(&self, node: usize, peer: usize, at_ns: u64, links: usize) -> bool {
        let is_dead = |impact| matches!(impact, Impact::Dead { node: dead, .. } if dead == node);
        let restarts =
            self.entries.iter().filter(|(impact, _)| is_dead(*impact)).map(|(_, time)| time.end);
        restarts.max().filter(|start_ns| *start_ns <= at_ns).is_some_and(|start_ns| {
            let until_ns = at_ns.saturating_sub(NEIGHBOR_RETRY_NS).max(start_ns);
            // A fault can also begin while the first request is in flight.
            let mut times =
                (start_ns + MS..until_ns).step_by(REACTION_NS as usize).chain([until_ns]);
            times.all(|at_ns| self.is_silenced(peer, node, at_ns, links))
        })
    }

    /// Returns whether a fault affected any path between nodes shortly before `at_ns`.
    pub fn is_any_path_impaired(&self, at_ns: u64) -> bool {
        self.has(&before(at_ns), |impact| match impact {
            Impact::Line((station, _)) => {
                !matches!(station, Station::Host(_) | Station::Backend(_))
            }
            impact => matches!(
                impact,
                Impact::Blocked { .. } | Impact::Dead { .. } | Impact::WrongKey { .. }
            ),
        })
    }

    /// Returns whether a fault since `from_ns` may have caused a node's health checks to fail.
    pub fn has_disturbed_checks(&self, from_ns: u64) -> bool {
        self.has(&(from_ns..u64::MAX), |impact| {
            matches!(impact, Impact::Line((Station::Lan(_), _)) | Impact::Stall { .. })
        })
    }
}

fn before(at_ns: u64) -> Range<u64> {
    at_ns.saturating_sub(REACTION_NS)..at_ns
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::S;

    #[test]
    fn silence_needs_a_recent_fault_on_every_path() {
        let mut record = FaultRecord::default();
        let mut cut = |line| {
            record.add_fault(S, &Fault::Cut { line, for_ns: S });
            [(0, 1, 2 * S, 1), (0, 1, 2 * S, 2), (1, 0, 2 * S, 1), (0, 1, 3 * S, 1)]
                .map(|(from, to, at_ns, links)| record.is_silenced(from, to, at_ns, links))
        };
        assert_eq!(cut((Station::Link(0), Direction::Out)), [false; 4]);
        assert_eq!(cut((Station::Lan(1), Direction::In)), [true, false, false, false]);
        assert_eq!(cut((Station::SecondLink(0), Direction::Out)), [true, true, false, false]);
    }
}
