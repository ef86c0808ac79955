//! The servers behind relays: what fails there, and whether both ends of each talk got all of it.

mod replay;

use std::collections::BTreeMap;
use std::ops::Range;

use engine::shard::{ServerChange, ServerOrder};

use super::{Verdict, World};
use crate::host::server::{Served, Server};
use crate::host::talk::{HEAD, RELAY_PORT, Talk};
use crate::host::work::{End, Ending, Job, Work};
use crate::net::{Frame, Place, Way};
use crate::plan::{ServerPlan, Trouble};
use crate::random::Random;
use crate::time::S;

/// All servers, and what has failed.
#[derive(Debug)]
pub(super) struct Servers {
    machines: Vec<Server>,
    due_ns: Vec<u64>,
    troubles: Vec<Spell>,
    /// Until then a node could not reach them, or was not reached.
    unreachable_until_ns: u64,
}

/// A relay may give up a server that it does not reach for so long.
const GIVEN_UP_NS: u64 = S;

/// A time of trouble.
#[derive(Clone, Copy, Debug)]
struct Spell {
    server: usize,
    trouble: Trouble,
    from_ns: u64,
    until_ns: u64,
}

impl Servers {
    pub fn new(seed: u64, plans: &[ServerPlan]) -> Servers {
        let machine = |(index, plan): (usize, &ServerPlan)| {
            Server::new(index, Random::new(seed, 200 + index as u64).bits(), *plan)
        };
        let machines: Vec<Server> = plans.iter().enumerate().map(machine).collect();
        let due_ns = vec![0; machines.len()];
        Servers { due_ns, machines, troubles: Vec::new(), unreachable_until_ns: 0 }
    }

    /// A node's line of the service LAN is cut.
    pub fn lose_node(&mut self, now_ns: u64, for_ns: u64) {
        if for_ns >= GIVEN_UP_NS {
            self.unreachable_until_ns = self.unreachable_until_ns.max(now_ns + for_ns);
        }
    }

    /// A server gets into trouble.
    pub fn fail(&mut self, now_ns: u64, server: usize, trouble: Trouble, for_ns: u64) {
        let spell = Spell { server, trouble, from_ns: now_ns, until_ns: now_ns + for_ns };
        self.troubles.push(spell);
        if trouble == Trouble::Dies {
            self.machines[server].restart();
        }
        self.settle(now_ns);
    }

    /// Every trouble is over, except planned deaths.
    pub fn recover(&mut self, now_ns: u64) {
        let ends = |spell: &&mut Spell| {
            spell.trouble != Trouble::Drained && self.machines[spell.server].died().is_none()
        };
        let over = self.troubles.iter_mut().filter(ends);
        over.for_each(|spell| spell.until_ns = spell.until_ns.min(now_ns));
        self.settle(now_ns);
    }

    /// Tells the machines what their troubles are now.
    fn settle(&mut self, now_ns: u64) {
        for index in 0..self.machines.len() {
            let refuses = self.has(now_ns, index, Trouble::Refuses);
            self.machines[index].refuse(refuses);
            let stalls = self.has(now_ns, index, Trouble::Stalls);
            self.machines[index].stall(stalls);
            self.due_ns[index] = now_ns;
        }
    }

    fn has(&self, now_ns: u64, server: usize, trouble: Trouble) -> bool {
        let is_now = |spell: &Spell| (spell.from_ns..spell.until_ns).contains(&now_ns);
        let mut spells = self.troubles.iter().filter(|spell| is_now(spell));
        spells.any(|spell| (spell.server, spell.trouble) == (server, trouble))
    }

    /// How many backends are dead.
    pub fn count_dead(&self, now_ns: u64) -> usize {
        (0..self.machines.len()).filter(|server| self.has(now_ns, *server, Trouble::Dies)).count()
    }

    /// When anything happens there by itself.
    pub fn next_ns(&self, now_ns: u64) -> Option<u64> {
        let ends = self.troubles.iter().map(|spell| spell.until_ns);
        let ends = ends.filter(|at_ns| *at_ns > now_ns);
        self.due_ns.iter().copied().chain(ends).min()
    }

    /// The connections that the backends of a pool have had.
    fn served(&self, pool: &Range<usize>) -> impl Iterator<Item = (usize, &Served)> {
        pool.clone()
            .flat_map(|index| self.machines[index].served().map(move |served| (index, served)))
    }

    /// The backend that has received the start of this talk.
    fn server_of(&self, pool: &Range<usize>, talk: &Talk) -> Option<(usize, &Served)> {
        self.served(pool).find(|(_, served)| served.talk == Some(*talk))
    }

    /// Whether a backend's machine has died and come back within this time.
    fn has_restarted(&self, server: usize, time_ns: Range<u64>) -> bool {
        let is_restart =
            |spell: &Spell| spell.trouble == Trouble::Dies && time_ns.contains(&spell.until_ns);
        self.troubles.iter().any(|spell| spell.server == server && is_restart(spell))
    }

    /// Whether a backend has had one of these troubles since `from_ns`.
    fn has_had(&self, server: usize, from_ns: u64, is: impl Fn(Trouble) -> bool) -> bool {
        let mut spells = self.troubles.iter();
        spells.any(|spell| spell.server == server && spell.until_ns > from_ns && is(spell.trouble))
    }

    /// Whether any backend of a pool has failed since `from_ns`. A client that has left is not passed on to another.
    fn has_failed(&self, pool: &Range<usize>, from_ns: u64) -> bool {
        let fails = |trouble| !matches!(trouble, Trouble::Stalls | Trouble::Drained);
        pool.clone().any(|server| self.has_had(server, from_ns, fails))
    }
}

/// By then all shards follow an order, or the node that was given it serves no more.
const FOLLOWED_NS: u64 = S;
/// Health checks find a backend up again within this time.
const RECHECKED_NS: u64 = 2 * S;

impl World {
    /// An operator's order reaches whoever serves.
    pub(super) fn order_server(&mut self, server: usize, weight: u16, ends: bool) {
        let runs = self.nodes.iter().filter_map(|node| node.run.as_ref());
        let change = ServerChange::Weight(weight);
        let pool = self.plan.servers[server].pool;
        let index = server - self.plan.servers_of(pool).start;
        let order = ServerOrder { pool: pool as u16, server: index as u16, change, ends };
        let serving: Vec<_> =
            runs.filter(|run| self.plan.groups().any(|group| run.serves(group))).collect();
        if serving.is_empty() {
            return;
        }
        serving.into_iter().for_each(|run| run.order_server(order));
        let (from_ns, soon_ns) = (self.now_ns, self.now_ns + FOLLOWED_NS);
        let troubles = &mut self.servers.troubles;
        if weight == 0 {
            let trouble = Trouble::Drained;
            troubles.push(Spell { server, trouble, from_ns, until_ns: u64::MAX });
        } else {
            let drained =
                |spell: &&mut Spell| (spell.server, spell.trouble) == (server, Trouble::Drained);
            troubles.iter_mut().filter(drained).for_each(|spell| spell.until_ns = soon_ns);
        }
        if ends {
            let trouble = Trouble::Dismissed;
            troubles.push(Spell { server, trouble, from_ns, until_ns: soon_ns });
        }
    }

    /// Lets the servers work that have something to do.
    pub(super) fn poll_servers(&mut self) -> Verdict {
        if self.servers.troubles.iter().any(|spell| spell.until_ns == self.now_ns) {
            self.servers.settle(self.now_ns);
        }
        let due = |index: &usize| self.servers.due_ns[*index] <= self.now_ns;
        let due: Vec<usize> = (0..self.servers.machines.len()).filter(due).collect();
        due.into_iter().try_for_each(|index| self.poll_server(index, None))
    }

    /// A server works, with a frame that has come.
    pub(super) fn poll_server(&mut self, index: usize, frame: Option<Vec<u8>>) -> Verdict {
        if let Some(death) = self.servers.machines[index].die(self.now_ns) {
            self.kill_server(index, death);
        }
        if self.servers.has(self.now_ns, index, Trouble::Dies) {
            self.servers.due_ns[index] = u64::MAX;
            return Ok(());
        }
        let machine = &mut self.servers.machines[index];
        let place = Place::Server(index);
        for frame in machine.poll(self.now_ns, frame) {
            self.trace.frame(self.now_ns, place, Way::Out, &frame, "");
            self.network.send(self.now_ns, place, Frame::new(frame), &mut self.coverage);
        }
        let next_ns = machine.next_ns(self.now_ns).unwrap_or(u64::MAX);
        self.servers.due_ns[index] = next_ns.max(self.now_ns + 1);
        let wrong = machine.served().find_map(|served| served.wrong.as_ref());
        wrong.map_or(Ok(()), |wrong| Err(format!("server {index}: {wrong}")))
    }

    /// When a connection began, and since when the failure of a backend can have affected it.
    fn times_of(&self, job: &Job) -> (u64, u64) {
        let begun_ns = self.formed_ns.unwrap_or(0) + job.plan().start_ns;
        (begun_ns, begun_ns.saturating_sub(if self.plan.is_checked() { RECHECKED_NS } else { 0 }))
    }

    /// Whether faults of the nodes may have left a connection without any backend.
    fn may_reach_none(&self, job: &Job) -> bool {
        let (begun_ns, checked_ns) = self.times_of(job);
        self.servers.unreachable_until_ns > begun_ns
            || self.plan.is_checked() && self.record.has_disturbed_checks(checked_ns)
    }

    /// Whether a client's connection may be lost because of its backend.
    pub(super) fn is_excused(&self, job: &Job) -> bool {
        match &job.plan().work {
            Work::Visit(visit) => self.excuse_visit(job, visit).is_some(),
            Work::Talk(talk) => self.excuse_talk(job, talk),
            _ => false,
        }
    }

    /// A talk may be lost if its backend has died, or if no backend would accept it.
    fn excuse_talk(&self, job: &Job, talk: &Talk) -> bool {
        let (servers, pool) = (&self.servers, self.plan.servers_of(0));
        let (begun_ns, checked_ns) = self.times_of(job);
        let ends = |trouble| matches!(trouble, Trouble::Dies | Trouble::Dismissed);
        let has_died = |server| servers.has_had(server, begun_ns, ends);
        let refuses = |server| {
            servers.has_had(server, checked_ns, |trouble| trouble != Trouble::Stalls)
                || self.is_still_drained(server)
        };
        let is_refused = pool.clone().all(refuses);
        if let Some((server, _)) = servers.server_of(&pool, talk) {
            // After the reset that refused a client, its next segment in flight can redeem the SYN cookie again.
            let may_be_reopened = self.plan.is_stateless() && job.has_received_nothing();
            return has_died(server) || is_refused && may_be_reopened;
        }
        // A direct backend's refusal goes to the client, so no other backend is tried.
        self.may_reach_none(job)
            || pool.clone().any(has_died)
            || self.plan.is_direct() && servers.has_failed(&pool, begun_ns)
            || is_refused
    }

    /// Whether a backend was drained, and a shard has missed the command that ends that. A command can be lost in a
    /// failover, and this operator does not check.
    fn is_still_drained(&self, server: usize) -> bool {
        let mut shards = self.runs().flat_map(|(_, run)| run.shards());
        self.servers.has_had(server, 0, |trouble| trouble == Trouble::Drained)
            && shards.any(|shard| {
                shard.backends().flatten().nth(server).is_some_and(|it| it.weight == 0)
            })
    }

    /// At the end: what the service has taken from a client has reached a server, also if the client has
    /// reset its connection since, or vanished.
    pub(super) fn judge_last_words(&mut self) -> Verdict {
        let pool = self.plan.servers_of(0);
        for (index, host) in self.hosts.iter().enumerate() {
            for (number, job) in host.jobs().into_iter().enumerate() {
                let Work::Talk(talk) = job.plan().work else { continue };
                let (ip, port) = host.end_of(number);
                // A FIN has a number of its own.
                let taken = self.checker.taken_from(&(ip, port, RELAY_PORT)).min(talk.sends());
                if taken < HEAD
                    || self.is_excused(job)
                    || self.is_lost(self.group_of_job(index, number, job))
                    || self.servers.has_failed(&pool, job.plan().start_ns)
                {
                    continue;
                }
                let heard = self.servers.server_of(&pool, &talk).map_or(0, |(_, it)| it.received);
                if heard < taken {
                    return Err(format!(
                        "of {taken} bytes taken from {talk:?} its server heard {heard}"
                    ));
                }
                if job.plan().habits.ending != Ending::Orderly {
                    self.coverage.count("talks", "heard up to the client's reset");
                }
            }
        }
        Ok(())
    }

    /// At the end: each talk was with one server, and who was not cut off by its client has heard it
    /// out.
    pub(super) fn judge_talks(&mut self) -> Verdict {
        if self.plan.replay_pool() == Some(0) {
            return Ok(());
        }
        let mut jobs = BTreeMap::new();
        for (index, host) in self.hosts.iter().enumerate() {
            for (number, job) in host.jobs().into_iter().enumerate() {
                let is_checked = !self.is_lost(self.group_of_job(index, number, job));
                if let (true, Work::Talk(talk)) = (is_checked, &job.plan().work) {
                    let lasts = job.plan().habits.ending == Ending::Orderly && !self.gone[index];
                    let whole = lasts && job.end == Some(End::Done) && !self.is_excused(job);
                    jobs.insert(talk.number, (*talk, whole));
                }
            }
        }
        let mut heard = BTreeMap::new();
        for (server, served) in self.servers.served(&self.plan.servers_of(0)) {
            let Some(talk) = served.talk.filter(|it| jobs.contains_key(&it.number)) else {
                continue;
            };
            self.coverage.count("talks", served.lost.unwrap_or("heard out"));
            let whole = jobs.get(&talk.number).is_some_and(|(_, whole)| *whole);
            if let (true, Some(how)) = (whole, served.lost) {
                return Err(format!("server {server}: {talk:?} was {how}"));
            }
            // Late copies of the answer to a cookie begin a connection again, as elsewhere.
            if heard.insert(talk.number, server).is_some() && !self.plan.is_stateless() {
                return Err(format!("server {server}: {talk:?} came twice"));
            }
        }
        let missing =
            jobs.values().find(|(talk, whole)| *whole && !heard.contains_key(&talk.number));
        missing.map_or(Ok(()), |(talk, _)| Err(format!("no server has heard {talk:?}")))
    }
}
