//! Validates a pool's `replay` keys, which let another backend continue a connection whose backend has failed.

use std::fmt;

use engine::settings::{Replay, ReplaySettings, bounds};
use serde::{Deserialize, Deserializer, de};

use crate::checker::Checker;
use crate::schema::PoolSection;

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

/// Returns the pool's replay settings, or `None` if it has no replay.
pub fn read(section: &PoolSection, key: &str, check: &mut Checker) -> Option<ReplaySettings> {
    // `true` means `"http"`, which replays only safe requests.
    let protocol = section.replay.protocol(Replay::Http);
    let is_on = protocol.is_some();

    let is_http = protocol == Some(Replay::Http);
    let mut replay = ReplaySettings { is_http, ..ReplaySettings::default() };
    if let Some(kib) = section.replay_kib {
        let key = format!("{key}.replay_kib");
        let hint = "add replay = true, or remove replay_kib";
        check.require(is_on, &key, "has no effect without replay", hint);
        replay.max_kib = check.range(&key, kib, bounds::REPLAY_KIB.min, bounds::REPLAY_KIB.max);
    }
    if let Some(compares) = section.replay_validators {
        let key = format!("{key}.replay_validators");
        let hint = "add replay = true, or remove replay_validators";
        check.require(replay.is_http, &key, "has no effect without HTTP replay", hint);
        replay.compares_validators = compares;
    }
    if let Some(resumes) = section.replay_ranges {
        let key = format!("{key}.replay_ranges");
        let hint = "add replay = true, or remove replay_ranges";
        check.require(replay.is_http, &key, "has no effect without HTTP replay", hint);
        replay.resumes_ranges = resumes;
    }
    if let Some(ms) = section.replay_pause_ms {
        let key = format!("{key}.replay_pause_ms");
        let hint = "add replay = true, or remove replay_pause_ms";
        check.require(is_on, &key, "has no effect without replay", hint);
        replay.max_pause_us = u64::from(check.range(&key, ms, 1000, 3_600_000)) * 1000;
    }
    is_on.then_some(replay)
}
