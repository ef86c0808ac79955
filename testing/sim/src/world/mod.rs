//! A world: nodes, clients and a network that share one simulated clock, and the invariants checked on them.
//!
//! In addition to running the traffic [checkers](crate::check), the world checks that:
//!
//! - whenever a primary sends a client something new, the nodes that may take over have received the log that it
//!   depends on (`promises.rs`);
//! - a group's state is never dropped, lost or forked (`group_state.rs`), unless the injected faults (`record.rs`)
//!   exceed the product's guarantees (`excuse.rs`);
//! - clients reach only the pools that the rules allow, limits apply, and no write is lost (`backends/`);
//! - digests match, and the state after a takeover is consistent and survives a snapshot round trip (`events.rs`);
//! - restarts wait for each other and respect a drain (`unit.rs`), and an outdated file stays unused (`changes.rs`);
//! - an upgrade finishes, shares no log between releases, and loses nothing without a fault (`upgrades.rs`);
//! - in routed mode, an isolated node stops forwarding before its connections can be reassigned (`routed.rs`);
//! - path probes report exactly the broken hosts (`probes.rs`);
//! - a healthy node serves while faults last (`outage/`);
//! - a primary that cannot confirm its role stops its writers, and yields to a successor (`expectations.rs`);
//! - no takeover revives a connection once its disconnection has been confirmed (`disconnects.rs`);
//! - every connection makes progress once all faults have ended (`progress.rs`);
//! - at the end, no connection has left anything in NICs, gate, log, timers or buffers, and the replicas are equal
//!   (`sweep.rs`). A backup with a diverging configuration must have been detected.

mod backends;
mod changes;
mod disconnects;
mod disk;
mod events;
mod excuse;
mod expectations;
mod expected;
mod faults;
mod followups;
mod group_state;
mod nodes;
mod outage;
mod probes;
mod progress;
mod promises;
mod rebuild;
mod record;
mod register;
mod rollback;
mod routed;
mod step;
mod sweep;
mod tls;
mod unit;
mod upgrades;
mod voters;

use std::collections::VecDeque;
use std::panic::{self, AssertUnwindSafe};

use contract::MAX_GROUPS;
use controlplane::{History, NodeId};

use crate::check::Checker;
use crate::coverage::Coverage;
use crate::crypto;
use crate::host::Host;
use crate::host::work::Job;
use crate::net::{Ecmp, Network};
use crate::node::{Process, Reply};
use crate::panics;
use crate::plan::misconfig::Misconfig;
use crate::plan::{Fault, Plan, features};
use crate::time::{MS, S};
use crate::trace::Trace;
use backends::Backends;
use changes::{Changes, Edits};
use events::Reported;
pub use excuse::Excuse;
pub use expected::expect;
use faults::{LineFaults, Repair};
use followups::Followups;
use group_state::GroupState;
use outage::OutageState;
use progress::Progress;
use promises::Sample;
use random::Random;
use record::FaultRecord;
use register::Registers;
use routed::RouteGap;
use step::Steps;
use tls::TlsState;
use unit::Unit;
use upgrades::Upgrade;

/// Interval between checks of the connections, once the faults have ended.
const CHECK_NS: u64 = 20 * MS;

/// The reason why a world failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The time of the failure, relative to the start of the world.
    pub at_ns: u64,
    pub message: String,
}

/// The result of running a world.
#[derive(Debug)]
pub struct Report {
    /// The failure, or `None` if the world passed.
    pub failure: Option<Failure>,
    /// For each group, the reason why its connections were allowed to be lost, if any.
    pub excuses: Vec<Option<Excuse>>,
    /// Whether any group or connection was excused from the checks.
    pub is_excused: bool,
    /// The faults, states and transitions that occurred.
    pub coverage: Coverage,
    pub trace: Trace,
    /// The simulated time multiplied by the number of connections.
    pub connection_ns: u64,
}

/// The machine of one node, which persists across restarts.
struct Node {
    process: Option<Process>,
    /// Number of times that the node has been started.
    starts: u64,
    started_ns: u64,
    /// Whether the NIC discards its unsent frames when the node crashes.
    nic_dies: bool,
    repairs: VecDeque<(u64, Repair)>,
    /// The misconfiguration that the node is running with, if any.
    misconfig: Option<Misconfig>,
    unit: Unit,
    /// Whether the last process ended with a planned stop.
    was_stopped: bool,
    changes: Changes,
    disk: disk::Disk,
    /// The history that is being written.
    storing: Option<Reply<History>>,
    seen: [Sample; MAX_GROUPS],
    /// The first group's primary as seen by this node, and the number of times that it has changed.
    dispatcher: (Option<NodeId>, u64),
}

/// One simulated cluster with its clients, backends and network.
pub struct World {
    plan: Plan,
    edits: Edits,
    rollback: Option<rollback::Rollback>,
    upgrade: Option<Upgrade>,
    now_ns: u64,
    nodes: Vec<Node>,
    hosts: Vec<Host>,
    host_due_ns: Vec<u64>,
    /// Whether each client host has permanently disappeared.
    vanished: Vec<bool>,
    network: Network,
    registers: Registers,
    groups: Vec<GroupState>,
    record: FaultRecord,
    followups: Followups,
    outage: OutageState,
    progress: Progress,
    random: Random,
    coverage: Coverage,
    trace: Trace,
    checker: Checker,
    tls: TlsState,
    reported: Reported,
    steps: Steps,
    backends: Backends,
    disconnects: disconnects::Disconnects,
    line_faults: LineFaults,
    formed_ns: Option<u64>,
    route_gap: RouteGap,
    /// The time from which the world counts as idle. It is `u64::MAX` until the faults have ended.
    idle_from_ns: u64,
}

type CheckResult = Result<(), String>;

impl World {
    /// Creates a world in its initial state.
    #[must_use]
    pub fn new(plan: Plan, keep_trace: bool) -> World {
        let seed = plan.seed;
        crypto::reseed(Random::new(seed, 25));
        let hosts: Vec<Host> = plan
            .hosts
            .iter()
            .enumerate()
            .map(|(index, host)| Host::new(index, seed, host))
            .collect();
        let node = || Node {
            process: None,
            starts: 0,
            started_ns: 0,
            nic_dies: false,
            repairs: VecDeque::new(),
            misconfig: None,
            unit: Unit::default(),
            was_stopped: false,
            changes: Changes::default(),
            disk: disk::Disk::default(),
            storing: None,
            seen: Default::default(),
            dispatcher: (None, 0),
        };
        let mut network = Network::new(seed, &plan.lines);
        network.ecmp = plan.routed.map(Ecmp::new);
        World {
            edits: Edits::new(&plan),
            rollback: None,
            upgrade: None,
            now_ns: 0,
            nodes: plan.machines.iter().map(|_| node()).collect(),
            host_due_ns: vec![0; hosts.len()],
            vanished: vec![false; hosts.len()],
            tls: TlsState::new(hosts.len()),
            reported: Reported::default(),
            steps: Steps::new(hosts.len()),
            hosts,
            network,
            registers: Registers::new(&plan),
            groups: plan.groups().map(|_| GroupState::default()).collect(),
            record: FaultRecord::default(),
            followups: Followups::default(),
            outage: OutageState::default(),
            progress: Progress::new(plan.forwards()),
            random: Random::new(seed, 5),
            coverage: Coverage::default(),
            trace: Trace::new(keep_trace),
            checker: Checker::new(
                plan.is_stateless(),
                plan.early_ports().collect(),
                plan.backend_addresses().collect(),
            )
            .with_health_checks(plan.has_health_checks())
            .with_direct(plan.is_direct())
            .with_forwarded(plan.machines[0].mtu, plan.forwarded_headers()),
            backends: Backends::new(seed, &plan.backends),
            disconnects: Default::default(),
            line_faults: LineFaults::default(),
            formed_ns: None,
            route_gap: RouteGap::default(),
            idle_from_ns: u64::MAX,
            plan,
        }
    }

    /// Runs the world to completion.
    #[must_use]
    pub fn run(mut self) -> Report {
        features(&self.plan).for_each(|feature| self.coverage.count("worlds with", feature));
        let outcome = panic::catch_unwind(AssertUnwindSafe(|| {
            self.simulate()?;
            self.validate_access()?;
            self.rebuild_majority()
        }));
        let result = outcome.unwrap_or_else(|_| Err(panics::last()));
        let failure = result.err().map(|message| Failure { at_ns: self.now_ns, message });
        if let Some(failure) = &failure {
            self.trace.note(self.now_ns, format_args!("FAILED: {}", failure.message));
        }
        self.count_tls_coverage();
        self.checker.count_states(&self.coverage);
        let excuses: Vec<_> = self.groups.iter().map(|group| Some(group.excuse?.0)).collect();
        let unchecked = excuses.iter().flatten().next().filter(|_| !self.outage.is_accounted_for);
        let excuse = unchecked.map(|it| it.name()).or(self.progress.excuse);
        match (&failure, excuse) {
            (Some(_), _) => self.coverage.count("worlds", "failed"),
            (None, Some(reason)) => self.coverage.count("worlds excused", reason),
            (None, None) => self.coverage.count("worlds", "passed"),
        }
        let jobs: usize = self.plan.hosts.iter().map(|host| host.jobs.len()).sum();
        Report {
            failure,
            excuses,
            is_excused: excuse.is_some(),
            coverage: self.coverage,
            trace: self.trace,
            connection_ns: self.now_ns * jobs as u64,
        }
    }

    fn simulate(&mut self) -> CheckResult {
        self.form_cluster()?;
        let begin_ns = self.now_ns;
        let mut faults: VecDeque<_> = std::mem::take(&mut self.plan.faults).into();
        let mut jobs: Vec<(u64, usize, usize)> = Vec::new();
        for (index, host) in self.plan.hosts.iter().enumerate() {
            let starts = host.jobs.iter().enumerate();
            jobs.extend(starts.map(|(number, job)| (begin_ns + job.start_ns, index, number)));
        }
        jobs.sort_unstable();
        let faults_end_ns = begin_ns + self.plan.faults_end_ns;
        let (mut faults_ended, mut check_ns) = (false, faults_end_ns);
        loop {
            while let Some(timed) = faults.front().filter(|t| begin_ns + t.at_ns <= self.now_ns) {
                let fault = timed.fault.clone();
                faults.pop_front();
                self.inject(&fault);
                match fault {
                    Fault::KillIfProtected => self.kill_if_protected()?,
                    Fault::Promote { .. } => self.check_forwarding_without_majority()?,
                    Fault::Expect(expectation) => self.check_expectation(expectation)?,
                    Fault::Probes(incident) => self.run_incident(incident)?,
                    _ => {}
                }
            }
            jobs.retain(|&(at_ns, host, number)| {
                at_ns > self.now_ns || !self.try_start(host, number)
            });
            if !faults_ended && self.now_ns >= faults_end_ns && faults.is_empty() {
                faults_ended = true;
                self.check_crowd_was_reset()?;
                self.check_network_switchover()?;
                match self.plan.outage.clone() {
                    Some(outage) => self.finish_outage(&outage)?,
                    None => self.end_faults(),
                }
                self.idle_from_ns = self.now_ns + S;
            }
            if faults_ended && self.now_ns >= check_ns {
                check_ns = self.now_ns + CHECK_NS;
                let all_finished = self
                    .check_jobs(faults_end_ns)
                    .map_err(|message| message + &self.describe_nodes())?;
                if self.checked_groups().next().is_none() {
                    return self.check_rollback_after_loss();
                }
                if all_finished && jobs.is_empty() {
                    return self.sweep();
                }
            }
            let next = [
                faults.front().map(|timed| begin_ns + timed.at_ns),
                jobs.iter().map(|job| job.0).find(|at_ns| *at_ns > self.now_ns),
                (self.now_ns < faults_end_ns).then_some(faults_end_ns),
                Some(self.now_ns + S),
            ];
            self.step(next.into_iter().flatten().min().unwrap_or(u64::MAX))?;
        }
    }

    /// Starts a job that is due, or skips it if it follows a failed request. Returns `false` if it has to wait.
    fn try_start(&mut self, host: usize, number: usize) -> bool {
        let job = &self.plan.hosts[host].jobs[number];
        if let Some(previous) =
            job.work.store_request().and_then(|_| self.unanswered_store_job(host))
        {
            return previous.result.is_some() || self.vanished[host];
        }

        let job = job.clone();
        self.expect_stream(host, &job);
        self.hosts[host].start(Job::new(job, host, self.now_ns, self.tls.tickets(host)));
        self.host_due_ns[host] = self.now_ns;
        true
    }

    /// Returns the index and process of each running node.
    fn processes(&self) -> impl Iterator<Item = (usize, &Process)> {
        self.nodes
            .iter()
            .enumerate()
            .filter_map(|(index, node)| Some((index, node.process.as_ref()?)))
    }

    /// Returns the groups whose connections must survive.
    fn checked_groups(&self) -> impl Iterator<Item = usize> {
        self.plan.groups().filter(|group| !self.is_lost(*group))
    }

    /// Lists the connections that the nodes hold.
    fn describe_nodes(&mut self) -> String {
        let mut text = String::new();
        for (index, node) in self.nodes.iter_mut().enumerate() {
            let lines = node.process.as_mut().map(|process| process.listing(self.now_ns, index));
            for line in lines.unwrap_or_default() {
                text += &format!("\n  node {index}: {line}");
            }
        }
        text
    }
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("World").finish_non_exhaustive()
    }
}
