//! Checks the guarantees of a hot standby: a connection survives the failure of either backend, a backend is stale if
//! it has missed a request, and no backend is stale without a reason. The endpoints verify the data themselves.

use std::collections::BTreeSet;
use std::ops::Range;

use engine::shard::Staleness;

use super::{CheckResult, World};
use crate::host::session::{Request, RequestKind, Session};
use crate::host::work::{Job, JobResult, Work};
use crate::plan::AMPLE_BLOCKS;

impl World {
    /// Returns the reason why a session with a standby is allowed to be lost, if there is one.
    pub(super) fn excuse_mirrored(&self, job: &Job, session: &Session) -> Option<&'static str> {
        let (index, options) = self.plan.machines[0].standby()?;
        let pool = self.plan.backends_of(index);
        // A stateful pool remembers every earlier failure.
        let (start_ns, checked_ns) = if options.is_stateless { self.times_of(job) } else { (0, 0) };
        if self.may_seem_down(start_ns, checked_ns) {
            return Some("lost: no reachable backend");
        }
        if !options.is_stateless && self.backends_differ(&pool) {
            return Some("lost: the backends disagree, which stops a stateful pool");
        }
        // A stateless pool also avoids a backend for some time after it has refused connections.
        let failed = pool.clone().filter(|&it| self.backends.has_failed(&(it..it + 1), 0)).count();
        if failed > 1 {
            return Some("lost: both backends failed");
        }
        if failed == 1 && self.may_lose_standby(&pool) {
            return Some("lost: the backends differ, or memory is scarce");
        }
        // These endings are the same as with an ordinary relay.
        let (backend, (_, responses, partial)) = (self.plan.backends[pool.start], job.progress());
        let is_raw = session.requests[0].kind == RequestKind::Raw;
        let is_closed = backend.closes_first && (responses > 0 || partial || session.pipelined);
        (is_closed || is_raw && responses == 1).then_some("lost: the backends closed first")
    }

    /// Returns whether connections may become unprotected although no backend has failed.
    fn may_lose_standby(&self, pool: &Range<usize>) -> bool {
        self.backends_differ(pool) || self.plan.machines[0].shard.pool_blocks < AMPLE_BLOCKS
    }

    fn backends_differ(&self, pool: &Range<usize>) -> bool {
        self.plan.backends[pool.clone()].windows(2).any(|two| two[0].differs != two[1].differs)
    }

    /// Checks at the end that the right backends are stale, and that all shards agree.
    pub(in crate::world) fn validate_standby(&self) -> CheckResult {
        let Some((index, options)) = self.plan.machines[0].standby() else { return Ok(()) };
        self.count_standby_coverage(index as u16);
        if self.plan.groups().any(|group| self.is_lost(group)) {
            return Ok(());
        }
        let serving = self.plan.groups().flat_map(|group| {
            let primaries = self.processes().filter(move |(_, process)| process.serves(group));
            primaries.flat_map(move |(_, process)| process.shards_of(group))
        });
        let marks = serving
            .map(|shard| shard.pools().staleness(index as u16).map(Staleness::is_stale).collect());
        let marks: BTreeSet<Vec<bool>> = marks.collect();
        if marks.len() > 1 {
            return Err(format!("shards disagree about stale backends: {marks:?}"));
        }
        let Some(stale) = marks.first() else { return Ok(()) };
        let pool = self.plan.backends_of(index);
        let is_disturbed = self.may_lose_standby(&pool) || self.may_seem_down(0, 0);
        let is_any_failed = self.backends.has_failed(&pool, 0);
        for (backend, &is_stale) in pool.clone().zip(stale) {
            if is_stale && (options.is_stateless || !is_disturbed && !is_any_failed) {
                return Err(format!("backend {backend} is stale although nothing failed"));
            }
            if is_stale {
                self.coverage.count("standby", "a stale backend");
            } else if let Some(request) =
                self.missed_request(backend).filter(|_| !options.is_stateless)
            {
                return Err(format!(
                    "backend {backend} is not stale although it missed {request:?}"
                ));
            }
        }
        let current = pool.zip(stale).filter(|(_, is_stale)| !**is_stale).map(|(it, _)| it);
        self.validate_store(&current.collect::<Vec<_>>())
    }

    /// Returns a request that a backend has not received, although a client has its complete response.
    pub(super) fn missed_request(&self, backend: usize) -> Option<Request> {
        let jobs = self.hosts.iter().flat_map(|host| host.jobs());
        let mut completed = jobs.flat_map(|job| match &job.plan().work {
            Work::Session(session) => &session.requests[..job.progress().1],
            _ => &[],
        });
        let served = || self.backends.machines[backend].served();
        completed.find(|request| !served().any(|served| served.has(request))).copied()
    }

    fn count_standby_coverage(&self, pool: u16) {
        for job in self.hosts.iter().flat_map(|host| host.jobs()) {
            let Work::Session(session) = &job.plan().work else { continue };
            let lost =
                self.excuse_mirrored(job, session).filter(|_| job.result != Some(JobResult::Done));
            self.coverage.count("sessions with a standby", lost.unwrap_or("done"));
        }
        let serving =
            self.nodes.iter().flat_map(|node| &node.process).filter(|process| process.serves(0));
        for shard in serving.flat_map(|process| process.shards()) {
            shard
                .pools()
                .replay_causes(pool)
                .for_each(|(cause, count)| self.coverage.add("standby", cause.name(), count));
        }
    }
}
