//! The simulator's own record of the faults that it has injected. Nothing that a node reports enters it.

use std::ops::Range;

use replication::{Incarnation, Link};

use crate::net::{LineId, Place, Way};
use crate::plan::Fault;
use crate::time::MS;

/// A node acts on a silence within this time: the ceiling of the detection timeout, and some heartbeats.
const REACTION_NS: u64 = 150 * MS;
/// The longest interval between a node's requests for one neighbor.
const NEIGHBOR_RETRY_NS: u64 = 500 * MS;

/// What a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Harm {
    /// A line may lose heartbeats. The direction `In` of a link stands for the receiving NIC.
    Line(LineId),
    /// A node receives nothing from one peer on the links.
    Deaf { node: usize, to: usize },
    /// A node is frozen, or its clock has leapt by the length of the entry.
    Stall { node: usize, run: Incarnation },
    /// A node is dead.
    Dead { node: usize, run: Incarnation },
    /// A node runs with the wrong key.
    WrongKey { node: usize },
    /// An operator has drained a node.
    Drain { run: Incarnation },
}

/// Every injected fault, and when it lasted.
#[derive(Debug, Default)]
pub(super) struct Record {
    entries: Vec<(Harm, Range<u64>)>,
}

impl Record {
    pub fn add(&mut self, harm: Harm, time: Range<u64>) {
        self.entries.push((harm, time));
    }

    /// Notes a fault of the network or of a node's NICs.
    pub fn add_network_fault(&mut self, now_ns: u64, fault: &Fault) {
        let nic = |place| [Way::In, Way::Out].map(|way| Harm::Line((place, way))).to_vec();
        let (harms, for_ns) = match *fault {
            Fault::Cut { line, for_ns }
            | Fault::Loss { line, for_ns, .. }
            | Fault::Bursts { line, for_ns, .. }
            | Fault::Mess { line, for_ns, .. }
            | Fault::Throttle { line, for_ns, .. } => (vec![Harm::Line(line)], for_ns),
            Fault::Tail { place, .. } => (vec![Harm::Line((place, Way::In))], 1),
            Fault::Deaf { node, to, for_ns } => (vec![Harm::Deaf { node, to }], for_ns),
            Fault::Scarce { node, link: true, for_ns, .. } => (nic(Place::Link(node)), for_ns),
            Fault::Scarce { node, link: false, for_ns, .. } => (nic(Place::Lan(node)), for_ns),
            _ => return,
        };
        self.entries.extend(harms.into_iter().map(|harm| (harm, now_ns..now_ns + for_ns)));
    }

    /// Ends the open entries of a node that starts again.
    pub fn restart(&mut self, now_ns: u64, index: usize) {
        for (harm, time) in &mut self.entries {
            if matches!(*harm, Harm::Dead { node, .. } | Harm::WrongKey { node } if node == index) {
                time.end = time.end.min(now_ns);
            }
        }
    }

    fn has(&self, during: &Range<u64>, is: impl Fn(Harm) -> bool) -> bool {
        let overlaps = |time: &Range<u64>| time.start <= during.end && during.start < time.end;
        self.entries.iter().any(|(harm, time)| overlaps(time) && is(*harm))
    }

    pub fn is_killed(&self, incarnation: Incarnation) -> bool {
        self.has(
            &(0..u64::MAX),
            |harm| matches!(harm, Harm::Dead { run, .. } if run == incarnation),
        )
    }

    /// Whether a drain command may have been in effect at this time.
    pub fn is_drained(&self, incarnation: Incarnation, at_ns: u64) -> bool {
        self.has(&before(at_ns), |harm| harm == Harm::Drain { run: incarnation })
    }

    /// The stalls of an incarnation.
    pub fn stalls(&self, incarnation: Incarnation) -> impl Iterator<Item = Range<u64>> {
        let is_stall = move |harm| matches!(harm, Harm::Stall { run, .. } if run == incarnation);
        self.entries.iter().filter(move |(harm, _)| is_stall(*harm)).map(|(_, time)| time.clone())
    }

    /// Whether faults explain that `to` had no heartbeat from `from` shortly before `at_ns`.
    pub fn is_silenced(&self, from: usize, to: usize, at_ns: u64, links: usize) -> bool {
        let during = before(at_ns);
        let is_mute = |harm| matches!(harm, Harm::Stall { node, .. } | Harm::Dead { node, .. } | Harm::WrongKey { node } if node == from);
        // A node with the wrong key still sees on the LAN that its peer serves.
        let is_deaf =
            |harm| harm == Harm::Deaf { node: to, to: from } || harm == Harm::WrongKey { node: to };
        let is_cut =
            |link| self.is_impaired(Place::of_link(link, from), Place::of_link(link, to), &during);
        let has_no_link =
            self.has(&during, is_deaf) || Link::ALL.into_iter().take(links).all(is_cut);
        self.has(&during, is_mute)
            || has_no_link && self.is_impaired(Place::Lan(from), Place::Lan(to), &during)
    }

    fn is_impaired(&self, from: Place, to: Place, during: &Range<u64>) -> bool {
        self.has(during, |harm| {
            harm == Harm::Line((from, Way::Out)) || harm == Harm::Line((to, Way::In))
        })
    }

    /// Whether `node` may not have resolved its peer's MAC addresses by `at_ns`, because it has received nothing from
    /// that peer between its restart and its last request.
    pub fn is_unresolved(&self, node: usize, peer: usize, at_ns: u64, links: usize) -> bool {
        let is_dead = |harm| matches!(harm, Harm::Dead { node: dead, .. } if dead == node);
        let restarts =
            self.entries.iter().filter(|(harm, _)| is_dead(*harm)).map(|(_, time)| time.end);
        restarts.max().filter(|start_ns| *start_ns <= at_ns).is_some_and(|start_ns| {
            let until_ns = at_ns.saturating_sub(NEIGHBOR_RETRY_NS).max(start_ns);
            let mut times = (start_ns..until_ns).step_by(REACTION_NS as usize).chain([until_ns]);
            times.all(|at_ns| self.is_silenced(peer, node, at_ns, links))
        })
    }

    /// Whether a fault affected any path between nodes shortly before `at_ns`.
    pub fn is_any_path_impaired(&self, at_ns: u64) -> bool {
        self.has(&before(at_ns), |harm| match harm {
            Harm::Line((place, _)) => !matches!(place, Place::Host(_) | Place::Server(_)),
            harm => !matches!(harm, Harm::Stall { .. } | Harm::Drain { .. }),
        })
    }

    /// Whether a fault since `from_ns` may have made a node's health checks fail.
    pub fn has_disturbed_checks(&self, from_ns: u64) -> bool {
        self.has(&(from_ns..u64::MAX), |harm| {
            matches!(harm, Harm::Line((Place::Lan(_), _)) | Harm::Stall { .. })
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
        let mut record = Record::default();
        let mut cut = |line| {
            record.add_network_fault(S, &Fault::Cut { line, for_ns: S });
            [(0, 1, 2 * S, 1), (0, 1, 2 * S, 2), (1, 0, 2 * S, 1), (0, 1, 3 * S, 1)]
                .map(|(from, to, at_ns, links)| record.is_silenced(from, to, at_ns, links))
        };
        assert_eq!(cut((Place::Link(0), Way::Out)), [false; 4]);
        assert_eq!(cut((Place::Lan(1), Way::In)), [true, false, false, false]);
        assert_eq!(cut((Place::SecondLink(0), Way::Out)), [true, true, false, false]);
    }
}
