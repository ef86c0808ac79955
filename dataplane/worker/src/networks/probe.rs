//! Tests each further network by ARP or neighbor discovery, because no heartbeats cross it.
//!
//! The control plane compares the outcomes with the peers', so a network whose hosts are all down makes
//! no node unfit.

use arrayvec::ArrayVec;
use contract::{NeighborProbe, Outcomes};
use engine::addr::Addr;

use super::{LAN, Topology};

/// The interval between two rounds on one NIC. Switches with ARP inspection commonly allow 15 ARP
/// packets per second and port.
const INTERVAL_US: u64 = 250_000;
const TARGETS_PER_ROUND: usize = 2;
/// The number of rounds in which every neighbor gets a turn.
const SEARCH_ROUNDS: usize = 3;
const MAX_NEIGHBORS: usize = SEARCH_ROUNDS * TARGETS_PER_ROUND;

/// The probes of all further networks that have a VIP.
#[derive(Debug)]
pub(crate) struct NetworkProbes {
    probes: Vec<Probe>,
}

/// The neighbors to solicit now.
#[derive(Debug)]
pub(crate) struct Round {
    pub targets: ArrayVec<Addr, TARGETS_PER_ROUND>,
    pub is_unicast: bool,
}

#[derive(Debug, Default)]
struct Probe {
    network: usize,
    /// The network's item in the outcomes.
    item: usize,
    shares_lan_nic: bool,
    interval_us: u64,
    next_us: u64,
    /// The neighbors that were seen most recently come first.
    neighbors: ArrayVec<Addr, MAX_NEIGHBORS>,
    rounds: NeighborProbe<Addr>,
    /// The number of rounds since the network last failed.
    working: usize,
}

impl NetworkProbes {
    pub fn new(topology: &Topology, vips: &[Addr]) -> NetworkProbes {
        let further = &topology.networks()[LAN + 1..];
        let mut probes = Vec::new();
        for (index, network) in (LAN + 1..).zip(further) {
            let Some(item) = topology.first_vip(index, vips) else { continue };
            let nic = network.attachment.nic;
            let on_nic = further.iter().filter(|other| other.attachment.nic == nic).count() as u64;
            let slowdown = if network.is_bonded { on_nic.max(3) } else { on_nic };

            probes.push(Probe {
                network: index,
                item,
                shares_lan_nic: nic == 0,
                interval_us: slowdown * INTERVAL_US,
                ..Probe::default()
            });
        }

        let mut probes = NetworkProbes { probes };
        for gateway in topology.gateways() {
            probes.expect(topology.locate(gateway), gateway);
        }
        probes
    }

    fn of(&mut self, network: usize) -> Option<&mut Probe> {
        self.probes.iter_mut().find(|probe| probe.network == network)
    }

    /// Adds a configured neighbor, unless enough are known.
    pub fn expect(&mut self, network: usize, neighbor: Addr) {
        if let Some(probe) = self.of(network).filter(|probe| !probe.neighbors.contains(&neighbor)) {
            let _full = probe.neighbors.try_push(neighbor);
        }
    }

    /// Records a neighbor's message. Only a reply to this node proves that both directions work.
    pub fn record(&mut self, network: usize, neighbor: Addr, is_reply: bool) {
        let Some(probe) = self.of(network) else { return };
        if is_reply {
            probe.rounds.record_proof(neighbor);
        } else if probe.neighbors.contains(&neighbor) {
            return;
        }

        probe.neighbors.retain(|known| *known != neighbor);
        probe.neighbors.truncate(MAX_NEIGHBORS - 1);
        let position = if is_reply { 0 } else { probe.neighbors.len().min(1) };
        probe.neighbors.insert(position, neighbor);
    }

    /// Starts a round that is due. While the service LAN is probed, its NIC has no budget for more.
    pub fn next_round(&mut self, now_us: u64, probes_lan: bool) -> Option<Round> {
        let is_due = |probe: &&mut Probe| {
            now_us >= probe.next_us
                && !probe.neighbors.is_empty()
                && !(probes_lan && probe.shares_lan_nic)
        };
        let probe = self.probes.iter_mut().find(is_due)?;

        let is_unicast = probe.rounds.proven(&probe.neighbors).is_some();
        let targets = probe.rounds.start_round(now_us, &probe.neighbors, TARGETS_PER_ROUND);
        let targets = targets.iter().copied().collect();

        probe.next_us = now_us + probe.interval_us;
        probe.working = if probe.has_failed() { 0 } else { probe.working + 1 };
        Some(Round { targets, is_unicast })
    }

    /// Returns the results. A network stops passing well before it fails, and passes again only
    /// after a peer's search would have succeeded too. An outage of all nodes thus favors none.
    pub fn outcomes(&self) -> Outcomes {
        let mut outcomes = Outcomes::default();
        for probe in &self.probes {
            if probe.has_failed() {
                outcomes.add(probe.item, false);
            } else if probe.rounds.unanswered_rounds() <= 2 && probe.working > SEARCH_ROUNDS + 1 {
                outcomes.add(probe.item, true);
            }
        }
        outcomes
    }
}

impl Probe {
    /// Returns whether the unicast probe and a whole search have gone unanswered.
    fn has_failed(&self) -> bool {
        self.rounds.unanswered_rounds() > 1 + SEARCH_ROUNDS
    }
}
