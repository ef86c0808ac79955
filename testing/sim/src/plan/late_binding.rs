//! Generates worlds whose forwarded connections all begin as relays, and faults in each phase of such a connection.

use std::net::{Ipv4Addr, Ipv6Addr};

use engine::settings::{PoolMode, ProxyHeader};
use random::Random;

use super::faults::{halt, restart};
use super::rules::{Rules, Verdict};
use super::{Fault, JobPlan, Level, Plan, Stack, reload, uptime};
use crate::host::Address;
use crate::host::exchange::RELAY_PORT;
use crate::host::proxy::Claim;
use crate::host::work::Work;
use crate::net::{Direction, Station};
use crate::node::trigger::Halt;
use crate::time::{MS, US};

/// The segments whose arrival at a node begins a phase of a connection. [`Fault::After`] can wait for them.
pub mod arrival {
    pub const CLIENT_DATA: &str = "data from a client";
    pub const SYN_ACK: &str = "SYN-ACK from a backend";
    pub const BACKEND_DATA: &str = "data from a backend";
    pub const FIN: &str = "FIN";
}

const LEVELS: [Level; 16] = {
    use Level::*;
    [
        Access,
        Outages,
        FastPath,
        Crowds,
        Limits,
        Routed,
        Mixed,
        Transparent,
        Host,
        Outages,
        ConfigChanges,
        Sticky,
        Forwarding,
        Crowds,
        Networks,
        Splits,
    ]
};

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 3800);
    // The levels take turns, so that even a small run covers most of them.
    let level = LEVELS[seed as usize % LEVELS.len()];
    let mut plan = Plan::find(random, &[level], can_bind);
    let is_scripted = level == Level::Splits || needs_exact_faults(&plan);

    let last = plan.machines[0].shard.pools.len() - 1;
    if plan.session_pool() != Some(last) {
        plan.edit_pool(last, |pool| pool.mode = PoolMode::Forward);
    }
    if plan.backends[0].proxy_header && random.one_in(2) {
        plan.edit_pool(0, |pool| pool.proxy_header = ProxyHeader::V2);
    }

    terminate_clients(&mut plan, is_scripted, random);
    if is_scripted || random.permille(850) {
        agree_on_options(&mut plan);
    }
    if !is_scripted {
        vary_segment_sizes(&mut plan, random);
        disturb_lines(&mut plan, random);
        interrupt_a_phase(&mut plan, random);
    }
    if level == Level::Forwarding && random.one_in(2) {
        reload::add(&mut plan, random);
        plan.finalize_faults(random);
    }
    if level != Level::Splits && random.one_in(4) {
        uptime::approach_wrap(&mut plan, random.index(2), random);
    }
    plan
}

fn can_bind(plan: &Plan) -> bool {
    let machine = &plan.machines[0];
    plan.has_exchanges()
        && machine.shard.pools[0].forwards()
        && !plan.is_direct()
        && !machine.tls.ports.contains(&RELAY_PORT)
        && plan.backends[0].version == plan.hosts[0].version
}

/// Returns whether another fault would break the world's checks, or would let a client reach the idle timeout.
fn needs_exact_faults(plan: &Plan) -> bool {
    let mut services = plan.machines[0].shard.services.iter();
    let has_idle_timeout = services.any(|service| service.idle_timeout_us.is_some());
    plan.outage.is_some()
        || plan.crowd.is_some()
        || has_idle_timeout && !plan.backends[0].may_idle_out
}

/// Makes the node complete each client's handshake itself: for a SYN cookie, a PROXY header or a route.
fn terminate_clients(plan: &mut Plan, is_scripted: bool, random: &mut Random) {
    let (has_proxy, has_route) = random.pick(&[
        (false, false),
        (false, false),
        (true, false),
        (true, false),
        (false, true),
        (true, true),
    ]);
    let has_rules = !plan.machines[0].rules.is_empty();
    if has_rules || !has_proxy && !has_route || random.one_in(4) {
        plan.edit_service(RELAY_PORT, |service| service.cookies_above = 0);
    }
    if has_rules || !has_proxy && !has_route {
        return;
    }

    let mut rules = Rules { fallback: Verdict::Pool(0), ..Rules::default() };
    if has_proxy {
        rules.proxy_from =
            vec![(Ipv4Addr::UNSPECIFIED.into(), 0), (Ipv6Addr::UNSPECIFIED.into(), 0)];
    }
    if has_route {
        rules.routes.push(("example.org", 0));
    }
    plan.edit_service(RELAY_PORT, |service| rules.configure(service));
    for machine in &mut plan.machines {
        machine.rules.insert(RELAY_PORT, [(); 3].map(|()| rules.clone()));
    }

    let speaks_first = !is_scripted && random.one_in(3);
    for backend in plan.backends_of(0) {
        plan.backends[backend].speaks_first = speaks_first;
    }
    for (index, host) in plan.hosts.iter_mut().enumerate() {
        let address = Address::of(index, host.version).ip;
        for job in host.jobs.iter_mut().filter(|job| is_exchange(job)) {
            let claim = random.pick(&[Claim::V1(address), Claim::V2(address), Claim::Local]);
            job.preamble.claim = has_proxy.then_some(claim);
            job.preamble.server_name = has_route.then_some("example.org");
            job.preamble.hello_record_len = has_route.then_some(16_384);
            job.preamble.awaits_greeting = speaks_first;
        }
    }
}

fn is_exchange(job: &JobPlan) -> bool {
    matches!(job.work, Work::Exchange(_))
}

/// Removes the usual reasons to keep relaying. The window scales still differ.
fn agree_on_options(plan: &mut Plan) {
    plan.hosts.iter_mut().for_each(|host| host.ecn = false);
    for backend in &mut plan.backends {
        backend.options.timestamps = true;
        backend.options.buffer = backend.options.buffer.max(8 << 10);
    }
}

fn vary_segment_sizes(plan: &mut Plan, random: &mut Random) {
    for host in plan.hosts.iter_mut().filter(|host| matches!(host.stack, Stack::Smoltcp(_))) {
        host.mtu = host.mtu.min(random.pick(&[1280, 1500, 1500]));
    }
    for backend in &mut plan.backends {
        backend.mtu = if random.one_in(8) { 1400 } else { backend.mtu };
    }
}

/// Returns the time at which a random client of the relay starts.
fn any_start_ns(plan: &Plan, random: &mut Random) -> u64 {
    let jobs = plan.hosts.iter().flat_map(|host| &host.jobs).filter(|job| is_exchange(job));
    let starts = Vec::from_iter(jobs.map(|job| job.start_ns));
    if starts.is_empty() { 0 } else { random.pick(&starts) }
}

/// Loses, reorders, duplicates and corrupts the frames of some handshakes, and of the data that follows.
fn disturb_lines(plan: &mut Plan, random: &mut Random) {
    for _ in 0..random.between(1, 3) {
        // A lossy backend would fail its health checks.
        let station = match !plan.has_health_checks() && random.one_in(2) {
            true => Station::Backend(random.index(plan.backends_of(0).len())),
            false => Station::Host(random.index(plan.hosts.len())),
        };
        let line = (station, random.pick(&[Direction::In, Direction::Out]));
        let for_ns = random.between(20, 900) * MS;

        let fault = match random.one_in(2) {
            true => Fault::Loss { line, permille: random.pick(&[50, 300]), for_ns },
            false => Fault::Mangle { line, reorder: 200, duplicate: 200, corrupt: 50, for_ns },
        };
        plan.add_faults([(any_start_ns(plan, random), fault)]);
    }
    plan.finalize_faults(random);
}

/// Crashes, freezes or replaces the first primary just as a connection enters one of its phases.
fn interrupt_a_phase(plan: &mut Plan, random: &mut Random) {
    use arrival::*;
    let event =
        random.pick(&[CLIENT_DATA, CLIENT_DATA, SYN_ACK, SYN_ACK, SYN_ACK, BACKEND_DATA, FIN]);
    let delay_ns = random.pick(&[0, 0, 1]) * random.magnitude(10, 2_000) * US;

    let mut faults = match random.below(6) {
        0 => vec![(delay_ns, Fault::Switchover)],
        1 | 2 => {
            let freeze = Halt::Freeze(random.magnitude(20, 400) * MS);
            vec![(delay_ns, halt(random, 0, freeze))]
        }
        _ => {
            let crash = (delay_ns, halt(random, 0, Halt::Crash));
            [crash].into_iter().chain(restart(random, 0, delay_ns + 10 * MS)).collect()
        }
    };
    // The backups then lack the last steps, and the primary still has time to forward.
    if random.one_in(2) {
        let line = (Station::Link(0), Direction::Out);
        faults.iter_mut().for_each(|(at_ns, _)| *at_ns += 2 * MS);
        faults.push((0, Fault::Cut { line, for_ns: 10 * MS }));
    }

    plan.add_faults([(any_start_ns(plan, random), Fault::After { node: 0, event, faults })]);
    plan.finalize_faults(random);
}
