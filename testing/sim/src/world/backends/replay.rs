//! Checks the guarantees of replay: eligible connections survive a backend failure, a POST is never repeated, and no request is
//! repeated unless a backend fails. The endpoints verify the data themselves.

use std::collections::BTreeSet;

use super::{CheckResult, World};
use crate::host::backend::BackendConnection;
use crate::host::session::{Request, RequestKind, Session};
use crate::host::work::{CLOSED_EARLY, Job, JobResult, Work};
use crate::node::trigger::Halt;
use crate::plan::{AMPLE_BLOCKS, BackendCrash, Fault, OutageKind, Symptom};
use crate::time::S;

/// How long an idle client's connection survives without a backend.
const PARKED_NS: u64 = 10 * S;

impl World {
    pub(super) fn kill_backend(&mut self, backend: usize, crash: BackendCrash) {
        self.trace.note(self.now_ns, format_args!("backend {backend}: {crash:?}"));
        self.coverage.count("backend crashes", &format!("{:?}", crash.symptom));
        let kind =
            if crash.symptom == Symptom::Silence { OutageKind::Crash } else { OutageKind::Refusal };
        self.backends.fail(self.now_ns, backend, kind, crash.for_ns);
        let serving =
            self.nodes.iter().position(|node| node.process.iter().any(|process| process.serves(0)));
        let faults_ended = self.idle_from_ns != u64::MAX;
        if let Some(node) = serving.filter(|_| crash.with_node && !faults_ended) {
            self.coverage.count("backend crashes", "together with the primary");
            let (calls, part) = (self.random.below(40), self.random.below(64));
            let halt = Halt::Crash;
            self.inject(&Fault::Halt { node, target: None, calls, halt, part, nic_dies: true });
        }
    }

    /// Returns the reason why a session is allowed to be lost, if there is one.
    pub(super) fn excuse_session(&self, job: &Job, session: &Session) -> Option<&'static str> {
        if self.may_have_no_backend(job) {
            return Some("lost: no reachable backend");
        }
        let (start_ns, checked_ns) = self.times_of(job);
        let (index, config) = (self.plan.replay_pool()?, &self.plan.machines[0].shard);
        let (pool, plans) = (self.plan.backends_of(index), &self.plan.backends);
        let has_failed = self.backends.has_failed(&pool, start_ns);
        let (sent, responses, partial) = job.progress();
        // A pool whose backends all fail their health checks refuses new connections.
        let may_be_down = |backend| self.backends.has_failed(&(backend..backend + 1), checked_ns);
        if self.plan.has_health_checks()
            && responses == 0
            && !partial
            && pool.clone().all(may_be_down)
        {
            return Some("lost: no reachable backend");
        }
        let request = session.requests[responses.min(session.requests.len() - 1)];
        // A new client is reset after the connect timeout if each backend has failed once. Replay has not begun then.
        let has_received = |served: &BackendConnection, request: &Request| {
            served.exchange == Some(request.exchange) || served.requests.contains(request)
        };
        if job.has_received_nothing()
            && job.progress_ns >= start_ns + 5 * S
            && pool.clone().all(may_be_down)
            && !self.backends.served(&pool).any(|(_, served)| has_received(served, &request))
        {
            return Some("lost: no reachable backend");
        }
        let crashes = self.backends.machines.iter().filter_map(|machine| machine.crashed());
        let fins = crashes.filter(|crash| crash.symptom == Symptom::Fin).count();
        let closes_first = plans.iter().any(|backend| backend.http && backend.closes_first);
        // In raw mode, a backend's FIN is verified against a second backend, which then receives the client's last
        // bytes as it would from an ordinary relay.
        let has_closed = |(_, served): (usize, &BackendConnection)| {
            served.exchange == Some(request.exchange) && served.closed
        };
        let is_unread =
            job.plan().behavior.read_pause_ns > 0 && self.backends.served(&pool).any(has_closed);
        let half_closed = request.kind == RequestKind::Raw && (responses == 1 || is_unread);
        if !closes_first && !half_closed && !has_failed {
            return None;
        }
        let closed_early = job.result == Some(JobResult::Lost(CLOSED_EARLY));
        if closed_early {
            if request.kind != RequestKind::Raw
                && !partial
                && job.progress_ns > start_ns + PARKED_NS
            {
                return Some("lost: idle without a backend");
            }
            // A FIN makes a partial response look complete, so it must have come from a backend.
            if fins == 0 && (partial || !closes_first) {
                return None;
            }
        }
        // A slow reader may not see that FIN before the dead backend resets its further data.
        let is_unsized = matches!(request.kind, RequestKind::Raw | RequestKind::Unsized);
        if is_unsized && fins > 0 && (closed_early || job.plan().behavior.read_pause_ns > 0) {
            return Some("lost: a FIN ended a response of unknown length");
        }
        // A backend may close or reset in response to the client's FIN. A rebooted host also sends a RST.
        let can_close = |backend| {
            self.backends.had_outage(backend, start_ns, |kind| kind == OutageKind::Refusal)
                || self.backends.has_restarted(backend, start_ns..self.now_ns)
        };
        if job.has_half_closed() && (closes_first || pool.clone().any(can_close)) {
            return Some("lost: half-closed");
        }
        let post = session.requests.iter().position(|request| request.kind == RequestKind::Post);
        if post.is_some_and(|post| sent > session.len_of(post))
            || sent > u64::from(config.pools[index].replay().unwrap_or_default().max_kib) * 1024
            || config.pool_blocks < AMPLE_BLOCKS
            || half_closed && has_failed
        {
            return Some("lost: not covered by replay");
        }
        let responses_differ = |request: &Request| {
            let recipients =
                self.backends.served(&pool).filter(|(_, served)| has_received(served, request));
            recipients.map(|(backend, _)| plans[backend].differs).collect::<BTreeSet<_>>().len() > 1
        };
        // The node may be replaying a later request than the one whose response the client is reading.
        let unread = &session.requests[responses.min(session.requests.len() - 1)..];
        unread.iter().any(responses_differ).then_some("lost: the backends' responses differ")
    }

    /// Checks at the end that no POST reached the backends twice, and that no request was served twice without a
    /// failure.
    pub(in crate::world) fn validate_sessions(&self) -> CheckResult {
        let Some(index) = self.plan.replay_pool() else { return Ok(()) };
        let pool = self.plan.backends_of(index);
        let mut posts = BTreeSet::new();
        for request in self.backends.served(&pool).flat_map(|(_, served)| &served.requests) {
            if request.kind == RequestKind::Post && !posts.insert(request.exchange.number) {
                return Err(format!("POST received twice: {request:?}"));
            }
        }
        // A node cannot distinguish a backend that it cannot reach from one that has failed.
        let may_repeat = self.backends.has_failed(&pool, 0) || self.may_seem_down(0, 0);
        let mut responded = BTreeSet::new();
        for (_, served) in self.backends.served(&pool) {
            for request in &served.requests[..served.responded] {
                if !responded.insert(request.exchange.number) && !may_repeat {
                    return Err(format!(
                        "request served twice although no backend failed: {request:?}"
                    ));
                }
            }
            self.coverage.add("replay", "ranges", served.ranges.iter().flatten().count() as u64);
        }
        for job in self.hosts.iter().flat_map(|host| host.jobs()) {
            let Work::Session(session) = &job.plan().work else { continue };
            let lost =
                self.excuse_session(job, session).filter(|_| job.result != Some(JobResult::Done));
            self.coverage.count("sessions", lost.unwrap_or("done"));
        }
        let serving =
            self.nodes.iter().flat_map(|node| &node.process).filter(|process| process.serves(0));
        for pool in
            serving.flat_map(|process| process.shards()).flat_map(|shard| shard.pools().counts())
        {
            pool.replay.iter().for_each(|(name, count)| self.coverage.add("replay", name, count));
        }
        Ok(())
    }
}
