//! Generates a pool with replay whose backends crash in the middle of responses.

use std::ops::Range;
use std::sync::Arc;

use engine::settings::{PoolMode, ReplaySettings};

use super::clients::behavior;
use super::{COOKIES_NEVER, Fault, Plan, TimedFault, relays};
use crate::host::exchange::Exchange;
use crate::host::session::{Request, RequestKind, Session};
use crate::host::work::{Behavior, Work};
use crate::net::Router;
use crate::node::trigger::Halt;
use crate::time::{MS, S, US};
use random::Random;

/// Number of buffer blocks with which no client loses replay coverage for lack of memory.
pub const AMPLE_BLOCKS: u32 = 1024;

/// A planned crash of a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackendCrash {
    /// The application hangs after it has written this many bytes in total.
    pub after_bytes: u64,
    /// Delay between the hang and the crash.
    pub delay_ns: u64,
    /// How the crash appears to the backend's peers.
    pub symptom: Symptom,
    /// Time until the backend recovers.
    pub for_ns: u64,
    /// Whether the primary crashes at the same time.
    pub with_node: bool,
}

/// How a backend crash appears on the backend's connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Symptom {
    /// A FIN follows the data that was already written.
    Fin,
    /// The connection is reset.
    Reset,
    /// The backend stops responding.
    Silence,
}

/// A function that adds a pool. Its last argument selects the connections that use the pool, by index.
pub(super) type AddPool = fn(&mut Plan, &mut Random, fn(usize) -> bool);

/// Makes all clients use a pool whose backends crash.
pub(super) fn add(plan: &mut Plan, random: &mut Random, add_pool: AddPool) {
    plan.remove_divergence();
    add_pool(plan, random, |_| true);
    // Vanishing clients and black holes take a long time to simulate, and are irrelevant to replay.
    plan.faults.retain(|timed| !matches!(timed.fault, Fault::Vanish { .. }));
    for (_, conditions) in plan.lines.iter_mut().filter(|(_, it)| it.router == Router::Silent) {
        conditions.mtu = conditions.mtu.max(plan.machines[0].mtu);
    }
    for machine in &mut plan.machines {
        let services = &mut Arc::make_mut(&mut machine.shard).services;
        services.iter_mut().for_each(|service| service.cookies_above = COOKIES_NEVER);
    }
    plan.faults_end_ns = plan.faults.last().map_or(0, |timed| timed.at_ns) + 400 * MS;
}

/// Adds a pool with replay. `uses` selects the connections that use it, by index.
pub(super) fn add_pool(plan: &mut Plan, random: &mut Random, uses: fn(usize) -> bool) {
    add_pool_of(plan, random, &[1, 2, 2, 2, 3, 3], uses);
}

/// Like [`add_pool`], but picks the number of backends from `counts`.
pub(super) fn add_pool_of(
    plan: &mut Plan,
    random: &mut Random,
    counts: &[u64],
    uses: fn(usize) -> bool,
) {
    let (proxy_header, count) = (random.permille(300), random.pick(counts));
    let pool = plan.machines[0].shard.pools.len();
    let port = relays::add_backends(plan, random, count, proxy_header);
    let backends = plan.backends_of(pool);
    let http = random.permille(750);
    let kib = random.pick(&[1, 64, 64]);
    let blocks = if random.permille(100) { 64 } else { AMPLE_BLOCKS };
    for machine in &mut plan.machines {
        let config = Arc::make_mut(&mut machine.shard);
        config.pools[pool].mode = PoolMode::Replay(ReplaySettings::default().with(|it| {
            // Lossy lines stall a backend for longer than any realistic limit, but the replay is expected to succeed.
            (it.is_http, it.max_kib, it.max_pause_us) = (http, kib, 3_600_000_000);
            it.resumes_ranges = !proxy_header;
        }));
        config.pool_blocks = blocks;
        config.shards = config.shards.min(4);
        config.tcp.msl_us = config.tcp.msl_us.min(200_000);
        // After a total loss, a SYN cookie could reopen a connection and repeat its POST.
        config.services.last_mut().expect("the last service should be the relay").cookies_above =
            COOKIES_NEVER;
    }
    for backend in &mut plan.backends[backends.clone()] {
        (backend.http, backend.differs) = (http, random.permille(200));
        backend.closes_first &= !http || random.permille(400);
        backend.read_pause_ns = backend.read_pause_ns.min(20 * MS);
    }
    let bytes = add_sessions(plan, random, (http, port), uses);
    add_crashes(plan, random, backends, bytes / count);
}

/// Assigns sessions to the selected connections. Returns the approximate total size of all responses in bytes.
fn add_sessions(
    plan: &mut Plan,
    random: &mut Random,
    (http, port): (bool, u16),
    uses: fn(usize) -> bool,
) -> u64 {
    let mut bytes = 0;
    for (index, host) in plan.hosts.iter_mut().enumerate() {
        host.msl_us = Some(200_000);
        for (number, job) in host.jobs.iter_mut().enumerate().filter(|(number, _)| uses(*number)) {
            let session = session(random, (http, port), index, number);
            bytes += session.requests.iter().map(|request| request.exchange.down).sum::<u64>();
            job.work = Work::Session(session);
            job.start_ns %= 100 * MS;
            let drawn = behavior(random, &job.work);
            job.behavior = Behavior {
                chunk: drawn.chunk.max(job.work.upload_len() / 30),
                pause_ns: drawn.pause_ns.min(20 * MS),
                read_pause_ns: drawn.read_pause_ns.min(200 * MS),
                silence_ns: drawn.silence_ns.min(500 * MS),
                half_close_ns: job.behavior.half_close_ns,
                ending: drawn.ending,
            };
        }
    }
    bytes
}

fn session(random: &mut Random, (http, port): (bool, u16), host: usize, job: usize) -> Session {
    let (pipelined, posts) = (random.permille(300), random.permille(300));
    let count = if http { random.between(1, 5) as usize } else { 1 };
    let request = |nth| {
        let kind = match random.below(10) {
            _ if !http => RequestKind::Raw,
            0..=3 if posts => RequestKind::Post,
            4 => RequestKind::Head,
            5 | 6 => RequestKind::Chunked,
            // A later request could end the replay coverage, and the interim response might then arrive twice.
            7 if !pipelined => RequestKind::Hinted,
            8 | 9 if nth + 1 == count => random.pick(&[RequestKind::Last, RequestKind::Unsized]),
            _ => RequestKind::Get,
        };
        let has_body = !http || kind == RequestKind::Post && random.permille(300);
        let up = if has_body { random.magnitude(1, 8_000) } else { 0 };
        let down = if http && random.permille(50) { 0 } else { random.magnitude(30, 60_000) };
        let kind =
            if kind == RequestKind::Get && down % 2 == 1 { RequestKind::Tagged } else { kind };
        Request { kind, exchange: Exchange::of(host, job * 8 + nth, up, down) }
    };
    Session { port, requests: (0..count).map(request).collect(), pipelined }
}

/// Plans backend crashes. One backend is always spared, or recovers quickly if it is the only one.
fn add_crashes(plan: &mut Plan, random: &mut Random, backends: Range<usize>, bytes_each: u64) {
    let any = |random: &mut Random| backends.start + random.below(backends.len() as u64) as usize;
    let spared = (backends.len() > 1).then(|| any(random));
    let mut with_node = random.permille(350);
    if with_node {
        plan.faults.retain(|timed| !matches!(timed.fault, Fault::Halt { halt: Halt::Crash, .. }));
        plan.faults.push(TimedFault { at_ns: random.below(S), fault: Fault::Restart { node: 0 } });
    }
    for backend in backends.clone().filter(|backend| Some(*backend) != spared) {
        let stays_dead = spared.is_some() && random.permille(300);
        plan.backends[backend].crash = Some(BackendCrash {
            after_bytes: random.between(1, 1 + bytes_each * 2 / 3),
            delay_ns: random.magnitude(100, 200_000) * US,
            symptom: random.pick(&[Symptom::Fin, Symptom::Reset, Symptom::Silence]),
            for_ns: if stays_dead { 3600 * S } else { random.magnitude(1, 500) * MS },
            with_node: std::mem::take(&mut with_node),
        });
    }
    if random.permille(200) {
        let fault = Fault::BackendCommand { backend: any(random), weight: 1, ends: true };
        plan.faults.push(TimedFault { at_ns: random.below(200 * MS), fault });
    }
    plan.faults.sort_by_key(|timed| timed.at_ns);
}
