//! A switchover: the primary gives the service to a peer and loses nothing. Also the drain, by
//! which a node leaves the in-sync set while somebody works on it.
//!
//! | at the primary | at that backup |
//! |---|---|
//! | removes the other backups, if there are any; they join the new primary | |
//! | | has applied what it has received: the rest would add to the pause |
//! | one change of the register: the peer is primary, both are in sync | continues as backup |
//! | quiesces: no more steps; all is confirmed, all has left; follows, and reports that | |
//! | | receives that report, serves, and logs to the other one |
//! | forwards what clients still send to it, for a second | |
//!
//! A register outside the pair takes its time, so it is asked while clients are still served. After
//! its decision the peer serves as soon as this node reports that it has quiesced, and not before.
//! If this node falls silent instead, the peer asks the register like any backup. If the switchover
//! fails, this node serves on and has the register name it again. So either node may die at any
//! moment, and the other one takes over, as from any primary.
//!
//! The register of a pair answers at once. It is changed after this node has quiesced. So a node
//! that stands still before that has an older view than the peer that takes over from it.
//!
//! A peer with another log version cannot follow. It gets the state as snapshots while nobody
//! serves, so connections survive an upgrade between releases that read each other's snapshots.
//!
//! The new view always contains the former primary, as its proposer. If that node cannot follow the
//! successor's log, it becomes spare, and the successor removes it with a second change before it serves.

use contract::{Epoch, PeerIndex, Report, Transfer};

use crate::events::{Event, SpareReason};
use crate::identity::{NodeId, NodeName};
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::order::{Accepted, Order, OrderRefused};
use crate::register::Register;
use crate::status::{SwitchoverBy, SwitchoverStatus};
use crate::timeline::Timeline;

use super::change::Intent;
use super::placement::Homing;
use super::{Act, Member, Partner, Phase, Serving, Takeover};

/// How long a backup may be behind with the log: what is left of it adds to the pause.
const CATCH_UP_US: u64 = 1_000_000;
/// A pause that clients hardly notice. A healthy backup confirms sooner.
const LOG_PATIENCE_US: u64 = 100_000;
/// The longest pause that clients tolerate.
const SNAPSHOT_PATIENCE_US: u64 = 10_000_000;
/// How long the network may still send to the former primary.
const PASS_ON_US: u64 = 1_000_000;

/// A switchover under way, at the primary.
#[derive(Debug, Clone, Copy)]
pub(super) struct Yielding {
    pub partner: Partner,
    pub by: SwitchoverBy,
    pub stage: Stage,
    pub since_us: u64,
    /// The epoch that names the partner as primary, until this node has quiesced.
    pub decided: Option<Epoch>,
}

impl Yielding {
    /// The workers make no more steps.
    pub fn rests(&self) -> bool {
        self.stage == Stage::Rests
    }
}

/// How far a switchover is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Serves, until the partner has applied what it has received.
    CatchesUp,
    /// Makes no more steps, until all is confirmed and has left.
    Rests,
    /// The attempt failed: keeps serving until the register names this node again.
    Returns,
}

/// What a member knows of its switchovers.
#[derive(Debug, Default)]
pub(super) struct Switchovers {
    /// Begun so far: the number of the order that the workers get.
    pub attempts: u32,
    pub last: Option<SwitchoverStatus>,
    pub homing: Homing,
    /// When this node handed the service over last, and for which epoch.
    handed_over: Option<(u64, Epoch)>,
}

impl<R: Register> Member<R> {
    /// Starts an operator's order. [`Self::status`] reports the outcome.
    ///
    /// # Errors
    /// Why it cannot be, or not now; nothing changed.
    pub fn order(&mut self, now_us: u64, order: &Order) -> Result<Accepted, OrderRefused> {
        let accepted = match order {
            Order::Switchover { to } => {
                let known =
                    to.is_none_or(|to| to == self.me.name || self.peers.place_of(to).is_some());
                if let Some(node) = to.filter(|_| !known) {
                    return Err(OrderRefused::UnknownNode { node });
                }
                if to.is_some() && *to == self.register.view().primary_name() {
                    return Ok(Accepted::NothingToDo);
                }
                self.switch_over(now_us, *to)?
            }
            Order::Drain => self.drain(now_us)?,
            Order::Undrain => self.undrain(now_us),
        };
        self.unsettled = true;
        Ok(accepted)
    }

    fn switch_over(&mut self, now_us: u64, to: Option<NodeName>) -> Result<Accepted, OrderRefused> {
        let serving = match self.phase {
            Phase::Primary(serving) => serving,
            Phase::Starting { .. } | Phase::Forming(_) => return Err(OrderRefused::Busy),
            Phase::Backup(_) | Phase::Joining(_) | Phase::Spare(_) => {
                let primary = self.register.view().primary_name();
                return Err(OrderRefused::NotPrimary { primary });
            }
        };
        let (partner, by) = self.successor(now_us, serving, to)?;
        if self.asked.is_some() || !matches!(serving.act, Act::Nothing) {
            return Err(OrderRefused::Busy);
        }
        Ok(Accepted::Began { attempt: self.give_away(now_us, serving, partner, by) })
    }

    /// Begins to give the service to `partner`, and numbers the attempt.
    pub(super) fn give_away(
        &mut self,
        now_us: u64,
        serving: Serving,
        partner: Partner,
        by: SwitchoverBy,
    ) -> u32 {
        self.switchovers.attempts += 1;
        let (attempt, to) = (self.switchovers.attempts, partner.id.name);
        self.switchovers.last = Some(SwitchoverStatus::begun(attempt, to, by, now_us));
        self.events.push(now_us, Event::SwitchoverBegan { to, by });
        match by {
            SwitchoverBy::Log => self.begin_to_yield(now_us, partner, by),
            // The peer takes the state in an epoch of its own, as any node that joins.
            SwitchoverBy::Snapshot => {
                self.ask(now_us, &serving.backups.ids(), Intent::Yield(partner));
            }
        }
        attempt
    }

    /// The next primary: the requested node, or the first that can serve.
    fn successor(
        &self,
        now_us: u64,
        serving: Serving,
        to: Option<NodeName>,
    ) -> Result<(Partner, SwitchoverBy), OrderRefused> {
        let wanted = |at: &PeerIndex| to.is_none_or(|to| to == self.peers[*at].name);
        let in_sync = |at: &PeerIndex| serving.backups.at(*at).is_some();
        let (backups, others): (Vec<_>, Vec<_>) =
            self.preferred().filter(wanted).partition(in_sync);
        let mut refused = None;
        for at in backups.into_iter().chain(others) {
            match self.can_serve(now_us, serving, at) {
                Ok(successor) => return Ok(successor),
                // A state transfer is running, so the order may succeed later.
                Err(why @ (OrderRefused::Busy | OrderRefused::PeerNotInSync { .. })) => {
                    refused = Some(why);
                }
                Err(why) => drop(refused.get_or_insert(why)),
            }
        }
        Err(refused.unwrap_or(OrderRefused::Busy))
    }

    /// Whether that peer can be given the service, and how.
    fn can_serve(
        &self,
        now_us: u64,
        serving: Serving,
        at: PeerIndex,
    ) -> Result<(Partner, SwitchoverBy), OrderRefused> {
        let peer = self.peers[at].name;
        let backup = serving.backups.at(at);
        let (hears_link, hears_lan) = self.peers.heard_both_ways(at, now_us);
        // Where the service LAN carries nothing between the two, it has to work there.
        let lan = hears_lan || backup.is_some() && self.lan_works_at(at);
        if self.doubt.is_some() || !hears_link || !lan {
            return Err(OrderRefused::PeerNotHeard { peer });
        }
        match (backup, serving.act) {
            (Some(partner), _) => Ok((partner, SwitchoverBy::Log)),
            (None, Act::Nothing) => {
                Ok((self.taker_of_snapshots(now_us, at)?, SwitchoverBy::Snapshot))
            }
            (None, _) => Err(OrderRefused::Busy),
        }
    }

    pub(super) fn begin_to_yield(&mut self, now_us: u64, partner: Partner, by: SwitchoverBy) {
        let (partner, stage) = match by {
            SwitchoverBy::Log => (partner, Stage::CatchesUp),
            SwitchoverBy::Snapshot => (Partner { since_us: now_us, ..partner }, Stage::Rests),
        };
        let yielding = Yielding { partner, by, stage, since_us: now_us, decided: None };
        self.set_act(now_us, Act::Yielding(yielding));
    }

    /// A peer that cannot follow the log and can take snapshots.
    fn taker_of_snapshots(&self, now_us: u64, at: PeerIndex) -> Result<Partner, OrderRefused> {
        let name = self.peers[at].name;
        let partner = self.partner_at(at, self.register.view().epoch.next(), now_us);
        let (Some(beat), Some(partner)) = (self.peers[at].heartbeat(), partner) else {
            return Err(OrderRefused::PeerNotHeard { peer: name });
        };
        let idle = matches!(beat.state, NodeState::Spare | NodeState::Withdrawn);
        let differences = self.peers.differences(beat);
        if beat.drained {
            return Err(OrderRefused::PeerDrained { peer: name });
        }
        if !idle || differences.is_empty() {
            return Err(OrderRefused::PeerNotInSync { peer: name });
        }
        if !self.peers.can_take_snapshots(beat) {
            let differences = differences.iter().map(ToString::to_string).collect();
            return Err(OrderRefused::PeerUnfit { peer: name, differences });
        }
        Ok(Partner { was_given: true, ..partner })
    }

    /// The primary, while it gives the service away.
    pub(super) fn yield_service(
        &mut self,
        now_us: u64,
        serving: Serving,
        yielding: Yielding,
        report: &Report,
    ) {
        let Yielding { partner, by, stage, decided, .. } = yielding;
        if stage == Stage::Returns {
            self.ask(now_us, &serving.backups.ids(), Intent::TakeBack);
            return;
        }
        if let Some(last) = self.switchovers.last.as_mut().filter(|_| report.quiet) {
            last.quiet_us.get_or_insert(now_us);
        }
        if self.is_set_back(now_us, serving, yielding, report) {
            return;
        }
        let restored = self.peers[partner.at].heartbeat().is_some_and(|beat| beat.restored);
        let there = match (stage, by) {
            (Stage::CatchesUp, _) => restored,
            (_, SwitchoverBy::Log) => report.quiet,
            (_, SwitchoverBy::Snapshot) => {
                let complete = report.transfer == Transfer::Complete;
                report.quiet && self.has_restored(partner) && complete
            }
        };
        if !there {
            return;
        }
        match stage {
            Stage::CatchesUp if !self.register.is_binding() => self.rest(now_us, yielding),
            Stage::Rests if decided.is_some() => self.note_handed_over(now_us, yielding),
            _ => self.ask(now_us, &[partner.id], Intent::HandOver(partner)),
        }
    }

    /// The register names the partner as primary. This node follows it once it has quiesced.
    pub(super) fn hand_over(&mut self, now_us: u64) {
        let Phase::Primary(Serving { act: Act::Yielding(yielding), .. }) = self.phase else {
            return;
        };
        match yielding.stage {
            Stage::Rests => self.note_handed_over(now_us, yielding),
            Stage::CatchesUp | Stage::Returns => {
                let decided = Some(self.register.view().epoch);
                self.rest(now_us, Yielding { decided, ..yielding });
            }
        }
    }

    fn rest(&mut self, now_us: u64, yielding: Yielding) {
        let yielding = Yielding { stage: Stage::Rests, since_us: now_us, ..yielding };
        self.set_act(now_us, Act::Yielding(yielding));
        if let Some(last) = &mut self.switchovers.last {
            last.began_us = now_us;
        }
    }

    /// Whether this node can follow the successor's log. That requires the same log version, and each log of the
    /// successor must map to one worker here.
    fn can_follow(&self, yielding: Yielding) -> bool {
        yielding.by == SwitchoverBy::Log
            && self.peers.identity().workers <= yielding.partner.workers
    }

    /// Whether the switchover has failed. Then this node keeps serving.
    pub(super) fn is_set_back(
        &mut self,
        now_us: u64,
        serving: Serving,
        yielding: Yielding,
        report: &Report,
    ) -> bool {
        let Yielding { partner, by, stage, since_us, .. } = yielding;
        let took_us = now_us.saturating_sub(since_us);
        match by {
            SwitchoverBy::Log => {
                if let Some(removal) = self.removal(now_us, partner, report) {
                    self.note_failure(
                        now_us,
                        partner.id,
                        "the backup was removed from the in-sync set",
                    );
                    self.set_back(now_us, yielding);
                    if !self.config.by_majority {
                        self.remove(now_us, serving, partner, removal);
                    }
                    return true;
                }
                let (patience_us, why) = match stage {
                    Stage::Rests => (LOG_PATIENCE_US, "the backup did not confirm in time"),
                    _ => (CATCH_UP_US, "the backup is behind with the log"),
                };
                if took_us <= patience_us {
                    return false;
                }
                self.note_failure(now_us, partner.id, why);
            }
            SwitchoverBy::Snapshot => {
                let why = self.abandonment(now_us, partner, report);
                if why.is_none() && took_us <= SNAPSHOT_PATIENCE_US {
                    return false;
                }
                let slow = "it took too long to take the state in";
                self.note_failure(now_us, partner.id, why.map_or(slow, |why| why.in_words()));
            }
        }
        self.set_back(now_us, yielding);
        true
    }

    /// Serves on.
    fn set_back(&mut self, now_us: u64, yielding: Yielding) {
        let act = match yielding.decided {
            None => Act::Nothing,
            Some(_) => Act::Yielding(Yielding { stage: Stage::Returns, ..yielding }),
        };
        self.set_act(now_us, act);
    }

    pub(super) fn note_failure(&mut self, now_us: u64, to: NodeId, why: &'static str) {
        if let Some(last) = &mut self.switchovers.last {
            last.failed = Some(why.to_owned());
        }
        self.drained = false;
        self.events.push(now_us, Event::SwitchoverFailed { to: to.name, why });
    }

    /// This node has quiesced, and the register names the peer as primary: follow it, or start anew.
    pub(super) fn note_handed_over(&mut self, now_us: u64, yielding: Yielding) {
        let (view, to) = (self.register.view(), yielding.partner);
        let (epoch, follows) = (view.epoch, view.has(self.me) && self.can_follow(yielding));
        self.doubt = None;
        self.switchovers.handed_over = Some((now_us, epoch));
        if let Some(last) = &mut self.switchovers.last {
            last.epoch = Some(epoch.0);
            last.handed_over_us = Some(now_us);
        }
        self.events.push(now_us, Event::HandedOver { epoch, to: to.id.name });
        if follows {
            let primary = Partner { log: epoch, was_given: false, since_us: now_us, ..to };
            self.enter(now_us, Phase::Backup(primary));
        } else {
            self.become_spare(now_us, SpareReason::HandedOver);
        }
    }

    /// The former primary reports that it has quiesced, in the view that names this node.
    pub(super) fn has_rested(&self, from: Partner) -> bool {
        let peer = &self.peers[from.at];
        let rests = |beat: &Heartbeat| {
            let gave = matches!(beat.state, NodeState::Backup | NodeState::Spare);
            gave && beat.view == *self.register.view()
        };
        peer.id() == Some(from.id) && peer.heartbeat().is_some_and(rests)
    }

    /// The register names this joining node as successor of `from`. In a switchover by snapshots, `from` stopped before
    /// it asked the register. Otherwise this node missed that it was counted in, and acts as a backup.
    pub(super) fn succeed(&mut self, now_us: u64, from: Partner) {
        let yields = self.peers[from.at].heartbeat().is_some_and(|beat| beat.yields);
        if yields || self.has_rested(from) {
            self.receive_service(now_us, from);
        } else {
            self.has_been_counted_in(now_us, from);
        }
    }

    /// The register says that this node, which holds the state, is the primary, after `from`.
    pub(super) fn receive_service(&mut self, now_us: u64, from: Partner) {
        let view = self.register.view();
        let beat = self.peers[from.at].heartbeat();
        if view.has(from.id) && beat.is_none_or(|beat| beat.state != NodeState::Backup) {
            if self.asked.is_none() {
                self.ask(now_us, &[], Intent::Succeed(from));
            }
            return;
        }
        let epoch = view.epoch;
        // Include runs that have ended: one may have taken over in a view that this node missed. Only a change of the
        // register may drop it.
        let others = view.in_sync.iter().filter(|id| **id != self.me);
        let backups = others.filter_map(|id| {
            let at = self.peers.place_of(id.name)?;
            let workers = self.peers[at].heartbeat().map_or(0, |beat| beat.workers);
            let (was_given, since_us) = (false, now_us);
            Some(Partner { id: *id, at, workers, log: epoch, was_given, since_us })
        });
        let backups = backups.collect();
        let last_heard_us = self.peers[from.at].last_heard_us();
        self.takeover = Takeover::new(Timeline {
            epoch: epoch.0,
            planned: true,
            last_heartbeat_us: last_heard_us.unwrap_or(now_us),
            suspected_us: now_us,
            epoch_won_us: now_us,
            ..Timeline::default()
        });

        self.lan.rest(now_us);
        self.drained = false;
        self.enter(now_us, Phase::Primary(Serving { backups, act: Act::Nothing }));
        self.events.push(now_us, Event::SwitchedOver { epoch, from: from.id.name });
    }

    /// The new primary, to which this node forwards late segments.
    pub(super) fn forward_to(&self, now_us: u64) -> Option<PeerIndex> {
        let (handed_over_us, epoch) = self.switchovers.handed_over?;
        let lately = now_us.saturating_sub(handed_over_us) <= PASS_ON_US;
        let follows = matches!(self.phase, Phase::Backup(_) | Phase::Joining(_) | Phase::Spare(_));
        let serves = |at: &PeerIndex| {
            self.peers[*at]
                .heartbeat()
                .is_some_and(|beat| beat.state == NodeState::Primary && beat.view.epoch >= epoch)
        };
        self.peers.places().find(serves).filter(|_| lately && follows)
    }

    /// Records when the successor first reports that it serves.
    pub(super) fn note_peer_serves(&mut self, now_us: u64) {
        let serves = self.forward_to(now_us).is_some();
        if let Some(last) = self.switchovers.last.as_mut().filter(|_| serves) {
            last.peer_serves_us.get_or_insert(now_us);
        }
    }

    /// A drained node keeps its state until the primary has removed it, since a switchover to it may be under way.
    fn drain(&mut self, now_us: u64) -> Result<Accepted, OrderRefused> {
        if self.drained {
            return Ok(Accepted::NothingToDo);
        }
        let accepted = match self.phase {
            Phase::Starting { .. } | Phase::Forming(_) => return Err(OrderRefused::Busy),
            Phase::Primary(_) => self.switch_over(now_us, None)?,
            Phase::Backup(_) | Phase::Joining(_) | Phase::Spare(_) => Accepted::Done,
        };
        self.drained = true;
        self.events.push(now_us, Event::Drained);
        Ok(accepted)
    }

    fn undrain(&mut self, now_us: u64) -> Accepted {
        if !std::mem::take(&mut self.drained) {
            return Accepted::NothingToDo;
        }
        self.events.push(now_us, Event::Undrained);
        if matches!(self.phase, Phase::Spare(SpareReason::Drained)) {
            self.become_spare(now_us, SpareReason::PeerServes);
        }
        Accepted::Done
    }
}
