//! The membership state machine, which decides this node's role in the cluster.
//!
//! | phase    | next phase | condition |
//! |----------|------------|-----------|
//! | Starting | Forming  | lower-ranked, newly started peers with equal manifests are reachable on both paths |
//! |          | Backup   | a peer proposed a view with this incarnation in its in-sync set |
//! |          | Primary  | no reachable or no compatible peer was found within the lone-start time |
//! |          | Spare    | a peer is already serving |
//! | Forming  | Primary  | all proposed backups acknowledged the view |
//! |          | Starting | a proposed backup timed out or restarted before acknowledging |
//! | Spare    | Joining  | the primary admitted this incarnation |
//! |          | Starting | no peer was seen for the lone-start time, or no peer holds the state |
//! |          | Primary  | likewise, if it remembers connections; or an operator promoted it |
//! | Joining  | Backup   | the primary added this node to the in-sync set |
//! |          | Spare    | the join failed |
//! | Primary  | Backup   | switchover to a backup |
//! |          | Spare    | a newer view exists, or a higher-ranked primary in the same epoch |
//! | Backup   | Primary  | takeover (the primary timed out on all paths, restarted or is blocked), or switchover |
//! |          | Spare    | the primary removed this node, or its state diverged |
//!
//! A drained node stays Spare, unless it is the last one that holds the state.
//!
//! [`Member::receive`] only records a message. [`Member::decide`] then updates the parts, consults the rules and applies
//! their decisions. Each layer reads only the layers above it.
//!
//! | layer | files | purpose |
//! |---|---|---|
//! | context | `context.rs`, `phase.rs`, `mandate.rs`, `proposer.rs` | the phase, the peers, the view and the pending change |
//! | health | `health.rs`, `lan.rs`, `isolation.rs`, `loss.rs` | whether this node is able to serve |
//! | tenure | `tenure.rs`, `holders.rs`, `lease.rs`, `rival.rs`, `quarantine.rs`, `silence.rs` | whether it may, and what it may send |
//! | rules | `rules.rs`, which selects among the others | return a [`Decision`] |
//! | `apply.rs` | | the only code that changes the phase or proposes a view |
//!
//! `timing.rs` has all fixed times.
//!
//! [`Member::publish`] derives the output: `directive.rs` and `heartbeat.rs` report to the workers and the peers,
//! `routing.rs` and `uplink.rs` decide who announces and forwards in routed mode, and `invariants.rs` checks the result.

mod admission;
mod apply;
mod backup;
mod context;
mod decision;
mod directive;
mod fitness;
mod health;
mod heartbeat;
mod holders;
mod invariants;
mod isolation;
mod lan;
mod lease;
mod loss;
mod majority;
mod mandate;
mod new_register;
mod partners;
mod phase;
mod placement;
mod primary;
mod promotion;
mod proposer;
mod protection;
mod quarantine;
mod rival;
mod routing;
mod rules;
mod silence;
mod spare;
mod startup;
mod status;
mod successor;
mod switchover;
mod tenure;
mod timing;
mod uplink;
mod vip_probe;

use arrayvec::ArrayVec;
use contract::{Directive, Incarnation, MAX_PEERS, Path, PeerIndex, ProbeCounts, Report};

use crate::config::{ConfigError, MemberConfig};
use crate::events::{Event, EventQueue};
use crate::fitness::clients::Sample;
use crate::fitness::{Assessor, PathResults};
use crate::identity::{Identity, NodeId, NodeName};
use crate::message::MessageError;
use crate::peers::Peers;
use crate::register::{Register, View};
use crate::role_command::{Accepted, RoleCommandError};

use context::{Context, Facts, context, facts};
use decision::Decision;
use health::Health;
use isolation::Connectivity;
pub(crate) use mandate::{Mandate, Standing, Successor};
use partners::{Partner, Partners};
use phase::{Activity, Phase, RoleState, Serving};
use placement::Placement;
use proposer::Proposer;
use routing::{Routing, Situation};
use rules::Rules;
pub(crate) use successor::Tolerance;
use tenure::Tenure;

/// The state machine of one node in one group. The module documentation lists its transitions.
#[derive(Debug)]
pub(crate) struct Member<R> {
    config: MemberConfig,
    me: NodeId,
    started_us: u64,
    placement: Placement,
    mandate: Mandate,
    /// See [`Directive::settings`].
    settings: u64,
    peers: Peers,
    role: RoleState,
    proposer: Proposer<R>,
    health: Health,
    tenure: Tenure,
    pub routing: Option<Routing>,
    rules: Rules,
    events: EventQueue,
    /// Set when something has changed since the last poll, so the next poll must reevaluate.
    dirty: bool,
    last_poll: Poll,
}

/// The input and result of a poll.
#[derive(Debug)]
struct Poll {
    at_us: u64,
    report: Report,
    directive: Directive,
    /// The time until which the same report yields the same directive.
    wake_us: u64,
}

impl<R: Register> Member<R> {
    /// Creates the member for a newly started node whose views are stored in `register`.
    ///
    /// # Errors
    /// Fails if the configuration is invalid.
    pub fn new(
        config: MemberConfig,
        identity: Identity,
        register: R,
        now_us: u64,
    ) -> Result<Member<R>, ConfigError> {
        config.validate()?;
        Ok(Member {
            me: identity.id(),
            started_us: now_us,
            placement: Placement::new(&identity, &config),
            mandate: Mandate::default(),
            settings: 0,
            peers: Peers::new(identity, &config, now_us),
            role: RoleState::new(now_us),
            proposer: Proposer::new(register, config.detection_ceiling_us),
            health: Health::default(),
            tenure: Tenure::new(now_us),
            routing: Routing::new(&config),
            rules: Rules::default(),
            events: EventQueue::default(),
            dirty: true,
            last_poll: Poll {
                at_us: now_us,
                report: Report::default(),
                directive: Directive::SPARE,
                wake_us: now_us,
            },
            config,
        })
    }

    /// Records a datagram received on `path`. The next [`Self::decide`] acts on it.
    ///
    /// # Errors
    /// Fails if the datagram is rejected. It is then counted and has no other effect.
    pub fn receive(
        &mut self,
        now_us: u64,
        path: Path,
        datagram: &[u8],
    ) -> Result<(), MessageError> {
        let from = self.peers.receive(now_us, path, datagram, &mut self.events)?;
        self.dirty = true;
        if let Some(index) = from {
            self.proposer.observe_view_of(&self.peers, index, &self.role.phase);
        }
        Ok(())
    }

    /// Runs the state machine. Returns false if nothing has changed, and otherwise [`Self::publish`] must follow.
    pub fn decide(&mut self, now_us: u64, report: &Report) -> bool {
        let gap_us = report.stalled_for_us.max(now_us.saturating_sub(self.last_poll.at_us));
        self.last_poll.at_us = now_us;
        self.dirty |= self.proposer.register.refresh();
        if self.can_skip_poll(now_us, gap_us, report) {
            return false;
        }
        self.dirty = false;

        self.note_stall(now_us, gap_us);
        self.note_report(now_us);
        self.follow_register(now_us);
        self.update_parts(now_us, gap_us);

        let must_wait =
            self.proposer.pending().is_some() || self.health.isolation.defers_decisions(now_us);
        if !must_wait {
            self.run(now_us, Rules::decide);
            self.run(now_us, |rules, facts, _| rules.renew_lease(facts));
        }
        true
    }

    fn can_skip_poll(&mut self, now_us: u64, gap_us: u64, report: &Report) -> bool {
        let overdue = self.peers.iter().zip(report.unconfirmed_since_us).any(|(peer, since_us)| {
            let for_us = since_us.map_or(0, |since_us| now_us.saturating_sub(since_us));
            for_us > peer.link_timeout_us().min(self.config.backup_timeout_us.unwrap_or(u64::MAX))
        });
        let stalled = gap_us > self.config.stall_threshold_us();

        // These two times change constantly, and matter only beyond the limits above.
        let last = &mut self.last_poll.report;
        last.stalled_for_us = report.stalled_for_us;
        last.unconfirmed_since_us = report.unconfirmed_since_us;
        if last != report {
            *last = *report;
            return false;
        }
        !overdue && !stalled && !self.dirty && now_us < self.last_poll.wake_us
    }

    fn note_stall(&mut self, now_us: u64, gap_us: u64) {
        if gap_us > self.config.stall_threshold_us() {
            let context = context!(self, now_us);
            let decision = self.tenure.quarantine.note_stall(&context, gap_us, &mut self.events);
            self.peers.note_stall(now_us, gap_us);
            self.apply(now_us, decision);
        }

        // A promoted node has no lease, so it starts over if a peer may have replaced it.
        if self.role.is_promoted() && gap_us > timing::LISTEN_US {
            self.apply(now_us, Some(Decision::RequestPromotion));
        }
    }

    fn note_report(&mut self, now_us: u64) {
        self.run(now_us, |rules, facts, events| rules.takeover.note_report(facts, events));
        if self.role.note_restored(&self.last_poll.report) {
            self.peers.expedite_heartbeat(now_us);
        }
        self.health.lan.update(&context!(self, now_us), &mut self.events);
    }

    /// Makes the phase match the latest view, before any new decision is based on it.
    fn follow_register(&mut self, now_us: u64) {
        self.note_view(now_us);
        let beats = self.peers.reachable(now_us).map(|(_, beat)| beat);
        self.proposer.register.consult(now_us, &ArrayVec::<_, MAX_PEERS>::from_iter(beats));

        let Tenure { quarantine, holders, .. } = &mut self.tenure;
        let context = context!(self, now_us);
        let decision = quarantine.poll(&context, &self.health, holders, &mut self.events);
        self.apply(now_us, decision);

        let decision = self.poll_change(now_us);
        self.apply(now_us, decision);

        self.run(now_us, |_, facts, events| facts.resolve_view_conflict(events));
        self.run(now_us, Rules::reconcile);
    }

    fn update_parts(&mut self, now_us: u64, gap_us: u64) {
        let context = context!(self, now_us);
        let lacks_session =
            self.routing.as_mut().is_some_and(|routing| routing.uplink.test(now_us, &self.peers));
        self.health.update(&context, lacks_session, &mut self.events);
        self.tenure.update(&context, &self.health, gap_us, &mut self.events);

        let facts = facts!(self, now_us);
        self.rules.switchovers.note_peer_serves(&facts);
        self.rules.damping.note_impairment(self.health.impairment());
        self.rules.startup.probe.update(&facts);
    }

    /// Sends the due messages through `emit`, and updates the directive.
    pub fn publish(&mut self, now_us: u64, emit: &mut impl FnMut(Path, PeerIndex, &[u8])) {
        let usage = context!(self, now_us).usage();
        self.proposer.register.set_usage(usage);
        self.peers.note_paths(now_us, &mut self.events);
        self.peers.choose_links(now_us, &self.last_poll.report);

        let situation = Situation {
            view: self.role.assumed_view().unwrap_or(self.proposer.register.view()),
            proposed: self.proposer.pending().map(|change| &change.next),
            is_drained: self.mandate.drained,
            impairment: self.health.impairment(),
            kernel_forwards: self.last_poll.report.forwards,
        };
        if let Some(routing) = &mut self.routing {
            routing.collect_grants(now_us, &situation, &self.peers);
        }
        self.tenure.silence = facts!(self, now_us).silence();
        self.last_poll.directive = self.build_directive(now_us);

        let lan_us = self.health.lan.deadline_us(&context!(self, now_us));
        let mut others_us = self.proposer.deadline_us(now_us).min(lan_us);
        if let Some(routing) = &mut self.routing {
            routing.update(now_us, &situation, &mut self.peers, &mut self.last_poll.directive);
            others_us = others_us.min(routing.next_deadline_us(now_us));
        }
        if self.config.checks_invariants {
            facts!(self, now_us).check_invariants(&self.last_poll.directive);
        }

        self.send(now_us, emit);
        self.last_poll.wake_us = self.peers.deadline_us(now_us).min(others_us);
    }

    /// Returns the time of the next timer-driven action, in microseconds. A datagram or a new report may require an
    /// earlier call to [`Self::decide`].
    #[must_use]
    pub fn next_deadline_us(&self) -> u64 {
        if self.dirty { self.last_poll.at_us } else { self.last_poll.wake_us }
    }

    /// Starts the switchover that an operator has requested, or fails without changing anything.
    pub fn switch_over(
        &mut self,
        now_us: u64,
        to: Option<NodeName>,
        tolerance: Tolerance,
    ) -> Result<Accepted, RoleCommandError> {
        let Some((partner, by)) = facts!(self, now_us).requested_successor(to, tolerance)? else {
            return Ok(Accepted::NothingToDo);
        };

        self.dirty = true;
        self.run(now_us, |rules, facts, events| {
            rules.switchovers.start(facts, facts.phase.serving()?, partner, by, events)
        });
        Ok(Accepted::Began { attempt: self.rules.switchovers.attempts })
    }

    /// Checks whether this member could leave its group now.
    pub fn can_leave(&self, now_us: u64) -> Result<(), RoleCommandError> {
        facts!(self, now_us).can_leave()
    }

    /// Returns whether this node is spare only because the group already has enough copies.
    pub fn is_standby(&self, now_us: u64) -> bool {
        facts!(self, now_us).is_standby()
    }

    /// Starts a promotion, or fails without changing anything.
    pub fn promote(&mut self, now_us: u64) -> Result<Accepted, RoleCommandError> {
        let decision = facts!(self, now_us).requested_promotion()?;
        self.apply(now_us, decision);
        Ok(decision.map_or(Accepted::NothingToDo, |_| Accepted::Done))
    }

    /// See [`Node::record_stop`](crate::Node::record_stop).
    pub fn record_stop(&mut self) -> bool {
        self.proposer.record_stop(self.me)
    }

    /// Records whether the LAN NIC has a carrier. At startup, a carrier is assumed to be present.
    pub fn note_carrier(&mut self, now_us: u64, has_carrier: bool) {
        if self.health.lan.note_carrier(&context!(self, now_us), has_carrier) {
            self.wake().expedite_heartbeat(now_us);
        }
    }

    /// Records whether the LAN port still negotiates its first carrier. Until it has one, the silence of the peers
    /// proves nothing.
    pub fn note_negotiation(&mut self, now_us: u64, is_negotiating: bool) {
        self.tenure.holders.listens_since_us = if is_negotiating { u64::MAX } else { now_us };
    }

    /// Returns the inputs of the fitness tests, for a change that the next poll must act on.
    pub fn fitness_mut(&mut self) -> &mut Assessor {
        self.dirty = true;
        &mut self.health.fitness
    }

    pub fn note_paths(&mut self, results: PathResults) {
        self.dirty |= std::mem::replace(&mut self.health.fitness.paths, results) != results;
    }

    pub fn note_clients(&mut self, sample: &Sample) {
        self.dirty |= self.health.fitness.clients.failed_client() != sample.failed_client();
        self.health.fitness.clients = *sample;
    }

    /// Returns whether the caller must test the node's network, and pass the results to [`Self::note_connectivity`].
    pub fn tests_connectivity(&self) -> bool {
        self.config.shared_path && self.health.isolation.testing_since_us().is_some()
    }

    pub fn note_connectivity(&mut self, now_us: u64, is_connected: bool) {
        let result = if is_connected { Connectivity::Proven } else { Connectivity::CutOff };
        let context = context!(self, now_us);
        self.dirty |= self.health.isolation.note_result(&context, result, &mut self.events);
    }

    /// Returns whether the caller must measure the packet loss, and pass the results to [`Self::note_loss`].
    pub fn tests_loss(&self) -> bool {
        self.config.shared_path && self.health.loss.is_testing()
    }

    pub fn note_loss(&mut self, counts: ProbeCounts) {
        self.dirty |= self.health.loss.note_counts(counts);
    }

    /// Returns whether a cold start is waiting for the probes of the VIPs.
    #[must_use]
    pub fn probes_vips(&self) -> bool {
        self.rules.startup.probe.is_running(&self.role.phase)
    }

    pub fn assume_ended(&mut self, incarnation: Incarnation) {
        self.tenure.holders.assume_ended(incarnation);
    }

    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    pub fn peers_mut(&mut self) -> &mut Peers {
        &mut self.peers
    }

    /// Like [`Self::peers_mut`], for a change that the next poll must act on.
    pub fn wake(&mut self) -> &mut Peers {
        self.dirty = true;
        &mut self.peers
    }

    pub fn log(&mut self, now_us: u64, event: Event) {
        self.events.push(now_us, event);
    }

    /// Removes and returns the oldest queued event and its timestamp.
    pub fn next_event(&mut self) -> Option<(u64, Event)> {
        self.events.pop()
    }

    /// Returns the newest view known to this node.
    #[must_use]
    pub fn view(&self) -> &View {
        self.proposer.register.view()
    }

    /// Returns the directive computed by the last poll.
    #[must_use]
    pub fn directive(&self) -> Directive {
        self.last_poll.directive
    }
}
