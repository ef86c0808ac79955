//! Resolves backends that are configured by hostname. Re-resolves each name when its records expire and updates the
//! shards. Every node resolves names so that it is ready to take over, but only the primary sends updates.
//!
//! [`resolver`] looks a name up, [`host`] caches the results, and [`slots`] assigns the addresses to backends.

mod host;
mod resolver;
mod slots;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use crossbeam::channel::{Sender, bounded};
use engine::{addr::Endpoint, pool::BackendCounts};
use hickory_resolver::proto::rr::RecordType;
use tokio::{runtime, sync::oneshot, task::JoinSet, time::sleep};
use tracing::{info, warn};
use worker::WakingSender;
use worker::query::{Query, ShardSummary, Summary};

use self::{
    host::Host,
    resolver::{Resolver, Response},
    slots::{Name, NameGroup, assign},
};
use super::detours::needs::Names;
use super::reload::{ConfigStore, LoadedConfig};

/// Interval between checks for expired records and for shards with outdated addresses.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same while an address that has left DNS waits for its replacement.
const WITHDRAWAL_INTERVAL: Duration = Duration::from_millis(100);
/// Time allowed for a poll loop to reply.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

pub struct ResolverThread {
    thread: JoinHandle<()>,
    stop: oneshot::Sender<()>,
}

impl ResolverThread {
    /// Starts the thread. `workers` are the query channels of the poll loops.
    pub fn start(
        configs: &Arc<ConfigStore>,
        workers: &[WakingSender<Query>],
    ) -> std::io::Result<ResolverThread> {
        let configs = Arc::clone(configs);
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = oneshot::channel();
        let workers = workers.to_vec();
        let run = move || {
            runtime.block_on(async {
                tokio::select! {
                    () = run(&configs, &workers) => {}
                    _ = stopped => {}
                }
            });
        };
        let thread = thread::Builder::new().name("names".into()).spawn(run)?;
        Ok(ResolverThread { thread, stop })
    }

    pub fn stop(self) {
        drop(self.stop);
        let _panicked = self.thread.join();
    }
}

/// A hostname, the queried record type and the result of the lookup.
type Lookup = (Name, RecordType, Result<Response, String>);

/// The hostnames in a configuration, and the backends that use them.
struct NameTable {
    loaded: Arc<LoadedConfig>,
    groups: Vec<NameGroup>,
    hosts: BTreeMap<Name, Host>,
    /// Since when an address has been waiting for its replacement, by the cluster's group and the first backend's label.
    withdrawals: BTreeMap<(usize, String), Option<Instant>>,
    /// Names that have more addresses than backends and have already been logged.
    overflow_logged: BTreeSet<String>,
}

async fn run(configs: &ConfigStore, workers: &[WakingSender<Query>]) {
    let mut table = NameTable::new(configs.current());
    let mut lookups: JoinSet<Lookup> = JoinSet::new();
    loop {
        let summaries = match table.groups.is_empty() {
            true => Vec::new(),
            false => {
                workers.iter().filter_map(|worker| query_worker(worker, Query::Summary)).collect()
            }
        };
        // Backend indices in the shards follow the configuration of the main worker of a group that is primary here.
        let main_worker = summaries.iter().min_by_key(|entry: &&Summary| !entry.serving);
        let current = main_worker.map(|main_worker| configs.get(main_worker.settings));
        table.set_config(current.unwrap_or_else(|| configs.current()));
        table.start_lookups(&mut lookups);

        // A new address must not get clients before its detour exists. The sweeper logs a failure.
        let is_complete = summaries.len() == workers.len();
        if is_complete {
            configs.detours.set_names(table.addresses(&summaries));
        }
        if is_complete && configs.add_detours().is_ok() {
            let cores = table.loaded.config.node.cores.len();
            let groups = summaries.chunks(cores).zip(workers.chunks(cores));
            for (number, (summaries, workers)) in groups.enumerate() {
                table.update_shards(number, summaries, workers);
            }
        }
        let is_withdrawing = table.withdrawals.values().any(Option::is_some);
        let tick = sleep(if is_withdrawing { WITHDRAWAL_INTERVAL } else { POLL_INTERVAL });
        tokio::pin!(tick);
        loop {
            tokio::select! {
                Some(lookup) = lookups.join_next() => {
                    lookup.into_iter().for_each(|lookup| table.handle_result(lookup));
                }
                () = &mut tick => break,
            }
        }
    }
}

impl NameTable {
    fn new(loaded: Arc<LoadedConfig>) -> NameTable {
        let mut table = NameTable {
            groups: Vec::new(),
            hosts: BTreeMap::new(),
            overflow_logged: BTreeSet::new(),
            withdrawals: BTreeMap::new(),
            loaded,
        };
        table.find_names();
        table
    }

    fn set_config(&mut self, loaded: Arc<LoadedConfig>) {
        if !Arc::ptr_eq(&self.loaded, &loaded) {
            self.loaded = loaded;
            self.find_names();
        }
    }

    fn find_names(&mut self) {
        let cluster = &self.loaded.config.cluster;
        self.groups = slots::groups(cluster);
        self.withdrawals
            .retain(|(_, label), _| self.groups.iter().any(|group| group.labels[0] == *label));
        let has = |is_ipv4| cluster.vips.iter().any(|vip| vip.address.is_ipv4() == is_ipv4);
        let kinds = [(RecordType::A, has(true)), (RecordType::AAAA, has(false))];
        let kinds: Vec<RecordType> =
            kinds.into_iter().filter(|(_, is_wanted)| *is_wanted).map(|(kind, _)| kind).collect();
        let is_used = |name: &Name| self.groups.iter().any(|group| group.name == *name);
        self.hosts.retain(|name, _| is_used(name));
        for group in &self.groups {
            self.hosts.entry(group.name.clone()).or_insert_with(|| Host::new(&kinds));
        }
    }

    /// Starts lookups for all records that have expired.
    fn start_lookups(&mut self, lookups: &mut JoinSet<Lookup>) {
        let now = Instant::now();
        // The system's files may have changed, so they are read again.
        let mut resolvers = BTreeMap::new();
        for (name, host) in &mut self.hosts {
            for kind in host.queries(now) {
                let resolver = resolvers
                    .entry(&name.servers)
                    .or_insert_with(|| Resolver::from_system(&name.servers).map(Arc::new))
                    .clone();
                let (name, previous) = (name.clone(), host.found_as.clone());
                lookups.spawn(async move {
                    let result =
                        async { resolver?.resolve(&name.host, &previous, name.is_srv, kind).await };
                    let result = result.await;
                    (name, kind, result)
                });
            }
        }
    }

    fn handle_result(&mut self, (name, kind, result): Lookup) {
        let Some(host) = self.hosts.get_mut(&name) else { return };
        let misplaced = |ip| self.loaded.config.validate_backend(&name.host, ip);
        host.record(kind, result, misplaced, Instant::now());

        let Some(problem) = host.new_fault() else { return };
        let consequence = match host.is_unknown() {
            true => "any previous address is withdrawn after 30 s",
            false => "keeping the previous address, if any",
        };
        let backends = self.groups.iter().filter(|group| group.name == name);
        let backends: Vec<String> = backends.map(NameGroup::label).collect();
        warn!(
            event = "backend_unnamed",
            backend = backends.join(", "),
            host = name.host.trim_end_matches('.'),
            "cannot resolve {}: {problem}; {consequence}",
            name.host
        );
    }

    /// Returns the addresses that each name has in the shards, or is about to get. The primary may resolve a name
    /// differently than this node.
    fn addresses(&self, summaries: &[Summary]) -> Names {
        let shards = summaries.iter().flat_map(|summary| &summary.shards);
        let shards = shards.filter(|shard| shard.settings == self.loaded.number);

        let mut names = Names::new();
        for group in &self.groups {
            let backends = shards.clone().flat_map(|shard| group.backends(shard));
            let known = Vec::from_iter(BTreeSet::from_iter(
                backends.filter_map(|backend| backend.resolved()),
            ));
            let host = self.hosts.get(&group.name);
            let resolved = host.map(|host| host.addresses(&known, group.only, Instant::now()));

            let all = known.iter().chain(resolved.iter().flatten());
            let entry = names.entry(group.name.host.trim_end_matches('.').into()).or_default();
            entry.extend(all.map(|address| address.addr.to_ip()));
        }
        names
    }

    /// Sends changed addresses to the shards of one group, if this node is its primary.
    fn update_shards(
        &mut self,
        cluster_group: usize,
        summaries: &[Summary],
        workers: &[WakingSender<Query>],
    ) {
        let shards: Vec<&ShardSummary> = summaries.iter().flat_map(|entry| &entry.shards).collect();
        let number = self.loaded.number;
        let serves = summaries.first().is_some_and(|main_worker| main_worker.serving);
        let (true, Some(first)) = (serves, shards.first()) else {
            return self.withdrawals.retain(|(group, _), _| *group != cluster_group);
        };
        // Shards that still use another configuration have different backends at these indices.
        if shards.iter().any(|shard| shard.settings != number) {
            return;
        }

        let now = Instant::now();
        for group in &self.groups {
            let Some(host) = self.hosts.get(&group.name) else { continue };
            let backends = group.backends(first);
            let known: Vec<_> = backends.iter().map(BackendCounts::resolved).collect();
            let addresses =
                host.addresses(&Vec::from_iter(known.iter().flatten().copied()), group.only, now);
            warn_unused_addresses(&mut self.overflow_logged, group, addresses.len());

            let has_passed = |index, address| {
                let query = |reply| Query::Candidate(group.indices(index), address, reply);
                query_worker(&workers[0], query).flatten() == Some(true)
            };
            let withdrawal =
                self.withdrawals.entry((cluster_group, group.labels[0].clone())).or_default();
            let assigned = assign(&backends, &addresses, withdrawal, now, has_passed);
            for (index, address) in assigned.into_iter().enumerate() {
                if shards.iter().all(|shard| group.backends(shard)[index].resolved() == address) {
                    continue;
                }
                let command = group.address_command(index, address);
                // A worker that misses the command receives it in the next round.
                let accepted = workers.iter().filter_map(|entry| {
                    query_worker(entry, |accepted| Query::Backend(command, accepted))
                });
                if accepted.fold(false, |any, accepted| any | accepted) && known[index] != address {
                    log_address(group, index, address);
                }
            }
        }
    }
}

fn log_address(group: &NameGroup, index: usize, address: Option<Endpoint>) {
    let (backend, host) = (&group.labels[index], group.name.host.trim_end_matches('.'));
    match address {
        Some(address) => {
            let address = super::api::format_endpoint(address);
            info!(event = "backend_address", backend, host, address, "backend name resolved");
        }
        None => info!(
            event = "backend_address",
            backend,
            host,
            address = "none",
            "backend address removed from DNS: the backend gets no new clients until it has another address"
        ),
    }
}

/// Warns once if a name has more addresses than backends. A single backend for several addresses is normal.
fn warn_unused_addresses(
    overflow_logged: &mut BTreeSet<String>,
    group: &NameGroup,
    addresses: usize,
) {
    let backends = group.labels.len();
    if backends == 1 || addresses <= backends {
        overflow_logged.remove(&group.labels[0]);
    } else if overflow_logged.insert(group.labels[0].clone()) {
        warn!(
            event = "backends_left_out",
            backend = group.label(),
            host = group.name.host,
            "{} has {addresses} addresses, but only {backends} receive clients; set servers = {addresses}",
            group.name.host
        );
    }
}

fn query_worker<A>(
    worker: &WakingSender<Query>,
    query: impl FnOnce(Sender<A>) -> Query,
) -> Option<A> {
    let (reply_tx, reply_rx) = bounded(1);
    worker.send_timeout(query(reply_tx), QUERY_TIMEOUT).ok()?;
    reply_rx.recv_timeout(QUERY_TIMEOUT).ok()
}
