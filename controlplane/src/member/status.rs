//! Builds the member status shown to operators.

use contract::{Directive, GateMode, Link, Path, PeerIndex, Role};

use crate::events::awaits_holder;
use crate::identity::NodeId;
use crate::message::{Heartbeat, VERSION as CONTROL_VERSION};
use crate::node_state::NodeState;
use crate::peers::Peer;
use crate::register::Register;
use crate::status::{Gate, MemberCounters, MemberStatus, PathStatus, PeerStatus, Versions};

use super::{Activity, Member, Phase, Serving};

const UNKNOWN_KEY: &str =
    "this node is receiving messages on the link that use a key it does not have";

impl<R: Register> Member<R> {
    #[must_use]
    pub fn status(&self, now_us: u64) -> MemberStatus {
        let view = self.register.view();
        let state = match self.state() {
            NodeState::Withdrawn => NodeState::Spare,
            state => state,
        };
        let Directive { role, silent, .. } = self.last_poll.directive;
        let gate = match role {
            Role::Primary(GateMode::Confirmed) => Some(Gate::Confirmed),
            Role::Primary(GateMode::Open) => Some(Gate::Open),
            Role::Joining | Role::Backup | Role::Spare => None,
        };
        let mut in_sync = view.in_sync.clone();
        in_sync.sort_by_key(|node| view.primary != Some(*node));
        let (pair_in_sync, standby) = (self.pair_in_sync(now_us), self.is_standby(now_us));
        MemberStatus {
            node: self.me.name.to_string(),
            incarnation: self.me.incarnation.to_string(),
            state,
            since_us: self.role_since_us,
            reason: self.reason(now_us),
            refused: matches!(self.phase, Phase::Spare(crate::events::SpareReason::Refused)),
            gate,
            silent,
            lan: self.lan.state,
            epoch: view.epoch.0,
            primary: view.primary.map(|node| node.to_string()),
            in_sync: in_sync.iter().map(ToString::to_string).collect(),
            pair_in_sync,
            takeover_obstacle: self.takeover_obstacle(now_us).filter(|_| pair_in_sync || standby),
            peers: self.peers.indices().map(|index| self.peer_status(now_us, index)).collect(),
            keys: self.peers.identity().keys.ids().map(|key| key.to_string()).collect(),
            takeover: self.takeover.timeline().filter(|_| matches!(self.phase, Phase::Primary(_))),
            switchover: self.switchovers.last.clone(),
            drained: self.drained,
            reload: self.reload_status(),
            home: self.home().map(|name| name.to_string()),
            standby,
            refusals: self.peers.refusals(),
            counters: MemberCounters {
                events_dropped: self.events.dropped(),
                ..self.peers.counters()
            },
        }
    }

    fn pair_in_sync(&self, now_us: u64) -> bool {
        let others = match self.phase {
            Phase::Backup(_) => true,
            Phase::Primary(Serving { backups, activity: act }) => {
                !backups.is_empty() && !matches!(act, Activity::Removing { .. })
            }
            _ => false,
        };
        let view = self.register.view();
        let agrees = |node: &NodeId| {
            let peer = self
                .peers
                .peer_of(*node)
                .filter(|peer| !peer.is_silent(now_us) && !peer.has_ended(*node));
            let beat = peer.and_then(Peer::heartbeat);
            *node == self.me || beat.is_some_and(|beat| beat.view == *view)
        };
        others && self.quarantine.is_none() && view.in_sync.iter().all(agrees)
    }

    fn reason(&self, now_us: u64) -> Option<String> {
        if let Some(asked) = &self.pending_change {
            let for_ms = now_us.saturating_sub(asked.since_us) / 1_000;
            let what = asked.intent.description();
            let action = if asked.fence_cleared {
                "waiting for the register's approval"
            } else {
                "fencing the peer in order"
            };
            return Some(format!("{action} {what}: no response for {for_ms} ms"));
        }
        if matches!(self.phase, Phase::Starting { .. } | Phase::Spare(_) | Phase::Joining(_))
            && self.awaits_holder()
            && self.peers.all_are_silent(now_us)
        {
            // The holder may be running with another key, in which case it must not be given up.
            return match self.peers.saw_unknown_key(now_us) {
                true => Some(UNKNOWN_KEY.into()),
                false => self.possible_holder().map(awaits_holder),
            };
        }
        if let (Phase::Spare(_), Some(obstacle)) = (self.phase, self.following_obstacle()) {
            return Some(format!(
                "cannot run the primary's configuration: {obstacle}; fix that, then run `holdfast reload`"
            ));
        }
        if let Some(failure) = self.yielding.as_ref().and_then(|it| it.failure.as_ref()) {
            return Some(format!(
                "cannot switch over to the configuration of group 0: {failure}; fix that or undo the change, then reload"
            ));
        }
        let text = match self.phase {
            _ if self.quarantine.is_some() => {
                "in quarantine after a local stall; waiting for the peer to respond"
            }
            Phase::Starting { .. } if self.last_poll.report.first_group_differs => {
                "waiting because this node does not match a peer: see group 0"
            }
            Phase::Starting { .. } if self.peers.all_are_silent(now_us) => {
                match self.peers.saw_unknown_key(now_us) {
                    true => UNKNOWN_KEY,
                    false if self.awaits_other_register() => {
                        "waiting for its peer, because the register is new"
                    }
                    false => "waiting for its peer",
                }
            }
            Phase::Starting { .. } => "waiting to form a pair",
            Phase::Forming(_) => "waiting for the peer to acknowledge the pair",
            Phase::Primary(serving) => match serving.activity {
                Activity::Idle => return None,
                Activity::Removing { .. } => {
                    "waiting for the removed backup to acknowledge its removal"
                }
                Activity::Admitting { .. } => "transferring state to a peer",
                Activity::SwitchingOver(_) => "switching over to a peer",
            },
            Phase::Joining(_) => "receiving state from the primary",
            Phase::Backup(_) => return self.frozen_reason(),
            Phase::Spare(_) if self.is_standby(now_us) => {
                "on standby: the group already has enough copies"
            }
            Phase::Spare(_) if !self.drained && self.expects_to_align() => {
                "the configuration differs from the primary's; waiting to switch over or restart"
            }
            Phase::Spare(_) if !self.drained && self.awaits_upgrade(now_us) => {
                "the primary runs another release; continue to restart one node at a time"
            }
            Phase::Spare(reason) => reason.description(),
        };
        Some(text.to_owned())
    }

    fn awaits_upgrade(&self, now_us: u64) -> bool {
        self.peers.reachable(now_us).any(|(_, beat)| {
            beat.state == NodeState::Primary
                && beat.log_version != self.peers.identity().log_version
                && self.peers.can_restore_snapshots(beat, false)
        })
    }

    fn peer_status(&self, now_us: u64, index: PeerIndex) -> PeerStatus {
        let peer = &self.peers[index];
        let path = |path: Path| {
            let detector = peer.detector(path);
            PathStatus {
                heard: peer.is_up(path, now_us),
                last_heard_us_ago: detector
                    .last_seen_us()
                    .map(|at_us| now_us.saturating_sub(at_us)),
                timeout_us: detector.timeout_us(),
            }
        };
        let (id, beat) = (peer.id(), peer.heartbeat());
        let second = peer.links().find(|link| *link == Link::Second);
        let keys = |beat: &Heartbeat| beat.keys.iter().map(ToString::to_string).collect();
        PeerStatus {
            name: peer.name.to_string(),
            incarnation: id.map(|id| id.incarnation.to_string()),
            state: beat.map(|beat| format!("{:?}", beat.state).to_lowercase()),
            drained: beat.is_some_and(|beat| beat.drained),
            versions: beat.map(|beat| Versions {
                control: CONTROL_VERSION.into(),
                link: beat.link_version,
                log: beat.log_version,
                snapshot: beat.snapshot_version,
            }),
            in_sync: id.is_some_and(|id| self.register.view().has(id)),
            keys: beat.map(keys).unwrap_or_default(),
            link: path(Path::Link(Link::First)),
            second_link: second.map(|link| path(Path::Link(link))),
            active_link: 1 + peer.link() as u8,
            lan: path(Path::Lan),
            client_trust_differs: self.client_trust_differs(now_us, index),
            lan_state: beat.map(|beat| beat.lan).unwrap_or_default(),
        }
    }
}
