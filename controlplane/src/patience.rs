//! Decides how long `holdfast drain --wait` keeps trying while no peer can take over.
//!
//! A supervisor stops the node as soon as that command ends, so it must not give up while a peer is on its way. It
//! depends only on the node's status, because during an upgrade the node and the command belong to different releases.

use crate::node_state::NodeState;
use crate::role_command::ErrorCode;
use crate::status::{MemberStatus, PeerStatus};

/// How long a peer that was drained and then stopped is expected back. This includes a reboot.
const PLANNED_ABSENCE_US: u64 = 300_000_000;
/// How long a supervisor is expected to need for restarting a peer that has crashed.
const UNPLANNED_ABSENCE_US: u64 = 20_000_000;
/// How long a running peer may remain drained before it stops, or reachable on only some paths after it has started.
const TRANSITION_US: u64 = 10_000_000;

#[derive(Debug, Clone, Copy, Default)]
pub struct Patience {
    /// When a peer was last known to be on its way, in microseconds since the command started.
    expected_us: u64,
}

impl Patience {
    /// Returns whether a drain that was refused with `code` should be repeated. `groups` is the node's current status.
    pub fn should_retry<'a>(
        &mut self,
        waited_us: u64,
        code: ErrorCode,
        groups: impl IntoIterator<Item = &'a MemberStatus>,
    ) -> bool {
        let (mut is_expected, mut is_running) = (code.is_transient(), false);
        let served = groups.into_iter().filter(|group| group.state == NodeState::Primary);
        for peer in served.flat_map(|group| &group.peers) {
            is_expected |= peer.is_expected_back();
            is_running |= peer.is_reachable();
        }
        if is_expected {
            self.expected_us = waited_us;
        }
        let may_change =
            is_running && matches!(code, ErrorCode::PeerUnreachable | ErrorCode::PeerDrained);
        is_expected || may_change && waited_us < self.expected_us + TRANSITION_US
    }
}

impl PeerStatus {
    /// Returns whether the peer has stopped so recently that it is probably restarting.
    #[must_use]
    pub fn is_expected_back(&self) -> bool {
        let absent_us = self.paths().filter_map(|path| path.last_heard_us_ago).min();
        let limit_us = if self.drained { PLANNED_ABSENCE_US } else { UNPLANNED_ABSENCE_US };
        !self.is_reachable() && absent_us.is_some_and(|absent_us| absent_us < limit_us)
    }
}
