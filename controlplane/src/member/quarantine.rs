//! Post-stall quarantine: how a node behaves after its own poll loop has stalled.
//!
//! While a node is stopped, descheduled or paused, a peer may have taken over or removed it, and its receive queue may
//! contain only stale messages. After a stall, a node in a pair therefore neither serves nor takes over until the peer
//! has replied to a message sent after the stall. The reply carries the peer's view. Until then, the node sends nothing
//! on the service LAN except to its peers, not even ARP, NDP or ICMP.
//!
//! If the peer never replies, the outcome depends on the length of the stall. After a short stall, no view change can
//! have been missed: client frames may overflow the primary's LAN queue, and the log may overflow the backup's link
//! queue, but each node has one path that carries little besides heartbeats. If the peer had changed the register, its
//! message would arrive within one detection timeout after the stall. After a longer stall nothing is certain, so the
//! node stays in quarantine: it must not send bytes that contradict what clients have already received. After the
//! [holder timeout](super::holders), it becomes a spare, which serves without the relayed connections.
//!
//! With a binding register, the length of the stall is irrelevant, because the register accepts or rejects the next
//! change.

use arrayvec::ArrayVec;
use contract::{MAX_PEERS, Path};

use crate::events::{Event, EventQueue, SpareReason};
use crate::identity::NodeId;

use super::health::Health;
use super::holders::Holders;
use super::timing::SHORT_STALL_TIMEOUTS;
use super::{Activity, Context, Decision, Phase};

#[derive(Debug, Default)]
pub(super) struct Quarantine {
    stall: Option<Stall>,
}

#[derive(Debug, Clone, Copy)]
struct Stall {
    /// The time at which the stall ended.
    since_us: u64,
    stalled_us: u64,
    /// Whether all missed view changes are still in the receive queues, so the quarantine may end without a reply.
    can_expire: bool,
    stranded_reported: bool,
}

impl Quarantine {
    pub fn is_active(&self) -> bool {
        self.stall.is_some()
    }

    pub fn end(&mut self) {
        self.stall = None;
    }

    /// Records a stall of `gap_us` that has just ended.
    pub fn note_stall(
        &mut self,
        context: &Context<'_>,
        gap_us: u64,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        let now_us = context.now_us;
        let contenders = contenders(context);
        let quarantined = !contenders.is_empty();
        events.push(now_us, Event::LocalStall { for_us: gap_us, quarantined });
        if !quarantined {
            return None;
        }

        let began_us = now_us.saturating_sub(gap_us);
        let both_paths_up = contenders
            .iter()
            .filter_map(|node| context.peers.peer_of(*node))
            .all(|peer| peer.is_link_up(began_us) && peer.is_up(Path::Lan, began_us));

        // Every worker reports the stall, possibly in different polls. Count overlapping periods only once.
        let stalled_us = self.stall.map_or(gap_us, |stall| {
            let added_us = gap_us.min(now_us.saturating_sub(stall.since_us));
            stall.stalled_us.saturating_add(added_us).max(gap_us)
        });
        let short = stalled_us <= SHORT_STALL_TIMEOUTS * context.config.detection_timeout_us;
        self.stall = Some(Stall {
            since_us: now_us,
            stalled_us,
            can_expire: short && both_paths_up && self.stall.is_none_or(|stall| stall.can_expire),
            stranded_reported: false,
        });
        Some(Decision::Announce)
    }

    /// Ends the quarantine once no view change during the stall can have been missed.
    pub fn poll(
        &mut self,
        context: &Context<'_>,
        health: &Health,
        holders: &Holders,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        let Context { now_us, peers, .. } = *context;

        // An outage of the network hides view changes as a long stall does.
        if self.stall.is_none() && health.isolation.may_be_outdated(context) {
            self.stall = Some(Stall {
                since_us: now_us,
                stalled_us: 0,
                can_expire: false,
                stranded_reported: true,
            });
        }

        let stall = self.stall?;
        let contenders = contenders(context);
        if contenders.is_empty() {
            self.end();
            return None;
        }

        // Only a reply to a message from after the stall is certain to carry a current view.
        let after_us = now_us.saturating_sub(stall.since_us);
        let responded = |node: &NodeId| {
            let peer = peers.peer_of(*node).filter(|peer| !peer.has_ended(*node));
            peer.is_some_and(|peer| peer.echo_sent_us() >= stall.since_us)
        };
        let is_lost = |node: &NodeId| {
            peers.peer_of(*node).is_none_or(|peer| peer.has_ended(*node) || peer.is_silent(now_us))
        };
        let is_settled = contenders.iter().all(|node| responded(node) || is_lost(node));
        if is_settled && contenders.iter().any(responded) {
            self.end();
            events.push(now_us, Event::QuarantineLifted { after_us });
            return Some(Decision::Announce);
        }

        // With a binding register there is no need to guess: the next proposal reveals any change
        // made during the stall.
        if context.is_binding() {
            return None;
        }

        // A message that was queued during the stall arrives within one detection timeout.
        if !contenders.iter().all(is_lost) || after_us <= context.config.detection_timeout_us {
            return None;
        }

        // No contender has replied. That rules out a view change only if no message was lost.
        let stalled_us = stall.stalled_us;
        if stall.can_expire {
            self.end();
            events.push(now_us, Event::QuarantineExpired { stalled_us });
        } else if !stall.stranded_reported {
            self.stall = Some(Stall { stranded_reported: true, ..stall });
            events.push(now_us, Event::Stranded { stalled_us });
        } else if holders.timeout_us().is_some_and(|timeout_us| after_us > timeout_us)
            && !health.isolation.was_recent(now_us)
        {
            return Some(Decision::BecomeSpare(SpareReason::Incomplete));
        }
        None
    }
}

/// Returns the nodes that could have changed the register while this node was stalled.
fn contenders(context: &Context<'_>) -> ArrayVec<NodeId, MAX_PEERS> {
    match *context.phase {
        Phase::Forming(partners) => partners.ids(),
        Phase::Primary(serving) => {
            let removed = match serving.activity {
                Activity::Removing { partner, .. } => Some(partner),
                _ => None,
            };
            serving.backups.iter().chain(removed).map(|partner| partner.id).collect()
        }
        Phase::Backup(_) => {
            let others = context.view.in_sync.iter().filter(|node| **node != context.me);
            others.copied().take(MAX_PEERS).collect()
        }
        // The primary may have added this node to the in-sync set and then removed it.
        Phase::Joining(primary) if context.role.is_restored => [primary.id].into_iter().collect(),
        Phase::Starting | Phase::Joining(_) | Phase::Spare(_) => ArrayVec::new(),
    }
}
