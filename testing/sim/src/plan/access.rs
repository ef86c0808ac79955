//! Generates access lists, upstream proxies and routes, and clients that are silent while a reload changes them.

use std::net::IpAddr;
use std::sync::Arc;

use engine::settings::{AtLimit, ServiceKind, ServiceSettings};

use super::rules::{Network, Rules, Verdict};
use super::{Fault, JobPlan, LAN, Level, Plan, Version, relays, reload, settings};
use crate::host::Address;
use crate::host::exchange::RELAY_PORT;
use crate::host::preamble::Preamble;
use crate::host::proxy::Claim;
use crate::host::work::Work;
use crate::time::{MS, S};
use random::Random;

/// The number of the network that contains the clients behind a proxy.
const REMOTE: u8 = 99;
const PATTERNS: [&str; 4] = ["*.example.org", "db.example.org", "*.eu.example.org", "example.org"];
const NAMES: [&str; 7] = [
    "db.example.org",
    "DB.Example.ORG",
    "eu.example.org",
    "a.b.eu.example.org",
    "example.org",
    "myexample.org",
    "db.example.org.test",
];

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 40);
    let mut plan = Plan::find(random, &[Level::Mixed, Level::Tls, Level::Tls], Plan::has_exchanges);
    if plan.reload_times().next().is_none() && random.permille(700) {
        reload::add(&mut plan, random);
    }
    let routed = (!plan.is_direct() && random.permille(700)).then(|| add_pool(&mut plan, random));
    for service in plan.machines[0].shard.services.clone() {
        let mut editions = editions(&plan, random, &service, routed);
        if matches!(service.kind, ServiceKind::Http { .. }) {
            // An `http` connection adopts new rules between responses, and is closed if they deny its client.
            editions = [(); 3].map(|()| editions[0].clone());
        }
        let at_limit = random.pick(&[AtLimit::Drop, AtLimit::Reset]);
        plan.edit_service(service.port, |service| {
            editions[0].configure(service);
            service.limits.at_limit = at_limit;
        });
        for machine in &mut plan.machines {
            machine.rules.insert(service.port, editions.clone());
        }
    }
    let reloads_ns: Vec<u64> = plan.reload_times().collect();
    for (index, host) in plan.hosts.iter_mut().enumerate() {
        for job in &mut host.jobs {
            let rules = &plan.machines[0].rules[&job.work.port()][0];
            job.preamble =
                preamble(random, job, rules.is_proxy(Address::of(index, host.version).ip));
            if !reloads_ns.is_empty() && random.permille(600) {
                let until_ns = random.pick(&reloads_ns) + random.magnitude(20, 500) * MS;
                job.preamble.silence_ns = until_ns.saturating_sub(job.start_ns);
            }
        }
    }
    settings::vary(&mut plan, random);
    plan
}

/// Adds a pool that clients can reach only through a route. Returns its index.
fn add_pool(plan: &mut Plan, random: &mut Random) -> usize {
    let (pool, count) = (plan.machines[0].shard.pools.len(), random.between(1, 2));
    let proxy_header = random.permille(600);
    relays::add_backends(plan, random, count, proxy_header);
    plan.machines.iter_mut().for_each(|it| drop(Arc::make_mut(&mut it.shard).services.pop()));
    pool
}

/// Generates a service's rules for each edition. Its proxies stay the same, because they always send a header.
fn editions(
    plan: &Plan,
    random: &mut Random,
    service: &ServiceSettings,
    routed: Option<usize>,
) -> [Rules; 3] {
    let mut fixed = Rules { fallback: Verdict::Served, ..Rules::default() };
    let mut pools = Vec::new();
    if let ServiceKind::Relay { pool } = service.kind {
        fixed.fallback = Verdict::Pool(pool.into());
        if (pool > 0 || !plan.is_direct()) && random.permille(600) {
            fixed.proxy_from = networks(random, &[LAN]);
        }
        if service.port == RELAY_PORT {
            pools.extend(routed.into_iter().flat_map(|routed| [0, routed, routed]));
        } else if plan.machines[0].tls.ports.contains(&service.port) {
            pools.push(pool.into());
        }
    }
    if random.permille(100) {
        fixed.vips = vec![plan.hosts[0].version.nth_vip(plan.hosts[0].vip)];
    }
    let draw = |random: &mut Random| {
        let mut rules = fixed.clone();
        if random.permille(250) {
            rules.allow = [(); 2].map(|()| networks(random, &[LAN, REMOTE])).concat();
        }
        if random.permille(400) {
            let net = random.pick(&[LAN, REMOTE, REMOTE]);
            rules.deny = networks(random, &[net]);
        }
        for pattern in PATTERNS {
            if !pools.is_empty() && random.permille(700) {
                rules.routes.push((pattern, random.pick(&pools)));
            }
        }
        if !rules.routes.is_empty() && random.permille(250) {
            rules.fallback = Verdict::Refused;
        }
        rules
    };
    let first = draw(random);
    [0, 400, 400].map(|chance| if random.permille(chance) { draw(random) } else { first.clone() })
}

/// Returns small networks of both IP versions that contain some of the clients in each of `nets`.
fn networks(random: &mut Random, nets: &[u8]) -> Vec<Network> {
    let of_net = |net: &u8| {
        let (host, bits) = random.pick(&[(10, 0), (11, 0), (10, 1), (12, 2), (8, 3)]);
        [
            (Version::V4.address(*net, host), 32 - bits),
            (Version::V6.address(*net, host), 128 - bits),
        ]
    };
    nets.iter().flat_map(of_net).collect()
}

fn preamble(random: &mut Random, job: &JobPlan, is_proxy: bool) -> Preamble {
    let client: IpAddr =
        random.pick(&[Version::V4, Version::V6]).address(REMOTE, random.between(10, 12) as u8);
    let (v1, v2) = (Claim::V1(client), Claim::V2(client));
    let has_hello =
        job.tls.is_none() && matches!(job.work, Work::Exchange(_)) && random.permille(850);
    let has_name = (has_hello || job.tls.is_some()) && random.permille(900);
    Preamble {
        silence_ns: if random.permille(50) { 6 * S } else { 0 },
        pause: (random.magnitude(1, 2000) as usize, random.pick(&[0, 0, MS, 300 * MS])),
        claim: (is_proxy && random.permille(850))
            .then(|| random.pick(&[v1, v1, v2, v2, Claim::Local])),
        server_name: has_name.then(|| random.pick(&NAMES)),
        hello_record_len: has_hello.then(|| random.pick(&[100, 16_384, 16_384])),
        awaits_greeting: false,
    }
}

impl Plan {
    fn reload_times(&self) -> impl Iterator<Item = u64> {
        let reloads = self.faults.iter().filter(|it| matches!(it.fault, Fault::Reload { .. }));
        reloads.map(|timed| timed.at_ns)
    }
}
