//! Selects the mode of each pool. A pool without a `forward` key forwards, unless that would turn off another key.

use std::collections::HashMap;

use engine::settings::PoolMode;

use super::direct::Forward;
use super::{replay, standby};
use crate::checker::Checker;
use crate::schema::{PoolSection, ServiceSection};
use crate::services::tls::has_tls;

/// Why a pool has its mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ModeReason {
    /// The pool has a `forward` key.
    Explicit,
    /// The pool forwards, because nothing needs a relay.
    Default,
    /// The pool relays, because this setting applies only to relayed connections.
    NeededBy(String),
}

/// Returns the reason for the mode of each pool. `has_tcp_keys` is whether `[cluster.tcp]` differs from its defaults.
pub fn reasons(
    pools: &[PoolSection],
    services: &[ServiceSection],
    has_tcp_keys: bool,
) -> Vec<ModeReason> {
    let mut by_services = HashMap::new();
    for service in services {
        let Some(key) = relay_key(service) else { continue };
        for pool in service.pool.iter().chain(service.routes.iter().map(|route| &route.pool)) {
            by_services.entry(pool).or_insert_with(|| format!("{key} in service {}", service.name));
        }
    }

    let reason = |pool: &PoolSection| {
        if pool.forward != Forward::Unset {
            return ModeReason::Explicit;
        }
        let setting = failover_key(pool)
            .map(String::from)
            .or_else(|| by_services.get(&pool.name).cloned())
            .or_else(|| has_tcp_keys.then(|| "[cluster.tcp]".into()));
        setting.map_or(ModeReason::Default, ModeReason::NeededBy)
    };
    pools.iter().map(reason).collect()
}

fn failover_key(pool: &PoolSection) -> Option<&'static str> {
    let mut keys = [("replay", &pool.replay), ("standby", &pool.standby)].into_iter();
    keys.find(|(_, value)| !matches!(value, replay::ProtocolSetting::Off)).map(|(key, _)| key)
}

/// Returns a key of the service that forwarded connections would ignore. Writing out a default does not count.
fn relay_key(service: &ServiceSection) -> Option<&'static str> {
    let keys = [
        ("tls_cert_file", has_tls(service)),
        ("send_buffer_kib", service.send_buffer_kib.is_some()),
        ("recv_buffer_kib", service.recv_buffer_kib.is_some()),
        ("max_buffer_mib", service.max_buffer_mib.is_some()),
        ("nagle", service.nagle == Some(true)),
        ("dscp", service.dscp.is_some_and(|dscp| dscp != 0)),
        ("congestion", service.congestion.as_ref().is_some_and(|name| name != "cubic")),
    ];
    keys.into_iter().find_map(|(key, is_set)| is_set.then_some(key))
}

/// Returns the pool's mode. A section that selects several has a [conflict](crate::conflicts).
pub fn read(
    section: &PoolSection,
    reason: &ModeReason,
    key: &str,
    check: &mut Checker,
) -> PoolMode {
    let replay = replay::read(section, key, check).map(PoolMode::Replay);
    let standby = standby::read(section, key, check).map(PoolMode::Standby);
    match section.forward {
        Forward::Direct => PoolMode::Direct,
        Forward::Yes => PoolMode::Forward,
        Forward::Unset if *reason == ModeReason::Default => PoolMode::Forward,
        Forward::Unset | Forward::No => replay.or(standby).unwrap_or(PoolMode::Relay),
    }
}
