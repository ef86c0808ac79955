//! Runs the backends, injects their faults, and checks that both sides of each exchange received all data.

mod access;
mod affinity;
mod commands;
mod crowd;
mod decisions;
mod limits;
mod replay;
mod standby;
mod sticky;
mod store;
mod transparent;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use engine::shard::{BackendChange, BackendUpdate};

use super::{CheckResult, World};
use crate::check::segment::AddrPort;
use crate::host::backend::{Backend, BackendConnection};
use crate::host::exchange::{HEADER_LEN, RELAY_PORT};
use crate::host::work::{Ending, Job, JobResult, Work};
use crate::net::{Direction, Frame, Station};
use crate::plan::{BackendPlan, OutageKind, Verdict};
use crate::time::S;
use random::Random;

/// All backends and their outages.
#[derive(Debug)]
pub(super) struct Backends {
    machines: Vec<Backend>,
    due_ns: Vec<u64>,
    outages: Vec<Outage>,
    /// The time until which a node may have been cut off from the backends in either direction.
    unreachable_until_ns: u64,
    /// Whether an operator has changed a backend's weight.
    is_reweighted: bool,
    /// The times at which an operator cleared the sticky clients.
    cleared_ns: Vec<u64>,
    /// The clients of a crowd that have just received a segment, and when.
    contacted: BTreeMap<AddrPort, u64>,
    pub writer: Option<writer::Writer>,
    /// The backends and sources of the connections that sent their FIN to the writer.
    finished: BTreeSet<(usize, AddrPort)>,
    commands: commands::Running,
    decisions: decisions::Decisions,
}

/// Time after which a relay may give up on an unreachable backend.
const GIVE_UP_NS: u64 = S;

/// A period during which a backend is unavailable.
#[derive(Clone, Copy, Debug)]
struct Outage {
    backend: usize,
    kind: OutageKind,
    from_ns: u64,
    until_ns: u64,
}

impl Backends {
    pub fn new(seed: u64, plans: &[BackendPlan]) -> Backends {
        let machine = |(index, plan): (usize, &BackendPlan)| {
            Backend::new(index, Random::new(seed, 200 + index as u64).bits(), *plan)
        };
        let machines: Vec<Backend> = plans.iter().enumerate().map(machine).collect();
        let due_ns = vec![0; machines.len()];
        Backends {
            due_ns,
            machines,
            outages: Vec::new(),
            unreachable_until_ns: 0,
            is_reweighted: false,
            cleared_ns: Vec::new(),
            contacted: BTreeMap::new(),
            writer: None,
            finished: BTreeSet::new(),
            commands: BTreeMap::new(),
            decisions: Default::default(),
        }
    }

    /// Records that a node's line to the service LAN is cut.
    pub fn on_lan_cut(&mut self, now_ns: u64, for_ns: u64) {
        if for_ns >= GIVE_UP_NS {
            self.unreachable_until_ns = self.unreachable_until_ns.max(now_ns + for_ns);
        }
    }

    /// Starts an outage of a backend.
    pub fn fail(&mut self, now_ns: u64, backend: usize, kind: OutageKind, for_ns: u64) {
        let outage = Outage { backend, kind, from_ns: now_ns, until_ns: now_ns + for_ns };
        self.outages.push(outage);
        match kind {
            OutageKind::Crash => self.machines[backend].reboot(),
            OutageKind::Restart => self.machines[backend].restart(),
            _ => {}
        }
        self.apply_outages(now_ns);
    }

    /// Ends all outages, except for drains and planned crashes.
    pub fn recover(&mut self, now_ns: u64) {
        let should_end = |outage: &&mut Outage| {
            outage.kind != OutageKind::Drain && self.machines[outage.backend].crashed().is_none()
        };
        let ending = self.outages.iter_mut().filter(should_end);
        ending.for_each(|outage| outage.until_ns = outage.until_ns.min(now_ns));
        self.apply_outages(now_ns);
    }

    /// Applies the current outages to the backend hosts.
    fn apply_outages(&mut self, now_ns: u64) {
        for index in 0..self.machines.len() {
            let refuses = self.has_outage(now_ns, index, OutageKind::Refusal)
                || self.has_outage(now_ns, index, OutageKind::Restart);
            self.machines[index].refuse(refuses);
            let stalls = self.has_outage(now_ns, index, OutageKind::Stall);
            self.machines[index].stall(stalls);
            self.due_ns[index] = now_ns;
        }
    }

    fn has_outage(&self, now_ns: u64, backend: usize, kind: OutageKind) -> bool {
        let is_active = |outage: &Outage| (outage.from_ns..outage.until_ns).contains(&now_ns);
        let mut outages = self.outages.iter().filter(|outage| is_active(outage));
        outages.any(|outage| (outage.backend, outage.kind) == (backend, kind))
    }

    /// Returns the number of backends that are currently down.
    pub fn count_dead(&self, now_ns: u64) -> usize {
        (0..self.machines.len())
            .filter(|backend| self.has_outage(now_ns, *backend, OutageKind::Crash))
            .count()
    }

    /// Returns the time of the next backend timer or the next end of an outage.
    pub fn next_ns(&self, now_ns: u64) -> Option<u64> {
        let ends = self.outages.iter().map(|outage| outage.until_ns);
        let ends = ends.filter(|at_ns| *at_ns > now_ns);
        self.due_ns.iter().copied().chain(ends).chain(self.commands.keys().next().copied()).min()
    }

    /// Returns all connections that the backends of a pool have accepted.
    fn served(
        &self,
        pool: &Range<usize>,
    ) -> impl Iterator<Item = (usize, &BackendConnection)> + use<'_> {
        pool.clone()
            .flat_map(|index| self.machines[index].served().map(move |served| (index, served)))
    }

    /// Returns whether a backend's host came back from a crash within this time range.
    fn has_restarted(&self, backend: usize, time_ns: Range<u64>) -> bool {
        let is_restart = |outage: &Outage| {
            outage.kind == OutageKind::Crash && time_ns.contains(&outage.until_ns)
        };
        self.outages.iter().any(|outage| outage.backend == backend && is_restart(outage))
    }

    /// Returns whether a backend has had an outage that matches `predicate` since `from_ns`.
    fn had_outage(
        &self,
        backend: usize,
        from_ns: u64,
        predicate: impl Fn(OutageKind) -> bool,
    ) -> bool {
        let mut outages = self.outages.iter();
        outages.any(|outage| {
            outage.backend == backend && outage.until_ns > from_ns && predicate(outage.kind)
        })
    }

    /// Returns whether any backend of a pool has failed since `from_ns`.
    fn has_failed(&self, pool: &Range<usize>, from_ns: u64) -> bool {
        let fails = |kind| !matches!(kind, OutageKind::Stall | OutageKind::Drain);
        pool.clone().any(|backend| self.had_outage(backend, from_ns, fails))
    }
}

/// Time within which all shards apply a command, unless the node that received it stops serving.
const COMMAND_APPLIED_NS: u64 = S;
/// Time within which health checks detect that a backend has recovered.
const RECHECKED_NS: u64 = 2 * S;

impl World {
    /// Sends an operator's backend command to all active primaries.
    pub(super) fn backend_command(&mut self, backend: usize, weight: u16, ends: bool) {
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let change = match weight {
            0 if ends => BackendChange::Disabled,
            _ => BackendChange::Weight(weight),
        };
        let pool = self.plan.backends[backend].pool;
        let index = backend - self.plan.backends_of(pool).start;
        let command = BackendUpdate { pool: pool as u16, backend: index as u16, change, ends };
        let serving: Vec<_> = processes
            .filter(|process| self.plan.groups().any(|group| process.serves(group)))
            .collect();
        if serving.is_empty() {
            return;
        }
        let shard = &self.plan.machines[0].shard;
        for process in serving {
            process.backend_command(command);
            // Otherwise a backend that returns would get none of the known clients.
            if weight > 0 && shard.pools[pool].is_sticky() {
                process.clear_sticky_clients(shard.shards);
                self.backends.cleared_ns.push(self.now_ns);
            }
        }

        self.follow_command(backend, weight);
        let (from_ns, applied_ns) = (self.now_ns, self.now_ns + COMMAND_APPLIED_NS);
        self.backends.is_reweighted = true;
        let outages = &mut self.backends.outages;
        if weight == 0 {
            let kind = OutageKind::Drain;
            outages.push(Outage { backend, kind, from_ns, until_ns: u64::MAX });
        } else {
            let drained = |outage: &&mut Outage| {
                (outage.backend, outage.kind) == (backend, OutageKind::Drain)
            };
            outages.iter_mut().filter(drained).for_each(|outage| outage.until_ns = applied_ns);
        }
        if ends {
            let kind = OutageKind::Disconnect;
            outages.push(Outage { backend, kind, from_ns, until_ns: applied_ns });
        }
    }

    /// Polls the backends that are due.
    pub(super) fn poll_backends(&mut self) -> CheckResult {
        self.run_check_commands();
        if self.backends.outages.iter().any(|outage| outage.until_ns == self.now_ns) {
            self.erase_restarted();
            self.backends.apply_outages(self.now_ns);
        }
        let due = |index: &usize| self.backends.due_ns[*index] <= self.now_ns;
        let due: Vec<usize> = (0..self.backends.machines.len()).filter(due).collect();
        due.into_iter().try_for_each(|index| self.poll_backend(index, None))
    }

    /// Polls one backend, optionally delivering a frame to it.
    pub(super) fn poll_backend(&mut self, index: usize, frame: Option<Vec<u8>>) -> CheckResult {
        if let Some(crash) = self.backends.machines[index].crash_if_due(self.now_ns) {
            self.kill_backend(index, crash);
        }
        if self.backends.has_outage(self.now_ns, index, OutageKind::Crash) {
            self.backends.due_ns[index] = u64::MAX;
            return Ok(());
        }
        let machine = &mut self.backends.machines[index];
        let station = Station::Backend(index);
        for frame in machine.poll(self.now_ns, frame) {
            self.trace.frame(self.now_ns, station, Direction::Out, &frame, "");
            self.network.send(self.now_ns, station, Frame::new(frame), &self.coverage);
        }
        let next_ns = machine.next_ns(self.now_ns).unwrap_or(u64::MAX);
        self.backends.due_ns[index] = next_ns.max(self.now_ns + 1);
        let error = machine.served().find_map(|served| served.error.as_ref());
        error.map_or(Ok(()), |error| Err(format!("backend {index}: {error}")))
    }

    /// Returns the start time of a connection, and the earliest time at which a backend failure can have affected it.
    fn times_of(&self, job: &Job) -> (u64, u64) {
        let start_ns = job.times.started_ns;
        (
            start_ns,
            start_ns.saturating_sub(if self.plan.has_health_checks() { RECHECKED_NS } else { 0 }),
        )
    }

    /// Returns whether node faults may have left a connection without any reachable backend.
    fn may_have_no_backend(&self, job: &Job) -> bool {
        let (start_ns, checked_ns) = self.times_of(job);
        // A relay sends its last SYN to a backend after three seconds, and gives up after five.
        let has_timed_out = self.now_ns >= start_ns + 5 * S
            && job.has_received_nothing()
            && self.may_fail_over(start_ns..start_ns + S)
            && self.record.has_lan_fault(start_ns + 3 * S..start_ns + 3 * S + S / 4);

        // With direct return, a client that misses every SYN-ACK looks like a backend that sends none.
        let has_missed_replies = self.plan.is_direct()
            && job.times.connected_ns.is_none()
            && job.lost_ns().is_some_and(|lost_ns| lost_ns >= start_ns + 5 * S)
            && [0, S, 3 * S].iter().all(|sent_ns| {
                self.record.may_miss_frames(job.host, job.times.started_ns + sent_ns)
            });
        has_timed_out || has_missed_replies || self.may_seem_down(start_ns, checked_ns)
    }

    /// Returns whether node faults may have made healthy backends fail a connection since `start_ns`, or a health check
    /// since `checked_ns`.
    fn may_seem_down(&self, start_ns: u64, checked_ns: u64) -> bool {
        self.backends.unreachable_until_ns > start_ns
            || self.plan.has_health_checks() && self.record.has_disturbed_checks(checked_ns)
    }

    /// Returns whether a client's connection is exempt from the checks.
    pub(super) fn is_excused(&self, job: &Job) -> bool {
        self.is_excused_without_tls(job)
            || self.excuse_tls(job).is_some() && self.check_tls_loss_reported(job).is_ok()
    }

    /// Returns whether a rule, a limit, an outage or a backend failure excuses the loss of a client's connection.
    pub(super) fn is_excused_without_tls(&self, job: &Job) -> bool {
        match &job.plan().work {
            _ if self.may_be_denied(job) || self.is_disconnected(job) => true,
            _ if self.outage.is_exempt && job.is_lost() => true,
            Work::Session(session) if self.plan.machines[0].standby().is_some() => {
                self.excuse_mirrored(job, session).is_some()
            }
            Work::Session(session) => self.excuse_session(job, session).is_some(),
            Work::Exchange(_) => {
                self.excuse_limit(job).is_some()
                    || self.pools_of(job).any(|pool| self.excuse_exchange(job, pool))
            }
            _ => false,
        }
    }

    /// Returns the pools that a client may reach.
    fn pools_of(&self, job: &Job) -> impl Iterator<Item = usize> {
        self.verdicts(job).into_iter().filter_map(|verdict| match verdict {
            Verdict::Pool(pool) => Some(pool),
            Verdict::Refused | Verdict::Served => None,
        })
    }

    /// Returns whether a pool ends connections when the health of a backend changes.
    fn resets_on_health(&self, pool: usize) -> bool {
        self.plan.machines[0].checks.get(pool).is_some_and(|it| it.resets || it.resets_backups)
            || self.plan.machines[0].shard.pools[pool].has_single_writer()
    }

    /// Returns whether an exchange may be lost, because its backend crashed or no backend would accept it.
    fn excuse_exchange(&self, job: &Job, pool: usize) -> bool {
        if self.resets_on_health(pool) && self.may_change_health(pool) {
            return true;
        }
        let retries =
            self.plan.machines[0].shard.pools[pool].retries.map_or(usize::MAX, usize::from);
        let alternatives = if self.pins_clients(pool) { 0 } else { retries };
        let (backends, pool) = (&self.backends, self.plan.backends_of(pool));
        let (start_ns, checked_ns) = self.times_of(job);
        let is_fatal = |kind| matches!(kind, OutageKind::Crash | OutageKind::Disconnect);
        let has_crashed = |backend| backends.had_outage(backend, start_ns, is_fatal);
        let refuses = |backend| {
            backends.had_outage(backend, checked_ns, |kind| kind != OutageKind::Stall)
                || self.is_still_drained(backend)
        };
        let refusing = pool.clone().filter(|backend| refuses(*backend)).count();
        let is_refused = refusing == pool.len() || refusing > alternatives;
        if let Some((backend, _)) = self.served_for(job).next() {
            // After a client is refused with a RST, its next segment in flight can redeem the SYN cookie again.
            let may_be_reopened = self.plan.is_stateless() && job.has_received_nothing();
            return has_crashed(backend) || is_refused && may_be_reopened;
        }
        // A direct backend sends its RST straight to the client, so no other backend is tried.
        self.may_have_no_backend(job)
            || pool.clone().any(has_crashed)
            || self.plan.is_direct() && backends.has_failed(&pool, start_ns)
            || is_refused
    }

    /// Returns whether the command that ends a backend's drain may have been lost in a failover. The simulated
    /// operator does not retry.
    fn is_still_drained(&self, backend: usize) -> bool {
        self.backends.outages.iter().any(|it| {
            (it.backend, it.kind) == (backend, OutageKind::Drain)
                && self.may_fail_over(it.until_ns - COMMAND_APPLIED_NS..it.until_ns)
        })
    }

    /// Checks at the end that all client data that the service acknowledged has reached a backend, even if the client
    /// has since reset its connection or vanished.
    pub(super) fn validate_acked_data(&self) -> CheckResult {
        for (index, host) in self.hosts.iter().enumerate() {
            for (number, job) in host.jobs().into_iter().enumerate() {
                let Work::Exchange(exchange) = job.plan().work else { continue };
                let (ip, port) = host.local_endpoint(number);
                // The FIN also consumes a sequence number, so cap the count at the length of the data.
                let acked = self
                    .checker
                    .bytes_acked(&(ip, port, RELAY_PORT))
                    .saturating_sub(job.preamble_len());
                let acked = job
                    .tls()
                    .map_or(acked, |tls| tls.data_within(acked))
                    .min(exchange.upload_len());
                if acked < HEADER_LEN
                    || self.is_excused(job)
                    || self.is_lost(self.group_of_job(index, number, job))
                {
                    continue;
                }
                let received = self.served_for(job).map(|(_, it)| it.received).max().unwrap_or(0);
                if received < acked {
                    return Err(format!(
                        "backend received only {received} of {acked} acknowledged bytes of {exchange:?}"
                    ));
                }
                if job.plan().behavior.ending != Ending::Orderly {
                    self.coverage.count("exchanges", "delivered up to the client's reset");
                }
            }
        }
        Ok(())
    }

    /// Checks at the end that each exchange reached exactly one backend, which received all of it unless the client
    /// aborted.
    pub(super) fn validate_exchanges(&self) -> CheckResult {
        let mut jobs = BTreeMap::new();
        for (index, host) in self.hosts.iter().enumerate() {
            for (number, job) in host.jobs().into_iter().enumerate() {
                let is_checked = !self.is_lost(self.group_of_job(index, number, job));
                if let (true, Work::Exchange(exchange)) = (is_checked, &job.plan().work) {
                    let is_orderly =
                        job.plan().behavior.ending == Ending::Orderly && !self.vanished[index];
                    let is_complete =
                        is_orderly && job.result == Some(JobResult::Done) && !self.is_excused(job);
                    jobs.insert(exchange.number, (*exchange, is_complete));
                }
            }
        }
        let mut received = BTreeMap::new();
        let all = self.backends.served(&(0..self.plan.backends.len()));
        for (backend, served) in
            all.filter(|(it, _)| Some(self.plan.backends[*it].pool) != self.plan.session_pool())
        {
            let Some(exchange) = served.exchange.filter(|it| jobs.contains_key(&it.number)) else {
                continue;
            };
            self.coverage.count("exchanges", served.lost.unwrap_or("fully received"));
            let is_complete =
                jobs.get(&exchange.number).is_some_and(|(_, is_complete)| *is_complete);
            if let (true, Some(reason)) = (is_complete, served.lost) {
                return Err(format!("backend {backend}: connection was {reason}: {exchange:?}"));
            }
            // A group that has lost its state has also forgotten which SYN cookies are spent.
            let may_reopen = self.plan.is_stateless()
                && (0..self.plan.groups().len()).any(|group| self.is_lost(group));
            if received.insert(exchange.number, backend).is_some() && !may_reopen {
                return Err(format!("backend {backend}: exchange received twice: {exchange:?}"));
            }
        }
        let missing = jobs.values().find(|(exchange, is_complete)| {
            *is_complete && !received.contains_key(&exchange.number)
        });
        missing.map_or(Ok(()), |(exchange, _)| Err(format!("no backend received {exchange:?}")))
    }
}
