//! Determines whether an in-sync group would survive the loss of its primary, which `status --check` promises.

use std::net::IpAddr;

use crate::fitness::Test;
use crate::identity::NodeId;

use super::Facts;

impl Facts<'_> {
    /// Returns what could prevent a takeover. Every in-sync node is examined, so that the result is valid on any node.
    pub fn takeover_obstacle(&self) -> Option<String> {
        let nodes = || self.view.in_sync.iter();
        let unfit = |node: &NodeId| {
            let faults =
                self.peers.peer_of(*node).map_or(self.health.faults(), |peer| peer.faults());
            // A ban on the primary's host does not affect a takeover.
            let is_primary = self.view.primary == Some(*node);
            let test = faults.iter().find(|test| !is_primary || *test != Test::Clients)?;
            Some(match self.failed_client(*node).filter(|_| test == Test::Clients) {
                Some(client) => format!("{node} {test} for {client}"),
                None => format!("{node} {test}"),
            })
        };
        let defective = |node: &NodeId| Some(format!("{node} {}", self.defect_of(*node)?));
        nodes().find_map(unfit).or_else(|| nodes().find_map(defective))
    }

    /// Returns a client because of which a node fails the `clients` test.
    fn failed_client(&self, node: NodeId) -> Option<IpAddr> {
        match self.peers.peer_of(node) {
            Some(peer) => peer.heartbeat()?.fields.clients.failed_client(),
            None => self.health.fitness.clients.failed_client(),
        }
    }

    fn defect_of(&self, node: NodeId) -> Option<&'static str> {
        let (is_redundant, is_changing) = match self.peers.index_of(node.name) {
            None => (self.quorum.is_redundant, self.mandate.drained || self.role.is_frozen()),
            Some(index) if !self.peers.is_fully_reachable(index, self.now_us) => {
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
