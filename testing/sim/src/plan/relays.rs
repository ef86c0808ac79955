//! Generates relays, their backends, and backend faults.

use std::net::IpAddr;
use std::sync::Arc;

use engine::addr::Endpoint;
use engine::settings::{Balance, CommitRule, PoolMode, PoolSettings, ProxyHeader, ServiceKind};
use worker::checks::{CheckKind, PoolCheck};

use super::clients::{behavior, options};
use super::faults::halt;
use super::{BackendCrash, COOKIES_NEVER, Fault, Plan, SocketOptions, TimedFault, Version};
use crate::host::exchange::{BACKEND_PORT, Exchange, RELAY_PORT, RELAY_PORTS};
use crate::host::work::{Behavior, Ending, Work};
use crate::net::{Conditions, Direction, Station};
use crate::node::trigger::Halt;
use crate::time::{MS, S, US};
use random::Random;

/// Maximum number of backends in a pool, which equals the number of backends that a relay tries.
pub const MAX_BACKENDS: usize = 3;
/// Maximum number of pools. In order, a world may have an ordinary pool, a pool with replay or a standby, and a pool
/// that only routes lead to.
pub const MAX_POOLS: usize = RELAY_PORTS.len();

/// The plan of a backend host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackendPlan {
    /// The index of the backend's pool.
    pub pool: usize,
    /// Whether the backend also owns the VIP and responds directly to clients.
    pub direct: bool,
    /// The VIP through which the backend routes its replies to clients, if its pool is transparent.
    pub gateway: Option<IpAddr>,
    pub version: Version,
    pub options: SocketOptions,
    /// The MTU of the backend's NIC.
    pub mtu: u16,
    /// Whether the backend sends a greeting as soon as it has accepted a connection.
    pub speaks_first: bool,
    /// Delay between two reads.
    pub read_pause_ns: u64,
    /// Maximum random delay before a connection's first read, which reorders requests across connections.
    pub max_lag_ns: u64,
    /// Whether the relay has an idle timeout, so that an early FIN counts as a loss rather than as corruption.
    pub may_idle_out: bool,
    /// Whether the backend reads the entire request before it responds.
    pub reads_first: bool,
    /// Whether the backend closes after its last byte, without waiting for the client's FIN.
    pub closes_first: bool,
    /// Whether the backend expects a PROXY header.
    pub proxy_header: bool,
    /// Whether the backend is an HTTP server. With `closes_first`, it closes after one response without announcing it.
    pub http: bool,
    /// Whether the backend's response bodies differ from those of the other backends, despite matching heads.
    pub differs: bool,
    /// Whether the listen queue is full while the application stalls, so that new clients get SYN cookies.
    pub has_full_queue_in_stall: bool,
    /// Whether a SYN for an existing connection gets a challenge ACK (RFC 5961 4.2), instead of being dropped.
    pub challenges_syns: bool,
    /// A planned crash in the middle of a response.
    pub crash: Option<BackendCrash>,
}

/// The ways in which a backend can become unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutageKind {
    /// The host crashes, and comes back without any connection state.
    Crash,
    /// The backend refuses new connections.
    Refusal,
    /// The application loses its connections and its data, and refuses connections until it has restarted.
    Restart,
    /// The application stalls.
    Stall,
    /// An operator drains the backend, so that it receives no new connections.
    Drain,
    /// An operator ends the backend's connections.
    Disconnect,
}

/// Adds a relay, and clients that use it, to some worlds.
pub(super) fn add(plan: &mut Plan, random: &mut Random) {
    if plan.diverges.is_none() && random.permille(350) {
        add_pool(plan, random);
    }
}

/// Adds a relay with its backends and their faults, and directs most connections to it.
pub(super) fn add_pool(plan: &mut Plan, random: &mut Random) {
    let proxy_header = random.permille(300);
    let count = random.between(1, MAX_BACKENDS as u64);
    add_backends(plan, random, count, proxy_header);
    for (index, host) in plan.hosts.iter_mut().enumerate() {
        for (number, job) in host.jobs.iter_mut().enumerate() {
            if random.permille(700) {
                let mut bytes =
                    || if random.permille(100) { 0 } else { random.magnitude(1, 300_000) };
                job.work = Work::Exchange(Exchange::of(index, number, bytes(), bytes()));
                let half_close_ns = job.behavior.half_close_ns;
                job.behavior = Behavior { half_close_ns, ..behavior(random, &job.work) };
            }
        }
    }
    add_backend_faults(plan, random);
}

/// Adds a pool of backends, their lines, and a relay to them. Returns the relay's port.
pub(super) fn add_backends(
    plan: &mut Plan,
    random: &mut Random,
    count: u64,
    proxy_header: bool,
) -> u16 {
    let (lan, pool) = (plan.machines[0].lan.clone(), plan.machines[0].shard.pools.len());
    plan.backends.extend((0..count).map(|_| BackendPlan {
        pool,
        direct: false,
        gateway: None,
        max_lag_ns: 0,
        may_idle_out: false,
        version: random.pick(&lan),
        options: options(random),
        mtu: 1500,
        speaks_first: false,
        read_pause_ns: if random.permille(250) { random.magnitude(1, 300) * MS } else { 0 },
        reads_first: random.permille(300),
        closes_first: random.permille(300),
        proxy_header,
        http: false,
        differs: false,
        has_full_queue_in_stall: false,
        challenges_syns: false,
        crash: None,
    }));
    let port = configure(plan, random, pool, proxy_header);
    let delay_ns = random.magnitude(5, 2_000) * US;
    for backend in plan.backends_of(pool) {
        let conditions = Conditions { delay_ns, ..Conditions::IDEAL };
        let lines = [Direction::Out, Direction::In]
            .map(|direction| ((Station::Backend(backend), direction), conditions));
        plan.lines.extend(lines);
    }
    port
}

/// Makes some clients send part of their data, pause, and reset the connection while their backend is busy. All data
/// that the relay has acknowledged must still reach the backend.
pub(super) fn add_client_aborts(plan: &mut Plan, random: &mut Random) {
    if plan.backends.is_empty() || !random.permille(600) {
        return;
    }
    for backend in &mut plan.backends {
        if backend.read_pause_ns == 0 && random.permille(700) {
            backend.read_pause_ns = random.magnitude(5, 300) * MS;
        }
    }
    for job in plan.hosts.iter_mut().flat_map(|host| &mut host.jobs) {
        let Work::Exchange(exchange) = job.work else { continue };
        if random.permille(400) {
            let written = random.between(1, exchange.upload_len());
            job.behavior.ending = Ending::AbortAfter(written);
            (job.behavior.chunk, job.behavior.pause_ns) = (written, random.magnitude(1, 300) * MS);
        }
    }
}

fn configure(plan: &mut Plan, random: &mut Random, index: usize, proxy_header: bool) -> u16 {
    let addresses = plan.backend_addresses().skip(plan.backends_of(index).start);
    let backends: Vec<Endpoint> = addresses.map(|ip| Endpoint::new(ip, BACKEND_PORT)).collect();
    let (name, port) = (["relay", "second", "third"][index], RELAY_PORTS[index]);
    let mut pool = PoolSettings::new(name, &backends);
    if proxy_header {
        pool.proxy_header = ProxyHeader::V1;
    }
    pool.balance = random.pick(&[Balance::RoundRobin, Balance::Least, Balance::Source]);
    pool.backends.iter_mut().for_each(|backend| backend.backup = random.permille(150));
    let by_majority = plan.machines[0].member.by_majority && random.permille(700);
    for machine in &mut plan.machines {
        let config = Arc::make_mut(&mut machine.shard);
        let relay = ServiceKind::Relay { pool: index as u16 };
        let template = config.services[0].clone();
        let mut service = template.with(|it| it.kind = relay);
        (service.name, service.port) = (name.to_owned(), port);
        service.commit = if by_majority { CommitRule::Majority } else { CommitRule::All };
        config.services.push(service);
        pool.sources = config.vips.clone();
        config.pools.push(pool.clone());
    }
    port
}

/// Enables forwarding to the backends. They do not perform path MTU discovery, so all small path MTUs are removed.
pub(super) fn forward(plan: &mut Plan) {
    if plan.backends.is_empty() {
        return;
    }
    plan.faults.retain(|timed| !matches!(timed.fault, Fault::ReduceMtu { .. }));
    let mtu = plan.machines[0].mtu;
    plan.lines.iter_mut().for_each(|(_, conditions)| conditions.mtu = conditions.mtu.max(mtu));
    let pools =
        plan.machines.iter_mut().flat_map(|machine| &mut Arc::make_mut(&mut machine.shard).pools);
    pools.for_each(|pool| pool.mode = PoolMode::Forward);
}

/// Enables forwarding to backends that respond directly. The LAN must use a single IP version.
pub(super) fn forward_directly(plan: &mut Plan) {
    forward(plan);
    plan.backends
        .iter_mut()
        .for_each(|backend| (backend.direct, backend.proxy_header) = (true, false));
    for machine in &mut plan.machines {
        let config = Arc::make_mut(&mut machine.shard);
        // A client with a cookie must be relayed, so `holdfast check` rejects cookies for a direct pool.
        config.services.last_mut().expect("the last service should be the relay").cookies_above =
            COOKIES_NEVER;
        let pool = &mut config.pools[0];
        (pool.mode, pool.proxy_header, pool.sources) =
            (PoolMode::Direct, ProxyHeader::None, Vec::new());
        pool.backends.iter_mut().for_each(|backend| backend.endpoint.port = RELAY_PORT);
    }
}

/// Adds health checks that test whether the backends accept connections.
pub(super) fn add_health_checks(plan: &mut Plan, random: &mut Random, intervals_us: &[u64]) {
    let pools = plan.machines[0].shard.pools.iter().zip(0..);
    let checks: Vec<_> = pools
        .map(|(pool, index)| pool_check(pool, index, random.pick(intervals_us), random))
        .collect();
    plan.machines.iter_mut().for_each(|machine| machine.checks.clone_from(&checks));
}

fn pool_check(config: &PoolSettings, pool: u16, every_us: u64, random: &mut Random) -> PoolCheck {
    PoolCheck {
        name: config.name.clone(),
        pool,
        kind: CheckKind::Connect,
        port: config.is_direct().then_some(BACKEND_PORT),
        every_us,
        timeout_us: every_us,
        rise: random.between(1, 2) as u8,
        fall: random.between(1, 3) as u8,
        resets: false,
        resets_backups: false,
        backend_ports: Default::default(),
        fast_us: None,
    }
}

/// Adds backend faults, and occasionally a node crash while a backend connection is being opened.
fn add_backend_faults(plan: &mut Plan, random: &mut Random) {
    let span_ns = random.pick(&[30 * MS, 200 * MS, S]);
    for _ in 0..random.pick(&[0, 0, 1, 2]) {
        let backend = random.below(plan.backends.len() as u64) as usize;
        let kind = random.pick(&[OutageKind::Crash, OutageKind::Refusal, OutageKind::Stall]);
        let fault = Fault::Backend { backend, kind, for_ns: random.magnitude(1, 3000) * MS };
        plan.faults.push(TimedFault { at_ns: random.below(span_ns), fault });
    }
    for _ in 0..random.pick(&[0, 0, 1, 3]) {
        let backend = random.below(plan.backends.len() as u64) as usize;
        let weight = random.pick(&[0, 0, 1, 1, 7]);
        let fault = Fault::BackendCommand { backend, weight, ends: random.permille(300) };
        plan.faults.push(TimedFault { at_ns: random.below(span_ns), fault });
    }
    let is_crash =
        |timed: &TimedFault| matches!(timed.fault, Fault::Halt { halt: Halt::Crash, .. });
    if !plan.faults.iter().any(is_crash) && random.permille(600) {
        let jobs = plan.hosts.iter().flat_map(|host| &host.jobs);
        let starts: Vec<u64> = jobs.map(|job| job.start_ns).collect();
        let at_ns = random.pick(&starts) + random.magnitude(10, 20_000) * US;
        plan.faults.push(TimedFault { at_ns, fault: halt(random, 0, Halt::Crash) });
    }
    plan.finalize_faults(random);
}

/// Lengthens each exchange that equals a session's request, because the checkers identify a client by its exchange.
pub(super) fn make_exchanges_unique(plan: &mut Plan) {
    for host in &mut plan.hosts {
        let requests = host.jobs.iter().flat_map(|job| match &job.work {
            Work::Session(session) => &session.requests[..],
            _ => &[],
        });
        let taken: Vec<_> = requests.map(|request| request.exchange).collect();
        for job in &mut host.jobs {
            while let Work::Exchange(exchange) = &mut job.work
                && taken.contains(exchange)
            {
                exchange.down += 1;
            }
        }
    }
}
