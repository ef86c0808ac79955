//! The predecessors of [`PoolSettings`].

use serde::{Deserialize, Serialize};

use super::convert;
use crate::addr::{Addr, Endpoint};
use crate::settings::{
    self, BackendConfig, PoolMode, PoolSettings, ProxyHeader, Replay, ReplaySettings,
    StandbySettings,
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PoolConfig {
    pub name: String,
    pub backends: Vec<BackendConfig>,
    #[serde(default)]
    pub balance: Balance,
    #[serde(default)]
    pub sources: Vec<Addr>,
    #[serde(default)]
    pub proxy_header: ProxyHeader,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forward: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub direct: bool,
    #[serde(default = "default_connect_timeout_us")]
    pub connect_timeout_us: u64,
    #[serde(default = "default_queue_us")]
    pub queue_us: u64,
    #[serde(default)]
    pub slow_start_us: u64,
    #[serde(default, skip_serializing_if = "Replay::is_off")]
    pub replay: Replay,
    #[serde(default = "default_replay_kib", skip_serializing_if = "is_default_replay_kib")]
    pub replay_kib: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PoolOptions {
    pub replay_validators: bool,
    pub replay_pause_us: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbySettings>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub proxy_tls: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Balance {
    #[default]
    RoundRobin,
    Least,
    Source,
}

/// The values of the types above that contradict a pool's [`PoolMode`] or do not apply to it. They keep their released
/// effect. A builder cannot set them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Surplus {
    pub is_direct: bool,
    pub replay: ReplaySettings,
    pub standby: Option<StandbySettings>,
}

fn default_connect_timeout_us() -> u64 {
    5_000_000
}

fn default_queue_us() -> u64 {
    10_000_000
}

fn default_replay_kib() -> u32 {
    64
}

fn is_default_replay_kib(kib: &u32) -> bool {
    *kib == default_replay_kib()
}

impl PoolConfig {
    #[must_use]
    pub fn new(name: &str, backends: &[Endpoint]) -> PoolConfig {
        PoolSettings::new(name, backends).into()
    }

    #[must_use]
    pub fn can_relay(&self) -> bool {
        !(self.direct && self.sources.is_empty())
    }
}

impl From<PoolConfig> for PoolSettings {
    fn from(from: PoolConfig) -> PoolSettings {
        let mut pool = convert!(from => PoolSettings {
            name backends sources proxy_header connect_timeout_us queue_us slow_start_us;
            ..PoolSettings::new("", &[])
        });
        pool.balance = match from.balance {
            Balance::RoundRobin => settings::Balance::RoundRobin,
            Balance::Least => settings::Balance::Least,
            Balance::Source => settings::Balance::Source,
        };
        pool.mode = match from.replay {
            _ if from.forward && from.direct => PoolMode::Direct,
            _ if from.forward => PoolMode::Forward,
            Replay::Off => PoolMode::Relay,
            protocol => PoolMode::Replay(
                ReplaySettings::default().with(|it| it.is_http = protocol == Replay::Http),
            ),
        };
        pool.surplus.is_direct = from.direct && !from.forward;
        replay_limits(&mut pool).max_kib = from.replay_kib;
        pool
    }
}

impl From<PoolSettings> for PoolConfig {
    fn from(from: PoolSettings) -> PoolConfig {
        let balance = match from.balance {
            settings::Balance::Least => Balance::Least,
            settings::Balance::Source => Balance::Source,
            _ => Balance::RoundRobin,
        };
        let (forward, direct) = (from.forwards(), from.is_direct());
        let replay = from.replay().map_or(Replay::Off, ReplaySettings::protocol);
        let replay_kib = from.replay_limits().max_kib;
        convert!(from => PoolConfig {
            name backends sources proxy_header connect_timeout_us queue_us slow_start_us;
            balance, forward, direct, replay, replay_kib,
        })
    }
}

fn replay_limits(pool: &mut PoolSettings) -> &mut ReplaySettings {
    if let PoolMode::Replay(replay) = &mut pool.mode { replay } else { &mut pool.surplus.replay }
}

impl Default for PoolOptions {
    fn default() -> PoolOptions {
        PoolOptions::of(&PoolSettings::new("", &[]))
    }
}

impl PoolOptions {
    pub(super) fn of(pool: &PoolSettings) -> PoolOptions {
        PoolOptions {
            replay_validators: pool.replay_limits().compares_validators,
            replay_pause_us: pool.replay_limits().max_pause_us,
            standby: pool.standby(),
            proxy_tls: pool.proxy_tls,
        }
    }

    pub(crate) fn apply(self, pool: &mut PoolSettings) {
        let replay = replay_limits(pool);
        (replay.compares_validators, replay.max_pause_us) =
            (self.replay_validators, self.replay_pause_us);
        pool.proxy_tls = self.proxy_tls;
        if matches!(pool.mode, PoolMode::Relay | PoolMode::Standby(_)) {
            pool.mode = self.standby.map_or(PoolMode::Relay, PoolMode::Standby);
        } else {
            pool.surplus.standby = self.standby;
        }
    }
}
