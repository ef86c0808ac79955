//! Validates `[[cluster.pool]]`, the backend pools of `relay` services.

pub(crate) mod backend_address;
pub(crate) mod checks;
pub(crate) mod direct;
pub(crate) mod mode;
pub(crate) mod reachable;
pub(crate) mod replay;
pub(crate) mod standby;
pub(crate) mod transparent;

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    net::{IpAddr, SocketAddr},
};

use engine::{
    addr::{Addr, Endpoint},
    settings::{BackendConfig, Balance, PoolSettings, ProxyHeader, bounds},
};

use self::backend_address::{BackendAddress, is_srv_name};
use self::direct::Forward;
use self::mode::ModeReason;
use super::Cidr;
use super::checker::Checker;
use super::schema::{BackendSection, PoolSection};

/// Maximum value of `servers`, the number of backends that one host name expands to.
const MAX_PER_NAME: u32 = 64;
/// Maximum number of pool names listed in an error message.
const MAX_LISTED: usize = 10;
/// This is 31 days, as in ipvsadm.
const MAX_STICKY_S: u32 = 2_678_400;
const DNS_PORT: u16 = 53;
const SINGLE_WRITER: &str = "single_writer";

#[derive(Debug)]
pub struct PoolIndex<'a> {
    pools: &'a [PoolSettings],
    by_name: HashMap<&'a str, u16>,
}

impl<'a> PoolIndex<'a> {
    pub fn new(pools: &'a [PoolSettings]) -> Self {
        Self { pools, by_name: pools.iter().map(|pool| &*pool.name).zip(0..=u16::MAX).collect() }
    }

    pub fn get(&self, name: &str) -> Option<&'a PoolSettings> {
        self.by_name.get(name).map(|index| &self.pools[usize::from(*index)])
    }

    /// Returns the index of the pool `name`. If there is no such pool, reports a problem at `key` and returns 0 so that
    /// validation can continue.
    pub fn resolve(&self, name: &str, key: &str, check: &mut Checker) -> u16 {
        if let Some(index) = self.by_name.get(name) {
            return *index;
        }
        let listed = self.pools.iter().take(MAX_LISTED).map(|pool| format!("\"{}\"", pool.name));
        let listed = listed.collect::<Vec<_>>().join(", ");
        let hint = match self.pools.len() {
            0 => "add [[cluster.pool]] with that name".to_owned(),
            1..=MAX_LISTED => format!("expected one of the pools: {listed}"),
            all => format!("expected one of the pools: {listed} and {} more", all - MAX_LISTED),
        };
        check.fail(key, format!("unknown pool \"{name}\""), hint);
        0
    }
}

/// Returns the number of backends that the entries of a pool expand to.
pub fn backend_count(section: &PoolSection) -> usize {
    let count = |backend: &BackendSection| backend.servers.unwrap_or(1).clamp(1, MAX_PER_NAME);
    section.backends.iter().map(|backend| count(backend) as usize).sum()
}

pub fn absolute_names(sections: &[PoolSection]) -> Vec<String> {
    let backends = sections.iter().flat_map(|pool| &pool.backends);
    backends
        .filter_map(|backend| backend.address.split(':').next()?.strip_suffix('.'))
        .map(str::to_ascii_lowercase)
        .collect()
}

/// Returns the name servers of the pools that have their own.
pub fn name_servers(
    sections: &[PoolSection],
    check: &mut Checker,
) -> BTreeMap<String, Vec<SocketAddr>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for (index, section) in sections.iter().enumerate() {
        for text in &section.name_server.0 {
            let without_port = |_| text.parse().map(|ip: IpAddr| (ip, DNS_PORT).into());
            match text.parse().or_else(without_port) {
                Ok(server) => all.entry(section.name.clone()).or_default().push(server),
                Err(_) => check.fail(
                    &format!("cluster.pool[{index}].name_server"),
                    format!("invalid name server \"{text}\""),
                    "expected an IP address with an optional port, e.g. \"127.0.0.1:8600\"",
                ),
            }
        }
    }
    all
}

/// Validates all pools. `vips` is `None` if `cluster.vip` is invalid.
pub fn pools(
    sections: &[PoolSection],
    mode_reasons: &[ModeReason],
    vips: Option<&[Cidr]>,
    check: &mut Checker,
) -> Vec<PoolSettings> {
    let mut pools: Vec<PoolSettings> = Vec::new();
    let mut names = HashSet::new();
    for (index, section) in sections.iter().enumerate() {
        let key = format!("cluster.pool[{index}]");
        let name = check.name(&format!("{key}.name"), &section.name);
        let is_new = names.insert(&section.name);
        let message = format!("\"{name}\" is already the name of another pool");
        check.require(is_new, &format!("{key}.name"), message, "give each pool a unique name");

        pools.push(read_pool(section, &key, &name, &mode_reasons[index], vips, check));
    }
    pools
}

/// Warns of the pools that accept no clients. Service discovery can render those, which must not block other changes.
pub fn warnings(pools: &[PoolSettings]) -> impl Iterator<Item = String> {
    let closed =
        pools.iter().filter(|pool| pool.backends.iter().all(|backend| backend.weight == 0));
    closed.map(|pool| {
        let condition = if pool.backends.is_empty() { "" } else { " with a weight above 0" };
        format!("pool \"{}\" has no backend{condition}, so its clients are refused", pool.name)
    })
}

/// Validates all keys of a pool except its name.
fn read_pool(
    section: &PoolSection,
    key: &str,
    name: &str,
    mode_reason: &ModeReason,
    vips: Option<&[Cidr]>,
    check: &mut Checker,
) -> PoolSettings {
    let count = backend_count(section);
    let message = format!("pool \"{name}\" has {count} backends");
    let hint = "expected at most 1024; split the pool";
    let is_valid = count <= bounds::BACKENDS.max as usize;
    check.require(is_valid, &format!("{key}.backend"), message, hint);

    let mut pool = PoolSettings::new(name, &[]);
    pool.backends = backends(section, key, vips, check);
    pool.sources = sources(section, key, vips, check);
    pool.sources_only = section.source_only;
    pool.is_transparent = section.transparent;
    pool.is_checked = section.check.is_some();
    if section.source_only && section.source.0.is_empty() {
        check.fail(&format!("{key}.source_only"), "needs source addresses", "list VIPs in source");
    }

    if let Some(word) = &section.balance {
        let failback = section.failback.unwrap_or(false);
        let choices = [
            ("round_robin", Balance::RoundRobin),
            ("least", Balance::Least),
            ("source", Balance::Source),
            (SINGLE_WRITER, Balance::SingleWriter { failback }),
        ];
        let balance = check.choice(&format!("{key}.balance"), word, &choices);
        pool.balance = balance.unwrap_or_default();
    }

    (pool.proxy_header, pool.proxy_tls) = proxy_header(section, key, check);
    pool.mode = mode::read(section, mode_reason, key, check);
    check_single_writer(section, key, check);
    read_affinity(section, key, &mut pool, check);
    read_retries_and_timers(section, key, &mut pool, check);
    pool
}

/// Reads the retry count, the timeouts and the slow start.
fn read_retries_and_timers(
    section: &PoolSection,
    key: &str,
    pool: &mut PoolSettings,
    check: &mut Checker,
) {
    if let Some(retries) = section.retries {
        let key = format!("{key}.retries");
        pool.retries = Some(check.range(&key, retries, 0, 100) as u8);
    }

    if let Some(ms) = section.connect_timeout_ms {
        let ms = check.range(&format!("{key}.connect_timeout_ms"), ms, 100, 600_000);
        pool.connect_timeout_us = u64::from(ms) * 1000;
    }
    if let Some(ms) = section.queue_ms {
        let ms = check.range(&format!("{key}.queue_ms"), ms, 0, 600_000);
        pool.queue_us = u64::from(ms) * 1000;
    }
    if let Some(seconds) = section.slow_start_s {
        let seconds = check.range(&format!("{key}.slow_start_s"), seconds, 0, 3600);
        pool.slow_start_us = u64::from(seconds) * 1_000_000;
    }
}

/// Reads the keys that keep clients on their backend. The pool must already have its algorithm.
fn read_affinity(section: &PoolSection, key: &str, pool: &mut PoolSettings, check: &mut Checker) {
    if let Some(word) = &section.hash_by {
        let key = format!("{key}.hash_by");
        pool.hashes_names =
            check.choice(&key, word, &[("address", false), ("name", true)]).unwrap_or_default();
        let hint = "set balance = \"source\", or remove hash_by";
        check.require(
            pool.balance == Balance::Source,
            &key,
            "has no effect without a source hash",
            hint,
        );
    }

    if let Some(seconds) = section.sticky_s {
        let key = format!("{key}.sticky_s");
        pool.sticky_us = u64::from(check.range(&key, seconds, 0, MAX_STICKY_S)) * 1_000_000;
    }

    pool.redispatch = section.redispatch.unwrap_or(true);
}

/// Returns the version of the pool's PROXY header, and whether the header describes the client's TLS session.
fn proxy_header(section: &PoolSection, key: &str, check: &mut Checker) -> (ProxyHeader, bool) {
    let choices = [
        ("none", (ProxyHeader::None, false)),
        ("v1", (ProxyHeader::V1, false)),
        ("v2", (ProxyHeader::V2, false)),
        ("v2-tls", (ProxyHeader::V2, true)),
    ];
    let word = section.proxy_header.as_deref().unwrap_or("none");
    check.choice(&format!("{key}.proxy_header"), word, &choices).unwrap_or_default()
}

/// Validates a pool's backends. An entry with `servers` expands to that many backends.
fn backends(
    section: &PoolSection,
    key: &str,
    vips: Option<&[Cidr]>,
    check: &mut Checker,
) -> Vec<BackendConfig> {
    let pool_limit = section.max_connections.map(|max| limit(max, key, check));
    let mut backends: Vec<BackendConfig> = Vec::new();
    let mut names = HashSet::new();
    // The index of the first backend with each address.
    let mut addresses = HashMap::new();

    for (index, backend) in section.backends.iter().enumerate() {
        let key = format!("{key}.backend[{index}]");
        let entry_names = names_of(backend, &key, check);
        for name in &entry_names {
            let message = format!("\"{name}\" is already the name of another backend in the pool");
            let hint = "give each backend a unique name";
            check.require(names.insert(name.clone()), &format!("{key}.name"), message, hint);
        }

        let weight = backend.weight.unwrap_or(BackendConfig::default_weight().into());
        let weight =
            check.range(&format!("{key}.weight"), weight, 0, bounds::WEIGHT.max.into()) as u16;
        let own_limit = backend.max_connections.map(|max| limit(max, &key, check));

        let Some(BackendAddress { host, ip, port }) = address(backend, section, &key, vips, check)
        else {
            continue;
        };
        let endpoint = Endpoint::new(Addr::from(ip), port);
        // A new address gets the index of the next backend, which does not exist yet.
        let first = *addresses.entry((endpoint, host.clone())).or_insert(backends.len());
        if let Some(earlier) = backends.get(first) {
            let message =
                format!("{} is already the address of \"{}\"", backend.address, earlier.name);
            let hint = "list each backend once; use a higher weight to send it more connections";
            check.fail(&format!("{key}.address"), message, hint);
        }

        for (place, name) in (0..).zip(entry_names) {
            backends.push(BackendConfig {
                name,
                endpoint,
                host: host.clone(),
                place,
                weight,
                backup: backend.backup,
                max_connections: own_limit.or(pool_limit),
            });
        }
    }
    backends
}

/// Returns the backend names for an entry. If a host name expands to several backends, they are numbered.
pub fn names_of(backend: &BackendSection, key: &str, check: &mut Checker) -> Vec<String> {
    let backends = backend.servers.unwrap_or(1);
    let backends = check.range(&format!("{key}.servers"), backends, 1, MAX_PER_NAME);
    let key = format!("{key}.name");
    if backends == 1 {
        return vec![check.name(&key, &backend.name)];
    }
    let suffix = format!("-{backends}");
    let last = check.name(&key, &format!("{}{suffix}", backend.name));
    let name = last.strip_suffix(&suffix).unwrap_or(&last);
    (1..=backends).map(|number| format!("{name}-{number}")).collect()
}

/// Parses and validates a backend's address. Returns `None` if it cannot be parsed.
fn address(
    backend: &BackendSection,
    pool: &PoolSection,
    key: &str,
    vips: Option<&[Cidr]>,
    check: &mut Checker,
) -> Option<BackendAddress> {
    let (key, text) = (format!("{key}.address"), &backend.address);
    // A direct backend needs no port, so the last group of a bare IPv6 address is not ambiguous.
    let is_bare = pool.forward == Forward::Direct && text.parse::<std::net::Ipv6Addr>().is_ok();
    let bracketed = if is_bare { format!("[{text}]") } else { text.clone() };
    let address = match BackendAddress::read(&bracketed) {
        Ok(address) => address,
        Err(hint) => {
            check.fail(&key, format!("invalid backend address \"{text}\""), hint);
            return None;
        }
    };
    if let Some(misplaced) = address.validate(vips) {
        let target = if address.host.is_empty() { address.ip.to_string() } else { text.clone() };
        check.fail(&key, misplaced.message(&target), misplaced.hint());
    }
    let several = backend.servers.is_some_and(|backends| backends > 1);
    let message =
        format!("\"{text}\" is a single address, but servers = {}", backend.servers.unwrap_or(1));
    let hint = "use a host name that resolves to several addresses, or remove servers";
    check.require(!(several && address.host.is_empty()), &key, message, hint);
    if is_srv_name(&address.host, address.port) {
        let message = "a transparent pool cannot use SRV records";
        check.require(!pool.transparent, &key, message, "use a host name with a port");
        return Some(address);
    }
    let check_needs_port = pool.check.is_some() && pool.check_port.or(backend.check_port).is_none();
    let message = format!("\"{text}\" has no port for the health check");
    let hint = "add a port, or set check_port in the pool";
    check.require(address.port > 0 || !check_needs_port, &key, message, hint);
    Some(address)
}

fn limit(max: u32, key: &str, check: &mut Checker) -> u32 {
    check.range(&format!("{key}.max_connections"), max, 1, bounds::CONNECTIONS.max)
}

fn check_single_writer(section: &PoolSection, key: &str, check: &mut Checker) {
    if section.balance.as_deref() != Some(SINGLE_WRITER) {
        let hint = "set balance = \"single_writer\", or remove failback";
        let message = "has no effect without a single writer";
        check.require(section.failback.is_none(), &format!("{key}.failback"), message, hint);
        return;
    }
    let message =
        "a single writer is replaced only when it fails its health checks, but the pool has none";
    let hint = "add a check, such as check = \"connect\"";
    check.require(section.check.is_some(), &format!("{key}.balance"), message, hint);
    let resets_backups = section.when_up.as_deref().is_some_and(|action| action != "keep");
    let message = "would reset the connections of a backend that is still the writer";
    check.require(
        !resets_backups,
        &format!("{key}.when_up"),
        message,
        "use failback = true instead",
    );
}

fn sources(
    section: &PoolSection,
    key: &str,
    vips: Option<&[Cidr]>,
    check: &mut Checker,
) -> Vec<Addr> {
    let Some(vips) = vips else { return Vec::new() };
    let key = format!("{key}.source");
    let mut sources: Vec<Addr> = Vec::new();
    for text in &section.source.0 {
        let address = text.parse::<IpAddr>().ok();
        let vip = vips.iter().find(|vip| Some(vip.address) == address);
        let message = format!("\"{text}\" is not a VIP");
        let hint = "expected an address in cluster.vip, without prefix length";
        check.require(vip.is_some(), &key, message, hint);
        sources.extend(vip.map(|vip| Addr::from(vip.address)));
    }
    if sources.is_empty() && section.forward != Forward::Direct {
        // A client may connect over a different IP version than the backend uses.
        sources.extend(vips.iter().map(|vip| Addr::from(vip.address)));
    }
    sources
}
