//! What a node does after its own poll loop stood still.
//!
//! While a node is frozen, descheduled or paused, a peer may have taken over or removed it, and its
//! receive queue may only hold older messages. So after a stall a node of a pair neither serves nor
//! takes over until the peer has answered a message that was sent after the stall; the answer
//! carries the peer's view. Until then the node sends nothing on the service LAN, not even ARP, NDP
//! or ICMP, except to its peers.
//!
//! If the peer never answers, the length of the stall decides. After a short one the receive queues
//! still hold everything: clients' frames may overflow the primary's LAN queue, and the log the
//! backup's link queue, but each node has one path that carries little else than heartbeats. Had
//! the peer changed the register, its message would arrive within one detection timeout after the
//! stall. After a longer stall nothing is certain and the node stays out: no service is better than
//! bytes that contradict what clients were told.
//!
//! With a register that binds all nodes the length does not matter: the next change is won or lost
//! there.

use arrayvec::ArrayVec;
use contract::{MAX_PEERS, Path};

use crate::events::Event;
use crate::identity::NodeId;
use crate::register::Register;

use super::{Activity, Member, Phase};

/// A stall is short up to this many detection timeouts.
const SHORT_STALL_TIMEOUTS: u64 = 4;

#[derive(Debug, Clone, Copy)]
pub(super) struct Quarantine {
    /// End of the stall.
    since_us: u64,
    stalled_us: u64,
    /// What was missed can be read from the receive queues.
    can_expire: bool,
    stranded_reported: bool,
}

impl<R: Register> Member<R> {
    pub(super) fn note_stall(&mut self, now_us: u64, gap_us: u64) {
        if gap_us <= self.config.self_quarantine_us() {
            return;
        }
        let began_us = now_us.saturating_sub(gap_us);
        let contenders = self.contenders();
        let both_paths_up = contenders
            .iter()
            .filter_map(|node| self.peers.peer_of(*node))
            .all(|peer| peer.is_link_up(began_us) && peer.is_up(Path::Lan, began_us));
        self.peers.note_stall(now_us, gap_us);
        let quarantined = !contenders.is_empty();
        if quarantined {
            // Every worker reports a stall, possibly in several polls. Overlaps count once.
            let stalled_us = self.quarantine.map_or(gap_us, |quarantine| {
                let added_us = gap_us.min(now_us.saturating_sub(quarantine.since_us));
                quarantine.stalled_us.saturating_add(added_us).max(gap_us)
            });
            let short = stalled_us <= SHORT_STALL_TIMEOUTS * self.config.detection_timeout_us;
            self.quarantine = Some(Quarantine {
                since_us: now_us,
                stalled_us,
                can_expire: short
                    && both_paths_up
                    && self.quarantine.is_none_or(|quarantine| quarantine.can_expire),
                stranded_reported: false,
            });
            self.peers.expedite_heartbeat(now_us);
        }
        self.events.push(now_us, Event::LocalStall { for_us: gap_us, quarantined });
    }

    pub(super) fn poll_quarantine(&mut self, now_us: u64) {
        let Some(quarantine) = self.quarantine else { return };
        let contenders = self.contenders();
        if contenders.is_empty() {
            self.quarantine = None;
            return;
        }
        let after_us = now_us.saturating_sub(quarantine.since_us);
        let responded = |node: &NodeId| {
            let peer = self.peers.peer_of(*node).filter(|peer| !peer.has_ended(*node));
            peer.is_some_and(|peer| peer.echo_sent_us() >= quarantine.since_us)
        };
        let is_lost = |node: &NodeId| {
            self.peers
                .peer_of(*node)
                .is_none_or(|peer| peer.has_ended(*node) || peer.is_silent(now_us))
        };
        let settled = contenders.iter().all(|node| responded(node) || is_lost(node));
        if settled && contenders.iter().any(responded) {
            self.quarantine = None;
            self.peers.expedite_heartbeat(now_us);
            self.events.push(now_us, Event::QuarantineLifted { after_us });
            return;
        }
        // A binding register needs no guess: the next proposal reveals what happened during the stall.
        if self.register.is_binding() {
            return;
        }
        if !contenders.iter().all(is_lost) || after_us <= self.config.detection_timeout_us {
            return;
        }
        let stalled_us = quarantine.stalled_us;
        if quarantine.can_expire {
            self.quarantine = None;
            self.events.push(now_us, Event::QuarantineExpired { stalled_us });
        } else if !quarantine.stranded_reported {
            self.quarantine = Some(Quarantine { stranded_reported: true, ..quarantine });
            self.events.push(now_us, Event::Stranded { stalled_us });
        }
    }

    /// The nodes that could have changed the register while this one stalled.
    fn contenders(&self) -> ArrayVec<NodeId, MAX_PEERS> {
        match self.phase {
            Phase::Forming(partners) => partners.ids(),
            Phase::Primary(serving) => {
                let removed = match serving.activity {
                    Activity::Removing { partner, .. } => Some(partner),
                    _ => None,
                };
                serving.backups.iter().chain(removed).map(|partner| partner.id).collect()
            }
            Phase::Backup(_) => {
                let others = self.register.view().in_sync.iter().filter(|node| **node != self.me);
                others.copied().take(MAX_PEERS).collect()
            }
            // The primary may have counted this node in, and removed it again.
            Phase::Joining(primary) if self.joins.is_restored() => {
                [primary.id].into_iter().collect()
            }
            Phase::Starting { .. } | Phase::Joining(_) | Phase::Spare(_) => ArrayVec::new(),
        }
    }
}
