//! Requires that every service and pool key in the configuration schema is varied or has a reason not to be.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use engine::settings::{Balance, PoolSettings, ServiceKind, ServiceSettings};
use worker::checks::{CheckKind, PoolCheck};

use super::*;
use crate::plan::{Level, Plan};

const SCHEMA: &str = concat!(
    include_str!("../../../../../config/src/schema/service.rs"),
    include_str!("../../../../../config/src/schema/pool.rs"),
);

/// Keys that worlds do not vary, and the reasons.
const EXEMPT: &[(&str, &str)] = &[
    (
        "service.root service.dotfiles service.tls_key_file",
        "They select files, and worlds have no disk.",
    ),
    (
        "service.directory_index",
        "A listing is built when the files are loaded, and is then served like a file.",
    ),
    ("service.length", "An endless stream differs only in never ending, and every world must end."),
    (
        "service.backlog",
        "It matters only in a SYN flood, and worlds have at most a few dozen clients.",
    ),
    (
        "service.tls_client_ca_file service.tls_crl_file",
        "Simulated certificates and signatures are fake.",
    ),
    (
        "pool.replay_pause_ms",
        "Lossy lines can exceed any limit, which would excuse every failed replay.",
    ),
    (
        "pool.check_method pool.check_path pool.check_host pool.check_status pool.check_send pool.check_expect \
         pool.check_user pool.check_ca_file",
        "A check's protocol runs outside the log, and a shard sees only its result.",
    ),
    ("backend.servers pool.name_server", "Worlds have no name server."),
];

/// Returns each key of the schema as `table.key`.
fn schema_keys() -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for item in SCHEMA.split("pub struct ").skip(1) {
        let Some((table, rest)) = item.split_once("Section {") else { continue };
        let lines = rest.lines().take_while(|line| *line != "}");
        let fields = lines.filter_map(|line| line.trim().strip_prefix("pub ")?.split_once(':'));
        keys.extend(fields.map(|(name, _)| format!("{}.{name}", table.to_lowercase())));
    }
    keys
}

/// The values that the workers have received for each key.
#[derive(Default)]
struct Values(BTreeMap<String, BTreeSet<String>>);

impl Values {
    fn add(&mut self, table: &str, values: &[(&str, &dyn Debug)]) {
        for (key, value) in values {
            self.0.entry(format!("{table}.{key}")).or_default().insert(format!("{value:?}"));
        }
    }

    /// Adds the settings of the services that have clients, and of their pools.
    fn add_plan(&mut self, plan: &Plan) {
        let (machine, acceptor) =
            (&plan.machines[0], Arc::new(Acceptor::new(crypto::environment())));
        let (check_queue, _) = crossbeam::channel::unbounded();
        let group = &config(machine, Incarnation(1), None, &acceptor, &check_queue).groups[0];
        for service in &group.shard.services {
            if !plan.hosts.iter().flat_map(|it| &it.jobs).any(|it| it.work.port() == service.port) {
                continue;
            }
            self.add_service(service);
            service.tls.iter().for_each(|tls| self.add_tls(machine, tls));
            let ServiceKind::Relay { pool } = service.kind else { continue };
            let pool = usize::from(pool);
            self.add("service", &[("pool", &pool)]);
            self.add_pool(&group.shard.pools[pool]);
            self.add_check(machine.checks.get(pool));
        }
    }

    fn add_service(&mut self, service: &ServiceSettings) {
        let ServiceSettings { limits, clients, .. } = service;
        self.add(
            "service",
            &[
                ("name", &service.name),
                ("kind", &service.kind),
                ("port", &service.port),
                ("vip", &service.vips),
                ("commit", &service.commit),
                ("nagle", &service.nagle),
                ("dscp", &service.dscp),
                ("congestion", &service.congestion),
                ("keepalive_s", &service.keepalive),
                ("idle_timeout_s", &service.idle_timeout_us),
                ("send_buffer_kib", &service.send_buffer_bytes),
                ("recv_buffer_kib", &service.recv_buffer_bytes),
                ("syn_cookies_above", &service.cookies_above),
                ("max_connections", &limits.max_connections),
                ("max_buffer_mib", &limits.max_blocks),
                ("at_limit", &limits.at_limit),
                ("log_connections", &clients.log),
                ("allow", &clients.allow),
                ("deny", &clients.deny),
                ("proxy_from", &clients.proxy_from),
                ("routes", &clients.routes),
            ],
        );
        if let Some(rate) = limits.rate {
            self.add(
                "service",
                &[("connections_per_s", &rate.per_second), ("connections_burst", &rate.burst)],
            );
        }
        if let ServiceKind::Stream { rate_bps, seed, .. } = service.kind {
            self.add("service", &[("rate_bps", &rate_bps), ("seed", &seed)]);
        }
        for route in &clients.routes {
            self.add("route", &[("server_name", &route.server_names), ("pool", &route.pool)]);
        }
    }

    fn add_tls(&mut self, machine: &Machine, options: &TlsSettings) {
        let settings = tls_settings(machine);
        self.add(
            "service",
            &[
                ("tls_cert_file", &machine.tls.certificate_len),
                ("tls_min_version", &settings.min_version),
                ("tls_alpn", &settings.alpn),
                ("tls_session_tickets", &settings.disables_tickets),
                ("tls_handshake_ms", &options.handshake_us),
                ("tls_max_handshakes", &options.max_handshakes),
            ],
        );
    }

    fn add_pool(&mut self, pool: &PoolSettings) {
        self.add(
            "pool",
            &[
                ("name", &pool.name),
                ("source", &pool.sources),
                ("source_only", &pool.sources_only),
                ("balance", &pool.balance),
                ("hash_by", &pool.hashes_names),
                ("redispatch", &pool.redispatch),
                ("transparent", &pool.is_transparent),
                ("sticky_s", &pool.sticky_us),
                ("retries", &pool.retries),
                ("failback", &(pool.balance == Balance::SingleWriter { failback: true })),
                ("proxy_header", &pool.proxy_header),
                ("forward", &pool.forwards()),
                ("replay", &pool.replay().map(|it| it.is_http)),
                ("replay_kib", &pool.replay().unwrap_or_default().max_kib),
                ("replay_validators", &pool.replay().unwrap_or_default().compares_validators),
                ("replay_ranges", &pool.replay().unwrap_or_default().resumes_ranges),
                ("connect_timeout_ms", &pool.connect_timeout_us),
                ("max_connections", &pool.backends[0].max_connections),
                ("queue_ms", &pool.queue_us),
                ("slow_start_s", &pool.slow_start_us),
                ("backends", &pool.backends.len()),
            ],
        );
        if let Some(standby) = pool.standby() {
            self.add(
                "pool",
                &[
                    ("standby", &standby.is_http),
                    ("standby_release", &standby.waits_for_both),
                    ("standby_lag_kib", &standby.max_lag_bytes),
                    ("standby_wait_ms", &standby.wait_us),
                    ("standby_stateless", &standby.is_stateless),
                ],
            );
        }
        for backend in &pool.backends {
            self.add(
                "backend",
                &[
                    ("name", &backend.name),
                    ("address", &backend.endpoint),
                    ("weight", &backend.weight),
                    ("backup", &backend.backup),
                    ("max_connections", &backend.max_connections),
                ],
            );
        }
    }

    fn add_check(&mut self, check: Option<&PoolCheck>) {
        self.add("pool", &[("check", &check.map(|check| &check.kind))]);
        let Some(check) = check else { return };
        self.add("backend", &[("check_port", &check.backend_ports)]);
        self.add(
            "pool",
            &[
                ("check_port", &check.port),
                ("check_command", &matches!(check.kind, CheckKind::Command { .. })),
                ("check_every_ms", &check.every_us),
                ("check_fast_ms", &check.fast_us),
                ("check_timeout_ms", &check.timeout_us),
                ("check_rise", &check.rise),
                ("check_fall", &check.fall),
                ("when_down", &check.resets),
                ("when_up", &check.resets_backups),
            ],
        );
    }
}

#[test]
fn every_service_and_pool_key_is_varied_or_exempt() {
    let mut values = Values::default();
    // These worlds take long to generate, and have no settings of their own.
    let skipped = [
        Level::Routed,
        Level::Crowds,
        Level::Networks,
        Level::Probes,
        Level::Outages,
        Level::Upgrades,
        Level::Overload,
        Level::Gateways,
        Level::Uptime,
        Level::Races,
        Level::Splits,
        Level::Decisions,
        Level::LateBinding,
        Level::Disconnects,
    ];
    for level in Level::EXTRA.into_iter().filter(|level| !skipped.contains(level)) {
        let seeds = if matches!(level, Level::Sticky | Level::Transparent) { 3 } else { 300 };
        (0..seeds).for_each(|seed| values.add_plan(&Plan::at(level, seed)));
    }
    let varied = values.0.iter().filter(|(_, seen)| seen.len() > 1).map(|(key, _)| key.as_str());
    let exempt = EXEMPT.iter().flat_map(|(keys, _reason)| keys.split_whitespace());
    let mut keys = schema_keys();
    for key in varied.chain(exempt) {
        assert!(keys.remove(key), "{key} is not in the schema, or is both varied and exempt");
    }
    assert!(
        keys.is_empty(),
        "no world varies {keys:?}: vary each key in testing/sim/src/plan and record it in `Values`, or add it to `EXEMPT`"
    );
}
