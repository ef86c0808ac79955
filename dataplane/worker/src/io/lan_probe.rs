//! Tests this node's connectivity on the service LAN. While the control plane suspects a failure, the main worker sends
//! ARP requests and neighbor solicitations from the node's own address to gateways, peers and recently seen clients.
//! Only replies to these probes count, because they prove that both directions work. These probes are not sent in normal
//! operation. `controlplane/src/member/lan.rs` acts on the result.

use contract::{ArpBudget, LanResponses, NeighborProbe, ProbeCounts};
use engine::addr::Addr;

/// The interval after an unanswered probe, as far as the [`ArpBudget`] allows.
const FAST_INTERVAL_US: u64 = 10_000;
/// The interval while replies arrive. It leaves enough of the budget for two rounds after a lost reply.
const SLOW_INTERVAL_US: u64 = 250_000;
/// The neighbors take turns, so that three rounds fit the budget.
const TARGETS_PER_ROUND: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct LanProbe {
    probe: NeighborProbe<Addr>,
    probed_us: u64,
    next_us: u64,
    counts: ProbeCounts,
    budget: ArpBudget,
}

impl LanProbe {
    /// Starts a round. Returns the neighbors to solicit, and whether that is just the one that replied last.
    pub fn start_round(&mut self, now_us: u64, neighbors: &[Addr]) -> (&[Addr], bool) {
        self.probed_us = now_us;
        self.counts.lost += u64::from(self.probe.unanswered_rounds() > 0);

        let is_proven = self.probe.proven(neighbors).is_some();
        let targets = self.probe.start_round(now_us, neighbors, TARGETS_PER_ROUND);

        self.budget.record(now_us, targets.len());
        let available_us = self.budget.available_us(neighbors.len().min(TARGETS_PER_ROUND));
        self.next_us = available_us.max(now_us + FAST_INTERVAL_US);
        (targets, is_proven)
    }

    pub fn record_reply(&mut self, responder: Addr) {
        if self.probe.record_reply(responder) {
            self.counts.answered += 1;
            self.next_us = self.budget.available_us(1).max(self.probed_us + SLOW_INTERVAL_US);
        }
    }

    pub fn report(&self) -> LanResponses {
        LanResponses {
            neighbors: self.probe.candidates() as u8,
            responded: self.probe.has_had_reply(),
            unanswered_since_us: self.probe.unanswered_since_us(),
            counts: self.counts,
        }
    }

    pub fn next_deadline_us(&self) -> u64 {
        self.next_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GATEWAY: Addr = Addr::from_ipv4_octets([10, 77, 0, 254]);
    const CLIENT: Addr = Addr::from_ipv4_octets([10, 77, 0, 9]);
    const BOTH: [Addr; 2] = [GATEWAY, CLIENT];

    #[test]
    fn unanswered_probes_start_fast_and_stay_within_the_budget() {
        let mut probe = LanProbe::default();
        let times: Vec<u64> = (0..110)
            .map(|_| {
                let at_us = probe.next_deadline_us();
                assert_eq!(probe.start_round(at_us, &BOTH).0, BOTH);
                at_us
            })
            .collect();
        assert_eq!(times[..3], [0, 10_000, 20_000]);
        assert!(times.windows(7).all(|rounds| rounds[6] - rounds[0] >= 1_000_000));
        let unanswered_since_us = Some(0);
        let counts = ProbeCounts { answered: 0, lost: 109 };
        let expected = LanResponses { neighbors: 2, responded: false, unanswered_since_us, counts };
        assert_eq!(probe.report(), expected);
    }

    #[test]
    fn only_the_fastest_responder_is_probed_until_it_stops_replying() {
        let mut probe = LanProbe::default();
        probe.start_round(7_000, &BOTH);
        probe.record_reply(CLIENT);
        probe.record_reply(GATEWAY);
        assert_eq!(probe.next_deadline_us(), 257_000);
        assert_eq!(probe.report().unanswered_since_us, None);
        assert_eq!(probe.start_round(107_000, &BOTH), (&[CLIENT][..], true));
        assert_eq!(probe.start_round(117_000, &BOTH), (&BOTH[..], false));
        let unanswered_since_us = Some(107_000);
        let counts = ProbeCounts { answered: 1, lost: 1 };
        let expected = LanResponses { neighbors: 2, responded: true, unanswered_since_us, counts };
        assert_eq!(probe.report(), expected);
    }
}
