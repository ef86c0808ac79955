//! What this node knows about its own ability to serve. The rules only read these verdicts.

use contract::PeerIndex;

use crate::events::{Event, EventQueue};
use crate::fitness::{Assessor, Evidence, Faults, Impairment, Test};
use crate::message::Heartbeat;
use crate::status::LanState;

use super::isolation::Isolation;
use super::lan::Lan;
use super::loss::Loss;
use super::timing::BLOCKED_US;
use super::{Activity, Context, Phase, Serving};

#[derive(Debug, Default)]
pub(super) struct Health {
    pub lan: Lan,
    pub isolation: Isolation,
    pub loss: Loss,
    pub fitness: Assessor,
    /// When this node was last able to update the register.
    had_majority_us: u64,
}

impl Health {
    /// Runs the tests that depend on the phase. `lacks_session` is the result of the `router` test.
    pub fn update(&mut self, context: &Context<'_>, lacks_session: bool, events: &mut EventQueue) {
        if context.quorum.has_majority {
            self.had_majority_us = context.now_us;
        }
        self.test_network(context, events);
        self.assess_fitness(context, lacks_session, events);
    }

    /// Runs the tests for loss and isolation. In host mode, the caller supplies their results.
    fn test_network(&mut self, context: &Context<'_>, events: &mut EventQueue) {
        self.loss.update(context);
        if let Some(lan) = context.report.lan {
            self.loss.note_counts(lan.counts);
        }

        self.isolation.update(context);

        if !context.config.shared_path
            && let Some(since_us) = self.isolation.testing_since_us()
            && let Some(result) = self.lan.connectivity(context, since_us)
        {
            self.isolation.note_result(context, result, events);
        }
    }

    fn assess_fitness(
        &mut self,
        context: &Context<'_>,
        lacks_session: bool,
        events: &mut EventQueue,
    ) {
        let Context { now_us, peers, report, .. } = *context;
        let evidence = Evidence {
            has_lost_lan: self.lan.state == LanState::Silent || self.isolation.is_cut_off(),
            is_lossy: self.loss.is_lossy(),
            has_failed_disk: context.quorum.has_failed_disk,
            lacks_register: context.is_binding() && !context.quorum.has_majority,
            lacks_session,
            checks: report.checks,
            networks: report.networks,
            gateways: report.gateways,
        };
        let (before, own) = (self.faults(), peers.identity().config.digest());
        let comparable = peers.reachable(now_us).filter(|(_, beat)| beat.config_digest == *own);
        self.fitness.assess(now_us, evidence, comparable.map(|(_, beat)| beat.fields.fitness));

        // The LAN has its own events.
        let [before, faults] = [before, self.faults()].map(|faults| faults.with(Test::Lan, false));
        for test in faults.iter().filter(|test| !before.has(*test)) {
            events.push(now_us, Event::Unfit { test });
        }
        if faults == Faults::default() && before != faults {
            events.push(now_us, Event::Fit);
        }
    }

    pub fn faults(&self) -> Faults {
        self.fitness.own.faults
    }

    /// Returns whether the register has been out of reach for longer than an election takes.
    pub fn has_lost_register(&self, context: &Context<'_>) -> bool {
        let since_us = self.had_majority_us.max(context.role.since_us);
        !context.quorum.has_majority && context.now_us > since_us + BLOCKED_US
    }

    pub fn impairment(&self) -> Impairment {
        self.faults().impairment()
    }

    /// Returns whether this primary cannot serve at all, and has no backup, but a spare that could serve. It then lets its
    /// [lease](super::lease) lapse, so that the spare starts after the holder timeout.
    pub fn yields_to_spare(&self, context: &Context<'_>) -> bool {
        let is_alone = matches!(
            context.phase,
            Phase::Primary(Serving { backups, activity: Activity::Idle }) if backups.is_empty()
        );

        is_alone
            && context.config.lan_watch
            && context.is_binding()
            && self.impairment() == Impairment::Total
            && context.has_fit_spare()
    }
}

impl Context<'_> {
    /// Returns whether a reachable node without state could serve.
    pub fn has_fit_spare(&self) -> bool {
        let could_serve = |(index, beat): (PeerIndex, &Heartbeat)| {
            let peer = &self.peers[index];
            beat.state.holds_nothing()
                && !beat.drained
                && beat.fields.availability.holder_timeout_ms < u16::MAX
                && !beat.is_blocked()
                && !peer.lacks_register()
                && peer.faults().impairment() < Impairment::Total
        };
        self.peers.reachable(self.now_us).any(could_serve)
    }
}
