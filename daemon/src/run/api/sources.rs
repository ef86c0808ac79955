//! The data source of the admin API. Queries the poll loops and the members, and combines their replies.

mod backends;
mod connections;
mod decisions;
mod detours;
mod long_commands;
mod networks;
mod peers;
mod removed;
mod return_routes;
mod sticky;
pub(super) mod traffic;

use std::{
    collections::BTreeMap,
    process,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use admin::{
    AdminSource, BackendCommand, BackendStatus, Candidate, CaptureRequest, CaptureStream, ConnPage,
    ConnectionCounts, DisconnectRequest, Disconnected, EventRecord, Filter, GroupStatus, KeyNames,
    LatencyPeriod, LatencyReport, LinkStatus, MemoryStatus, PoolStatus, ReloadPreview,
    ReloadReport, RequestError, ServiceStatus, StateTransferStatus, Status, StickyCleared,
    StickyFilter, StickyPage, Unavailable, VipStatus, WorkerStatus, types::Counters,
};
use controlplane::{
    Accepted, MemberStatus, NodeName, Offer, Origin, ReloadView, RoleCommand, status::PeerStatus,
};
use crossbeam::atomic::AtomicCell;
use crossbeam::channel::{Sender, bounded};
use engine::addr::Endpoint;
use engine::settings::{BackendConfig, PoolSettings, ServiceSettings};
use engine::shard::Misfit;
use runner::{Control, Request};
use tracing::info;
use worker::{
    Clock, LoadedSettings, MonotonicClock, Query, WakingSender,
    query::{ShardSummary, Summary},
};

use super::{EventLog, capture::Captures, groups, health, latency, tls};
use crate::run::host_mode;
use crate::run::{
    nics::NicStatus,
    register,
    reload::{ConfigStore, LoadedConfig, ReloadParts},
};
use config::{Cluster, KeySource, NodeConfig, versions};

/// How this program was compiled. `scripts/pgo` sets the variable to the profile that it optimizes with.
const BUILD: &str = match option_env!("PGO_PROFILE") {
    _ if cfg!(debug_assertions) => "debug",
    Some(profile) if !profile.is_empty() => "pgo",
    _ => "release",
};

/// Time allowed for a poll loop to reply. A poll loop checks for queries every few iterations, so one that takes this
/// long is stuck.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The channels to all threads that the admin API queries.
#[derive(Debug)]
pub struct Sources {
    configs: Arc<ConfigStore>,
    keys: KeySource,
    cores: Vec<u16>,
    detection_timeout_ms: u32,
    /// The settings that only a restart changes.
    local_settings: BTreeMap<String, String>,
    clock: MonotonicClock,
    control: WakingSender<Request>,
    /// One channel per worker and group, ordered by group.
    workers: Vec<WakingSender<Query>>,
    events: Arc<EventLog>,
    register: Option<register::Handle>,
    last_reset: latency::LastReset,
    captures: Captures,
    nics: NicStatus,
    pub fast_path: Option<host_mode::FastPathState>,
    /// Serializes commands, because a member handles only one at a time.
    command_lock: Mutex<()>,
    /// When the node last received a drain command.
    pub last_drain: AtomicCell<Option<Instant>>,
}

impl Sources {
    pub fn new(
        config: &NodeConfig,
        configs: Arc<ConfigStore>,
        clock: MonotonicClock,
        (control, workers): (WakingSender<Request>, Vec<WakingSender<Query>>),
        events: Arc<EventLog>,
        register: Option<register::Handle>,
        nics: NicStatus,
    ) -> Self {
        let (keys, cores) = (config.key_source.clone(), config.node.cores.clone());
        Self {
            configs,
            keys,
            cores,
            detection_timeout_ms: config.cluster.detection_timeout_ms,
            local_settings: config.local_settings(),
            clock,
            control,
            workers,
            events,
            register,
            last_reset: latency::LastReset::default(),
            captures: Captures::default(),
            nics,
            fast_path: None,
            command_lock: Mutex::new(()),
            last_drain: AtomicCell::new(None),
        }
    }

    /// Returns a group's worker channels. Those of the first group also serve queries about the whole poll loop.
    fn workers_of(&self, group: usize) -> &[WakingSender<Query>] {
        &self.workers[group * self.cores.len()..][..self.cores.len()]
    }

    fn groups(&self) -> usize {
        self.workers.len() / self.cores.len()
    }

    /// Calls `request` with the control plane and the time, on the main worker, and waits for the result.
    pub fn control<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Control, u64) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        send_query(&self.control, |reply| {
            Box::new(move |control, now_us| drop(reply.try_send(request(control, now_us))))
        })
    }

    /// Returns whether the poll loops have ended.
    pub fn has_stopped(&self) -> bool {
        self.control.try_send(Box::new(|_, _| {})).is_err_and(|error| error.is_disconnected())
    }

    pub fn pass_settings(&self, settings: &[Arc<LoadedSettings>]) -> Result<(), Unavailable> {
        for (group, settings) in settings.iter().enumerate() {
            for worker in self.workers_of(group) {
                send_query(worker, |reply| Query::Settings(Arc::clone(settings), reply))?;
            }
        }
        Ok(())
    }

    pub fn members(&self) -> Result<Vec<MemberStatus>, Unavailable> {
        self.control(|Control { node, .. }, now_us| {
            (0..node.groups()).map(|group| node.status(now_us, group)).collect()
        })
    }

    fn summaries_of(&self, group: usize) -> Result<Vec<Summary>, Unavailable> {
        self.workers_of(group).iter().map(|worker| send_query(worker, Query::Summary)).collect()
    }

    fn summaries(&self) -> Result<Vec<Summary>, Unavailable> {
        self.workers.iter().map(|worker| send_query(worker, Query::Summary)).collect()
    }

    /// Adds the keys of a pending reload to a member's status, and warns of an unused witness.
    fn describe_pending_reload(&self, member: &mut MemberStatus) {
        let Some(reload) = &mut member.reload else { return };
        reload.keys = self.configs.pending_keys();

        let is_outdated = member.file == controlplane::fields::FileState::Outdated;
        if is_outdated && reload.keys.iter().any(|key| key == "register.kind") {
            let obstacle = "the witness in this node's file is not in use; give all nodes the same \
                            [register] table, and reload them";
            member.takeover_obstacle.get_or_insert(obstacle.into());
        }
    }

    fn vip_status(
        &self,
        vip: &config::Cidr,
        config: &NodeConfig,
        summaries: &[Summary],
    ) -> VipStatus {
        // The main worker claims a group's addresses on behalf of all workers.
        let group = config.cluster.announcer(vip.address.into());
        let main_worker = &summaries[usize::from(group) * self.cores.len()];
        let conflict =
            main_worker.conflict.filter(|conflict| conflict.address == vip.address.into());
        let mac = host_mode::mac_of(config, vip.address).unwrap_or(config.cluster.vmac_of(group));

        VipStatus {
            address: vip.to_string(),
            mac: mac.to_string(),
            owned: main_worker.serving,
            conflict: conflict.map(|conflict| conflict.mac.to_string()),
        }
    }
}

impl AdminSource for Sources {
    fn status(&self) -> Result<Status, Unavailable> {
        let mut members = self.members()?;
        let register = self.register.as_ref().map(register::Handle::status);
        for member in &mut members {
            self.describe_pending_reload(member);
            // Whatever else the member is waiting for, only this remedy helps.
            if let Some(problem) = register.as_ref().and_then(admin::RegisterStatus::lost_majority)
            {
                member.reason = Some(problem.into());
            }
        }

        let summaries = self.summaries()?;
        let loaded = self.active_config(&summaries);
        let cluster = &loaded.config.cluster;
        // The clock starts at node startup, so it also gives the uptime.
        let now_us = self.clock.clone().now_us();

        // The summaries are ordered by group, with one per core. A single group is not listed,
        // because the node's own status describes it.
        let cores = self.cores.len();
        let listed_groups =
            members.iter().zip(summaries.chunks(cores)).filter(|_| members.len() > 1);
        let vip = |vip| self.vip_status(vip, &loaded.config, &summaries);
        let worker = |first| self.worker_status(first, &summaries);
        let ports = self.nics.ports();
        let mut pools = pools(&summaries, &loaded.config);
        let is_serving = summaries.iter().any(|summary| summary.serving);
        self.configs.backend_stats.add_to(&mut pools, is_serving);

        Ok(Status {
            version: env!("CARGO_PKG_VERSION").into(),
            build: Some(BUILD.into()),
            detection_timeout_ms: Some(self.detection_timeout_ms),
            versions: versions::own(),
            cluster: cluster.name.clone(),
            pid: process::id(),
            now_us,
            uptime_us: now_us,
            member: groups::aggregate(&members),
            groups: listed_groups.map(|(member, own)| self.group_status(member, own)).collect(),
            vips: cluster.vips.iter().map(vip).collect(),
            connections: connection_counts(&summaries, cluster),
            memory: memory(&summaries),
            overloads: overloads(&summaries, cluster),
            services: services(&summaries, cluster),
            pools,
            tls: tls::totals(&summaries, cluster)
                .map(|totals| self.configs.certificates.status(totals)),
            link: link(&summaries, now_us),
            handover: handover(&summaries),
            register,
            networks: networks::status(&loaded.config, &ports, members[0].network_outcomes),
            ports,
            fast_path: self
                .fast_path
                .as_ref()
                .map(|state| state.status(self.captures.is_running())),
            workers: summaries[..cores].iter().map(worker).collect(),
        })
    }

    fn connections(&self, filter: &Filter, limit: usize) -> Result<ConnPage, RequestError> {
        self.list_connections(filter, limit)
    }

    fn disconnect(
        &self,
        filter: &Filter,
        request: &DisconnectRequest,
        limit: usize,
    ) -> Result<Disconnected, RequestError> {
        self.disconnect_all_groups(filter, request, limit)
    }

    fn events(&self, after: u64, limit: usize) -> Vec<EventRecord> {
        self.events.after(after, limit)
    }

    fn role_command(&self, command: RoleCommand) -> Result<Accepted, RequestError> {
        if command == RoleCommand::Drain {
            self.last_drain.store(Some(Instant::now()));
        }
        Ok(self.control(move |control, now_us| control.node.command(now_us, command))??)
    }

    fn switch_group(
        &self,
        group: u8,
        to: Option<NodeName>,
        force: bool,
    ) -> Result<Accepted, RequestError> {
        if usize::from(group) >= self.groups() {
            return Err(RequestError::unknown_group(group, self.groups()));
        }
        Ok(self.control(move |control, now_us| {
            control.node.switch_over(now_us, group.into(), to, force)
        })??)
    }

    fn latency(&self, period: LatencyPeriod) -> Result<LatencyReport, Unavailable> {
        self.last_reset.report(period, &self.cores, || {
            let workers = self.workers_of(0).iter();
            let totals = workers.map(|worker| send_query(worker, Query::Latency));
            Ok((totals.collect::<Result<_, _>>()?, self.clock.clone().now_us()))
        })
    }

    fn settings(&self) -> Result<BTreeMap<String, String>, Unavailable> {
        let mut settings = self.active_config(&self.summaries()?).config.shared_settings();
        settings.extend(self.local_settings.clone());
        Ok(settings)
    }

    fn reload_keys(&self, force: bool) -> Result<KeyNames, RequestError> {
        if self.keys.file.is_none() {
            let message = "cannot reload keys: node.key_file is not set, so the only key is \
                cluster.secret; move the key to a \
                 file, set node.key_file, and restart this node";
            return Err(RequestError::Conflict(message.into()));
        }
        let ring = self.keys.read().map_err(|error| RequestError::Conflict(error.to_string()))?;
        let keys: Vec<String> = ring.ids().map(|key| key.to_string()).collect();
        if !force {
            for peer in &self.members()?[0].peers {
                check_peer_keys(&keys, peer).map_err(RequestError::Conflict)?;
            }
        }
        let own = ring.clone();
        self.control(move |control, _| control.node.change_keys(&own))?;
        for worker in &self.workers {
            send_query(worker, |done| Query::Keys(ring.clone(), done))?;
        }
        info!(?keys, "shared keys reloaded");
        Ok(KeyNames { keys })
    }

    fn reload(&self, force: bool, digest: Option<&str>) -> Result<ReloadReport, RequestError> {
        digest.map_or(Ok(()), |digest| self.configs.verify_digest(digest))?;

        let mut parts = ReloadParts::default();
        if self.keys.file.is_some() {
            let before = self.members()?.remove(0).keys;
            match self.reload_keys(false) {
                Ok(KeyNames { keys }) if keys == before => {}
                Ok(_) => parts.applied.push("the new keys are now in use on this node".into()),
                Err(error) => parts.failed.push(format!("keys left unchanged: {error}")),
            }
        }
        let report = self.configs.reload(self, force, &mut parts);
        crate::output::warnings::log(&parts.warnings);
        let error = (!parts.failed.is_empty()).then(|| parts.failed.join("\n"));
        self.control(move |control, now_us| control.node.note_reload(now_us, error))?;
        parts.conclude(report?)
    }

    fn preview_reload(&self, candidate: Option<Candidate>) -> Result<ReloadPreview, RequestError> {
        self.configs.preview(self, candidate)
    }

    fn backend_command(&self, command: BackendCommand) -> Result<BackendCommand, RequestError> {
        self.command_all_groups(command)
    }

    fn sticky(&self, filter: &StickyFilter, limit: usize) -> Result<StickyPage, RequestError> {
        self.list_clients(filter, limit)
    }

    fn clear_sticky(&self, filter: &StickyFilter) -> Result<StickyCleared, RequestError> {
        self.clear_clients(filter)
    }

    fn capture(
        &self,
        filter: &Filter,
        request: CaptureRequest,
    ) -> Result<CaptureStream, RequestError> {
        let names = self.names()?;
        let filter = names.resolve(filter)?;
        let condition = filter.expression().map(|expression| names.condition(expression));
        let condition = condition.transpose().map_err(RequestError::BadRequest)?;

        let config = &self.configs.current().config;
        self.captures.start((condition, request), config, &self.workers, self.clock)
    }
}

/// The operations that a configuration change performs on the running node.
impl Sources {
    /// Applies all local settings of `config`, of which some may be unchanged.
    pub fn apply_local(&self, config: &NodeConfig) -> Result<(), RequestError> {
        self.set_peer_addresses(config)?;
        self.register.iter().for_each(|register| register.set_addresses(&config.register));
        Ok(())
    }

    /// Passes a loaded configuration to the workers and then to the control plane. `settings` has one entry per group.
    pub fn offer(
        &self,
        settings: &[Arc<LoadedSettings>],
        offer: Offer,
        origin: Origin,
    ) -> Result<(), Unavailable> {
        self.pass_settings(settings)?;
        self.control(move |control, now_us| control.node.offer(now_us, offer, origin))
    }

    /// Returns why the connections that this node holds could not continue with `settings`, if they cannot.
    pub fn misfit(&self, settings: &[Arc<LoadedSettings>]) -> Result<Option<Misfit>, RequestError> {
        for (group, settings) in settings.iter().enumerate() {
            for worker in self.workers_of(group) {
                let misfit =
                    send_query(worker, |reply| Query::Misfit(Arc::clone(settings), reply))?;
                if misfit.is_some() {
                    return Ok(misfit);
                }
            }
        }
        Ok(None)
    }

    /// Returns the reload's progress, and whether all local shards use the settings with this number.
    pub fn progress(&self, number: u64) -> Result<(ReloadView, bool), Unavailable> {
        let view = self.control(|control, now_us| control.node.reload_view(now_us))?;
        let is_applied = |summary: &Summary| {
            summary.settings == number
                && summary.shards.iter().all(|shard| shard.settings == number)
        };
        Ok((view, self.summaries()?.iter().all(is_applied)))
    }

    /// Returns the configuration that the node is currently using.
    fn active_config(&self, summaries: &[Summary]) -> Arc<LoadedConfig> {
        self.configs.get(summaries.first().map_or(0, |main_worker| main_worker.settings))
    }

    fn group_status(&self, member: &MemberStatus, own: &[Summary]) -> GroupStatus {
        let config = &self.active_config(own).config;
        let cluster = &config.cluster;
        let worker = |summary| {
            let mut worker = self.worker_status(summary, own);
            worker.counters.retain(|name, _| name.starts_with("tcp_"));
            worker.gauges.clear();
            worker
        };
        GroupStatus {
            group: own[0].group,
            serving: own[0].serving,
            connections: connection_counts(own, cluster).open,
            member: member.clone(),
            services: services(own, cluster),
            pools: pools(own, config),
            tls: tls::totals(own, cluster),
            workers: own.iter().map(worker).collect(),
        }
    }

    /// Returns the status of the worker in `summary`, collecting its shards from `all`.
    fn worker_status(&self, summary: &Summary, all: &[Summary]) -> WorkerStatus {
        let same_worker = |other: &&Summary| other.worker == summary.worker;
        let shards = || all.iter().filter(same_worker).flat_map(|other| &other.shards);
        let mut counters = named(summary.counters.iter());
        for shard in shards() {
            add(&mut counters, "tcp_", shard.counters.iter());
        }
        counters.insert("events_lost".into(), summary.events_lost);
        let gauges = named([("neighbours", summary.neighbors as u64)].into_iter());
        counters.extend(gauges.clone());
        WorkerStatus {
            index: summary.worker,
            core: self.cores.get(usize::from(summary.worker)).copied().map(u32::from),
            shards: shards().map(|shard| shard.index).collect(),
            connections: shards().map(|shard| u64::from(shard.memory.connections)).sum(),
            counters,
            gauges,
        }
    }
}

/// Checks that this node and its peer could still decrypt each other's messages with `keys`.
fn check_peer_keys(keys: &[String], peer: &PeerStatus) -> Result<(), String> {
    if !peer.is_reachable() {
        return Ok(());
    }
    let (name, sealing) = (&peer.name, keys.first());
    if let Some(key) = sealing.filter(|key| !peer.keys.contains(key)) {
        return Err(format!(
            "{name} does not have key {key} and could not decrypt this node's messages; add the key on that node \
             after the first key, reload there, then reload here"
        ));
    }
    if let Some(key) = peer.keys.first().filter(|key| !keys.contains(key)) {
        return Err(format!(
            "{name} encrypts with key {key}, which is not in the key file, so this node could not decrypt its \
             messages; keep the key in the file until {name} uses another one"
        ));
    }
    Ok(())
}

/// Sends a query with a reply channel, and waits for the reply.
pub fn send_query<Q, A>(
    target: &WakingSender<Q>,
    query: impl FnOnce(Sender<A>) -> Q,
) -> Result<A, Unavailable> {
    let stuck = |_| {
        let message = "a worker did not respond in time; try again, and check the load on its core";
        Unavailable(message.into())
    };
    let (reply_tx, reply_rx) = bounded(1);
    target.send_timeout(query(reply_tx), QUERY_TIMEOUT).map_err(|_| ()).map_err(stuck)?;
    reply_rx.recv_timeout(QUERY_TIMEOUT).map_err(|_| ()).map_err(stuck)
}

fn connection_counts(summaries: &[Summary], cluster: &Cluster) -> ConnectionCounts {
    let shards = || summaries.iter().flat_map(|summary| &summary.shards);
    ConnectionCounts {
        open: shards().map(|shard| u64::from(shard.memory.connections)).sum(),
        half_open: shards().map(|shard| u64::from(shard.memory.half_open)).sum(),
        late_bound: shards().map(|shard| u64::from(shard.late_bound)).sum(),
        limit: cluster.max_connections.into(),
        capacity: cluster.connection_capacity(),
    }
}

fn memory(summaries: &[Summary]) -> MemoryStatus {
    let mut all = MemoryStatus::default();
    for memory in summaries.iter().flat_map(|summary| &summary.shards).map(|shard| &shard.memory) {
        let per_connection = memory.bytes_per_connection as u64;
        all.bytes_per_idle_connection = all.bytes_per_idle_connection.max(per_connection);
        all.pool_blocks += u64::from(memory.pool_blocks);
        all.pool_blocks_used += u64::from(memory.pool_used);
        all.block_bytes = memory.block_bytes as u64;
        all.engine_bytes += memory.reserved_bytes as u64;
    }
    all
}

fn overloads(summaries: &[Summary], cluster: &Cluster) -> Vec<admin::OverloadStatus> {
    let input = summaries.iter().find_map(|summary| summary.shortages.input);
    let buffers = summaries.iter().find_map(|summary| summary.shortages.buffers);

    let resources = admin::OverloadStatus::RESOURCES.into_iter().zip([input, buffers]);
    let status = |(resource, service): (&str, Option<u16>)| {
        let service = cluster.services.get(usize::from(service?))?.name.clone();
        Some(admin::OverloadStatus { resource: resource.into(), service })
    };
    resources.filter_map(status).collect()
}

fn services(summaries: &[Summary], cluster: &Cluster) -> Vec<ServiceStatus> {
    let status = |(index, config): (usize, &ServiceSettings)| {
        let (name, port) = (config.name.clone(), config.port);
        let listens = config::format_listeners(config);
        let mut all = ServiceStatus { name, port, listens, ..ServiceStatus::default() };
        for shard in summaries.iter().flat_map(|summary| &summary.shards) {
            let Some(service) = shard.services.get(index) else { continue };
            all.connections += u64::from(service.connections);
            all.half_open += u64::from(service.half_open);
            all.buffer_bytes += u64::from(service.blocks) * shard.memory.block_bytes as u64;
            all.syn_cookies |= service.cookies;
            for (name, value) in service.guard.iter() {
                *all.counters.entry(name).or_default() += value;
            }
        }
        all
    };
    cluster.services.iter().enumerate().map(status).collect()
}

/// Formats a backend's address, omitting the port if the backend uses the port that the client connected to.
pub fn format_endpoint(endpoint: Endpoint) -> String {
    if endpoint.port == 0 { endpoint.addr.to_string() } else { endpoint.to_string() }
}

/// Returns a backend's address as written in the configuration.
fn address(backend: &BackendConfig) -> String {
    match backend.host.as_str() {
        "" => format_endpoint(backend.endpoint),
        host if backend.endpoint.port == 0 => host.to_owned(),
        host => format!("{host}:{}", backend.endpoint.port),
    }
}

fn pools(summaries: &[Summary], node: &NodeConfig) -> Vec<PoolStatus> {
    // Weights and addresses may differ between groups. Show those of a group whose primary is this node.
    let mut served_last: Vec<_> = summaries.iter().collect();
    served_last.sort_by_key(|summary| summary.serving);

    let mut pools = Vec::with_capacity(node.cluster.pools.len());
    for (index, config) in node.cluster.pools.iter().enumerate() {
        let mut pool = configured_pool(config);
        for shard in served_last.iter().flat_map(|summary| &summary.shards) {
            add_shard_to_pool(&mut pool, index, config, shard);
        }
        health::add(&mut pool.backends, index, summaries);
        if config.is_transparent {
            let timeouts = summaries.iter().flat_map(|summary| &summary.unanswered);
            return_routes::add(&mut pool, timeouts, |backend| {
                return_routes::gateway(node, backend)
            });
        }
        pools.push(pool);
    }
    removed::add_to(&mut pools, summaries);
    pools
}

/// Returns a pool's status with only the values from the configuration.
fn configured_pool(config: &PoolSettings) -> PoolStatus {
    let backend = |backend: &BackendConfig| BackendStatus {
        name: backend.name.clone(),
        address: address(backend),
        weight: backend.weight,
        backup: backend.backup,
        ..BackendStatus::default()
    };
    let backends = config.backends.iter().map(backend).collect();
    PoolStatus { name: config.name.clone(), backends, ..PoolStatus::default() }
}

/// Adds what a shard reports about the pool at `index`.
fn add_shard_to_pool(
    pool: &mut PoolStatus,
    index: usize,
    config: &PoolSettings,
    shard: &ShardSummary,
) {
    let Some((counts, backends)) = shard.pools.get(index) else { return };
    add(&mut pool.counters, "", counts.iter());

    // Both kinds of backend failover count their causes in the same table.
    let causes = shard.replay_causes[index].iter().map(|(cause, count)| (cause.name(), *count));
    let (open, staleness) = &shard.standbys[index];
    if config.replay().is_some() {
        add(&mut pool.counters, "", counts.replay.iter());
        add(&mut pool.replay_causes, "", causes);
    } else if config.standby().is_some() {
        let standby = pool.standby.get_or_insert_default();
        standby.protected += u64::from(open.protected);
        standby.unprotected += u64::from(open.unprotected);
        add(&mut standby.causes, "", causes);
    }

    for (backend_index, (sum, counts)) in pool.backends.iter_mut().zip(backends).enumerate() {
        // These values cannot be summed, so the shard that is added last determines them.
        sum.weight = counts.weight;
        sum.writer = shard.writers[index] == Some(backend_index as u16);
        sum.stale = staleness[backend_index].cause().map(|cause| cause.name().to_owned());
        // The first backend of a name without any address stands for that failure.
        let is_of_name = |other: &&BackendConfig| other.host == config.backends[backend_index].host;
        let mut of_name =
            config.backends.iter().zip(backends).filter(|(other, _)| is_of_name(other));
        sum.unused = counts.addr.is_none()
            && (config.backends[backend_index].place > 0
                || of_name.any(|(_, other)| other.addr.is_some()));
        if let Some(addr) = counts.addr {
            let configured = config.backends[backend_index].endpoint;
            sum.address = format_endpoint(Endpoint::new(addr, configured.port | counts.port));
        }

        sum.connections += u64::from(counts.connections);
        sum.opened += counts.opened;
        sum.failed += counts.failed;
        sum.bytes_to += counts.bytes_to;
        sum.bytes_from += counts.bytes_from;
    }
}

fn link(summaries: &[Summary], now_us: u64) -> LinkStatus {
    let mut link = LinkStatus::default();
    for summary in summaries {
        link.sessions += summary.sessions.len() as u64;
        link.sessions_open += summary.sessions_open as u64;
        let waited_us = summary.unconfirmed_since_us.map(|since| now_us.saturating_sub(since));
        link.unconfirmed_us = link.unconfirmed_us.max(waited_us);
        link.gate_waiting += summary.gate_len as u64;
        for session in &summary.sessions {
            add(&mut link.counters, "", session.counters.iter());
            let high_water = ("window_high_water", session.counters.window_high_water);
            add(&mut link.gauges, "", [high_water].into_iter());
        }
        let gate = &summary.gate;
        let counters = [
            ("held", gate.held),
            ("released", gate.released),
            ("discarded", gate.discarded),
            ("refused", gate.refused),
        ];
        add(&mut link.counters, "gate_", counters.into_iter());
    }
    link
}

fn handover(summaries: &[Summary]) -> StateTransferStatus {
    let longest_ns = summaries.iter().map(|summary| summary.transfer_pause_ns).max();
    StateTransferStatus {
        shards_given: summaries.iter().map(|summary| summary.counters.shards_given).sum(),
        shards_taken: summaries.iter().map(|summary| summary.counters.shards_taken).sum(),
        longest_pause_us: longest_ns.unwrap_or(0).div_ceil(1000),
    }
}

fn named<'a>(counters: impl Iterator<Item = (&'a str, u64)>) -> Counters {
    counters.map(|(name, value)| (name.to_owned(), value)).collect()
}

fn add<'a>(sums: &mut Counters, prefix: &str, counters: impl Iterator<Item = (&'a str, u64)>) {
    for (name, value) in counters {
        *sums.entry(format!("{prefix}{name}")).or_default() += value;
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::commands::status::testing;

    fn peer(keys: &[&str], reachable: bool) -> PeerStatus {
        let keys = keys.iter().map(ToString::to_string).collect();
        PeerStatus { keys, ..testing::peer(reachable, None) }
    }

    #[test]
    fn keys_that_would_partition_the_nodes_are_rejected() {
        let accepts = |ours: &[&str], theirs: &[&str]| {
            let ours: Vec<String> = ours.iter().map(ToString::to_string).collect();
            check_peer_keys(&ours, &peer(theirs, true)).is_ok()
        };
        // Rotating a key one node at a time is accepted.
        assert!(accepts(&["old", "new"], &["old"]));
        assert!(accepts(&["old", "new"], &["old", "new"]));
        assert!(accepts(&["new", "old"], &["old", "new"]));
        assert!(accepts(&["new"], &["new", "old"]));
        // Skipping a step would break communication.
        assert!(!accepts(&["new", "old"], &["old"]), "the peer could not decrypt our messages");
        assert!(!accepts(&["new"], &["old", "new"]), "we could not decrypt the peer's messages");
        assert_eq!(check_peer_keys(&["new".into()], &peer(&["old"], false)), Ok(()));
    }
}
