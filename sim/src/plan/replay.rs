//! A pool with replay, whose servers die in the middle of answers.

use std::ops::Range;
use std::sync::Arc;

use engine::config::Replay;

use super::clients::habits;
use super::{COOKIES_NEVER, Fault, Plan, Timed, relays};
use crate::host::talk::Talk;
use crate::host::visit::{Form, Request, Visit};
use crate::host::work::{Habits, Work};
use crate::net::Router;
use crate::node::fuse::Blow;
use crate::random::Random;
use crate::time::{MS, S, US};

/// With so many blocks no client loses its coverage for want of memory.
pub const AMPLE_BLOCKS: u32 = 1024;

/// A server's death.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Death {
    /// Its program hangs when it has written so many bytes in all.
    pub after_bytes: u64,
    /// It dies so much later.
    pub delay_ns: u64,
    /// What its connections see.
    pub sign: Sign,
    /// It comes back after this time.
    pub for_ns: u64,
    /// The serving node dies with it.
    pub with_node: bool,
}

/// What a dead server's connections see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sign {
    /// A FIN behind what was written.
    Fin,
    /// A RST.
    Reset,
    /// Nothing.
    Silence,
}

/// All clients use a pool with replay.
pub(super) fn add(plan: &mut Plan, random: &mut Random) {
    plan.remove_divergence();
    add_pool(plan, random, |_| true);
    // These take long, and do not concern replay.
    plan.faults.retain(|timed| !matches!(timed.fault, Fault::Vanish { .. }));
    for (_, weather) in plan.lines.iter_mut().filter(|(_, it)| it.router == Router::Silent) {
        weather.mtu = weather.mtu.max(plan.machines[0].mtu);
    }
    for machine in &mut plan.machines {
        let services = &mut Arc::make_mut(&mut machine.shard).services;
        services.iter_mut().for_each(|service| service.cookies_above = COOKIES_NEVER);
    }
    plan.calm_ns = plan.faults.last().map_or(0, |timed| timed.at_ns) + 400 * MS;
}

/// Adds a pool with replay. `uses` chooses its clients by the index of their connection.
pub(super) fn add_pool(plan: &mut Plan, random: &mut Random, uses: fn(usize) -> bool) {
    let (introduced, count) = (random.permille(300), random.pick(&[1, 2, 2, 2, 3, 3]));
    let pool = plan.machines[0].shard.pools.len();
    let port = relays::add_servers(plan, random, count, introduced);
    let servers = plan.servers_of(pool);
    let http = random.permille(750);
    let kib = random.pick(&[1, 64, 64]);
    let blocks = if random.permille(100) { 64 } else { AMPLE_BLOCKS };
    for machine in &mut plan.machines {
        let config = Arc::make_mut(&mut machine.shard);
        config.pools[pool].replay = if http { Replay::Http } else { Replay::Plain };
        (config.pools[pool].replay_kib, config.pool_blocks) = (kib, blocks);
        config.shards = config.shards.min(4);
        config.tcp.msl_us = config.tcp.msl_us.min(200_000);
        // With cookies, late copies of a client's segments could repeat its POST.
        config.services.last_mut().expect("it has a relay").cookies_above = COOKIES_NEVER;
    }
    for server in &mut plan.servers[servers.clone()] {
        (server.http, server.differs) = (http, random.permille(200));
        server.closes_first &= !http || random.permille(400);
        server.read_pause_ns = server.read_pause_ns.min(20 * MS);
    }
    let bytes = add_visits(plan, random, (http, port), uses);
    add_deaths(plan, random, servers, bytes / count);
}

/// Returns the bytes of all answers, roughly.
fn add_visits(
    plan: &mut Plan,
    random: &mut Random,
    (http, port): (bool, u16),
    uses: fn(usize) -> bool,
) -> u64 {
    let mut bytes = 0;
    for (index, host) in plan.hosts.iter_mut().enumerate() {
        host.msl_us = Some(200_000);
        for (number, job) in host.jobs.iter_mut().enumerate().filter(|(number, _)| uses(*number)) {
            let visit = visit(random, (http, port), index, number);
            bytes += visit.requests.iter().map(|request| request.talk.down).sum::<u64>();
            job.work = Work::Visit(visit);
            job.start_ns %= 100 * MS;
            let drawn = habits(random, &job.work);
            job.habits = Habits {
                chunk: drawn.chunk.max(job.work.sends() / 30),
                pause_ns: drawn.pause_ns.min(20 * MS),
                read_pause_ns: drawn.read_pause_ns.min(200 * MS),
                silence_ns: drawn.silence_ns.min(500 * MS),
                half_close_ns: job.habits.half_close_ns,
                ending: drawn.ending,
            };
        }
    }
    bytes
}

fn visit(random: &mut Random, (http, port): (bool, u16), host: usize, job: usize) -> Visit {
    let (pipelined, posts) = (random.permille(300), random.permille(300));
    let count = if http { random.between(1, 5) as usize } else { 1 };
    let request = |nth| {
        let form = match random.below(10) {
            _ if !http => Form::Plain,
            0..=3 if posts => Form::Post,
            4 => Form::Head,
            5 | 6 => Form::Chunked,
            // A later request could end the coverage, and the hint might come twice.
            7 if !pipelined => Form::Hinted,
            8 | 9 if nth + 1 == count => random.pick(&[Form::Last, Form::Unsized]),
            _ => Form::Get,
        };
        let has_body = !http || form == Form::Post && random.permille(300);
        let up = if has_body { random.magnitude(1, 8_000) } else { 0 };
        let down = if http && random.permille(50) { 0 } else { random.magnitude(30, 60_000) };
        let form = if form == Form::Get && down % 2 == 1 { Form::Tagged } else { form };
        Request { form, talk: Talk::of(host, job * 8 + nth, up, down) }
    };
    Visit { port, requests: (0..count).map(request).collect(), pipelined }
}

/// A server is always to be had: one is spared, or the only one is back soon.
fn add_deaths(plan: &mut Plan, random: &mut Random, servers: Range<usize>, bytes_each: u64) {
    let any = |random: &mut Random| servers.start + random.below(servers.len() as u64) as usize;
    let spared = (servers.len() > 1).then(|| any(random));
    let mut with_node = random.permille(350);
    if with_node {
        plan.faults.retain(|timed| !matches!(timed.fault, Fault::Blow { blow: Blow::Crash, .. }));
        plan.faults.push(Timed { at_ns: random.below(S), fault: Fault::Restart { node: 0 } });
    }
    for server in servers.clone().filter(|server| Some(*server) != spared) {
        let stays_dead = spared.is_some() && random.permille(300);
        plan.servers[server].death = Some(Death {
            after_bytes: random.between(1, 1 + bytes_each * 2 / 3),
            delay_ns: random.magnitude(100, 200_000) * US,
            sign: random.pick(&[Sign::Fin, Sign::Reset, Sign::Silence]),
            for_ns: if stays_dead { 3600 * S } else { random.magnitude(1, 500) * MS },
            with_node: std::mem::take(&mut with_node),
        });
    }
    if random.permille(200) {
        let fault = Fault::Order { server: any(random), weight: 1, ends: true };
        plan.faults.push(Timed { at_ns: random.below(200 * MS), fault });
    }
    plan.faults.sort_by_key(|timed| timed.at_ns);
}
