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
//! [`Member::decide`] makes all decisions; [`Member::receive`] only records incoming messages. The rules for each phase
//! are in `startup.rs`, `spare.rs`, `primary.rs`, `backup.rs`, `admission.rs` and `switchover.rs`. `change.rs` handles register
//! changes, `quarantine.rs` local stalls, `majority.rs` the majority commit rule, `lan.rs` loss of the service LAN,
//! `loss.rs` partial packet loss, `isolation.rs` loss of contact with all peers, `fitness.rs` the role changes for nodes
//! that cannot serve, `partners.rs` the nodes that share a log, and `holders.rs` and `lease.rs` the incarnations that may
//! still hold connections. `promotion.rs` serves without a majority,
//! `new_register.rs` moves a pair to Raft, `mandate.rs` follows the node's rollout, and `routing.rs` and
//! `uplink.rs` decide who announces and forwards in routed mode.
//!
//! [`Member::publish`] then derives the output: `silence.rs` decides what the node may send, `directive.rs` and
//! `heartbeat.rs` report to the workers and the peers, and `invariants.rs` checks the result.

mod admission;
mod backup;
mod change;
mod context;
mod directive;
mod fitness;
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
mod placement;
mod primary;
mod promotion;
mod protection;
mod quarantine;
#[cfg(test)]
mod quorum_tests;
mod routing;
mod silence;
mod spare;
mod startup;
mod status;
mod switchover;
#[cfg(test)]
pub mod tests;
mod uplink;

use std::mem::discriminant;

use arrayvec::ArrayVec;
use contract::{Directive, Incarnation, MAX_PEERS, Path, PeerIndex, ProbeCounts, Report};

use crate::config::{ConfigError, MemberConfig};
use crate::events::{Event, EventQueue, SpareReason};
use crate::fitness::Assessor;
use crate::identity::{Identity, NodeId};
use crate::message::MessageError;
use crate::node_state::NodeState;
use crate::peers::Peers;
use crate::register::{Register, RegisterKind};
use crate::status::SwitchoverBy;

use admission::Joins;
use backup::Takeover;
use change::{Intent, PendingChange};
use context::{Context, context};
use fitness::Damping;
use holders::Holders;
use isolation::{Connectivity, Isolation};
use lan::Lan;
use lease::Lease;
use loss::Loss;
use majority::MajorityState;
pub(crate) use mandate::{Mandate, Standing, Successor};
use partners::{Partner, Partners};
use placement::Placement;
use promotion::Promotion;
use quarantine::Quarantine;
use routing::{Routing, Situation};
use silence::Silence;
pub(crate) use switchover::Tolerance;
use switchover::{ActiveSwitchover, Switchovers};

/// Interval at which the register is polled while a change is pending, in µs.
const REGISTER_POLL_US: u64 = 500;
const URGENT_US: u64 = 30_000_000;

/// The state machine of one node in one group. The module documentation lists its transitions.
///
/// Each component has private fields and is defined in the file that implements its rules.
#[derive(Debug)]
pub(crate) struct Member<R> {
    config: MemberConfig,
    me: NodeId,
    register: R,
    peers: Peers,
    started_us: u64,
    phase: Phase,
    phase_since_us: u64,
    /// When the role last changed. A primary also enters a new phase whenever its backups change.
    role_since_us: u64,
    mandate: Mandate,
    placement: Placement,
    /// See [`Directive::settings`].
    settings: u64,
    /// A change that the register has not decided yet. No other decision is made while it is pending.
    pending_change: Option<PendingChange>,
    /// Whether the gate waits for a partner that no longer confirms the log.
    is_gate_stuck: bool,
    quarantine: Option<Quarantine>,
    holders: Holders,
    lease: Lease,
    promotion: Option<Promotion>,
    pub routing: Option<Routing>,
    fitness: Assessor,
    damping: Damping,
    joins: Joins,
    lan: Lan,
    isolation: Isolation,
    loss: Loss,
    /// When this node became ready for a cold start, and began to probe the VIPs.
    vip_probe_since_us: Option<u64>,
    majority: MajorityState,
    switchovers: Switchovers,
    takeover: Takeover,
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
    silence: Option<Silence>,
    /// The time until which the same report yields the same directive.
    wake_us: u64,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Starting {
        /// When this node first saw a peer that it cannot pair with.
        unpaired_since_us: Option<u64>,
    },
    Forming(Partners),
    Primary(Serving),
    /// Applying the log of the given primary.
    Backup(Partner),
    /// Receiving a state transfer from the given primary.
    Joining(Partner),
    Spare(SpareReason),
}

#[derive(Debug, Clone, Copy, Default)]
struct Serving {
    /// The backups in the register's in-sync set.
    backups: Partners,
    activity: Activity,
}

/// The operation that a primary performs in addition to serving.
#[derive(Debug, Clone, Copy, Default)]
enum Activity {
    #[default]
    Idle,
    /// Waiting for a removed backup to acknowledge its removal. The backup could still take over, so the gate keeps
    /// waiting for it. Not used with a binding register.
    Removing {
        partner: Partner,
        since_us: u64,
    },
    /// Transferring the state to `partner`. `gated` is set once the partner has the state. The gate then also waits for
    /// the partner, while it confirms the log for all previously released packets.
    Admitting {
        partner: Partner,
        gated: bool,
    },
    SwitchingOver(ActiveSwitchover),
}

impl Serving {
    /// Returns each partner that this primary writes a log for, and whether the gate waits for it.
    fn logs(&self) -> impl Iterator<Item = (Partner, bool)> {
        let extra = match self.activity {
            Activity::Idle => None,
            Activity::Removing { partner, .. } => Some((partner, true)),
            Activity::Admitting { partner, gated } => Some((partner, gated)),
            Activity::SwitchingOver(ActiveSwitchover { partner, by, .. }) => {
                (by == SwitchoverBy::Snapshot).then_some((partner, false))
            }
        };
        self.backups.iter().map(|partner| (partner, true)).chain(extra)
    }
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
            placement: Placement::new(&identity, &config),
            peers: Peers::new(identity, &config, now_us),
            routing: Routing::new(&config),
            config,
            register,
            phase: Phase::Starting { unpaired_since_us: None },
            started_us: now_us,
            phase_since_us: now_us,
            role_since_us: now_us,
            mandate: Mandate::default(),
            settings: 0,
            pending_change: None,
            is_gate_stuck: false,
            quarantine: None,
            holders: Holders::new(now_us),
            lease: Lease::default(),
            promotion: None,
            fitness: Assessor::default(),
            damping: Damping::default(),
            joins: Joins::default(),
            lan: Lan::default(),
            isolation: Isolation::default(),
            loss: Loss::default(),
            vip_probe_since_us: None,
            majority: MajorityState::default(),
            switchovers: Switchovers::default(),
            takeover: Takeover::default(),
            events: EventQueue::default(),
            dirty: true,
            last_poll: Poll {
                at_us: now_us,
                report: Report::default(),
                directive: Directive::SPARE,
                silence: None,
                wake_us: now_us,
            },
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
        from.into_iter().for_each(|index| self.observe_view_of(index));
        Ok(())
    }

    /// Runs the state machine. Returns false if nothing has changed, and otherwise [`Self::publish`] must follow.
    pub fn decide(&mut self, now_us: u64, report: &Report) -> bool {
        let gap_us = report.stalled_for_us.max(now_us.saturating_sub(self.last_poll.at_us));
        self.last_poll.at_us = now_us;
        self.dirty |= self.register.refresh();
        if self.can_skip_poll(now_us, gap_us, report) {
            return false;
        }
        self.dirty = false;

        self.note_stall(now_us, gap_us);
        // A promoted node has no lease, so it starts over if a peer may have replaced it.
        if self.promotion.is_some() && gap_us > silence::LISTEN_US {
            self.start_promotion(now_us);
        }
        self.note_report(now_us, report);
        self.note_restored(now_us, report);
        self.lan.update(context!(self, now_us), report, &mut self.events);
        self.note_view(now_us);
        let beats = self.peers.reachable(now_us).map(|(_, beat)| beat);
        self.register.consult(now_us, &ArrayVec::<_, MAX_PEERS>::from_iter(beats));

        // The phase must match the latest view before any new decision is based on it.
        self.poll_quarantine(now_us);
        self.poll_change(now_us);
        self.reconcile(now_us);

        self.note_peer_serves(now_us);
        self.note_gate(now_us, report);
        self.test_network(now_us, report);
        self.assess_fitness(now_us, report);
        self.run_timeouts(now_us, gap_us, report);

        // Probing of the VIPs starts over, unless the phase continues it in this poll.
        let probe_since_us = self.vip_probe_since_us.unwrap_or(now_us);
        if !self.keeps_probing_vips(now_us) {
            self.vip_probe_since_us = None;
        }

        let must_wait = self.pending_change.is_some() || self.isolation.defers_decisions(now_us);
        if !must_wait {
            self.poll_phase(now_us, report, probe_since_us);
        }
        true
    }

    /// Runs the tests for loss and isolation. In host mode, the caller supplies their results.
    fn test_network(&mut self, now_us: u64, report: &Report) {
        let context = context!(self, now_us);
        self.loss.update(context);
        if let Some(lan) = report.lan {
            self.loss.note_counts(lan.counts);
        }

        self.isolation.update(context, self.promotion.is_some());

        if !self.config.shared_path
            && let Some(since_us) = self.isolation.testing_since_us()
            && let Some(result) = self.lan.connectivity(context, report, since_us)
        {
            self.isolation.note_result(context, result, &mut self.events);
        }
    }

    /// Runs both sides of the holder timeout: this node's wait for its peers, and theirs for this node.
    fn run_timeouts(&mut self, now_us: u64, gap_us: u64, report: &Report) {
        let context = context!(self, now_us);
        let is_cut_off = self.isolation.is_conclusive(context) || self.lan.is_cut_off(context);

        let is_out_of_sync = match self.phase {
            Phase::Starting { .. } | Phase::Spare(_) | Phase::Joining(_) => true,
            Phase::Backup(_) => self.is_frozen(),
            Phase::Forming(_) | Phase::Primary(_) => self.promotion.is_some(),
        };
        let is_candidate = is_out_of_sync && !self.isolation.is_cut_off() && !self.mandate.drained;
        self.holders.update(context, report, is_candidate, &mut self.events);

        // The operator's declaration replaces the lease.
        if self.promotion.is_some() {
            self.lease.note_won(now_us);
        }
        let is_absent =
            is_cut_off || self.waiting_since_us().is_some() || self.yields_to_spare(now_us);
        let timeout_us = self.holders.shortest_timeout_us(context);
        self.lease.update(context, timeout_us, gap_us, is_absent, &mut self.events);
    }

    /// Makes the decisions that are specific to the current phase.
    #[inline(always)]
    fn poll_phase(&mut self, now_us: u64, report: &Report, probe_since_us: u64) {
        match self.phase {
            _ if self.promotion.is_some() => self.poll_promotion(now_us, report, probe_since_us),
            Phase::Starting { unpaired_since_us } => {
                self.poll_starting(now_us, unpaired_since_us, probe_since_us)
            }
            Phase::Forming(partners) => self.poll_forming(now_us, partners),
            Phase::Primary(serving) => self.poll_primary(now_us, serving, report),
            Phase::Backup(primary) => self.poll_backup(now_us, primary, report),
            Phase::Joining(primary) => self.poll_join(now_us, primary, report),
            Phase::Spare(_) => self.poll_spare(now_us, report, probe_since_us),
        }
    }

    /// Sends the due messages through `emit`, and updates the directive.
    pub fn publish(
        &mut self,
        now_us: u64,
        report: &Report,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) {
        self.report_usage(now_us);
        self.peers.note_paths(now_us, &mut self.events);
        self.peers.choose_links(now_us, report);

        let situation = Situation {
            view: self.promotion.as_ref().and_then(Promotion::view).unwrap_or(self.register.view()),
            proposed: self.pending_change.as_ref().map(|change| &change.next),
            is_drained: self.mandate.drained,
            impairment: self.fitness.own.faults.impairment(),
            kernel_forwards: report.forwards,
        };
        if let Some(routing) = &mut self.routing {
            routing.collect_grants(now_us, &situation, &self.peers);
        }
        self.last_poll.silence = self.silence(now_us, report);
        self.last_poll.directive = self.build_directive(now_us);

        let mut others_us =
            self.register_deadline_us().min(self.lan.deadline_us(context!(self, now_us)));
        if let Some(routing) = &mut self.routing {
            routing.update(now_us, &situation, &mut self.peers, &mut self.last_poll.directive);
            others_us = others_us.min(routing.next_deadline_us(now_us));
        }
        if self.config.checks_invariants {
            self.check_invariants();
        }

        self.send(now_us, emit);
        self.last_poll.wake_us = self.peers.deadline_us(now_us).min(others_us);
    }

    fn can_skip_poll(&mut self, now_us: u64, gap_us: u64, report: &Report) -> bool {
        let overdue = self.peers.iter().zip(report.unconfirmed_since_us).any(|(peer, since_us)| {
            let for_us = since_us.map_or(0, |since_us| now_us.saturating_sub(since_us));
            for_us > peer.link_timeout_us().min(self.config.backup_timeout_us.unwrap_or(u64::MAX))
        });
        let nothing = [None; MAX_PEERS];
        let current = Report { stalled_for_us: 0, unconfirmed_since_us: nothing, ..*report };
        let same = current == self.last_poll.report;
        self.last_poll.report = current;
        let stalled = gap_us > self.config.stall_threshold_us();
        same && !overdue && !stalled && !self.dirty && now_us < self.last_poll.wake_us
    }

    /// Updates the phase to match the register's view.
    fn reconcile(&mut self, now_us: u64) {
        self.resolve_view_conflict(now_us);
        let view = self.register.view();
        let is_named_primary = view.primary == Some(self.me);
        match self.phase {
            _ if self.is_overruled(now_us) => {
                // If the register still accepts the change, this node reports that it holds no state.
                self.pending_change.take_if(|change| change.fence_cleared);
                self.become_spare(now_us, SpareReason::Superseded);
            }
            _ if self.promotion.is_some() => {}
            // The register already holds the view that applies once this node has quiesced.
            Phase::Primary(Serving { activity: Activity::SwitchingOver(switchover), .. })
                if switchover.decided == Some(view.epoch) => {}
            Phase::Primary(Serving { activity: Activity::SwitchingOver(switchover), .. })
                if switchover.is_quiescing() && view.primary == Some(switchover.partner.id) =>
            {
                self.finish_switchover(now_us, switchover);
            }
            Phase::Backup(from) if is_named_primary && self.has_quiesced(from) => {
                self.become_successor(now_us, from);
            }
            Phase::Joining(from) if is_named_primary && self.joins.is_restored() => {
                self.promote_joining_node(now_us, from)
            }
            Phase::Primary(_) | Phase::Forming(_) if view.primary != Some(self.me) => {
                self.become_spare(now_us, SpareReason::Superseded);
            }
            // The peer of a pair wrote this view. It could take over, although this node sends it no log.
            Phase::Primary(serving)
                if !self.register.is_binding()
                    && !serving.logs().any(|(_, is_required)| is_required)
                    && !matches!(serving.activity, Activity::SwitchingOver(_))
                    && view.in_sync[..] != [self.me] =>
            {
                self.become_spare(now_us, SpareReason::Superseded);
            }
            Phase::Backup(primary)
                if !view.has(self.me) || view.primary != Some(primary.id) && !is_named_primary =>
            {
                let reason =
                    if self.mandate.drained { SpareReason::Drained } else { SpareReason::Removed };
                self.become_spare(now_us, reason);
            }
            // A node's own proposal may still win, so it accepts no invitation meanwhile.
            Phase::Starting { .. } if self.pending_change.is_none() => {
                if let Some(index) = self.invitation() {
                    self.join(now_us, index);
                }
            }
            _ => {}
        }
    }

    fn enter(&mut self, now_us: u64, phase: Phase) {
        if discriminant(&phase) != discriminant(&self.phase) {
            self.role_since_us = now_us;
        }
        self.phase = phase;
        self.phase_since_us = now_us;
        self.promotion = None;
        self.majority.enter(&phase);
        self.dirty = true;
        self.peers.expedite_heartbeat(now_us);
    }

    fn become_spare(&mut self, now_us: u64, reason: SpareReason) {
        self.quarantine = None;
        self.enter(now_us, Phase::Spare(reason));
        let epoch = self.register.view().epoch;
        self.events.push(now_us, Event::BecameSpare { epoch, reason });
    }

    fn state(&self) -> NodeState {
        match self.phase {
            Phase::Starting { .. } => NodeState::Starting,
            Phase::Forming(_) => NodeState::Forming,
            Phase::Primary(_) => NodeState::Primary,
            Phase::Backup(_) => NodeState::Backup,
            Phase::Joining(_) => NodeState::Joining,
            Phase::Spare(SpareReason::Diverged | SpareReason::LogRejected) => NodeState::Withdrawn,
            Phase::Spare(_) => NodeState::Spare,
        }
    }

    /// Returns whether this node's view still needs a peer's acknowledgment, or its proposal to start is pending.
    /// Without this report, the peers would take a node that is about to serve for one without state.
    fn is_pending(&self) -> bool {
        let waits = matches!(
            self.phase,
            Phase::Forming(_) | Phase::Primary(Serving { activity: Activity::Removing { .. }, .. })
        );
        let starts = |change: &PendingChange| match change.intent {
            Intent::StartAlone { .. } | Intent::Survive { .. } => true,
            Intent::Form(_) => self.register.kind() == RegisterKind::New,
            _ => false,
        };
        waits || self.pending_change.as_ref().is_some_and(starts)
    }

    /// Returns the time of the next timer-driven action, in microseconds. A datagram or a new report may require an
    /// earlier call to [`Self::decide`].
    #[must_use]
    pub fn next_deadline_us(&self) -> u64 {
        if self.dirty { self.last_poll.at_us } else { self.last_poll.wake_us }
    }

    /// Returns when to poll the register again, so that a missing response gets logged.
    fn register_deadline_us(&self) -> u64 {
        // A change can stay pending for days, during which the heartbeats' rate is enough.
        let now_us = self.last_poll.at_us;
        match &self.pending_change {
            Some(change) if now_us < change.since_us + URGENT_US => now_us + REGISTER_POLL_US,
            _ => u64::MAX,
        }
    }

    /// Records whether the LAN NIC has a carrier. At startup, a carrier is assumed to be present.
    pub fn note_carrier(&mut self, now_us: u64, has_carrier: bool) {
        if self.lan.note_carrier(context!(self, now_us), has_carrier) {
            self.wake().expedite_heartbeat(now_us);
        }
    }

    /// Records whether the LAN port still negotiates its first carrier. Until it has one, the silence of the peers
    /// proves nothing.
    pub fn note_negotiation(&mut self, now_us: u64, is_negotiating: bool) {
        self.holders.listens_since_us = if is_negotiating { u64::MAX } else { now_us };
    }

    /// Returns whether the caller must test the node's network, and pass the results to [`Self::note_connectivity`].
    pub fn tests_connectivity(&self) -> bool {
        self.config.shared_path && self.isolation.testing_since_us().is_some()
    }

    pub fn note_connectivity(&mut self, now_us: u64, is_connected: bool) {
        let result = if is_connected { Connectivity::Proven } else { Connectivity::CutOff };
        self.dirty |= self.isolation.note_result(context!(self, now_us), result, &mut self.events);
    }

    /// Returns whether the caller must measure the packet loss, and pass the results to [`Self::note_loss`].
    pub fn tests_loss(&self) -> bool {
        self.config.shared_path && self.loss.is_testing()
    }

    pub fn note_loss(&mut self, counts: ProbeCounts) {
        self.dirty |= self.loss.note_counts(counts);
    }

    pub fn assume_ended(&mut self, incarnation: Incarnation) {
        self.holders.assume_ended(incarnation);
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
    pub fn view(&self) -> &crate::View {
        self.register.view()
    }

    /// Returns the directive computed by the last poll.
    #[must_use]
    pub fn directive(&self) -> Directive {
        self.last_poll.directive
    }
}
