//! Builds the member status shown to operators.

use contract::{Directive, GateMode, Role};

use crate::events::{Event, SpareReason, awaits_holder};
use crate::fields::FileState;
use crate::identity::NodeId;
use crate::message::{Heartbeat, MessageError};
use crate::node_state::NodeState;
use crate::peers::Peer;
use crate::register::Register;
use crate::rollout::Outcome;
use crate::status::{Gate, MemberCounters, MemberStatus};

use super::silence::Silence;
use super::timing::LISTEN_US;
use super::{Activity, Facts, Member, Phase, Serving, facts};

const UNKNOWN_KEY: &str =
    "this node is receiving messages on the link that use a key it does not have";

impl<R: Register> Member<R> {
    /// Returns the status without the parts that the rollout adds.
    pub fn status(&self, now_us: u64) -> MemberStatus {
        let facts = facts!(self, now_us);
        // After a promotion, the register still lists the nodes that are down.
        let view = self.role.assumed_view().unwrap_or(facts.view);
        let state = match facts.phase.state() {
            NodeState::Withdrawn => NodeState::Spare,
            state => state,
        };
        let Directive { role, silent, .. } = self.last_poll.directive;
        let gate = match role {
            Role::Primary(GateMode::Confirmed) => Some(Gate::Confirmed),
            Role::Primary(GateMode::Open) => Some(Gate::Open),
            Role::Joining | Role::Backup | Role::Spare => None,
        };

        // The primary is listed first, because `false` sorts before `true`.
        let mut in_sync = view.in_sync.clone();
        in_sync.sort_by_key(|node| view.primary != Some(*node));
        let pair_in_sync = facts.pair_in_sync();
        let standby = facts.is_standby();

        MemberStatus {
            node: self.me.name.to_string(),
            incarnation: self.me.incarnation.to_string(),
            state,
            since_us: self.role.since_us,
            reason: facts.reason().or_else(|| self.rules.joins.describe_delay(&facts)),
            refused: matches!(facts.phase, Phase::Spare(crate::events::SpareReason::Refused)),
            awaits_upgrade: matches!(facts.phase, Phase::Spare(_)) && facts.awaits_upgrade(),
            gate,
            silent,
            promoted: self.role.is_promoted(),
            silence: self.tenure.silence.map(Silence::description),
            lan: self.health.lan.state,
            failed_tests: self.health.faults().names(),
            holder_timeout_in_us: self.tenure.holders.left_us(now_us),
            lacks_register: self.health.fitness.own.lacks_register(),
            network_outcomes: self.last_poll.report.networks,
            learner: facts.is_learner,
            announcers: self
                .routing
                .as_ref()
                .map(|routing| routing.announcers(now_us, &self.peers)),
            epoch: facts.view.epoch.0,
            primary: view.primary.map(|node| node.to_string()),
            in_sync: in_sync.iter().map(ToString::to_string).collect(),
            pair_in_sync,
            takeover_obstacle: facts.takeover_obstacle().filter(|_| pair_in_sync || standby),
            held_pools: Vec::new(),
            holds_clients: false,
            peers: self
                .peers
                .indices()
                .map(|index| self.peers.status(now_us, index, view))
                .collect(),
            keys: self.peers.identity().keys.ids().map(|key| key.to_string()).collect(),
            takeover: self
                .rules
                .takeover
                .timeline()
                .filter(|_| matches!(facts.phase, Phase::Primary(_))),
            switchover: self.rules.switchovers.status(now_us),
            drained: self.mandate.drained,
            restarting: false,
            configuration: None,
            file: FileState::InEffect,
            reload_error: None,
            outcome: Outcome::InEffect,
            reload: None,
            home: self.placement.home.map(|name| name.to_string()),
            standby,
            refusals: self.peers.refusals(),
            counters: MemberCounters {
                events_dropped: self.events.dropped(),
                ..self.peers.counters()
            },
        }
    }
}

impl Facts<'_> {
    fn pair_in_sync(&self) -> bool {
        let others = match *self.phase {
            Phase::Backup(_) => true,
            Phase::Primary(Serving { backups, activity: act }) => {
                !backups.is_empty() && !matches!(act, Activity::Removing { .. })
            }
            _ => false,
        };
        let view = self.view;
        let agrees = |node: &NodeId| {
            let peer = self
                .peers
                .peer_of(*node)
                .filter(|peer| !peer.is_silent(self.now_us) && !peer.has_ended(*node));
            let beat = peer.and_then(Peer::heartbeat);
            // A renewal of the lease changes only the epoch.
            let has_same_roles = |beat: &Heartbeat| {
                beat.view.primary == view.primary && beat.view.in_sync == view.in_sync
            };
            *node == self.me || beat.is_some_and(has_same_roles)
        };
        others && !self.is_quarantined() && view.in_sync.iter().all(agrees)
    }

    /// Explains to an operator what this node is doing or waiting for, if anything.
    fn reason(&self) -> Option<String> {
        if self.role.is_promoted() {
            return Some(
                "promoted by an operator; peers can join once the register is available".into(),
            );
        }

        if self.tenure.lease.stops_writers {
            return Some(Event::WritersStopped.to_string());
        }

        if let Some(node) = self.tenure.holders.unlisted(self) {
            return Some(format!(
                "{node} holds the connections, but is missing from this node's file; add its [[peer]] table and restart \
                 this node, or restart it with --assume-ended {} if {node} is permanently lost",
                node.incarnation
            ));
        }

        if let Some(change) = self.pending {
            let for_ms = self.now_us.saturating_sub(change.since_us) / 1_000;
            let what = change.intent.description();
            let action = if change.fence_cleared {
                "waiting for the register's approval"
            } else {
                "fencing the peer in order"
            };
            let advice = if self.tenure.is_stuck(self) && self.peers.all_are_silent(self.now_us) {
                "; if the other machines are down, see `holdfast promote --help`"
            } else {
                ""
            };
            return Some(format!("{action} {what}: no response for {for_ms} ms{advice}"));
        }

        if let Some(peer) = self.peers.outdated_peer(self.now_us)
            && !self.pair_in_sync()
        {
            return Some(MessageError::Outdated(peer).to_string());
        }

        let lacks_state =
            matches!(self.phase, Phase::Starting | Phase::Spare(_) | Phase::Joining(_));
        if lacks_state && self.peers.all_are_silent(self.now_us) {
            // In these two cases, a peer is running, so the operator must not be advised to give it up.
            if self.peers.saw_unknown_key(self.now_us) {
                return Some(UNKNOWN_KEY.into());
            }
            if self.announced_us().is_some_and(|at_us| self.now_us < at_us + LISTEN_US) {
                return Some(SpareReason::Rival.description().into());
            }
            if self.tenure.holders.is_waiting(self) {
                let holder = self.tenure.holders.possible(self)?;
                return Some(awaits_holder(holder, self.tenure.holders.left_us(self.now_us)));
            }
        }

        self.phase_reason()
    }

    fn phase_reason(&self) -> Option<String> {
        let text = match *self.phase {
            _ if self.is_quarantined() => {
                "in quarantine after a local stall or network outage; waiting for the peer to respond"
            }
            Phase::Starting if self.mandate.defers_start => {
                "waiting because this node does not match a peer: see group 0"
            }
            Phase::Starting if self.peers.all_are_silent(self.now_us) => {
                if self.awaits_other_register() {
                    "waiting for its peer, because the register is new"
                } else {
                    "waiting for its peer"
                }
            }
            Phase::Starting => "waiting to form a pair",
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
            Phase::Spare(_) if self.is_standby() => {
                "on standby: the group already has enough copies"
            }
            Phase::Spare(_) if !self.mandate.drained && self.expects_to_align() => {
                "the configuration differs from the primary's; waiting to switch over or restart"
            }
            Phase::Spare(_) if !self.mandate.drained && self.awaits_upgrade() => {
                "the primary runs another release; continue to restart one node at a time"
            }
            Phase::Spare(reason) => reason.description(),
        };
        Some(text.to_owned())
    }

    fn awaits_upgrade(&self) -> bool {
        self.peers.reachable(self.now_us).any(|(index, beat)| {
            beat.state == NodeState::Primary
                && self.peers.is_fully_reachable(index, self.now_us)
                && beat.log_version != self.peers.identity().log_version
                && self.peers.can_restore_snapshots(beat, false)
        })
    }
}
