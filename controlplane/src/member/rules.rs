//! Selects the rule that applies to the current phase, view or accepted change.
//!
//! A rule reads the [`Facts`], writes only its own state and the event queue, and returns at most one [`Decision`].

use crate::events::{AbortReason, Event, EventQueue, SpareReason};
use crate::status::SwitchoverBy;

use super::admission::Joins;
use super::backup::Takeover;
use super::decision::{Decision, Intent};
use super::fitness::Damping;
use super::majority::Removals;
use super::partners::LostBackups;
use super::placement::Failback;
use super::startup::Startup;
use super::switchover::Switchovers;
use super::{Activity, Facts, Partner, Phase, Serving};

#[derive(Debug, Default)]
pub(super) struct Rules {
    pub startup: Startup,
    pub joins: Joins,
    pub removals: Removals,
    pub takeover: Takeover,
    pub switchovers: Switchovers,
    pub damping: Damping,
    failback: Failback,
    /// Whether this primary has a backup to remove. A renewal of the lease would delay that.
    has_lost_backups: bool,
}

impl Rules {
    /// Discards the state that does not apply to the new `phase`.
    pub fn enter(&mut self, phase: &Phase) {
        self.startup.restart();
        if phase.serving().is_none() {
            self.removals.clear();
        }
    }

    /// Makes the phase match the register's view.
    pub fn reconcile(&mut self, facts: &Facts<'_>, events: &mut EventQueue) -> Option<Decision> {
        let (view, me) = (facts.view, facts.me);
        let is_named_primary = view.primary == Some(me);
        match *facts.phase {
            _ if facts.is_overruled() => Some(Decision::Overruled(SpareReason::Superseded)),
            Phase::Primary(_) if facts.must_yield() => {
                Some(Decision::Overruled(SpareReason::Rival))
            }
            _ if facts.role.is_promoted() => None,
            // The register already holds the view that applies once this node has quiesced.
            Phase::Primary(Serving { activity: Activity::SwitchingOver(switchover), .. })
                if switchover.decided == Some(view.epoch) =>
            {
                None
            }
            Phase::Primary(Serving { activity: Activity::SwitchingOver(switchover), .. })
                if switchover.is_quiescing() && view.primary == Some(switchover.partner.id) =>
            {
                Some(self.switchovers.finish(facts, switchover, events))
            }
            Phase::Backup(from) if is_named_primary && facts.has_quiesced(from) => {
                self.become_successor(facts, from, events)
            }
            Phase::Joining(from) if is_named_primary && facts.role.is_restored => {
                match facts.may_succeed_while_joining(from) {
                    true => self.become_successor(facts, from, events),
                    false => Some(facts.become_backup(from, events)),
                }
            }
            Phase::Primary(_) | Phase::Forming(_) if !is_named_primary => {
                Some(Decision::BecomeSpare(SpareReason::Superseded))
            }
            // The peer of a pair wrote this view. It could take over, although this node sends it no log.
            Phase::Primary(serving)
                if !facts.is_binding()
                    && !serving.waits_for_a_partner()
                    && !matches!(serving.activity, Activity::SwitchingOver(_))
                    && view.in_sync[..] != [me] =>
            {
                Some(Decision::BecomeSpare(SpareReason::Superseded))
            }
            Phase::Backup(primary)
                if !view.has(me) || view.primary != Some(primary.id) && !is_named_primary =>
            {
                Some(facts.leave(SpareReason::Removed))
            }
            // A node's own proposal may still win, so it accepts no invitation meanwhile.
            Phase::Starting if facts.pending.is_none() => facts.accept_invitation(events),
            _ => None,
        }
    }

    /// Makes the decision that is specific to the current phase.
    pub fn decide(&mut self, facts: &Facts<'_>, events: &mut EventQueue) -> Option<Decision> {
        let is_vacant = matches!(facts.phase, Phase::Spare(_)) && facts.is_service_vacant();
        self.startup.is_last =
            is_vacant && (facts.report.remembers || facts.peers.all_are_silent(facts.now_us));

        match *facts.phase {
            _ if facts.role.is_promoted() => facts.poll_promotion(&mut self.startup.probe),
            Phase::Starting => self.startup.poll(facts, events),
            Phase::Forming(partners) => facts.poll_forming(partners, events),
            Phase::Primary(serving) => self.poll_primary(facts, serving, events),
            Phase::Backup(primary) => self.takeover.poll(facts, primary, events),
            Phase::Joining(primary) => facts.poll_join(primary, events),
            Phase::Spare(_) if is_vacant => facts.fill_vacancy(&mut self.startup.probe, events),
            Phase::Spare(_) => {
                self.startup.log_wait(facts, events);
                let report = || (!facts.expects_to_align()).then_some(Decision::ReportMismatches);
                self.joins.consider_joining(facts, events).or_else(report)
            }
        }
    }

    fn poll_primary(
        &mut self,
        facts: &Facts<'_>,
        serving: Serving,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        if facts.may_have_missed_a_view() {
            return None;
        }

        let lost = facts.lost_backups(serving);
        self.has_lost_backups = !lost.is_empty();
        if facts.config.by_majority && self.has_lost_backups {
            return self.remove_by_majority(facts, serving, lost, events);
        }
        self.removals.clear();
        if let Some((partner, removal)) = lost.iter().next() {
            return Some(Decision::remove(serving.backups, partner, removal));
        }

        match serving.activity {
            Activity::Idle => match self.choose_successor(facts, serving, events) {
                Some((to, by)) => self.switchovers.start(facts, serving, to, by, events),
                None => self.joins.consider_admission(facts, serving),
            },
            Activity::Admitting { partner, gated } => {
                self.joins.poll_admission(facts, serving, partner, gated, events)
            }
            Activity::SwitchingOver(switchover) => {
                self.switchovers.poll(facts, serving, switchover, events)
            }
            Activity::Removing { partner, .. } => facts.await_removed(serving, partner, events),
        }
    }

    /// A majority of the remaining nodes must hold all released input, so any operation that adds a doubt ends first.
    fn remove_by_majority(
        &mut self,
        facts: &Facts<'_>,
        serving: Serving,
        lost: LostBackups,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        let abort = match serving.activity {
            // The successor is one of the remaining nodes, and may be lost too.
            Activity::SwitchingOver(switchover) if !switchover.is_reverting() => {
                self.switchovers.abort_if_failed(facts, serving, switchover, events)
            }
            // The joining node may lack records that only the lost backups have confirmed.
            Activity::Admitting { partner, gated: true } => {
                Some(self.joins.abort(facts, serving, partner, AbortReason::RemovalPending, events))
            }
            _ => None,
        };
        abort.or_else(|| self.removals.prepare(facts, serving, lost))
    }

    /// Returns the peer to which an idle primary should switch over now.
    fn choose_successor(
        &mut self,
        facts: &Facts<'_>,
        serving: Serving,
        events: &mut EventQueue,
    ) -> Option<(Partner, SwitchoverBy)> {
        if let Some(fitter) = self.damping.poll(facts, serving, events) {
            return Some((fitter, SwitchoverBy::Log));
        }
        if self.switchovers.backoff.is_due(facts.now_us)
            && let Some(mandated) = facts.mandated_successor(serving)
        {
            return Some(mandated);
        }
        self.failback.poll(facts, serving, events).map(|home| (home, SwitchoverBy::Log))
    }

    /// Proposes the current view again if that is due, and no other change is imminent.
    pub fn renew_lease(&self, facts: &Facts<'_>) -> Option<Decision> {
        let serving = facts.phase.serving().filter(|_| !self.has_lost_backups)?;
        facts.must_renew(serving).then_some(Decision::Propose(serving.backups, Intent::Renew))
    }

    /// Acts on a change that the register has accepted.
    pub fn on_accepted(
        &mut self,
        facts: &Facts<'_>,
        intent: Intent,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        let (now_us, epoch) = (facts.now_us, facts.view.epoch);
        match intent {
            Intent::StartAlone { unpaired_peer } => {
                let is_drained = |name| {
                    facts.peers.index_of(name).is_some_and(|index| facts.peers[index].is_drained())
                };
                let unpaired_peer = unpaired_peer.filter(|name| !is_drained(*name));
                events.push(now_us, Event::LoneStart { epoch, unpaired_peer });
                Some(Decision::Enter(Phase::alone()))
            }
            Intent::Survive { .. } => {
                events.push(now_us, Event::SurvivorStarted { epoch });
                Some(Decision::Enter(Phase::alone()))
            }
            Intent::WinTie => Some(Decision::Enter(Phase::alone())),
            Intent::Form(partners) => {
                for partner in partners.iter() {
                    events.push(now_us, Event::Forming { epoch, peer: partner.id.name });
                }
                Some(Decision::Enter(Phase::Forming(partners.since(now_us))))
            }
            Intent::TakeOver(suspicion) => {
                self.damping.end_hold_down();
                self.takeover.begin(facts, suspicion, events)
            }
            Intent::Remove { lost } => {
                self.removals.clear();
                facts.finish_removals(lost, &mut self.joins, events)
            }
            Intent::OpenGate => facts.stop_waiting(events),
            Intent::Admit(partner) => facts.begin_admission(partner, events),
            Intent::AddBackup(partner) => facts.finish_admission(partner, events),
            Intent::StartSnapshotSwitchover(partner) => {
                self.switchovers.begin(facts, partner, SwitchoverBy::Snapshot, events)
            }
            Intent::Switchover(_) => self.switchovers.on_decided(facts, events),
            // A node that has withdrawn in the meantime holds no state.
            Intent::FinishSwitchover(_) if matches!(facts.phase, Phase::Spare(_)) => None,
            Intent::FinishSwitchover(from) => self.become_successor(facts, from, events),
            Intent::ConfirmPromotion | Intent::RevertSwitchover => {
                Some(Decision::Enter(facts.phase.serving()?.with(Activity::Idle)))
            }
            Intent::Renew => Some(Decision::Announce),
        }
    }

    /// Becomes primary after the register has named this node, which holds the state, as the successor of `from`.
    fn become_successor(
        &mut self,
        facts: &Facts<'_>,
        from: Partner,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        if facts.must_remove_predecessor(from) {
            let removal = Decision::alone(Intent::FinishSwitchover(from));
            return facts.pending.is_none().then_some(removal);
        }

        self.damping.start_hold_down(facts.now_us);
        Some(self.takeover.succeed(facts, from, events))
    }
}
