//! Checks connection limits and `least` from what the endpoints have seen.
//!
//! The endpoints cannot know exactly when a node counts a connection. A limit is exceeded only if too many connections
//! were certainly open, and a refusal is justified if enough connections were possibly open.

use std::ops::Range;

use engine::settings::{AtLimit, Balance, ServiceSettings};

use super::{CheckResult, World};
use crate::host::exchange::RELAY_PORT;
use crate::host::work::{Job, Work};
use crate::time::MS;

/// A node's clock can jump by one second, and it drifts.
pub(super) const CLOCK_ERROR_NS: u64 = 1100 * MS;
/// How long every client retries while a service drops its SYNs.
const RETRY_US: u64 = 60_000_000;

/// A connection that delivered all of its client's data.
struct Occupant<'a> {
    job: &'a Job,
    group: usize,
    backend: usize,
    /// The time from the backend's accept to the client's last write, during which both sides were certainly open.
    open_ns: Range<u64>,
}

impl World {
    fn relay_service(&self) -> Option<&ServiceSettings> {
        self.plan.machines[0].shard.services.iter().find(|service| service.port == RELAY_PORT)
    }

    /// Returns whether a timeout may have expired before an event, or before the connection was lost if the event has
    /// not happened.
    pub(super) fn may_time_out(&self, job: &Job, event_ns: Option<u64>, timeout_ns: u64) -> bool {
        let end_ns = event_ns.or(job.lost_ns()).unwrap_or(self.now_ns);
        end_ns + CLOCK_ERROR_NS >= job.times.started_ns + timeout_ns
    }

    /// Returns the other exchanges that had started by `at_ns`.
    fn competitors(&self, job: &Job, at_ns: u64) -> impl Iterator<Item = &Job> {
        self.hosts.iter().flat_map(|host| host.jobs()).filter(move |other| {
            matches!(other.plan().work, Work::Exchange(_))
                && other.times.started_ns <= at_ns
                && !std::ptr::eq(*other, job)
        })
    }

    /// Returns the configured limit or timeout that may have ended an exchange, if there is one.
    pub(super) fn excuse_limit(&self, job: &Job) -> Option<&'static str> {
        let (service, machine) = (self.relay_service()?, &self.plan.machines[0]);
        let expired = |timeout_us: u64| self.may_time_out(job, None, timeout_us * 1000);
        if job.plan().may_idle_out && service.idle_timeout_us.is_some_and(expired) {
            return Some("idle timeout");
        }
        // A refused client's next segment can redeem its SYN cookie again, and so reach a backend.
        if !job.has_received_nothing()
            || self.served_for(job).next().is_some() && !self.plan.is_stateless()
        {
            return None;
        }
        let others = self.competitors(job, job.lost_ns().unwrap_or(self.now_ns)).count() as u32;
        let is_reached = |limit: Option<u32>| limit.is_some_and(|limit| others >= limit);
        let (limits, handshakes) = (&service.limits, job.tls().and(machine.tls.handshake_limits));
        // A client that returns a SYN cookie considers itself connected, so it is always reset.
        let is_refused = job.is_lost()
            && (limits.at_limit == AtLimit::Reset || self.plan.is_stateless() || expired(RETRY_US));
        if is_refused && (is_reached(limits.max_connections) || limits.rate.is_some()) {
            Some("service limit")
        } else if handshakes.is_some_and(|(max, timeout_us)| others >= max || expired(timeout_us)) {
            Some("handshake limit")
        } else {
            (is_reached(self.capacity()) && expired(machine.shard.pools[0].queue_us))
                .then_some("queue timeout")
        }
    }

    /// Returns the lowest number of connections that can fill the first pool, or `None` if it is unlimited.
    fn capacity(&self) -> Option<u32> {
        let backends = self.plan.machines[0].shard.pools[0].backends.iter();
        if self.pins_clients(0)
            || self.is_sticky()
            || self.may_change_health(0)
            || backends.clone().all(|it| it.backup)
        {
            return backends.filter_map(|it| it.max_connections).min();
        }
        backends.filter(|it| !it.backup).map(|it| it.max_connections).sum()
    }

    /// Returns whether a fault or command may have changed which backends of a pool get clients.
    pub(super) fn may_change_health(&self, pool: usize) -> bool {
        self.may_seem_down(0, 0)
            || self.plan.backends_of(pool).any(|it| self.backends.had_outage(it, 0, |_| true))
    }

    fn occupants(&self) -> Vec<Occupant<'_>> {
        let jobs = self.hosts.iter().flat_map(|host| host.jobs().into_iter().enumerate());
        let occupants = jobs.filter_map(|(number, job)| {
            let Work::Exchange(exchange) = job.plan().work else { return None };
            let (backend, served) =
                self.served_for(job).find(|(_, it)| it.received == exchange.upload_len())?;
            let group = self.group_of_job(job.host, number, job);
            let open_ns = served.accepted_ns..job.times.written_ns;
            (!self.is_lost(group)).then_some(Occupant { job, group, backend, open_ns })
        });
        occupants.collect()
    }

    /// Checks at the end that no group exceeded a limit or chose a backend that was not the least loaded.
    pub(in crate::world) fn validate_limits(&self) -> CheckResult {
        let Some(service) = self.relay_service().filter(|_| self.plan.has_exchanges()) else {
            return Ok(());
        };
        let (occupants, pool) = (self.occupants(), &self.plan.machines[0].shard.pools[0]);
        let mut reached = Vec::new();
        for new in occupants.iter().filter(|it| it.backend < pool.backends.len()) {
            let at_ns = new.open_ns.start;
            let open =
                occupants.iter().filter(|it| it.group == new.group && it.open_ns.contains(&at_ns));
            let on_backend = open.clone().filter(|it| it.backend == new.backend);
            for (name, count, limit) in [
                ("a full service", open.count(), service.limits.max_connections),
                (
                    "a full backend",
                    on_backend.clone().count(),
                    pool.backends[new.backend].max_connections,
                ),
            ] {
                let Some(limit) = limit.filter(|limit| count as u32 >= *limit) else { continue };
                if count as u32 > limit {
                    return Err(format!(
                        "limit exceeded: {name} had {count} of {limit} connections at {} ms",
                        at_ns / MS
                    ));
                }
                reached.push(name);
            }
            let load = on_backend.filter(|it| it.open_ns.start < new.job.times.started_ns).count();
            if load > 0 && self.balances_by_least(at_ns) {
                self.check_least(new, load)?;
                reached.push("a choice by least connections");
            }
        }
        let lost = self.hosts.iter().flat_map(|host| host.jobs()).filter(|job| job.is_lost());
        reached.extend(lost.filter_map(|job| self.excuse_limit(job)));
        reached.into_iter().for_each(|name| self.coverage.count("limits", name));
        Ok(())
    }

    /// Returns whether only the connection counts and configured weights determined the choices until `at_ns`.
    fn balances_by_least(&self, at_ns: u64) -> bool {
        self.edits.original_pool().is_some_and(|pool| pool.balance == Balance::Least)
            && !self.is_sticky()
            && self.record.edition_at(at_ns) == 0
            && self.capacity().is_none()
            && !self.may_change_health(0)
            && !self.backends.is_reweighted
    }

    /// Checks the choice of a backend that certainly had `load` other connections.
    fn check_least(&self, new: &Occupant<'_>, load: usize) -> CheckResult {
        let backends = &self.plan.machines[0].shard.pools[0].backends;
        for (other, config) in backends.iter().enumerate().filter(|(_, it)| !it.backup) {
            let may_use = |job: &&Job| {
                self.served_for(job).next().is_none()
                    || self.served_for(job).any(|it| it.0 == other)
            };
            let most = self.competitors(new.job, new.open_ns.start).filter(may_use).count();
            if load * usize::from(config.weight) > most * usize::from(backends[new.backend].weight)
            {
                return Err(format!(
                    "least chose backend {} with {load} connections at {} ms, although backend {other} had at most {most}",
                    new.backend,
                    new.open_ns.start / MS
                ));
            }
        }
        Ok(())
    }
}
