//! Generates worlds whose queues are so small that a few dozen forwarded connections overflow them,
//! as 100,000 do in production.

use std::sync::Arc;

use engine::settings::{Balance, Keepalive};
use random::Random;

use super::fast_path::forwards_first_client;
use super::{Fault, JobPlan, Level, OutageKind, Plan, relays};
use crate::host::exchange::{Exchange, HEADER_LEN, RELAY_PORT};
use crate::host::work::{Behavior, Work};
use crate::net::{Conditions, Station};
use crate::time::{MS, S};

const CLIENTS: usize = 48;
const ARRIVAL_INTERVAL_NS: u64 = 5 * MS;
/// By this time, all clients have connected and have fallen silent.
const SETTLED_NS: u64 = 1_500 * MS;
const FAULTS_END_NS: u64 = 6 * S;

/// What happens to the clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crowd {
    /// The primary changes while the backends hold the connections only as SYN cookies.
    Cookies,
    /// The primary changes while the connections are idle. Its probes must be paced.
    Failover,
    /// The first backend is disabled, or replaced as the writer. All its connections must be reset.
    Reset,
    /// The faults and reloads of another level.
    Faults,
}

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 180);
    let crowd = [Crowd::Cookies, Crowd::Failover, Crowd::Reset, Crowd::Faults][seed as usize % 4];
    let levels = [Level::Forwarding, Level::Mixed, Level::Host, Level::Routed];
    let mut plan = Plan::find(random, &levels, forwards_all_clients);
    plan.crowd = Some(crowd);

    for machine in &mut plan.machines {
        Arc::make_mut(&mut machine.shard).max_packets_per_step = 16;
        machine.gate_frames = 32;
        machine.queue_frames = 32;
        // Half of the mass resets must also take their connections back from the kernel.
        if seed % 8 == 6 {
            machine.offloaded_per_shard = 64;
        }
    }
    add_clients(&mut plan, crowd, random);
    if crowd == Crowd::Faults {
        return plan;
    }

    remove_disturbances(&mut plan, random);
    if crowd != Crowd::Reset || random.permille(500) {
        let failover =
            if random.permille(500) { Fault::Switchover } else { Fault::Stop { node: 0 } };
        plan.add_faults([(SETTLED_NS, failover)]);
    }
    match crowd {
        Crowd::Cookies => overload_backends(&mut plan),
        Crowd::Reset => end_first_backend(&mut plan, random),
        Crowd::Failover | Crowd::Faults => shrink_receive_rings(&mut plan),
    }
    plan
}

fn forwards_all_clients(plan: &Plan) -> bool {
    let machine = &plan.machines[0];
    let [pool] = &machine.shard.pools[..] else { return false };
    let has_limits =
        machine.shard.services.iter().any(|service| {
            service.limits != Default::default() || service.idle_timeout_us.is_some()
        }) || machine.shard.sources != Default::default()
            || pool.backends.iter().any(|backend| backend.max_connections.is_some());

    forwards_first_client(plan)
        && plan.hosts.iter().all(|host| host.version == plan.hosts[0].version)
        && pool.backends.len() > 1
        && !has_limits
        && machine.tls.ports.is_empty()
        && machine.rules.is_empty()
        && plan.transition.is_none()
        && plan.diverges.is_none()
}

fn add_clients(plan: &mut Plan, crowd: Crowd, random: &mut Random) {
    // A second segment provokes a RST from a cookie, which the primary must see in order to drop it.
    let sees_all_segments = plan.routed.is_none() && !plan.is_direct();
    let max_upload = if plan.backends[0].proxy_header || sees_all_segments { 4_000 } else { 300 };
    let hosts = plan.hosts.len();

    for (index, host) in plan.hosts.iter_mut().enumerate() {
        let job = |number| {
            let up = random.between(200, max_upload);
            let silence_ns = if crowd == Crowd::Faults { S } else { FAULTS_END_NS + S };
            let behavior = match crowd {
                Crowd::Cookies => Behavior::PROMPT,
                _ => Behavior { chunk: HEADER_LEN + up / 2, silence_ns, ..Behavior::PROMPT },
            };

            let start_ns = 300 * MS + (number * hosts + index) as u64 * ARRIVAL_INTERVAL_NS;
            let exchange = Exchange::of(index, number, up, random.between(1, 1_000));
            JobPlan::new(start_ns, Work::Exchange(exchange), behavior)
        };
        host.jobs = (0..CLIENTS / hosts).map(job).collect();
    }
}

/// Leaves nothing that could excuse a lost connection or a lost frame.
fn remove_disturbances(plan: &mut Plan, random: &mut Random) {
    plan.faults.clear();
    plan.faults_end_ns = FAULTS_END_NS;

    let client_delay_ns = random.pick(&[0, 25 * MS]);
    for ((station, _), conditions) in &mut plan.lines {
        *conditions = Conditions::IDEAL;
        if matches!(station, Station::Host(_)) {
            conditions.delay_ns += client_delay_ns;
        }
    }

    relays::add_health_checks(plan, random, &[200_000]);
}

fn overload_backends(plan: &mut Plan) {
    for backend in plan.backends_of(0) {
        plan.backends[backend].has_full_queue_in_stall = true;
        plan.add_faults([(0, Fault::Backend { backend, kind: OutageKind::Stall, for_ns: 5 * S })]);
    }
}

fn shrink_receive_rings(plan: &mut Plan) {
    // Keepalives that a failover has delayed are due together, and the pacer's burst is not scaled.
    let keepalive = Keepalive { idle_us: 20_000_000, interval_us: 1_000_000, probes: 6 };
    plan.edit_service(RELAY_PORT, |service| service.keepalive = Some(keepalive));

    for machine in &mut plan.machines {
        machine.receive_ring = Some(24);
    }
}

fn end_first_backend(plan: &mut Plan, random: &mut Random) {
    let has_writer = random.permille(500);
    plan.edit_pool(0, |pool| {
        pool.balance = if has_writer {
            Balance::SingleWriter { failback: false }
        } else {
            Balance::RoundRobin
        };
        for (index, backend) in pool.backends.iter_mut().enumerate() {
            backend.backup = index > 0;
        }
    });

    // The command must also reach connections whose backend was missing during the failover.
    if !has_writer && random.permille(600) {
        for node in 0..plan.machines.len() {
            let machine = &mut plan.machines[node];
            machine.readded_backend = Some(machine.shard.pools[0].backends[0].clone());
            plan.add_faults(
                [1, 2].map(|edition| (u64::from(edition) * S, Fault::Reload { node, edition })),
            );
        }
    }

    let command = Fault::BackendCommand { backend: 0, weight: 0, ends: !has_writer };
    plan.add_faults([(SETTLED_NS + 1_500 * MS, command)]);
}
