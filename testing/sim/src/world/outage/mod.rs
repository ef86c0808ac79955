//! Checks the service during an [outage](crate::plan::outages), before any fault has ended. A world fails if:
//!
//! - a new client is not served once the bound has passed;
//! - a fault of only backups or the witness costs a connection;
//! - a forwarded connection stalls while its primary lacks only a majority;
//! - a survivor loses a forwarded connection that it knew, or does not reset a terminated one;
//! - a client is sent data of another connection;
//! - the cluster does not form again after the repair.
//!
//! Unlike the other checks, these also apply after a group has lost its state.

mod breakages;

use contract::{GateMode, Role};
use worker::Split;

use super::excuse::Excuse;
use super::{CHECK_NS, CheckResult, World};
use crate::check::streams::Streams;
use crate::host::exchange::RELAY_PORT;
use crate::host::work::{Job, JobResult, Work};
use crate::plan::JobPlan;
use crate::plan::outages::{Breakage, Outage, Phase, Scope};
use crate::time::{MS, S};
use breakages::Broken;

/// A client that connects within this time has not retransmitted its SYN.
const SERVED_NS: u64 = 900 * MS;
/// A connection that was established for this long before the outage is known to every backup.
const REPLICATED_NS: u64 = 100 * MS;
/// A primary that loses this share of its frames in each direction, in permille, must switch over.
const HEAVY_LOSS: u32 = 500;
/// The time after the repair within which the cluster must be complete, and the clients must finish.
const RECOVERY_NS: u64 = 130 * S;

#[derive(Debug, Default)]
pub(super) struct OutageState {
    broken: Vec<Broken>,
    pub streams: Streams,
    /// Whether the checks of the outage have covered all connections of the lost groups.
    pub is_accounted_for: bool,
    /// Whether a documented exception has left the clients without service, so that their connections may time out.
    pub is_exempt: bool,
}

impl OutageState {
    fn breakages_of(&self, machine: usize) -> impl Iterator<Item = Breakage> {
        self.broken.iter().filter(move |it| it.machine == machine).map(|it| it.breakage)
    }
}

/// A connection of a client, with its host, number and group.
struct Connection<'a> {
    host: usize,
    number: usize,
    group: usize,
    job: &'a Job,
}

impl World {
    /// Checks the outcome of the outage, repairs everything, and checks the recovery.
    pub(super) fn finish_outage(&mut self, outage: &Outage) -> CheckResult {
        self.coverage.count("outages", &format!("phase: {:?}", outage.phase));

        self.check_backup_faults(outage)?;
        self.check_newcomers(outage)?;
        self.check_resets(outage)?;

        let has_memory = self.has_memory();
        self.end_faults();
        self.repair_machines();
        if self.checked_groups().eq(self.plan.groups()) {
            return Ok(());
        }

        self.await_repair(outage, has_memory)?;
        if has_memory {
            self.check_remembered(outage)?;
        }
        self.coverage.count("outages", "service without the current state");
        self.outage.is_accounted_for = !self.has_split_brain();
        Ok(())
    }

    fn connections(&self) -> impl Iterator<Item = Connection<'_>> {
        self.hosts.iter().enumerate().flat_map(move |(host, client)| {
            client.jobs().into_iter().enumerate().map(move |(number, job)| Connection {
                host,
                number,
                group: self.group_of_job(host, number, job),
                job,
            })
        })
    }

    /// Returns the connections that were established before the outage, and are planned to outlast it.
    fn regulars(&self, outage: &Outage) -> impl Iterator<Item = Connection<'_>> {
        let known_ns = self.formed_ns.unwrap_or(0) + outage.begins_ns - REPLICATED_NS;
        let host = outage.regulars;
        self.connections().filter(move |it| {
            it.host == host
                && it.number < Outage::LASTING_CONNECTIONS
                && it.job.times.connected_ns.is_some_and(|at_ns| at_ns < known_ns)
        })
    }

    /// Returns whether a connection has been forwarded from its SYN, or has been bound late.
    fn is_forwarded(&self, connection: &Connection<'_>) -> bool {
        self.plan.forwards_exchanges() || self.is_bound_late(connection)
    }

    fn is_bound_late(&self, connection: &Connection<'_>) -> bool {
        let (address, port) = self.hosts[connection.host].local_endpoint(connection.number);
        self.checker.is_bound(&(address, port, RELAY_PORT))
    }

    fn has_split_brain(&self) -> bool {
        let excuses = self.groups.iter().filter_map(|group| group.excuse);
        excuses.into_iter().any(|(it, _)| matches!(it, Excuse::Partition | Excuse::ShortFreeze))
    }

    /// Returns whether every node that can have served has had each group's state, and has not restarted since.
    fn has_memory(&self) -> bool {
        let copies = self.plan.machines[0].member.copies.map_or(usize::MAX, usize::from);
        copies >= self.nodes.len()
            && self.nodes.iter().all(|node| node.starts == 1)
            && !self.has_split_brain()
    }

    fn check_backup_faults(&self, outage: &Outage) -> CheckResult {
        let spares_primaries = outage.phase == Phase::Steady
            && outage.without_majority_ns.is_none()
            && self.outage.broken.iter().all(|broken| !broken.was_primary);
        if !spares_primaries {
            return Ok(());
        }

        self.coverage.count("outages", "only backups or the witness failed");
        // Without a gateway, a deaf appliance cannot distinguish its own fault from the loss of all neighbors.
        let member = &self.plan.machines[0].member;
        let is_deaf = |broken: &Broken| broken.breakage == Breakage::Deaf(Scope::All);
        let may_split =
            !member.shared_path && !member.has_gateway && self.outage.broken.iter().any(is_deaf);

        match self.groups.iter().find_map(|group| group.excuse) {
            Some((Excuse::Partition, _)) if may_split => Ok(()),
            Some((excuse, _)) => {
                Err(format!("the fault of a backup cost the connections: {}", excuse.name()))
            }
            None => Ok(()),
        }
    }

    fn check_newcomers(&mut self, outage: &Outage) -> CheckResult {
        let due_ns = self.formed_ns.unwrap_or(0) + outage.due_ns;
        let is_served = |job: &Job| {
            job.result == Some(JobResult::Done)
                && job.times.connected_ns <= Some(job.times.started_ns + SERVED_NS)
        };

        let mut newcomers = self.connections().filter(|it| it.host == outage.newcomers);
        let unserved = newcomers.find(|it| it.job.times.started_ns >= due_ns && !is_served(it.job));
        let Some(Connection { group, job, .. }) = unserved else { return Ok(()) };
        let error = format!(
            "a new client of group {group} was not served although node {} is healthy: {job:?}",
            outage.core
        );
        drop(newcomers);

        let exception = self.exception_to_liveness(outage.core, group).ok_or(error)?;
        self.progress.excuse = Some(exception);
        self.outage.is_exempt = true;
        Ok(())
    }

    /// Returns the documented case, if any, in which a healthy node need not serve.
    fn exception_to_liveness(&self, core: usize, group: usize) -> Option<&'static str> {
        let is_routed = self.plan.routed.is_some();
        let machine = &self.plan.machines[core];
        let lacks_neighbors = !machine.member.shared_path
            && !machine.member.has_gateway
            && machine.second_network.is_some()
            && self.nodes[core].starts > 1;

        self.outage.broken.iter().find_map(|broken| {
            let process = self.nodes.get(broken.machine)?.process.as_ref()?;
            let role = process.role(group);

            // The primary of group 0 receives the frames for a shared VIP.
            let shares_vip = self.plan.machines[0].split == Split::Hash;
            let roles = [role, process.role(if shares_vip { 0 } else { group })];
            let has_no_successor = roles.contains(&Role::Primary(GateMode::Open));
            let is_primary = roles.iter().any(|role| matches!(role, Role::Primary(_)));

            // A primary closes its gate before the register has admitted its backup. It may also have been replaced
            // just now, after the holder timeout.
            let state = &self.groups[group];
            let was_only_holder = state.view.in_sync.len() == 1
                && self.is_in_sync(group, broken.machine)
                || matches!(state.excuse, Some((Excuse::GivenUp, _)));

            match broken.breakage {
                Breakage::Lossy(..) if has_no_successor || was_only_holder => {
                    Some("a lossy primary served without a backup")
                }
                Breakage::Lossy(_, permille) if is_primary && permille < HEAVY_LOSS => {
                    Some("a primary with light packet loss kept its role")
                }
                Breakage::Lossy(..) if is_routed => Some("a lossy node kept its route"),
                Breakage::Deaf(_) if has_no_successor && !self.plan.register.is_binding() => {
                    Some("a deaf node of a pair served without a backup")
                }
                Breakage::Deaf(_) | Breakage::Mute(_) if is_primary && lacks_neighbors => {
                    Some("a restarted appliance without a gateway could not test its LAN")
                }
                _ => None,
            }
        })
    }

    /// Checks that a node which knew the terminated connections has ended them, even the idle ones.
    fn check_resets(&self, outage: &Outage) -> CheckResult {
        if self.plan.machines[0].shard.pools[0].forwards() || !self.has_memory() {
            return Ok(());
        }

        let lost = self.regulars(outage).filter(|it| self.is_lost(it.group));
        let mut count = 0;
        for Connection { job, .. } in lost {
            if !job.is_lost() {
                return Err(format!("a survivor did not reset a relayed connection: {job:?}"));
            }
            count += 1;
        }
        self.coverage.add("outages", "a survivor reset a relayed connection", count);
        Ok(())
    }

    /// Checks that the forwarded connections have continued, if the core was their primary and lacks only a majority.
    pub(super) fn check_forwarding_without_majority(&self) -> CheckResult {
        let Some(outage) = &self.plan.outage else { return Ok(()) };
        let is_expected = outage.phase == Phase::Steady
            && !self.plan.is_direct()
            && !self.plan.machines[0].shard.pools[0].has_single_writer()
            && self.plan.routed.is_none()
            && self.outage.broken.iter().all(|broken| !broken.was_primary);
        if !is_expected {
            return Ok(());
        }

        let busy = self.regulars(outage).filter(|it| it.job.plan().behavior.silence_ns == 0);
        for Connection { host, number, job, .. } in busy.filter(|it| self.is_forwarded(it)) {
            let (_, port) = self.hosts[host].local_endpoint(number);
            if self.now_ns > self.progress.last_advance_ns(host, port) + SERVED_NS {
                return Err(format!("a forwarded connection stalled without a majority: {job:?}"));
            }
            self.coverage.count("outages", "forwarding without a majority");
        }
        Ok(())
    }

    /// Runs until all nodes have rejoined, and until the lasting connections have ended if the survivor `knew_them`.
    fn await_repair(&mut self, outage: &Outage, knew_them: bool) -> CheckResult {
        let deadline_ns = self.now_ns + RECOVERY_NS;

        loop {
            let open = self.regulars(outage).find(|it| knew_them && it.job.result.is_none());
            let problem = match open {
                _ if !self.is_formed() => "the cluster did not form again after the repair".into(),
                Some(it) => format!("a connection hangs after the repair: {:?}", it.job),
                None => return Ok(()),
            };
            if self.now_ns > deadline_ns {
                return Err(problem);
            }

            if self.is_formed() {
                self.idle_from_ns = self.idle_from_ns.min(self.now_ns);
            }
            self.run_until(self.now_ns + 5 * CHECK_NS)?;
        }
    }

    fn check_remembered(&self, outage: &Outage) -> CheckResult {
        let forwarded = self.regulars(outage).filter(|it| self.is_forwarded(it));
        for connection in forwarded.filter(|it| self.is_lost(it.group)) {
            let job = connection.job;
            if job.result != Some(JobResult::Done) && !self.is_excused(job) {
                return Err(format!("a survivor lost a forwarded connection: {job:?}"));
            }

            let name = match self.is_bound_late(&connection) {
                true => "a survivor kept a late-bound connection",
                false => "a survivor kept a forwarded connection",
            };
            self.coverage.add("outages", name, u64::from(job.result == Some(JobResult::Done)));
        }
        Ok(())
    }

    /// Registers a client that is about to start, so that the data sent to it is checked.
    pub(super) fn expect_stream(&mut self, host: usize, job: &JobPlan) {
        if let Work::Exchange(exchange) = job.work
            && self.plan.outage.is_some()
            && job.tls.is_none()
        {
            let client = &self.hosts[host];
            self.outage.streams.expect(client.local_endpoint(client.jobs().len()), exchange);
        }
    }
}
