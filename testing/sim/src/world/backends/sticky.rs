//! Checks that a sticky client changes its backend only for a reason. The check compares all pairs of
//! a client's connections, from what the endpoints have seen.

use std::net::IpAddr;

use super::limits::CLOCK_ERROR_NS;
use super::{COMMAND_APPLIED_NS, CheckResult, World};
use crate::host::work::{Job, Work};
use crate::plan::OutageKind;
use crate::time::{MS, S};

/// How long a refusal or a command may be on its way to a shard, which a stalled node prolongs.
const IN_FLIGHT_NS: u64 = S / 2;

/// A connection that a backend of the sticky pool has accepted.
struct Visit<'a> {
    job: &'a Job,
    client: IpAddr,
    backend: usize,
    accepted_ns: u64,
    /// The time until which the connection was certainly open.
    open_until_ns: u64,
}

impl World {
    pub(super) fn is_sticky(&self) -> bool {
        self.original_sticky_us() > 0
    }

    fn original_sticky_us(&self) -> u64 {
        self.edits.original_pool().map_or(0, |pool| pool.sticky_us)
    }

    pub(in crate::world) fn validate_stickiness(&self) -> CheckResult {
        if !self.is_sticky() || self.is_lost(0) {
            return Ok(());
        }

        let visits = self.visits();
        let mut reached = Vec::new();
        for (index, later) in visits.iter().enumerate() {
            for earlier in visits[..index].iter().filter(|visit| visit.client == later.client) {
                reached.extend(self.check_visits(earlier, later)?);
            }
        }

        for name in reached {
            self.coverage.count("clients", name);
        }
        Ok(())
    }

    /// Returns the visits in the order of their acceptance.
    fn visits(&self) -> Vec<Visit<'_>> {
        let mut visits = Vec::new();
        for job in self.hosts.iter().flat_map(|host| host.jobs()) {
            let Work::Exchange(exchange) = job.plan().work else { continue };
            for (backend, served) in self.served_for(job) {
                let is_delivered = served.received == exchange.upload_len();
                let written_ns = if is_delivered { job.times.written_ns } else { 0 };
                visits.push(Visit {
                    job,
                    client: self.client_of(job),
                    backend,
                    accepted_ns: served.accepted_ns,
                    open_until_ns: written_ns.max(job.times.started_ns),
                });
            }
        }

        visits.retain(|visit| self.plan.backends[visit.backend].pool == 0);
        visits.sort_by_key(|visit| visit.accepted_ns);
        visits
    }

    /// Returns the coverage entry for two visits of one client.
    fn check_visits(
        &self,
        earlier: &Visit<'_>,
        later: &Visit<'_>,
    ) -> Result<Option<&'static str>, String> {
        let remembered_ns = (self.original_sticky_us() * 1000).saturating_sub(CLOCK_ERROR_NS);
        let is_concurrent = later.job.times.started_ns <= earlier.accepted_ns;

        let excuse = if later.accepted_ns >= earlier.open_until_ns + remembered_ns {
            Some("a sticky client moved after its timeout")
        } else if self.may_leave(earlier, later) || is_concurrent && self.may_leave(later, earlier)
        {
            Some("a sticky client left an unavailable backend")
        } else {
            None
        };

        match (earlier.backend == later.backend, excuse) {
            (true, None) if is_concurrent => Ok(Some("simultaneous sticky connections agreed")),
            (true, None) if self.may_fail_over(earlier.accepted_ns..later.job.times.started_ns) => {
                Ok(Some("a sticky client stayed across a node's fault"))
            }
            (true, _) => Ok(None),
            (false, Some(_)) => Ok(excuse),
            (false, None) => Err(format!(
                "sticky client {} reached backend {} at {} ms, and backend {} at {} ms",
                later.client,
                earlier.backend,
                earlier.accepted_ns / MS,
                later.backend,
                later.accepted_ns / MS
            )),
        }
    }

    /// Returns whether the client may have lost the backend of one visit before the `next` one.
    fn may_leave(&self, visit: &Visit<'_>, next: &Visit<'_>) -> bool {
        let (started_ns, checked_ns) = self.times_of(visit.job);
        let pool = &self.plan.machines[0].shard.pools[0];

        let has_failed = self.backends.outages.iter().any(|outage| {
            outage.backend == visit.backend
                && outage.kind != OutageKind::Stall
                && outage.from_ns <= next.accepted_ns
                && outage.until_ns.saturating_add(IN_FLIGHT_NS) > checked_ns
        });
        let is_cleared = self
            .backends
            .cleared_ns
            .iter()
            .any(|&at_ns| at_ns <= next.accepted_ns && at_ns + COMMAND_APPLIED_NS > started_ns);
        let is_stand_in = pool.has_single_writer()
            || pool.backends.get(visit.backend).is_none_or(|config| config.backup);
        let is_removed = self.plan.machines[0].readded_backend.is_some()
            && self.record.edition_at(next.accepted_ns) > 0;

        has_failed
            || is_cleared
            || is_removed
            || is_stand_in && self.may_change_health(0)
            || self.may_seem_down(started_ns, checked_ns)
            || self.may_have_timed_out(visit.client, next.accepted_ns)
    }

    /// Returns whether any connection of a client may have reached the connect timeout by `until_ns`.
    fn may_have_timed_out(&self, client: IpAddr, until_ns: u64) -> bool {
        let timeout_ns = self.plan.machines[0].shard.pools[0].connect_timeout_us * 1000;
        let mut jobs = self.hosts.iter().flat_map(|host| host.jobs());
        jobs.any(|job| {
            let accepted_ns = self.served_for(job).map(|(_, served)| served.accepted_ns).max();
            let waited_until_ns = accepted_ns.unwrap_or(until_ns).min(until_ns);
            matches!(job.plan().work, Work::Exchange(_))
                && self.client_of(job) == client
                && self.may_time_out(job, Some(waited_until_ns), timeout_ns)
        })
    }
}
