//! Varies the settings that must not change the outcome of any connection.

use engine::settings::{PoolMode, ProxyHeader};

use super::Plan;
use random::Random;

pub(super) fn vary(plan: &mut Plan, random: &mut Random) {
    let config = plan.machines[0].shard.clone();
    for port in config.services.iter().map(|service| service.port) {
        let (dscp, idle_us) = (random.pick(&[0, 46]), random.pick(&[3_000_000, 4_000_000]));
        let log = random.pick(&[(false, false), (true, false), (true, true)]);
        plan.edit_service(port, |service| {
            service.dscp = dscp;
            service.keepalive.iter_mut().for_each(|keepalive| keepalive.idle_us = idle_us);
            (service.clients.log, service.clients.log_skips_empty) = log;
            service.clients.log_starts = log == (true, false);
        });
    }
    (0..config.pools.len()).for_each(|pool| vary_pool(plan, random, pool));
    let mut clients = plan.hosts.iter().flat_map(|host| &host.jobs).filter_map(|job| job.tls);
    let (requires_tls13, has_alpn) = (clients.all(|it| !it.is_tls12), random.permille(500));
    let extra_wait_us = random.pick(&[0, 5_000_000]);
    for machine in &mut plan.machines {
        (machine.tls.requires_tls13, machine.tls.has_alpn) = (requires_tls13, has_alpn);
    }
    plan.edit_standby(|standby| standby.wait_us += extra_wait_us);
    let clients =
        plan.hosts.iter_mut().flat_map(|host| &mut host.jobs).flat_map(|job| &mut job.tls);
    clients.for_each(|client| client.expects_alpn = has_alpn);
    plan.finalize_faults(random);
    let disables_tickets = random.permille(300);
    plan.machines.iter_mut().for_each(|machine| machine.tls.disables_tickets = disables_tickets);
}

fn vary_pool(plan: &mut Plan, random: &mut Random, index: usize) {
    let mut pool = plan.machines[0].shard.pools[index].clone();
    pool.connect_timeout_us = random.pick(&[5_000_000, 6_000_000]);
    pool.slow_start_us = random.pick(&[0, 2_000_000]);
    pool.backends.iter_mut().for_each(|backend| backend.weight = random.pick(&[1, 1, 1, 3]));
    // Forwarding pools get version 2 at `Level::LateBinding`.
    if pool.proxy_header == ProxyHeader::V1 && !pool.forwards() && random.permille(600) {
        pool.proxy_header = ProxyHeader::V2;
    }
    pool.proxy_tls = pool.proxy_header == ProxyHeader::V2 && random.permille(500);
    let may_differ = plan.backends[plan.backends_of(index)].iter().any(|it| it.differs);
    if let PoolMode::Replay(replay) = &mut pool.mode {
        replay.compares_validators = may_differ || random.permille(500);
    }
    plan.edit_pool(index, |config| config.clone_from(&pool));
}
