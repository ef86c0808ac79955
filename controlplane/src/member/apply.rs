//! Carries out the rules' decisions. No other code changes the phase, or proposes a view.

use crate::events::{Event, EventQueue, Removal, SpareReason};
use crate::register::Register;

use super::decision::{Decision, Intent};
use super::promotion::Promotion;
use super::proposer::Outcome;
use super::{Facts, Member, Phase, Rules, facts};

impl<R: Register> Member<R> {
    /// Consults a rule, and applies its decision.
    pub(super) fn run(
        &mut self,
        now_us: u64,
        rule: impl FnOnce(&mut Rules, &Facts<'_>, &mut EventQueue) -> Option<Decision>,
    ) {
        let plan = self.rules.removals.number();
        let decision = rule(&mut self.rules, &facts!(self, now_us), &mut self.events);
        self.dirty |= plan != self.rules.removals.number();
        self.apply(now_us, decision);
    }

    /// Applies a decision and those that follow from it, because a pair's register decides at once.
    pub(super) fn apply(&mut self, now_us: u64, mut next: Option<Decision>) {
        while let Some(decision) = next {
            next = self.execute(now_us, decision);
        }
    }

    fn execute(&mut self, now_us: u64, decision: Decision) -> Option<Decision> {
        match decision {
            Decision::Propose(others, intent) => {
                self.proposer.propose(now_us, &self.peers, others, intent);
                if self.proposer.register.is_learner() {
                    self.peers.expedite_heartbeat(now_us);
                }
                return self.poll_change(now_us);
            }
            Decision::Enter(phase) => self.enter(now_us, phase),
            Decision::Settle(phase) => {
                self.tenure.quarantine.end();
                self.enter(now_us, phase);
            }
            Decision::BecomeSpare(reason) => {
                self.events.push(now_us, Event::BecameSpare { epoch: self.view().epoch, reason });
                return Some(Decision::Settle(Phase::Spare(reason)));
            }
            Decision::RemoveSuccessor(serving, successor, removal) => {
                self.enter(now_us, Phase::Primary(serving));
                return Some(Decision::remove(serving.backups, successor, removal));
            }
            Decision::Freeze => {
                self.role.frozen_since_us = Some(now_us);
                self.wake().expedite_heartbeat(now_us);
            }
            Decision::StartFresh => {
                self.proposer.reset_if_alone(now_us, &self.peers);
                self.peers.clear_refusals();
                self.enter(now_us, Phase::Starting);
            }
            Decision::Survive { resets_view } => {
                if resets_view {
                    self.proposer.register.reset();
                }
                self.peers.clear_refusals();
                let is_alone = self.peers.all_are_silent(now_us);
                return Some(Decision::alone(Intent::Survive { is_alone }));
            }
            Decision::AbandonForming(removal) => {
                // The peer may have joined before it became unreachable, and would then serve.
                if removal != Removal::Left {
                    self.peers.restart_lone_start_timer(now_us);
                }
                return Some(Decision::Settle(Phase::Starting));
            }
            Decision::YieldTo(index) => {
                self.proposer.register.yield_to(&self.peers[index].heartbeat()?.view);
                if matches!(self.role.phase, Phase::Primary(_) | Phase::Forming(_)) {
                    return Some(Decision::BecomeSpare(SpareReason::LostTie));
                }
            }
            Decision::Overruled(reason) => {
                self.proposer.disown();
                self.proposer.reset_if_alone(now_us, &self.peers);
                return Some(Decision::BecomeSpare(reason));
            }
            Decision::RequestPromotion => {
                self.proposer.cancel();
                return Some(Decision::BecomeSpare(SpareReason::Promoted));
            }
            Decision::ServePromoted => {
                self.proposer.cancel();
                self.enter(now_us, Phase::alone());
                self.role.promotion = Some(Promotion::Serving(self.view().next(self.me, &[])));
                self.events.push(now_us, Event::Promoted);
            }
            Decision::Announce => self.peers.expedite_heartbeat(now_us),
            Decision::ReportMismatches => self.peers.report_mismatches(now_us, &mut self.events),
        }
        None
    }

    /// Checks whether the pending change has been decided, and returns what follows from that.
    pub(super) fn poll_change(&mut self, now_us: u64) -> Option<Decision> {
        match self.proposer.poll(now_us, &self.peers, &mut self.events)? {
            Outcome::Won { intent, proposed_us } => {
                self.tenure.lease.note_won(proposed_us);
                self.note_view(now_us);
                return self.rules.on_accepted(&facts!(self, now_us), intent, &mut self.events);
            }
            Outcome::Lost(Intent::StartSnapshotSwitchover(to) | Intent::Switchover(to)) => {
                let reason = "this node is no longer the primary";
                self.rules.switchovers.note_failure(now_us, to, reason, &mut self.events);
            }
            Outcome::Lost(_) | Outcome::Abandoned => {}
        }

        // The next poll acts on the view that won.
        self.dirty = true;
        None
    }

    /// Takes note of a new view, and passes it to any learner that is waiting for it.
    pub(super) fn note_view(&mut self, now_us: u64) {
        if !self.tenure.holders.note_view(now_us, self.view().epoch) {
            return;
        }

        self.dirty = true;
        if self.peers.reachable(now_us).any(|(_, beat)| beat.fields.proposal.is_some()) {
            self.peers.expedite_heartbeat(now_us);
        }
    }

    fn enter(&mut self, now_us: u64, phase: Phase) {
        self.role.enter(now_us, phase);
        self.rules.enter(&phase);
        self.wake().expedite_heartbeat(now_us);
    }
}
