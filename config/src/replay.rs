//! Validates a pool's `replay` keys, which let another backend continue a connection whose backend has failed.

use std::{collections::BTreeMap, fmt};

use engine::config::{PoolConfig, PoolOptions, Replay, bounds};
use serde::{Deserialize, Deserializer, de};

use super::{checker::Checker, schema::PoolSection};

/// The value of the `replay` and `standby` keys.
#[derive(Debug, Clone, Copy, Default)]
pub enum ProtocolSetting {
    #[default]
    Off,
    On,
    Named(Replay),
}

impl ProtocolSetting {
    /// Returns the protocol, or `None` if the feature is off. `true` selects `default`.
    pub fn protocol(self, default: Replay) -> Option<Replay> {
        match self {
            ProtocolSetting::Off => None,
            ProtocolSetting::On => Some(default),
            ProtocolSetting::Named(protocol) => Some(protocol),
        }
    }
}

impl<'de> Deserialize<'de> for ProtocolSetting {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ProtocolVisitor;
        impl de::Visitor<'_> for ProtocolVisitor {
            type Value = ProtocolSetting;

            fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.write_str("true, false, \"http\" or \"plain\"")
            }

            fn visit_bool<E: de::Error>(self, is_on: bool) -> Result<ProtocolSetting, E> {
                Ok(if is_on { ProtocolSetting::On } else { ProtocolSetting::Off })
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<ProtocolSetting, E> {
                match text {
                    "http" => Ok(ProtocolSetting::Named(Replay::Http)),
                    "plain" => Ok(ProtocolSetting::Named(Replay::Plain)),
                    _ => Err(E::invalid_value(de::Unexpected::Str(text), &self)),
                }
            }
        }
        deserializer.deserialize_any(ProtocolVisitor)
    }
}

/// Returns the value of `replay`. `true` means `"http"`, which replays only safe requests.
fn protocol(section: &PoolSection) -> Replay {
    section.replay.protocol(Replay::Http).unwrap_or_default()
}

/// Sets `replay` and `replay_kib` in `pool`. `pool.forward` must already be set.
pub fn read(section: &PoolSection, key: &str, pool: &mut PoolConfig, check: &mut Checker) {
    pool.replay = protocol(section);
    let is_on = !pool.replay.is_off();
    let message = "forwarded connections are not buffered, so they cannot be replayed";
    let hint = "remove forward or replay";
    check.require(!(is_on && pool.forward), &format!("{key}.replay"), message, hint);
    let Some(kib) = section.replay_kib else { return };
    let key = format!("{key}.replay_kib");
    let hint = "add replay = true, or remove replay_kib";
    check.require(is_on, &key, "has no effect without replay", hint);
    pool.replay_kib = check.range(&key, kib, bounds::REPLAY_KIB.min, bounds::REPLAY_KIB.max);
}

/// Returns the options of each pool that has non-default options, keyed by pool name.
pub fn options(sections: &[PoolSection], check: &mut Checker) -> BTreeMap<String, PoolOptions> {
    let mut all = BTreeMap::new();
    for (index, section) in sections.iter().enumerate() {
        let mut options = PoolOptions::default();
        if let Some(compares) = section.replay_validators {
            let key = format!("cluster.pool[{index}].replay_validators");
            let hint = "add replay = true, or remove replay_validators";
            let message = "has no effect without HTTP replay";
            check.require(protocol(section) == Replay::Http, &key, message, hint);
            options.replay_validators = compares;
        }
        if let Some(ms) = section.replay_pause_ms {
            let key = format!("cluster.pool[{index}].replay_pause_ms");
            let hint = "add replay = true, or remove replay_pause_ms";
            check.require(!protocol(section).is_off(), &key, "has no effect without replay", hint);
            options.replay_pause_us = u64::from(check.range(&key, ms, 1000, 3_600_000)) * 1000;
        }
        options.standby =
            super::standby::options(section, &format!("cluster.pool[{index}]"), check);
        (options.single_writer, options.failback) =
            super::pools::single_writer(section, &format!("cluster.pool[{index}]"), check);
        // The pool's validation has already reported any invalid value.
        (_, options.proxy_tls) = super::pools::proxy_header(section, "", &mut Checker::default());
        if options != PoolOptions::default() {
            all.insert(section.name.clone(), options);
        }
    }
    all
}
