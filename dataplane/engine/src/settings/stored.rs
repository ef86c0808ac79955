//! The serialized form of pools, which nodes compare and snapshots contain. It has two parts, because the last release
//! rejects unknown fields in the first.

use std::collections::BTreeMap;

use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};

use super::{
    BackendConfig, Balance, PoolMode, PoolSettings, ProxyHeader, Replay, ReplaySettings,
    StandbySettings,
};
use crate::addr::Addr;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredPool {
    pub config: Base,
    pub options: Extension,
}

/// The part that is fixed.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Base {
    name: String,
    backends: Vec<BackendConfig>,
    balance: BaseBalance,
    sources: Vec<Addr>,
    proxy_header: ProxyHeader,
    #[serde(default, skip_serializing_if = "is_default")]
    forward: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    direct: bool,
    connect_timeout_us: u64,
    queue_us: u64,
    slow_start_us: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    replay: Replay,
    #[serde(default, skip_serializing_if = "is_default")]
    replay_kib: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum BaseBalance {
    RoundRobin,
    Least,
    Source,
}

impl Base {
    fn of(pool: &PoolSettings) -> Base {
        let replay_kib = pool.replay_limits().max_kib;
        Base {
            name: pool.name.clone(),
            backends: pool.backends.clone(),
            balance: match pool.balance {
                Balance::RoundRobin | Balance::SingleWriter { .. } => BaseBalance::RoundRobin,
                Balance::Least => BaseBalance::Least,
                Balance::Source => BaseBalance::Source,
            },
            sources: pool.sources.clone(),
            proxy_header: pool.proxy_header,
            forward: pool.forwards(),
            direct: pool.is_direct(),
            connect_timeout_us: pool.connect_timeout_us,
            queue_us: pool.queue_us,
            slow_start_us: pool.slow_start_us,
            replay: pool.replay().map_or(Replay::Off, ReplaySettings::protocol),
            replay_kib: (replay_kib != ReplaySettings::default().max_kib).then_some(replay_kib),
        }
    }
}

/// The part that can grow. Omit a new field while it has its default, so that the last release sees no difference.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Extension {
    replay_validators: bool,
    replay_pause_us: u64,
    #[serde(skip_serializing_if = "is_default")]
    standby: Option<StandbySettings>,
    #[serde(skip_serializing_if = "is_default")]
    proxy_tls: bool,
    #[serde(skip_serializing_if = "is_default")]
    single_writer: bool,
    #[serde(skip_serializing_if = "is_default")]
    failback: bool,
    #[serde(skip_serializing_if = "is_default")]
    source_only: bool,
    #[serde(skip_serializing_if = "is_default")]
    hash_by_name: bool,
    #[serde(skip_serializing_if = "is_default")]
    no_redispatch: bool,
    #[serde(skip_serializing_if = "is_default")]
    retries: Option<u8>,
    #[serde(skip_serializing_if = "is_default")]
    transparent: bool,
    #[serde(skip_serializing_if = "is_default")]
    sticky_us: u64,
    #[serde(skip_serializing_if = "is_default")]
    replay_ranges: bool,
    #[serde(skip_serializing_if = "is_default")]
    checked: bool,
}

impl Extension {
    pub fn of(pool: &PoolSettings) -> Extension {
        // Every field is listed, so that a new one fails to compile until it is stored.
        let PoolSettings {
            name: _,
            backends: _,
            mode: _,
            sources: _,
            proxy_header: _,
            connect_timeout_us: _,
            queue_us: _,
            slow_start_us: _,
            balance,
            proxy_tls,
            sources_only,
            hashes_names,
            redispatch,
            is_checked,
            retries,
            is_transparent,
            sticky_us,
        } = *pool;
        Extension {
            replay_validators: pool.replay_limits().compares_validators,
            replay_pause_us: pool.replay_limits().max_pause_us,
            standby: pool.standby(),
            proxy_tls,
            single_writer: pool.has_single_writer(),
            failback: balance == Balance::SingleWriter { failback: true },
            source_only: sources_only,
            hash_by_name: hashes_names,
            no_redispatch: !redispatch,
            retries,
            transparent: is_transparent,
            sticky_us,
            replay_ranges: pool.replay_limits().resumes_ranges,
            checked: is_checked,
        }
    }

    /// Returns `pool` with these options.
    pub fn applied_to(self, pool: &PoolSettings) -> PoolSettings {
        StoredPool { config: Base::of(pool), options: self }.into()
    }
}

impl Default for Extension {
    fn default() -> Extension {
        Extension::of(&PoolSettings::new("", &[]))
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl From<&PoolSettings> for StoredPool {
    fn from(pool: &PoolSettings) -> StoredPool {
        StoredPool { config: Base::of(pool), options: Extension::of(pool) }
    }
}

impl From<StoredPool> for PoolSettings {
    fn from(StoredPool { config, options }: StoredPool) -> PoolSettings {
        let replay = ReplaySettings {
            is_http: config.replay == Replay::Http,
            max_kib: config.replay_kib.unwrap_or(ReplaySettings::default().max_kib),
            compares_validators: options.replay_validators,
            resumes_ranges: options.replay_ranges,
            max_pause_us: options.replay_pause_us,
        };
        let mode = match config.replay {
            _ if config.forward && config.direct => PoolMode::Direct,
            _ if config.forward => PoolMode::Forward,
            Replay::Off => options.standby.map_or(PoolMode::Relay, PoolMode::Standby),
            Replay::Http | Replay::Plain => PoolMode::Replay(replay),
        };
        let balance = match config.balance {
            _ if options.single_writer => Balance::SingleWriter { failback: options.failback },
            BaseBalance::RoundRobin => Balance::RoundRobin,
            BaseBalance::Least => Balance::Least,
            BaseBalance::Source => Balance::Source,
        };

        PoolSettings {
            name: config.name,
            backends: config.backends,
            mode,
            balance,
            hashes_names: options.hash_by_name,
            redispatch: !options.no_redispatch,
            is_checked: options.checked,
            retries: options.retries,
            sources: config.sources,
            sources_only: options.source_only,
            is_transparent: options.transparent,
            sticky_us: options.sticky_us,
            proxy_header: config.proxy_header,
            proxy_tls: options.proxy_tls,
            connect_timeout_us: config.connect_timeout_us,
            queue_us: config.queue_us,
            slow_start_us: config.slow_start_us,
        }
    }
}

/// Serializes pools as a map with the entries `pool` and `pool_options`, either of which is omitted if it is empty.
///
/// # Errors
/// Fails only if the serializer does.
pub fn serialize_pools<S: Serializer>(pools: &[PoolSettings], out: S) -> Result<S::Ok, S::Error> {
    let configs: Vec<Base> = pools.iter().map(Base::of).collect();
    // The nodes compare the checks themselves.
    let options =
        pools.iter().map(|pool| (&pool.name, Extension { checked: false, ..Extension::of(pool) }));
    let options: BTreeMap<_, _> = options.filter(|(_, it)| !is_default(it)).collect();
    let mut map = out.serialize_map(None)?;
    if !configs.is_empty() {
        map.serialize_entry("pool", &configs)?;
    }
    if !options.is_empty() {
        map.serialize_entry("pool_options", &options)?;
    }
    map.end()
}
