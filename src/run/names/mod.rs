//! Servers that go by a name. Asks for their addresses again when the answers expire, and has the shards go
//! on with new ones. Every node asks, so that one that takes over knows; only the serving one gives orders.
//!
//! [`resolver`] says which name servers there are, [`question`] asks them, [`host`] is what follows from the
//! answers, and [`places`] which server gets which address.

mod host;
mod places;
mod question;
mod resolver;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use crossbeam::channel::{Sender, bounded};
use domain::base::Rtype;
use engine::addr::Addr;
use tokio::{runtime, sync::oneshot, task::JoinSet, time::sleep};
use tracing::{info, warn};
use worker::query::{Query, ShardSummary, Summary};

use self::{
    host::Host,
    places::{Group, arrange},
    question::Answer,
    resolver::Resolver,
};
use super::reload::{Reading, Readings};

/// Time between two looks at what has expired, and at what the shards know.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long a poll loop may take for an answer.
const PATIENCE: Duration = Duration::from_secs(1);

/// The thread that asks.
pub struct Names {
    thread: JoinHandle<()>,
    stop: oneshot::Sender<()>,
}

impl Names {
    /// Starts the thread. `workers` are the poll loops.
    ///
    /// # Errors
    /// The thread or its timer cannot be created.
    pub fn start(readings: &Arc<Readings>, workers: &[Sender<Query>]) -> std::io::Result<Names> {
        let readings = Arc::clone(readings);
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = oneshot::channel();
        let workers = workers.to_vec();
        let follow = move || {
            runtime.block_on(async {
                tokio::select! {
                    () = follow(&readings, &workers) => {}
                    _ = stopped => {}
                }
            });
        };
        let thread = thread::Builder::new().name("names".into()).spawn(follow)?;
        Ok(Names { thread, stop })
    }

    /// Ends the thread.
    pub fn end(self) {
        drop(self.stop);
        let _panicked = self.thread.join();
    }
}

/// A name, what was asked for, and what came of it.
type Heard = (String, Rtype, Result<Answer, String>);

/// The names of a configuration, and whose they are.
struct Known {
    reading: Arc<Reading>,
    groups: Vec<Group>,
    hosts: BTreeMap<String, Host>,
    /// Names that have more addresses than servers, once logged.
    crowded: BTreeSet<String>,
    /// The lack of a name server has been logged.
    is_guess_logged: bool,
}

async fn follow(readings: &Readings, workers: &[Sender<Query>]) {
    let mut known = Known::new(readings.current());
    let mut asked: JoinSet<Heard> = JoinSet::new();
    loop {
        let summaries = match known.groups.is_empty() {
            true => Vec::new(),
            false => workers.iter().filter_map(|worker| ask(worker, Query::Summary)).collect(),
        };
        // The shards number their servers by the same configuration as the lead of a group that is served here.
        let current = summaries
            .iter()
            .min_by_key(|it: &&Summary| !it.serving)
            .map(|lead| readings.of(lead.settings));
        known.renew(current.unwrap_or_else(|| readings.current()));
        known.ask(&mut asked);
        if summaries.len() == workers.len() {
            let cores = known.reading.config.node.cores.len();
            for (summaries, workers) in summaries.chunks(cores).zip(workers.chunks(cores)) {
                known.give_orders(summaries, workers);
            }
        }
        let look = sleep(LOOK_EVERY);
        tokio::pin!(look);
        loop {
            tokio::select! {
                Some(heard) = asked.join_next() => {
                    heard.into_iter().for_each(|heard| known.hear(heard));
                }
                () = &mut look => break,
            }
        }
    }
}

impl Known {
    fn new(reading: Arc<Reading>) -> Known {
        let mut known = Known {
            groups: Vec::new(),
            hosts: BTreeMap::new(),
            crowded: BTreeSet::new(),
            is_guess_logged: false,
            reading,
        };
        known.find_names();
        known
    }

    /// Goes on by another configuration.
    fn renew(&mut self, reading: Arc<Reading>) {
        if !Arc::ptr_eq(&self.reading, &reading) {
            self.reading = reading;
            self.find_names();
        }
    }

    fn find_names(&mut self) {
        let cluster = &self.reading.config.cluster;
        self.groups = places::groups(cluster);
        let has = |is_ipv4| cluster.vips.iter().any(|vip| vip.address.is_ipv4() == is_ipv4);
        let kinds = [(Rtype::A, has(true)), (Rtype::AAAA, has(false))];
        let kinds: Vec<Rtype> =
            kinds.into_iter().filter(|(_, is_wanted)| *is_wanted).map(|(kind, _)| kind).collect();
        let is_used = |host: &String| self.groups.iter().any(|group| group.host == *host);
        self.hosts.retain(|host, _| is_used(host));
        for group in &self.groups {
            self.hosts.entry(group.host.clone()).or_insert_with(|| Host::new(&kinds));
        }
    }

    /// Asks for what has expired.
    fn ask(&mut self, asked: &mut JoinSet<Heard>) {
        let now = Instant::now();
        let due = self.hosts.iter_mut().flat_map(|(name, host)| {
            host.questions(now).into_iter().map(move |kind| (name.clone(), kind))
        });
        let due: Vec<_> = due.collect();
        if due.is_empty() {
            return;
        }
        // The system's configuration is read each time: it may have changed.
        let resolver = Arc::new(Resolver::of_system());
        if resolver.is_a_guess && !self.is_guess_logged {
            warn!(
                event = "no_name_server",
                "/etc/resolv.conf has no line such as \"nameserver 10.0.0.1\": 127.0.0.1 is asked for the addresses \
                 of servers"
            );
        }
        self.is_guess_logged = resolver.is_a_guess;
        for (name, kind) in due {
            let resolver = Arc::clone(&resolver);
            asked.spawn(async move {
                let result = question::ask(&resolver, &name, kind).await;
                (name, kind, result)
            });
        }
    }

    fn hear(&mut self, (name, kind, result): Heard) {
        let Some(host) = self.hosts.get_mut(&name) else { return };
        host.hear(kind, result, |ip| self.reading.config.misplaced(ip), Instant::now());
        let Some(problem) = host.news() else { return };
        let servers = self.groups.iter().filter(|group| group.host == name);
        let servers: Vec<String> = servers.map(Group::label).collect();
        let hosts = fs::read_to_string("/etc/hosts").unwrap_or_default();
        let advice = if host.is_unknown() { advice(&name, &hosts) } else { String::new() };
        warn!(
            event = "backend_unnamed",
            backend = servers.join(", "),
            host = name,
            "{name}: {problem}; the last address stays, if there was one{advice}"
        );
    }

    /// Has the shards of one group, if it is served here, go on with what they do not know yet.
    fn give_orders(&mut self, summaries: &[Summary], workers: &[Sender<Query>]) {
        let shards: Vec<&ShardSummary> = summaries.iter().flat_map(|it| &it.shards).collect();
        let number = self.reading.number;
        let serves = summaries.first().is_some_and(|lead| lead.serving);
        let (true, Some(first)) = (serves, shards.first()) else { return };
        // Those that do not go by this configuration yet have other servers in these places.
        if shards.iter().any(|shard| shard.settings != number) {
            return;
        }
        for group in &self.groups {
            let Some(host) = self.hosts.get(&group.host) else { continue };
            let known = group.known(first);
            let all: Vec<Addr> = known.iter().flatten().copied().collect();
            let addresses = host.addresses(&all);
            note_crowd(&mut self.crowded, group, addresses.len());
            for (place, address) in arrange(&known, &addresses).into_iter().enumerate() {
                if shards.iter().all(|shard| group.known(shard)[place] == address) {
                    continue;
                }
                let order = group.order(place, address);
                // A worker that misses it gets it in the next round.
                let taken =
                    workers.iter().filter_map(|it| ask(it, |taken| Query::Server(order, taken)));
                if taken.fold(false, |any, taken| any | taken) && known[place] != address {
                    log_address(group, place, address);
                }
            }
        }
    }
}

fn log_address(group: &Group, place: usize, address: Option<Addr>) {
    let (backend, host) = (&group.labels[place], &group.host);
    match address {
        Some(address) => {
            let address = address.to_string();
            info!(event = "backend_address", backend, host, address, "name found");
        }
        None => info!(
            event = "backend_address",
            backend,
            host,
            address = "none",
            "its address has left the name: no new clients until another one comes"
        ),
    }
}

/// Says once that servers are left out. One address of several is what most names are for.
fn note_crowd(crowded: &mut BTreeSet<String>, group: &Group, addresses: usize) {
    let servers = group.labels.len();
    if servers == 1 || addresses <= servers {
        crowded.remove(&group.labels[0]);
    } else if crowded.insert(group.labels[0].clone()) {
        warn!(
            event = "backends_left_out",
            backend = group.label(),
            host = group.host,
            "{} has {addresses} addresses, of which {servers} get clients; set servers = {addresses}",
            group.host
        );
    }
}

/// What else may be wrong with a name that DNS does not know. `hosts` is the text of /etc/hosts.
fn advice(name: &str, hosts: &str) -> String {
    let lines = hosts.lines().map(|line| line.split('#').next().unwrap_or_default());
    let mut lines = lines.map(str::split_whitespace);
    let address = lines.find_map(|mut words| {
        let address = words.next()?;
        words.any(|word| word.eq_ignore_ascii_case(name)).then_some(address)
    });
    match address {
        Some(address) => {
            format!(". /etc/hosts says {address}, but only DNS is asked: write the address itself")
        }
        None if !name.contains('.') => {
            ". Write the whole name, such as \"db.example.org\": search domains and /etc/hosts are not used".into()
        }
        None => String::new(),
    }
}

fn ask<A>(worker: &Sender<Query>, question: impl FnOnce(Sender<A>) -> Query) -> Option<A> {
    let (answer, answered) = bounded(1);
    worker.send_timeout(question(answer), PATIENCE).ok()?;
    answered.recv_timeout(PATIENCE).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_only_the_machine_itself_knows_get_advice() {
        let hosts = "127.0.0.1 localhost\n10.0.5.11\tdb.lan DB # the database\n#10.0.5.12 old\n";
        assert!(advice("db", hosts).contains("/etc/hosts says 10.0.5.11"));
        assert!(advice("old", hosts).contains("the whole name"));
        assert_eq!(advice("db.example.org", hosts), "");
    }
}
