//! Determines whether an in-sync group would survive the loss of its primary, which `status --check` promises.

use crate::fitness::Test;
use crate::identity::NodeId;
use crate::register::Register;

use super::Member;

impl<R: Register> Member<R> {
    /// Returns what could prevent a takeover. Every in-sync node is examined, so that the result is valid on any node.
    pub(super) fn takeover_obstacle(&self, now_us: u64) -> Option<String> {
        let nodes = || self.register.view().in_sync.iter();
        let unfit = |node: &NodeId| {
            let faults =
                self.peers.peer_of(*node).map_or(self.fitness.own.faults, |peer| peer.faults());
            // A ban on the primary's host does not affect a takeover.
            let is_primary = self.register.view().primary == Some(*node);
            let test = faults.iter().find(|test| !is_primary || *test != Test::Clients)?;
            Some(match self.failed_client(*node).filter(|_| test == Test::Clients) {
                Some(client) => format!("{node} {test} for {client}"),
                None => format!("{node} {test}"),
            })
        };
        let defective = |node: &NodeId| Some(format!("{node} {}", self.defect_of(now_us, *node)?));
        nodes().find_map(unfit).or_else(|| nodes().find_map(defective))
    }

    fn defect_of(&self, now_us: u64, node: NodeId) -> Option<&'static str> {
        let (is_redundant, is_changing) = match self.peers.index_of(node.name) {
            None => (self.register.health().is_redundant, self.mandate.drained || self.is_frozen()),
            Some(index) if !self.peers.is_fully_reachable(index, now_us) => {
                return Some("is unreachable on the link or the LAN");
            }
            Some(index) => {
                let beat = self.peers[index].heartbeat()?;
                let is_changing =
                    !beat.state.holds_service() || beat.drained || beat.frozen || beat.silent;
                (!beat.lacks_voters, is_changing)
            }
        };
        if !is_redundant {
            Some(
                "would be unable to update the register after a failure; see the register line of its status",
            )
        } else {
            is_changing.then_some("is changing its role")
        }
    }
}
