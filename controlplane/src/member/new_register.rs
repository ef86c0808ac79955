//! Moves a running pair to a Raft register, so that the two registers never elect different primaries.
//!
//! An incarnation uses one register for its whole life. The move is a [change by switchover](crate::rollout):
//!
//! 1. One node restarts with the *new* register, which has no view yet. It copies the views of its peer.
//! 2. The primary switches over to it. That is the pair's last view, and it lists only the successor, which therefore
//!    serves without a proposal.
//! 3. The old primary restarts with the new register. All voters are now running, so they create it.
//! 4. The successor admits that node. Its proposal is the register's first view, and continues the pair's epochs.
//!
//! Until then, the register would accept any view. A node therefore proposes a fresh start only after its peer has
//! reported that it has left the pair's register too, and holds no state. `--init` replaces that report, so using it
//! beside a partitioned pair that still serves can leave two primaries.

use contract::PeerIndex;

use crate::peers::{Peer, Peers};
use crate::register::Register;
use crate::register::RegisterKind::{self, Binding, New, Pair};

use super::{Context, Phase, Proposer};

impl<R: Register> Proposer<R> {
    /// Passes the view in a peer's newest heartbeat to the register, if it applies to this node.
    pub fn observe_view_of(&mut self, peers: &Peers, index: PeerIndex, phase: &Phase) {
        let peer = &peers[index];
        let Some(beat) = peer.heartbeat() else { return };
        let applies = match (self.register.kind(), beat.register) {
            (New, Some(Pair)) if !phase.state().holds_service() && self.pending().is_none() => {
                return self.register.inherit(&beat.view);
            }
            (New, Some(New)) if beat.view.epoch > self.register.view().epoch => {
                return self.register.inherit(&beat.view);
            }
            (New | Binding, Some(Pair)) => false,
            // The peer's view may be left over from an earlier cluster.
            (Pair, Some(New | Binding)) => beat.state.holds_service(),
            (Pair, _) => true,
            (_, kind) if self.register.is_learner() => kind == Some(Binding),
            // A peer with a different configuration may use a different register, unless it is in our view and merely
            // reloaded.
            _ => {
                peer.id().is_some_and(|id| self.register.view().has(id))
                    || beat.config_digest == *peers.identity().config.digest()
            }
        };
        if applies {
            self.register.observe(&beat.view);
        }
    }
}

impl Context<'_> {
    /// Returns whether the peer may serve under the other register, so that this node must not start fresh.
    pub fn awaits_other_register(&self) -> bool {
        self.peers.iter().any(|peer| match (self.register, peer.heartbeat()) {
            (New, None) => !self.is_declared_new,
            (New, Some(beat)) => {
                !matches!(beat.register, Some(New | Binding)) || !beat.state.holds_nothing()
            }
            (Pair, Some(beat)) => beat.register == Some(New) && beat.pending,
            _ => false,
        })
    }
}

/// Returns whether this node, whose register is `own`, still uses that of the pair, and `peer` has restarted with the
/// new one.
pub(super) fn has_left_the_pair(own: RegisterKind, peer: &Peer) -> bool {
    own == Pair && peer.heartbeat().and_then(|beat| beat.register) == Some(New)
}
