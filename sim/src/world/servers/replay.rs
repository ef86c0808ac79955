//! What replay promises: a covered client outlives its server, no POST is repeated, and nothing is while no
//! backend fails. The ends check the bytes themselves.

use std::collections::BTreeSet;

use super::{Verdict, World};
use crate::host::server::Served;
use crate::host::visit::{Form, Request, Visit};
use crate::host::work::{CUT_SHORT, End, Job, Work};
use crate::node::fuse::Blow;
use crate::plan::{AMPLE_BLOCKS, Death, Fault, Sign, Trouble};
use crate::time::S;

/// How long an idle client outlives its server.
const PARKED_NS: u64 = 10 * S;

impl World {
    pub(super) fn kill_server(&mut self, server: usize, death: Death) {
        self.trace.note(self.now_ns, format_args!("server {server}: {death:?}"));
        self.coverage.count("servers die by", &format!("{:?}", death.sign));
        let trouble = if death.sign == Sign::Silence { Trouble::Dies } else { Trouble::Refuses };
        self.servers.fail(self.now_ns, server, trouble, death.for_ns);
        let serving = self.nodes.iter().position(|node| node.run.iter().any(|run| run.serves(0)));
        let is_calm = self.drowsy_ns != u64::MAX;
        if let Some(node) = serving.filter(|_| death.with_node && !is_calm) {
            self.coverage.count("servers die by", "any of these, with the serving node");
            let (calls, part) = (self.random.below(40), self.random.below(64));
            let blow = Blow::Crash;
            self.inflict(&Fault::Blow { node, aim: None, calls, blow, part, card_dies: true });
        }
    }

    /// Why a visit may be lost, if it may.
    pub(super) fn excuse_visit(&self, job: &Job, visit: &Visit) -> Option<&'static str> {
        if self.may_reach_none(job) {
            return Some("lost: no server was reached");
        }
        let (begun_ns, checked_ns) = self.times_of(job);
        let (index, config) = (self.plan.replay_pool()?, &self.plan.machines[0].shard);
        let (pool, plans) = (self.plan.servers_of(index), &self.plan.servers);
        let has_failed = self.servers.has_failed(&pool, begun_ns);
        let (sent, answers, partial) = job.progress();
        // A pool whose backends all fail their health checks refuses new connections.
        let may_be_down = |server| self.servers.has_failed(&(server..server + 1), checked_ns);
        if self.plan.is_checked() && answers == 0 && !partial && pool.clone().all(may_be_down) {
            return Some("lost: no server was reached");
        }
        let request = visit.requests[answers.min(visit.requests.len() - 1)];
        let deaths = self.servers.machines.iter().filter_map(|machine| machine.died());
        let fins = deaths.filter(|death| death.sign == Sign::Fin).count();
        let hangs_up = plans.iter().any(|server| server.http && server.closes_first);
        // A plain server's FIN is checked at another one, which then gets the client's last bytes
        // as from an ordinary relay.
        let has_closed =
            |(_, served): (usize, &Served)| served.talk == Some(request.talk) && served.closed;
        let is_unread =
            job.plan().habits.read_pause_ns > 0 && self.servers.served(&pool).any(has_closed);
        let half_closed = request.form == Form::Plain && (answers == 1 || is_unread);
        if !hangs_up && !half_closed && !has_failed {
            return None;
        }
        if job.end == Some(End::Lost(CUT_SHORT)) {
            if request.form != Form::Plain && !partial && job.moved_ns > begun_ns + PARKED_NS {
                return Some("lost: idle without a server");
            }
            // A FIN makes a part look whole, so it must come from a server.
            if fins == 0 && (partial || !hangs_up) {
                return None;
            }
            if matches!(request.form, Form::Plain | Form::Unsized) && fins > 0 {
                return Some("lost: a FIN ends a response without a length");
            }
        }
        // A backend may close or reset because of the client's FIN. A machine that has restarted resets, too.
        let can_close = |server| {
            self.servers.has_had(server, begun_ns, |trouble| trouble == Trouble::Refuses)
                || self.servers.has_restarted(server, begun_ns..self.now_ns)
        };
        if job.has_half_closed() && (hangs_up || pool.clone().any(can_close)) {
            return Some("lost: half-closed");
        }
        let post = visit.requests.iter().position(|request| request.form == Form::Post);
        if post.is_some_and(|post| sent > visit.len_of(post))
            || sent > u64::from(config.pools[index].replay_kib) * 1024
            || config.pool_blocks < AMPLE_BLOCKS
            || half_closed && has_failed
        {
            return Some("lost: uncovered");
        }
        let is_answered_differently = |request: &Request| {
            let asked = self.servers.served(&pool).filter(|(_, served)| {
                served.talk == Some(request.talk) || served.requests.contains(request)
            });
            asked.map(|(server, _)| plans[server].differs).collect::<BTreeSet<_>>().len() > 1
        };
        // The node may be replaying a later request than the one whose response the client is reading.
        let unread = &visit.requests[answers.min(visit.requests.len() - 1)..];
        unread.iter().any(is_answered_differently).then_some("lost: its servers differ")
    }

    /// At the end: no POST has reached backends twice, nor has any request been answered twice without a failure.
    pub(in crate::world) fn judge_visits(&mut self) -> Verdict {
        let Some(index) = self.plan.replay_pool() else { return Ok(()) };
        let pool = self.plan.servers_of(index);
        let mut posts = BTreeSet::new();
        for request in self.servers.served(&pool).flat_map(|(_, served)| &served.requests) {
            if request.form == Form::Post && !posts.insert(request.talk.number) {
                return Err(format!("{request:?} came twice"));
            }
        }
        let mut answered = BTreeSet::new();
        for (_, served) in self.servers.served(&pool) {
            for request in &served.requests[..served.answered] {
                if !answered.insert(request.talk.number) && !self.servers.has_failed(&pool, 0) {
                    return Err(format!(
                        "{request:?} was answered twice, although no backend failed"
                    ));
                }
            }
            self.coverage.add("replay", "ranges", served.ranges.iter().flatten().count() as u64);
        }
        for job in self.hosts.iter().flat_map(|host| host.jobs()) {
            let Work::Visit(visit) = &job.plan().work else { continue };
            let lost = self.excuse_visit(job, visit).filter(|_| job.end != Some(End::Done));
            self.coverage.count("visits", lost.unwrap_or("done"));
        }
        let serving = self.nodes.iter().flat_map(|node| &node.run).filter(|run| run.serves(0));
        for pool in serving.flat_map(|run| run.shards()).flat_map(|shard| shard.pools()) {
            pool.replay.iter().for_each(|(name, count)| self.coverage.add("replay", name, count));
        }
        Ok(())
    }
}
