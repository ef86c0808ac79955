//! The servers behind relays: what fails there, and whether both ends of each talk got all of it.

mod replay;

use std::collections::BTreeMap;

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

    /// When anything happens there by itself.
    pub fn next_ns(&self, now_ns: u64) -> Option<u64> {
        let ends = self.troubles.iter().map(|spell| spell.until_ns);
        let ends = ends.filter(|at_ns| *at_ns > now_ns);
        self.due_ns.iter().copied().chain(ends).min()
    }

    fn served(&self) -> impl Iterator<Item = (usize, &Served)> {
        let machines = self.machines.iter().enumerate();
        machines.flat_map(|(index, machine)| machine.served().map(move |served| (index, served)))
    }

    /// Whether a server has heard of this talk.
    fn has_heard(&self, talk: &Talk) -> bool {
        self.served().any(|(_, served)| served.talk.is_some_and(|known| known == *talk))
    }

    /// Whether any server was in trouble since `from_ns`. A client that has left is not passed on to another.
    fn has_failed(&self, from_ns: u64) -> bool {
        self.troubles.iter().any(|spell| {
            spell.until_ns > from_ns && !matches!(spell.trouble, Trouble::Stalls | Trouble::Drained)
        })
    }

    /// Whether a client's talk may have been lost since `from_ns`: its server has died, or all have
    /// refused it.
    fn excuse(&self, talk: &Talk, from_ns: u64) -> bool {
        let since = || self.troubles.iter().filter(|spell| spell.until_ns > from_ns);
        let ends = |trouble| matches!(trouble, Trouble::Dies | Trouble::Dismissed);
        let dead = |server| since().any(|spell| spell.server == server && ends(spell.trouble));
        let turns_away = |server| {
            since().any(|spell| spell.server == server && spell.trouble != Trouble::Stalls)
        };
        let is_known = |served: &Served| served.talk.is_some_and(|known| known == *talk);
        let all = 0..self.machines.len();
        match self.served().find(|(_, served)| is_known(served)) {
            Some((server, _)) => dead(server),
            None => all.clone().any(dead) || all.clone().all(turns_away),
        }
    }
}

/// By then all shards follow an order, or the node that was given it serves no more.
const FOLLOWED_NS: u64 = S;
/// A relay without a server that is silent for this long stays silent.
const CUT_OFF_NS: u64 = 60 * S;

impl World {
    /// An operator's order reaches whoever serves.
    pub(super) fn order_server(&mut self, server: usize, weight: u16, ends: bool) {
        let runs = self.nodes.iter().filter_map(|node| node.run.as_ref());
        let change = ServerChange::Weight(weight);
        let order = ServerOrder { pool: 0, server: server as u16, change, ends };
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
        match wrong {
            Some(wrong) if self.void.is_none() => Err(format!("server {index}: {wrong}")),
            _ => Ok(()),
        }
    }

    /// Whether a client's connection may be lost: its server was.
    pub(super) fn is_excused(&self, job: &Job) -> bool {
        if let Work::Visit(visit) = &job.plan().work {
            return self.excuse_visit(job, visit).is_some();
        }
        let begun_ns = self.formed_ns.unwrap_or(0) + job.plan().start_ns;
        let Work::Talk(talk) = &job.plan().work else { return false };
        let unreached = self.servers.unreachable_until_ns > begun_ns;
        // In bad weather checks may find no server for a while.
        let may_find_none = unreached || self.plan.is_checked();
        let unheard = may_find_none && !self.servers.has_heard(talk);
        unheard || self.servers.excuse(talk, begun_ns) || self.is_drained()
    }

    /// Whether some shards have no server that gets clients: an order that ends this may get lost when the
    /// service moves, and this operator does not look.
    fn is_drained(&self) -> bool {
        let shards = self.nodes.iter().filter_map(|node| node.run.as_ref());
        let mut shards = shards.flat_map(|run| run.shards());
        shards.any(|shard| shard.backends().flatten().all(|server| server.weight == 0))
    }

    /// Whether a client waits for ever for a dead server, because the relay's only notice got lost.
    pub(super) fn is_cut_off(&self, job: &Job) -> bool {
        self.is_excused(job) && self.now_ns > job.moved_ns + CUT_OFF_NS
    }

    /// At the end: what the service has taken from a client has reached a server, also if the client has
    /// reset its connection since, or vanished.
    pub(super) fn judge_last_words(&mut self) -> Verdict {
        if self.void.is_some() {
            return Ok(());
        }
        for host in &self.hosts {
            for (number, job) in host.jobs().into_iter().enumerate() {
                let Work::Talk(talk) = job.plan().work else { continue };
                let (ip, port) = host.end_of(number);
                // A FIN has a number of its own.
                let taken = self.checker.taken_from(&(ip, port, RELAY_PORT)).min(talk.sends());
                if taken < HEAD
                    || self.is_excused(job)
                    || self.servers.has_failed(job.plan().start_ns)
                {
                    continue;
                }
                let known = |served: &&Served| served.talk == Some(talk);
                let heard = self.servers.served().map(|(_, served)| served).find(known);
                let heard = heard.map_or(0, |served| served.received);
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
        if self.plan.replays() {
            return self.judge_visits();
        }
        let mut jobs = BTreeMap::new();
        for (index, host) in self.hosts.iter().enumerate() {
            for job in host.jobs() {
                if let Work::Talk(talk) = job.plan().work {
                    let lasts = job.plan().habits.ending == Ending::Orderly && !self.gone[index];
                    let whole = lasts && job.end == Some(End::Done) && !self.is_excused(job);
                    jobs.insert(talk.number, (talk, whole));
                }
            }
        }
        let mut heard = BTreeMap::new();
        for (server, served) in self.servers.served() {
            let Some(talk) = served.talk else { continue };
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
