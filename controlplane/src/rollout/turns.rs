//! Decides which node goes first if several must leave at the same time.

use contract::PeerIndex;

use crate::fields::RestartStage;
use crate::member::Standing;
use crate::node_state::NodeState;
use crate::peers::Peers;

/// The nodes' timers may differ during a change, so a peer counts as running for at least this long after a heartbeat.
const PRESENCE_US: u64 = 1_000_000;
/// The longest wait for other nodes' restarts.
const MAX_WAIT_US: u64 = 120_000_000;

/// Returns whether this node, which has announced since `since_us` that it wants to restart, may do so now. Two nodes
/// that restarted together could take the register's majority with them.
///
/// Each peer must have acknowledged the announcement, so two nodes never miss each other's. Names break the tie.
pub(super) fn may_restart(
    now_us: u64,
    since_us: u64,
    peers: &Peers,
    primary: Option<PeerIndex>,
) -> bool {
    let allows = |index: PeerIndex| {
        let peer = &peers[index];
        // A peer that this process has never seen may be in the middle of its restart.
        let absent_us = now_us.saturating_sub(peer.last_seen_us().unwrap_or(since_us));
        match peer.restart_stage(now_us) {
            RestartStage::Restarting | RestartStage::Rejoining => false,
            _ if peer.is_silent(now_us) && absent_us > PRESENCE_US => true,
            RestartStage::Queued if peer.name < peers.identity().name => false,
            _ => peer.echo_sent_us() > since_us,
        }
    };
    now_us > since_us + MAX_WAIT_US
        || peers.indices().filter(|index| Some(*index) != primary).all(allows)
}

/// Returns whether a drained node that still serves must accept this group, which it does not serve.
///
/// The group's primary may have to restart before it can take this node's groups, or may be drained too. In both cases,
/// the two nodes would otherwise wait for each other.
pub(super) fn must_accept(now_us: u64, group: &Standing<'_>) -> bool {
    let peers = group.peers;
    group.state != NodeState::Primary
        && peers.reachable(now_us).any(|(index, beat)| {
            let goes_first = beat.drained && peers[index].name < peers.identity().name;
            beat.state == NodeState::Primary && (beat.selects || goes_first)
        })
}
