//! Determines whether an in-sync group would survive the loss of its primary, which `status --check` promises.

use crate::identity::NodeId;
use crate::register::Register;
use crate::status::LanState;

use super::Member;

impl<R: Register> Member<R> {
    /// Returns what could prevent a takeover. Every in-sync node is examined, so that the result is valid on any node.
    pub(super) fn takeover_obstacle(&self, now_us: u64) -> Option<String> {
        let describe = |node: &NodeId| Some(format!("{node} {}", self.defect_of(now_us, *node)?));
        self.register.view().in_sync.iter().find_map(describe)
    }

    fn defect_of(&self, now_us: u64, node: NodeId) -> Option<&'static str> {
        let (is_redundant, lan, is_changing) = match self.peers.index_of(node.name) {
            None => (
                self.register.is_redundant(),
                self.lan.state,
                self.mandate.drained || self.is_frozen(),
            ),
            Some(index) if !self.peers.is_fully_reachable(index, now_us) => {
                return Some("is unreachable on the link or the LAN");
            }
            Some(index) => {
                let beat = self.peers[index].heartbeat()?;
                let is_changing =
                    !beat.state.holds_service() || beat.drained || beat.frozen || beat.silent;
                (!beat.lacks_voters, beat.lan, is_changing)
            }
        };
        if !is_redundant {
            Some(
                "would be unable to update the register after a failure; see the register line of its status",
            )
        } else if lan == LanState::Silent {
            Some("has lost its LAN")
        } else {
            is_changing.then_some("is changing its role")
        }
    }
}
