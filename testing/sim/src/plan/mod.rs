//! The plan of a world, which is derived entirely from a seed before the world starts.
//!
//! Each feature draws from its own random stream, because `regressions.txt` is only useful while each seed keeps
//! producing the same world. A new feature therefore needs a new stream and [`Level`], and goes last in [`Plan::at`].

mod access;
mod buffers;
mod changes;
mod clients;
mod clusters;
mod crowds;
mod decisions;
mod disconnects;
mod divergence;
mod early;
mod fast_path;
mod faults;
mod features;
mod fitness;
mod groups;
mod host;
mod internet;
mod joins;
mod lan;
pub mod late_binding;
mod level;
mod limits;
mod links;
mod majority;
pub mod misconfig;
mod mixed;
pub mod networks;
pub mod outages;
mod overload;
mod pools;
mod probes;
mod races;
mod relays;
mod reload;
mod replay;
mod rollback;
pub mod routed;
mod rules;
mod settings;
pub mod splits;
mod standby;
mod sticky;
mod store;
mod tap;
mod tls;
mod transparent;
mod upgrades;
pub mod uptime;
mod voters;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use contract::MAX_PEERS;
use controlplane::MemberConfig;
use engine::addr::Addr;
use engine::content::{Content, SourceFile};
use engine::settings::{
    BackendConfig, CommitRule, CongestionControl, Keepalive, PoolSettings, ServiceKind,
    ServiceSettings, SettingsBuilder, StreamLength,
};
use engine::wire::ethernet::Mac;
use worker::checks::PoolCheck;
use worker::{ConfirmLimits, FloodLimits, Split};

use crate::check::header::Headers;
use crate::host::Address;
use crate::host::work::{self, FILES};
use crate::net::{Conditions, Direction, LineId, Router, Station};
use crate::node;
use crate::node::offloads::Capabilities;
use crate::node::tap::TapFaults;
use crate::time::{MS, S, US};
use random::Random;

pub use clients::{Congestion, HostPlan, JobPlan, SocketOptions, Stack};
pub use crowds::Crowd;
pub use faults::{Fault, TimedFault};
pub use features::{FEATURES, features};
pub use internet::{LAN, LINKS, Version, is_backend, is_node, is_service_end, is_vip};
pub use level::Level;
pub use probes::Incident;
pub use relays::{BackendPlan, MAX_BACKENDS, MAX_POOLS, OutageKind};
pub use replay::{AMPLE_BLOCKS, BackendCrash, Symptom};
pub use rules::{Rules, Verdict};
pub use tls::{ALPN, Goodbye, TlsPlan, TlsServices};
pub use voters::Transition;

/// The service's MAC address.
pub const VMAC: Mac = Mac([2, 0x48, 0x46, 0, 0, 0x64]);
/// A SYN cookie threshold that is higher than the number of half-open connections in any world.
const COOKIES_NEVER: u32 = 1024;
/// The share of worlds whose faults may exceed the product's guarantees.
const MAY_LOSE_STATE_PERMILLE: u32 = 60;
/// Number of nodes in a pair, which is the most common cluster size.
pub const NODES: usize = 2;
/// Maximum number of nodes in a cluster.
pub const MAX_NODES: usize = MAX_PEERS + 1;

static CONTENT: LazyLock<Arc<Content>> = LazyLock::new(|| Arc::new(content()));

/// The hardware and configuration of a node.
#[derive(Clone, Debug)]
pub struct Machine {
    /// The index of the node. Node 0 is preferred as the initial primary.
    pub index: usize,
    /// Number of nodes in the cluster.
    pub cluster: usize,
    /// Number of worker threads. All of them share one queue on each NIC.
    pub workers: u16,
    /// The shards' configuration.
    pub shard: Arc<SettingsBuilder>,
    /// The edition of the configuration, which is 0 before the first reload.
    pub edition: u8,
    /// The log version of the installed release.
    pub log_version: u16,
    /// Whether the host's agent has so many VIPs that the ARP budget limits its probes.
    pub has_many_vips: bool,
    /// The first backend of the first pool, if edition 1 removes it and edition 2 adds it again.
    pub readded_backend: Option<BackendConfig>,
    /// The version of the sizes and timers, which the log cannot change. With `None`, nodes do not share their
    /// configurations.
    pub sizing: Option<u8>,
    /// The files that the node serves.
    pub content: Arc<Content>,
    /// Timing of the control plane.
    pub member: MemberConfig,
    /// How connections are assigned to groups.
    pub split: Split,
    /// IP versions on the service LAN. Heartbeats use the first one.
    pub lan: Vec<Version>,
    /// IP version of the link.
    pub link: Version,
    /// MTU of the service LAN.
    pub mtu: u16,
    /// MTU of the link.
    pub link_mtu: u16,
    /// Maximum number of log bytes that may be received but not yet applied.
    pub pending_log_bytes: usize,
    /// The thresholds for confirming the log.
    pub commit: ConfirmLimits,
    /// Capacity of the gate in packets.
    pub gate_frames: usize,
    /// Capacity of the LAN's transmit queue beyond that of the gate.
    pub queue_frames: usize,
    /// Capacity of the LAN's receive ring until the faults end, if it is smaller than usual.
    pub receive_ring: Option<usize>,
    pub second_network: Option<networks::SecondNetwork>,
    /// The client host that an appliance uses as its gateway.
    pub gateway: Option<usize>,
    /// The health checks of each pool.
    pub checks: Vec<PoolCheck>,
    pub tls: TlsServices,
    /// The access rules in each edition, keyed by service port.
    pub rules: BTreeMap<u16, [Rules; 3]>,
    /// The limits of the flood buffer, or `None` behind a learning switch.
    pub flood_buffer: Option<FloodLimits>,
    /// The duration of one iteration of the poll loop.
    pub loop_ns: u64,
    /// The value of the node's clock when the world starts.
    pub clock_ns: u64,
    /// The drift of the node's clock. Positive values make it run fast.
    pub drift_ppm: i64,
    /// The time at which the node starts.
    pub start_ns: u64,
    /// The offloads of the NIC on the service LAN.
    pub offloads: Capabilities,
    /// The offloads of the NICs on the replication links.
    pub link_offloads: Capabilities,
    pub tap_faults: TapFaults,
    /// Whether the node behaves as on packet sockets: its workers block, and its NICs gather payloads.
    pub has_sockets: bool,
    /// The number of connections of each shard that the kernel's fast path can hold, or 0 if there is none.
    pub offloaded_per_shard: usize,
}

impl Machine {
    /// Returns the number of replication links.
    #[must_use]
    pub fn links(&self) -> usize {
        self.member.links.into()
    }

    /// Returns the indices of the other nodes, in the order of this node's peer list.
    pub fn others(&self) -> impl Iterator<Item = usize> + use<> {
        let own = self.index;
        (0..self.cluster).filter(move |other| *other != own)
    }
}

/// The mechanism that decides which node is the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Register {
    /// The two nodes decide between themselves.
    Pair,
    /// Like `Pair`, but a node powers off an unresponsive peer before it continues alone.
    Fenced(FencePlan),
    /// A model of an external service, such as etcd, whose decisions bind all nodes.
    Binding {
        /// The one-way delay of a message.
        delay_ns: u64,
    },
    /// The production Raft voters. A cluster with an even number of nodes also has a witness.
    Raft {
        /// The one-way delay of a message.
        delay_ns: u64,
    },
}

impl Register {
    /// Returns whether the register's decisions also bind unreachable nodes.
    #[must_use]
    pub fn is_binding(self) -> bool {
        matches!(self, Register::Binding { .. } | Register::Raft { .. })
    }
}

/// The timing of a fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FencePlan {
    /// How long the lower-ranked node waits before it runs the fence command.
    pub delay_ns: u64,
    /// How long the command takes.
    pub command_ns: u64,
    /// How long a fenced machine stays off. With `None`, it stays off until a [`Fault::Restart`].
    pub off_ns: Option<u64>,
}

/// Everything that will happen in a world.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub machines: Vec<Machine>,
    /// The mechanism that selects the primary.
    pub register: Register,
    pub transition: Option<Transition>,
    pub routed: Option<routed::RoutedPlan>,
    pub crowd: Option<Crowd>,
    pub outage: Option<outages::Outage>,
    /// The client hosts and their workloads.
    pub hosts: Vec<HostPlan>,
    /// The backend hosts. Empty if the world has no relay.
    pub backends: Vec<BackendPlan>,
    /// The normal conditions of each line.
    pub lines: Vec<(LineId, Conditions)>,
    /// The faults in chronological order. Times are relative to the formation of the cluster.
    pub faults: Vec<TimedFault>,
    /// The time by which all faults have ended, relative to the formation of the cluster.
    pub faults_end_ns: u64,
    /// The setting in which the backup's configuration differs, if any. The nodes must detect the divergence.
    pub diverges: Option<&'static str>,
    /// Whether a crash may hit the last node that holds a group. Otherwise the crash waits until there is a successor.
    pub may_lose_state: bool,
    /// Whether only nodes, backends and operators cause faults, so that every decision can be checked across restarts.
    pub keeps_decisions: bool,
    /// Whether no fault disturbs a join, so that no state transfer may be aborted.
    pub joins_must_succeed: bool,
    /// Whether no fault disturbs an upgrade, so that no drain may fail and no loss is excused.
    pub upgrades_must_succeed: bool,
    /// Whether the clients that do not vanish must finish soon, because they use another service than those that do.
    pub has_bystanders: bool,
}

impl Plan {
    /// Returns whether services may respond to SYNs with cookies.
    #[must_use]
    pub fn is_stateless(&self) -> bool {
        let services = self.machines.iter().flat_map(|machine| &machine.shard.services);
        services.into_iter().any(|service| service.cookies_above < COOKIES_NEVER)
    }

    /// Returns whether nodes run health checks against the backends.
    #[must_use]
    pub fn has_health_checks(&self) -> bool {
        self.machines.iter().any(|machine| !machine.checks.is_empty())
    }

    /// Returns whether connections are forwarded to the backends.
    #[must_use]
    pub fn forwards(&self) -> bool {
        let forwards = |config: &SettingsBuilder| config.pools.iter().any(|pool| pool.forwards());
        self.machines.iter().any(|machine| forwards(&machine.shard))
    }

    /// Returns the PROXY header that each backend expects, if any pool forwards in both directions.
    #[must_use]
    pub fn forwarded_headers(&self) -> Option<Headers> {
        let pools = &self.machines[0].shard.pools;
        let versions = self.backends.iter().map(|backend| pools[backend.pool].proxy_header);
        let headers = Headers(self.backend_addresses().zip(versions).collect());
        (self.forwards() && !self.is_direct()).then_some(headers)
    }

    /// Returns whether the backends of the forwarded pool respond directly to clients.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.backends.iter().any(|backend| backend.direct)
    }

    /// Returns the index of the pool with replay, if there is one.
    #[must_use]
    pub fn replay_pool(&self) -> Option<usize> {
        self.machines[0].shard.pools.iter().position(|pool| pool.replay().is_some())
    }

    /// Returns the index of the pool with replay or a standby, if there is one.
    #[must_use]
    pub fn session_pool(&self) -> Option<usize> {
        self.replay_pool().or(self.machines[0].standby().map(|(pool, _)| pool))
    }

    /// Returns whether the first pool is an ordinary pool.
    #[must_use]
    pub fn has_exchanges(&self) -> bool {
        !self.backends.is_empty() && self.session_pool() != Some(0)
    }

    /// Changes a service on all machines.
    fn edit_service(&mut self, port: u16, edit: impl Fn(&mut ServiceSettings)) {
        let services =
            self.machines.iter_mut().flat_map(|it| &mut Arc::make_mut(&mut it.shard).services);
        services.filter(|service| service.port == port).for_each(edit);
    }

    /// Changes a pool on all machines.
    fn edit_pool(&mut self, pool: usize, edit: impl Fn(&mut PoolSettings)) {
        self.machines.iter_mut().for_each(|it| edit(&mut Arc::make_mut(&mut it.shard).pools[pool]));
    }

    /// Returns the range of a pool's backends in `backends`.
    #[must_use]
    pub fn backends_of(&self, pool: usize) -> Range<usize> {
        let start_of = |pool| self.backends.partition_point(|backend| backend.pool < pool);
        start_of(pool)..start_of(pool + 1)
    }

    /// Adds faults, keeping the list in chronological order.
    pub fn add_faults(&mut self, faults: impl IntoIterator<Item = (u64, Fault)>) {
        self.faults.extend(faults.into_iter().map(|(at_ns, fault)| TimedFault { at_ns, fault }));
        self.faults.sort_by_key(|timed| timed.at_ns);
    }

    /// Sorts the faults, and moves `faults_end_ns` past the last fault.
    fn finalize_faults(&mut self, random: &mut Random) {
        self.faults.sort_by_key(|timed| timed.at_ns);
        let last_ns = self.faults.last().map_or(0, |timed| timed.at_ns);
        self.faults_end_ns = self.faults_end_ns.max(last_ns + random.between(200, 2500) * MS);
    }

    /// Resets the backup's configuration to that of the primary.
    fn remove_divergence(&mut self) {
        if self.diverges.take().is_some() {
            self.machines[1].shard = Arc::clone(&self.machines[0].shard);
        }
    }

    /// Returns the ports of the services with the *early* commit rule, whose payload does not wait for the log.
    pub fn early_ports(&self) -> impl Iterator<Item = u16> {
        let services = self.machines[0].shard.services.iter();
        services.filter(|service| service.commit == CommitRule::Early).map(|service| service.port)
    }

    /// Returns the IP addresses of the backends.
    pub fn backend_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let backends = self.backends.iter().enumerate();
        backends.map(|(index, backend)| Address::of_backend(index, backend.version).ip)
    }

    /// Returns whether a client's path silently drops packets that fit the MTU of the NICs.
    #[must_use]
    pub fn has_black_hole(&self, host: usize) -> bool {
        let mut lines =
            self.lines.iter().filter(|((station, _), _)| *station == Station::Host(host));
        lines.any(|(_, it)| it.mtu < self.machines[0].mtu && it.router == Router::Silent)
    }

    /// Returns the ports of the services with the *majority* commit rule.
    pub fn majority_ports(&self) -> impl Iterator<Item = u16> {
        let services = self.machines[0].shard.services.iter();
        services
            .filter(|service| service.commit == CommitRule::Majority)
            .map(|service| service.port)
    }

    /// Generates the plan for a seed at [`Level::Datapath`].
    #[must_use]
    pub fn new(seed: u64) -> Plan {
        Plan::at(Level::Datapath, seed)
    }

    /// Generates the plan for a seed, with the features of `level`.
    #[must_use]
    pub fn at(level: Level, seed: u64) -> Plan {
        let mut plan = match level {
            Level::Tls => tls::plan(seed),
            Level::Access => access::plan(seed),
            Level::Limits => limits::plan(seed),
            Level::Store => store::plan(seed),
            Level::Host => host::plan(seed),
            Level::ConfigChanges => changes::plan(seed),
            Level::Voters => voters::plan(seed),
            Level::FastPath => fast_path::plan(seed),
            Level::Fitness => fitness::plan(seed),
            Level::Probes => probes::plan(seed),
            Level::Pools => pools::plan(seed),
            Level::Routed => routed::plan(seed),
            Level::Crowds => crowds::plan(seed),
            Level::Networks => networks::plan(seed),
            Level::Buffers => buffers::plan(seed),
            Level::Rollback => rollback::plan(seed),
            Level::Joins => joins::plan(seed),
            Level::Sticky => sticky::plan(seed),
            Level::Transparent => transparent::plan(seed),
            Level::Outages => outages::plan(seed),
            Level::Upgrades => upgrades::plan(seed),
            Level::Overload => overload::plan(seed),
            Level::Gateways => networks::plan_gateway(seed),
            Level::Uptime => uptime::plan(seed),
            Level::Races => races::plan(seed),
            Level::Splits => splits::plan(seed),
            Level::Decisions => decisions::plan(seed),
            Level::LateBinding => late_binding::plan(seed),
            Level::Disconnects => disconnects::plan(seed),
            Level::Tap => tap::plan(seed),
            _ => Plan::generate(level, seed),
        };
        groups::limit_workers(&mut plan);
        if level == Level::Standby {
            links::add_forward_secrecy(&mut plan, &mut Random::new(seed, 90));
        }
        relays::make_exchanges_unique(&mut plan);
        plan
    }

    /// Returns a random plan at one of `levels` that satisfies `predicate`.
    fn find(random: &mut Random, levels: &[Level], predicate: impl Fn(&Plan) -> bool) -> Plan {
        loop {
            let plan = Plan::at(random.pick(levels), random.bits());
            if predicate(&plan) {
                return plan;
            }
        }
    }

    fn generate(level: Level, seed: u64) -> Plan {
        let has_standby = level == Level::Standby;
        if level == Level::Mixed || has_standby && seed.is_multiple_of(2) {
            return mixed::plan(seed, has_standby);
        }
        if level == Level::Replay || has_standby {
            let add_pool = if has_standby { standby::add_pool } else { replay::add_pool };
            let mut plan = Plan::at(Level::BuiltInServices, seed);
            offload(&mut plan, &mut Random::new(seed, 20));
            replay::add(&mut plan, &mut Random::new(seed, 22), add_pool);
            return plan;
        }
        type Add = fn(&mut Plan, &mut Random);
        // Each entry gives the first level that has a feature, and the feature's random stream.
        let features: &[(Level, _, Add)] = &[
            (Level::Internet, 7, |plan, random| clients::close_early(&mut plan.hosts, random)),
            (Level::Internet, 6, internet::add),
            (Level::Internet, 8, |plan, random| faults::add_commands(&mut plan.faults, random)),
            (Level::Flood, 8, flood),
            (Level::Clusters, 9, clusters::add),
            (Level::Clusters, 10, early::add),
            (Level::Clusters, 10, links::add),
            (Level::LanOutages, 12, lan::add),
            (Level::BuiltInServices, 13, majority::add),
            (Level::BuiltInServices, 14, misconfig::add),
            (Level::BuiltInServices, 15, divergence::add),
            (Level::Relays, 16, relays::add),
            (Level::ClientAborts, 18, relays::add_client_aborts),
            (Level::Datapath, 19, forward),
            (Level::Datapath, 20, offload),
            (Level::HealthChecks, 17, |plan, random| {
                relays::add_health_checks(plan, random, &[20_000, 100_000, 500_000])
            }),
        ];
        let mut plan = Plan::basic(seed);
        for (_, stream, add) in features.iter().filter(|(first, ..)| *first <= level) {
            add(&mut plan, &mut Random::new(seed, *stream));
        }
        if level == Level::Forwarding {
            relays::forward(&mut plan);
        } else if level == Level::Groups {
            groups::add(&mut plan, &mut Random::new(seed, 21));
        }
        plan
    }

    /// Generates a plan in which two replication links fail one at a time. No node may be removed as a result.
    #[must_use]
    pub fn alternating_link_failures(seed: u64) -> Plan {
        let mut plan = Plan::basic(seed);
        links::alternate_failures(&mut plan, &mut Random::new(seed, 11));
        plan
    }

    /// Generates a plan whose only fault is an outage of the service LAN at one node.
    #[must_use]
    pub fn unplugged(seed: u64, node: usize) -> Plan {
        let mut plan = Plan::basic(seed);
        lan::unplug(&mut plan, &mut Random::new(seed, 13), node);
        plan
    }

    /// Generates a pair without faults, to which tests can add their own.
    #[must_use]
    pub fn faultless(seed: u64) -> Plan {
        let mut plan = Plan::basic(seed);
        plan.remove_divergence();
        Plan { faults: Vec::new(), ..plan }
    }

    /// Returns whether the switch floods frames that are addressed to the service.
    #[must_use]
    pub fn floods(&self) -> bool {
        self.machines.iter().any(|machine| machine.flood_buffer.is_some())
    }

    /// Generates the plan for [`Level::Pair`]. An additional random draw here would change the world of every seed.
    fn basic(seed: u64) -> Plan {
        let mut random = Random::new(seed, 1);
        let hosts = clients::plan(&mut Random::new(seed, 2));
        let (machines, diverges) = machines(&mut random);
        let lines = lines(&mut Random::new(seed, 3), hosts.len());
        let faults = faults::plan(&mut Random::new(seed, 4), hosts.len());
        let last_ns = faults.iter().map(|timed| timed.at_ns).max().unwrap_or(0);
        let faults_end_ns = last_ns + random.between(200, 2500) * MS;
        let register = Register::Pair;
        let backends = Vec::new();
        let may_lose_state = Random::new(seed, 23).permille(MAY_LOSE_STATE_PERMILLE);
        Plan {
            transition: None,
            routed: None,
            crowd: None,
            outage: None,
            seed,
            machines,
            register,
            hosts,
            backends,
            lines,
            faults,
            faults_end_ns,
            diverges,
            may_lose_state,
            keeps_decisions: false,
            joins_must_succeed: false,
            upgrades_must_succeed: false,
            has_bystanders: false,
        }
    }
}

fn machines(random: &mut Random) -> (Vec<Machine>, Option<&'static str>) {
    let shard = shard_config(random);
    let link_mtu = random.pick(&[1500, 1500, 9000]);
    let (pending_log_bytes, gate_frames) = (random.pick(&[0, 1 << 20]), random.pick(&[64, 4096]));
    let workers = random.pick(&[[1, 1], [1, 1], [1, 1], [2, 2], [2, 1], [1, 3]]);
    let mut machines: Vec<Machine> = (0..NODES)
        .map(|index| Machine {
            index,
            cluster: NODES,
            workers: workers[index],
            shard: Arc::new(shard.clone()),
            edition: 0,
            log_version: contract::LOG_VERSION,
            has_many_vips: false,
            readded_backend: None,
            sizing: None,
            content: Arc::clone(&CONTENT),
            member: node::member_config(),
            lan: vec![Version::V4],
            link: Version::V4,
            mtu: 1500,
            link_mtu,
            pending_log_bytes,
            commit: ConfirmLimits::default(),
            gate_frames,
            queue_frames: worker::WorkerConfig::DEFAULT_QUEUE_FRAMES,
            receive_ring: None,
            second_network: None,
            gateway: None,
            checks: Vec::new(),
            rules: BTreeMap::new(),
            tls: TlsServices::default(),
            flood_buffer: None,
            split: Split::Hash,
            loop_ns: random.magnitude(2, 60) * US,
            clock_ns: random.magnitude(S, 1 << 45),
            drift_ppm: random.between(0, 400) as i64 - 200,
            start_ns: random.below(100) * MS,
            offloads: Capabilities::default(),
            link_offloads: Capabilities::default(),
            tap_faults: TapFaults::default(),
            has_sockets: false,
            offloaded_per_shard: 0,
        })
        .collect();
    let diverges = random.permille(40).then(|| divergence::diverge(random, &mut machines[1].shard));
    (machines, diverges)
}

fn forward(plan: &mut Plan, random: &mut Random) {
    if random.permille(400) {
        relays::forward(plan);
    }
}

fn offload(plan: &mut Plan, random: &mut Random) {
    if random.permille(400) {
        for machine in &mut plan.machines {
            machine.offloads =
                Capabilities { tso: random.permille(700), lro: random.permille(700) };
        }
    }
}

/// Enables flooding in some worlds, so that all nodes receive the clients' frames.
fn flood(plan: &mut Plan, random: &mut Random) {
    if !random.permille(300) {
        return;
    }
    let flood_buffer = FloodLimits {
        max_age_us: random.magnitude(5_000, 2_000_000),
        frames: random.magnitude(4, 4096) as usize,
    };
    plan.machines.iter_mut().for_each(|machine| machine.flood_buffer = Some(flood_buffer));
}

fn shard_config(random: &mut Random) -> SettingsBuilder {
    let requested =
        ServiceKind::Stream { length: StreamLength::Requested, rate_bps: None, seed: 0 };
    let paced = ServiceKind::Stream {
        length: StreamLength::Requested,
        rate_bps: Some(random.magnitude(200_000, 20_000_000)),
        seed: 77,
    };
    let http = ServiceKind::Http { root: "www".to_owned(), directory_index: false };
    let mut services = vec![
        ServiceSettings::new("echo", work::ECHO_PORT, ServiceKind::Echo),
        ServiceSettings::new("discard", work::DISCARD_PORT, ServiceKind::Discard),
        ServiceSettings::new("stream-n", work::STREAM_PORT, requested),
        ServiceSettings::new("paced", work::PACED_PORT, paced),
        ServiceSettings::new("http", work::HTTP_PORT, http),
    ];
    let newreno = random.permille(300);
    let cookies_above = random.pick(&[COOKIES_NEVER, COOKIES_NEVER, 2, 0]);
    for service in &mut services {
        service.nagle = random.permille(200);
        service.cookies_above = cookies_above;
        if newreno {
            service.congestion = CongestionControl::NewReno;
        }
        service.keepalive =
            Some(Keepalive { idle_us: 3_000_000, interval_us: 1_000_000, probes: 6 });
        service.send_buffer_bytes = random.pick(&[8 << 10, 64 << 10, 256 << 10]);
        service.recv_buffer_bytes = random.pick(&[16 << 10, 64 << 10, 1 << 20]);
    }
    let mut config = SettingsBuilder::default().with(|it| {
        it.vips = vec![Addr::from(Version::V4.vip())];
        it.shards = random.pick(&[1, 4, 4, 7]);
        it.max_connections = 128;
        it.pool_blocks = random.pick(&[128, 512, 4096, 4096]);
        it.tx_segments = random.pick(&[128, 4096, 4096]);
        it.max_packets_per_step = random.pick(&[16, 64, 256]);
        it.mtu = 1500;
        it.isn_key = [9; 16];
        it.services = services;
    });
    config.tcp.msl_us = random.magnitude(20_000, 1_000_000);
    config.tcp.fin_wait_2_us = 20_000_000;
    config.tcp.max_data_retries = 9;
    config.tcp.timestamps = !random.permille(150);
    config.tcp.sack = !random.permille(150);
    config.tcp.window_scaling = !random.permille(150);
    config
}

fn content() -> Content {
    let file = |(path, len): &(&str, u64)| {
        SourceFile::new("www", path, work::file_bytes(path, 0..*len).collect(), 1_700_000_000)
    };
    Content::new(FILES.iter().map(file)).expect("the file paths should be unique")
}

fn lines(random: &mut Random, hosts: usize) -> Vec<(LineId, Conditions)> {
    let mut lines = Vec::new();
    for node in 0..NODES {
        let link = Conditions { delay_ns: random.magnitude(5, 300) * US, ..Conditions::IDEAL };
        lines.push(((Station::Link(node), Direction::Out), link));
        for direction in [Direction::Out, Direction::In] {
            lines.push(((Station::Lan(node), direction), Conditions::IDEAL));
        }
    }
    for host in 0..hosts {
        // The delays range from a local network to an intercontinental path.
        let delay_ns = random.magnitude(10, 60_000) * US;
        let rate = random.magnitude(2_000_000, 10_000_000_000);
        // The queue sizes range from underbuffered to overbuffered routers.
        let bdp = rate / 8 * delay_ns.max(MS) / S;
        let queue_bytes = (bdp * random.between(1, 8) / 2).max(20_000);
        for direction in [Direction::Out, Direction::In] {
            let jitter_ns = if random.permille(300) { delay_ns / random.between(4, 50) } else { 0 };
            let conditions = Conditions {
                delay_ns,
                jitter_ns,
                bits_per_s: rate,
                queue_bytes,
                ..Conditions::IDEAL
            };
            lines.push(((Station::Host(host), direction), conditions));
        }
    }
    lines
}
