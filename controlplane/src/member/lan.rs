//! Moves the service when one node alone loses its service LAN while its link works: a cable, a
//! port, or one direction of either.
//!
//! Silence of a peer on the LAN does not show at which end the fault is. So while the LAN is silent
//! between a primary and a backup, in one direction or both, each of the two asks neighbours there
//! for an answer (`io/lan_probe.rs` of the worker). An answer proves both directions of the node's
//! own end. Received traffic, or sent traffic, proves only one. Heartbeats on the link report the
//! result.
//!
//! Only the primary acts. If nobody has answered it for two detection timeouts, and a backup in
//! sync had an answer within the last one, it gives the service to that backup by an ordinary
//! switchover. So both stay in sync and nothing is lost. If neither gets an answer nothing happens:
//! the fault is between them, and another node would be no better off. Where a binding register
//! decides among several backups, one without its LAN lets another one ask first.
//!
//! In normal operation no neighbour is asked, and no packet costs anything.
//!
//! A card without a carrier needs no such proof: its node has lost the LAN. Then the service moves
//! within a detection timeout, to a backup that was heard on the LAN until then. A backup reports
//! that its own carrier is gone at once, a primary acts only when that has lasted for a while. So a
//! carrier that flaps moves nothing, and neither does a switch that fails for both nodes.

use contract::{LanResponses, MAX_PEERS, Path, PeerIndex, Report};

use crate::events::{Event, LanLoss};
use crate::node_state::NodeState;
use crate::register::Register;
use crate::status::{LanState, SwitchoverBy};

use super::{Member, Partner, Phase, Serving};

/// Detection timeouts without an answer until the LAN counts as lost. After the first it no longer counts as working.
const LOST_TIMEOUTS: u64 = 2;
/// How long a carrier must be gone to count: half a detection timeout, and this at the least. A
/// backup's card is read, and its node heard, well within that.
const MIN_CARRIER_DEBOUNCE_US: u64 = 25_000;
/// The pause after an attempt to give the service away; each further one doubles it, up to the
/// second value.
const INITIAL_BACKOFF_US: u64 = 1_000_000;
const MAX_BACKOFF_US: u64 = 60_000_000;
/// How long a node that was given the service keeps it, whatever becomes of its LAN.
const HOLD_DOWN_US: u64 = 10_000_000;

/// What a node knows of the service LAN at its own end.
#[derive(Debug, Default)]
pub(super) struct Lan {
    pub state: LanState,
    /// Since when the card reports no carrier.
    no_carrier_since_us: Option<u64>,
    /// That has lasted for long enough to count.
    no_carrier: bool,
    /// The peers that were heard on the LAN when the carrier was lost.
    reachable_before: [bool; MAX_PEERS],
    /// The earliest time for a switchover because of the LAN.
    not_before_us: u64,
    attempts: u32,
}

impl Lan {
    /// The service has just come here.
    pub fn start_hold_down(&mut self, now_us: u64) {
        self.not_before_us = now_us + HOLD_DOWN_US;
    }

    fn record_attempt(&mut self, now_us: u64) {
        let backoff_us = INITIAL_BACKOFF_US << self.attempts.min(16);
        self.not_before_us = now_us + backoff_us.min(MAX_BACKOFF_US);
        self.attempts += 1;
    }
}

impl<R: Register> Member<R> {
    /// Records whether the LAN card has a carrier. At start the member assumes that it has.
    pub fn note_carrier(&mut self, now_us: u64, has_carrier: bool) {
        if has_carrier == self.lan.no_carrier_since_us.is_none() {
            return;
        }
        self.lan.no_carrier_since_us = (!has_carrier).then_some(now_us);
        if !has_carrier {
            let reachable = |index| self.peers.two_way_paths(index, now_us).1;
            let mut reachable_before = [false; MAX_PEERS];
            self.peers
                .indices()
                .for_each(|index| reachable_before[index.as_usize()] = reachable(index));
            self.lan.reachable_before = reachable_before;
        }
        self.dirty = true;
        self.peers.expedite_heartbeat(now_us);
    }

    /// When the loss of the carrier counts. `None` if there is a carrier, or if the card is wrong: heartbeats keep
    /// arriving on the LAN.
    fn carrier_lost_us(&self) -> Option<u64> {
        let since_us = self.lan.no_carrier_since_us?;
        let debounce_us = MIN_CARRIER_DEBOUNCE_US.max(self.config.detection_timeout_us / 2);
        let seen_us = self.peers.iter().filter_map(|peer| peer.detector(Path::Lan).last_seen_us());
        let is_spurious = seen_us.max().is_some_and(|at_us| at_us > since_us + debounce_us / 2);
        (!is_spurious).then_some(since_us + debounce_us)
    }

    /// When the loss of the carrier begins to count, if it has not yet.
    pub(super) fn carrier_deadline_us(&self) -> u64 {
        self.carrier_lost_us().filter(|_| !self.lan.no_carrier).unwrap_or(u64::MAX)
    }

    /// The LAN state for this node's heartbeats.
    pub(super) fn local_lan_state(&self) -> LanState {
        if self.carrier_lost_us().is_some() { LanState::Silent } else { self.lan.state }
    }

    /// Whether neighbours on the LAN are to be asked.
    pub(super) fn should_probe_lan(&self, now_us: u64) -> bool {
        let silent = |index: PeerIndex| self.peers.two_way_paths(index, now_us) == (true, false);
        self.config.lan_watch
            && match self.phase {
                Phase::Primary(serving) => {
                    serving.backups.iter().any(|backup| silent(backup.index))
                }
                Phase::Backup(primary) => silent(primary.index),
                _ => false,
            }
    }

    /// Updates the LAN state from carrier and probes. A lost LAN stays lost until it provably works, or the lost
    /// carrier returns.
    pub(super) fn note_lan(&mut self, now_us: u64, report: &Report) {
        let no_carrier = self.carrier_lost_us().is_some_and(|at_us| now_us >= at_us);
        let had_no_carrier = std::mem::replace(&mut self.lan.no_carrier, no_carrier);
        let probed = report.lan.map_or(LanState::Untested, |lan| self.evaluate_probes(now_us, lan));
        let reachable =
            || self.peers.indices().any(|index| self.peers.two_way_paths(index, now_us).1);
        let lost = self.lan.state == LanState::Silent;
        self.lan.state = match probed {
            _ if no_carrier => LanState::Silent,
            LanState::Untested if lost && !had_no_carrier && !reachable() => LanState::Silent,
            _ => probed,
        };
        let event = match (lost, self.lan.state == LanState::Silent) {
            (false, true) if no_carrier => Event::LanLost { reason: LanLoss::NoCarrier },
            (false, true) => {
                let neighbors = report.lan.map_or(0, |lan| lan.neighbors);
                Event::LanLost { reason: LanLoss::Unanswered { neighbors } }
            }
            (true, false) => {
                self.lan.attempts = 0;
                Event::LanRegained
            }
            _ => return,
        };
        self.events.push(now_us, event);
    }

    fn evaluate_probes(&self, now_us: u64, lan: LanResponses) -> LanState {
        let since_us =
            lan.unanswered_since_us.map(|since_us| since_us.max(self.peers.stall_end_us()));
        let for_us = since_us.map_or(0, |since_us| now_us.saturating_sub(since_us));
        let timeout_us = self.config.detection_timeout_us;
        if for_us > LOST_TIMEOUTS * timeout_us {
            LanState::Silent
        } else if lan.responded && for_us <= timeout_us {
            LanState::Answers
        } else {
            LanState::Untested
        }
    }

    /// The LAN state in that peer's last heartbeat.
    pub(super) fn peer_lan_state(&self, index: PeerIndex) -> LanState {
        self.peers[index].heartbeat().map_or(LanState::Untested, |beat| beat.lan)
    }

    /// Whether the LAN works at that peer, while it carries nothing between the two.
    pub(super) fn peer_lan_works(&self, index: PeerIndex) -> bool {
        match self.peer_lan_state(index) {
            LanState::Answers => true,
            // It has had no reason to ask anybody yet.
            LanState::Untested => {
                self.lan.no_carrier && self.lan.reachable_before[index.as_usize()]
            }
            LanState::Silent => false,
        }
    }

    /// A primary whose LAN is lost gives the service to a backup whose LAN works, if there is one;
    /// says whether it does.
    pub(super) fn try_lan_switchover(&mut self, now_us: u64, serving: Serving) -> bool {
        let unanswered = self.lan.state == LanState::Silent && self.last_poll.report.lan.is_some();
        let lost = self.config.lan_watch && (self.lan.no_carrier || unanswered);
        if !lost || self.quarantine.is_some() || now_us < self.lan.not_before_us {
            return false;
        }
        let works = |backup: &Partner| {
            let beat = self.peers[backup.index].heartbeat();
            let eligible = beat.is_some_and(|beat| beat.state == NodeState::Backup && !beat.silent);
            let link_up = self.peers.two_way_paths(backup.index, now_us).0;
            eligible && link_up && self.peer_lan_works(backup.index)
        };
        let Some(partner) = serving.backups.iter().find(works) else { return false };
        self.lan.record_attempt(now_us);
        self.events.push(now_us, Event::LanSwitchover { to: partner.id.name });
        self.start_switchover(now_us, serving, partner, SwitchoverBy::Log);
        true
    }

    /// A backup whose LAN is lost lets another one be first to take over, where the register decides
    /// among several.
    pub(super) fn defers_takeover(&self, now_us: u64, primary: Partner) -> bool {
        let peer = &self.peers[primary.index];
        let silent_us = now_us.saturating_sub(peer.last_seen_us().unwrap_or(0));
        let others = self.peers.indices().filter(|index| *index != primary.index);
        let better = |index: PeerIndex| {
            let beat = self.peers[index].heartbeat();
            let eligible = beat.is_some_and(|beat| beat.state == NodeState::Backup);
            let in_sync = self.peers[index].id().is_some_and(|id| self.register.view().has(id));
            eligible
                && in_sync
                && self.peers[index].is_link_up(now_us)
                && self.peer_lan_state(index) != LanState::Silent
        };
        self.register.is_binding()
            && self.lan.state == LanState::Silent
            && silent_us <= LOST_TIMEOUTS * self.config.detection_ceiling_us
            && others.into_iter().any(better)
    }
}
