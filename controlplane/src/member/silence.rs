//! Decides what a node may send to clients and backends, and why.
//!
//! A node is *silent* while another node may have taken over without its knowledge. If it lacks only the register's
//! confirmation, its established forwarded connections continue until a successor announces a VIP.
//!
//! A node is *blocked* if it can neither serve nor change its role. It reports that in its heartbeats, because its peers
//! would otherwise wait for it. The register still decides who serves, so a false report is safe.

use crate::identity::NodeId;
use crate::peers::Peer;

use super::decision::Intent;
use super::partners::LostBackups;
use super::timing::LISTEN_US;
use super::{Context, Facts, Phase};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Silence {
    cause: Cause,
    pub since_us: u64,
    /// The last time at which this node's LAN had not failed.
    connected_us: u64,
    /// Until then, a successor may have gone unnoticed.
    listens_until_us: u64,
    /// See [`Directive::keeps_forwarding`](contract::Directive::keeps_forwarding).
    pub keeps_forwarding: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    Isolated,
    MayBeReplaced,
    Blocked,
    Stalled,
    LeaseLapsed,
    GrantExpired,
}

impl Silence {
    /// Watches for a successor. It would reuse source ports, so this node's table stays outdated even if it fails again.
    fn listen(&mut self, context: &Context<'_>, has_lost_lan: bool) {
        let now_us = context.now_us;
        let (gap_us, gap_end_us) = if has_lost_lan {
            (now_us.saturating_sub(self.connected_us), now_us)
        } else {
            self.connected_us = now_us;
            (context.peers.last_stall_us(), context.peers.stall_end_us())
        };

        let has_seen_one = context
            .announced_us()
            .is_some_and(|at_us| now_us <= at_us + context.config.detection_ceiling_us);
        let may_have_missed_one = gap_end_us == now_us && gap_us > LISTEN_US;

        let until_us =
            if has_seen_one || may_have_missed_one { u64::MAX } else { gap_end_us + LISTEN_US };
        self.listens_until_us = self.listens_until_us.max(until_us);
    }

    pub fn description(self) -> String {
        let effect = if self.keeps_forwarding {
            "only forwarding established connections"
        } else {
            "paused"
        };
        let cause = match self.cause {
            Cause::Isolated => "because it has lost its network",
            Cause::MayBeReplaced => "because an unresponsive backup may have taken over",
            Cause::Blocked => "until the register removes a backup that has stopped following",
            Cause::Stalled => "in quarantine until a peer responds",
            Cause::LeaseLapsed => "until the register renews its lease",
            Cause::GrantExpired => "until its peers renew its forwarding lease",
        };
        format!("{effect} {cause}")
    }
}

impl Facts<'_> {
    /// Returns `None` if this node may send everything that its role implies.
    pub fn silence(&self) -> Option<Silence> {
        let (now_us, health, tenure) = (self.now_us, self.health, self.tenure);
        let is_primary = matches!(self.phase, Phase::Primary(_));

        let cause = if self.role.is_promoted() {
            return None;
        } else if health.isolation.was_recent(now_us) {
            Cause::Isolated
        } else if may_be_replaced(self, tenure.is_gate_stuck) {
            Cause::MayBeReplaced
        } else if self.is_binding() && tenure.is_gate_stuck && tenure.is_stuck(self) {
            // Its announcements would keep a peer from starting.
            Cause::Blocked
        } else if self.is_quarantined() {
            Cause::Stalled
        } else if tenure.lease.is_suspended {
            Cause::LeaseLapsed
        } else if is_primary && self.routing.is_some_and(|routing| routing.lacks_grant(now_us)) {
            Cause::GrantExpired
        } else {
            return None;
        };

        let mut silence = match tenure.silence {
            Some(previous) => Silence { cause, ..previous },
            None => Silence {
                cause,
                since_us: now_us,
                connected_us: now_us,
                listens_until_us: 0,
                keeps_forwarding: false,
            },
        };
        silence.listen(self, health.isolation.has_failed() || health.lan.is_cut_off(self));

        // In routed mode, a successor's announcements may not reach this node.
        let may_forward =
            is_primary && self.is_binding() && self.routing.is_none() && !tenure.lease.is_suspended;
        silence.keeps_forwarding = may_forward && now_us >= silence.listens_until_us;
        Some(silence)
    }
}

/// Returns whether an unresponsive backup may have become the primary.
fn may_be_replaced(context: &Context<'_>, is_gate_stuck: bool) -> bool {
    if !context.is_binding() || !matches!(context.phase, Phase::Primary(_) | Phase::Forming(_)) {
        return false;
    }
    let change = context.pending;
    let lost = match change.map(|change| change.intent) {
        Some(Intent::Remove { lost }) => lost,
        _ => LostBackups::default(),
    };

    // A pending change may have been accepted already, so the members of both views can take over.
    let can_take_over = |id: NodeId| {
        (context.view.has(id) || change.is_some_and(|change| change.next.has(id)))
            && !lost.iter().any(|(backup, reason)| backup.id == id && reason.is_final())
    };
    let is_contender =
        |peer: &Peer| peer.is_silent(context.now_us) && peer.id().is_some_and(can_take_over);
    // A backup that follows the log again has not taken over, even if its removal is still undecided.
    lost.has_unresponsive() && is_gate_stuck || context.peers.iter().any(is_contender)
}
