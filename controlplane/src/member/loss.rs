//! Finds the node at fault if heartbeats are lost on the LAN, although the path stays up.
//!
//! A gap in the sequence numbers does not show which end has lost the packet, so both nodes probe their neighbors for a
//! while. A node that loses most of its probes fails the fitness test `loss`.

use contract::ProbeCounts;

use crate::fitness::Test;
use crate::peers::Peer;

use super::Context;
use super::timing::LOSS_TEST_US;

/// The network is lossy once this many of the last eight probes are lost. Fewer can be due to neighbors that have left.
const LOSSY_PROBES: u32 = 5;
/// The number of consecutive replies after which a network is no longer suspected, and no longer lossy.
const CLEAN_REPLIES: u64 = 2;
const RECOVERED_REPLIES: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Loss {
    /// Present while the test runs.
    history: Option<History>,
}

#[derive(Debug, Default)]
struct History {
    /// The latest counts. The first ones are ignored, because an appliance may have probed during an outage.
    counts: Option<ProbeCounts>,
    /// One bit for each of the last eight probes, which is set if it was lost.
    lost: u8,
    consecutive_replies: u64,
    is_lossy: bool,
}

impl History {
    /// Records the probes since the last call, and returns whether there were any.
    fn record(&mut self, counts: ProbeCounts) -> bool {
        let before = self.counts.replace(counts).unwrap_or(counts);
        let lost = counts.lost.saturating_sub(before.lost).min(8);
        let answered = counts.answered.saturating_sub(before.answered).min(8);

        for _ in 0..lost {
            self.lost = self.lost << 1 | 1;
            self.consecutive_replies = 0;
            self.is_lossy |= self.lost.count_ones() >= LOSSY_PROBES;
        }
        for _ in 0..answered {
            self.lost <<= 1;
            self.consecutive_replies += 1;
            self.is_lossy &= self.consecutive_replies < RECOVERED_REPLIES;
        }
        lost + answered > 0
    }

    fn is_clean(&self) -> bool {
        !self.is_lossy && self.consecutive_replies >= CLEAN_REPLIES
    }
}

impl Loss {
    /// Returns whether this node has recently missed a heartbeat of a running peer. It reports that to its peers.
    pub fn is_observed(context: &Context<'_>) -> bool {
        let reachable = context.peers.iter().filter(|peer| !peer.is_silent(context.now_us));
        reachable.filter_map(Peer::lan_loss_us).any(|at_us| context.now_us < at_us + LOSS_TEST_US)
    }

    /// Starts or ends the test.
    pub fn update(&mut self, context: &Context<'_>) {
        let mut reachable = context.peers.reachable(context.now_us);
        let is_reported = reachable.any(|(_, beat)| beat.fields.availability.misses_heartbeats);

        let is_needed = context.config.lan_watch && (is_reported || Loss::is_observed(context));
        self.history = is_needed.then(|| self.history.take().unwrap_or_default());
    }

    /// Records the totals of the probes, and returns whether they include a new result.
    pub fn note_counts(&mut self, counts: ProbeCounts) -> bool {
        self.history.as_mut().is_some_and(|history| history.record(counts))
    }

    pub fn is_testing(&self) -> bool {
        self.history.is_some()
    }

    pub fn is_lossy(&self) -> bool {
        self.history.as_ref().is_some_and(|history| history.is_lossy)
    }

    /// Returns whether the lost heartbeats may be due to this node's own network.
    fn is_suspect(&self) -> bool {
        self.history.as_ref().is_some_and(|history| !history.is_clean())
    }

    /// Returns whether the primary of a pair must keep a backup whose log stalls, because it may need it as its successor.
    /// An appliance has a separate link, and with a binding register, the backup takes over if its removal stalls.
    pub fn spares(&self, context: &Context<'_>, backup: &Peer) -> bool {
        let applies = context.config.shared_path && !context.is_binding();
        applies && self.is_suspect() && !backup.faults().has(Test::Loss)
    }

    /// Returns whether `peer` must not join, because clients would wait for the retransmissions of its log.
    pub fn bars(&self, context: &Context<'_>, peer: &Peer) -> bool {
        context.config.shared_path && !self.is_lossy() && peer.faults().has(Test::Loss)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records one probe for each character, of which `+` got a reply. Returns (is lossy, is clean).
    fn result_after(outcomes: &str) -> (bool, bool) {
        let mut counts = ProbeCounts { answered: 3, lost: 40 };
        let mut history = History::default();
        history.record(counts);

        for outcome in outcomes.chars() {
            counts.answered += u64::from(outcome == '+');
            counts.lost += u64::from(outcome == '-');
            history.record(counts);
        }
        (history.is_lossy, history.is_clean())
    }

    #[test]
    fn network_is_lossy_from_five_lost_probes_until_eight_replies() {
        assert_eq!(result_after("+"), (false, false));
        assert_eq!(result_after("++"), (false, true));
        assert_eq!(result_after("-+-+-+-+-+"), (false, false));
        assert_eq!(result_after("--+-+--"), (true, false));
        assert_eq!(result_after("-----+++++++"), (true, false));
        assert_eq!(result_after("-----++++++++"), (false, true));
    }
}
