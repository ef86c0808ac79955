//! `replay` and `replay_kib` of a pool: another server goes on when a client's is lost.

use std::fmt;

use engine::config::{PoolConfig, Replay, bounds};
use serde::{Deserialize, Deserializer, de};

use super::{checker::Checker, schema::PoolSection};

/// `replay`, as it is written. `true` is `"http"`, which repeats only requests that are safe.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReplayWord(Replay);

impl<'de> Deserialize<'de> for ReplayWord {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Word;
        impl de::Visitor<'_> for Word {
            type Value = Replay;

            fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.write_str("true, false, \"http\" or \"plain\"")
            }

            fn visit_bool<E: de::Error>(self, replays: bool) -> Result<Replay, E> {
                Ok(if replays { Replay::Http } else { Replay::Off })
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Replay, E> {
                match text {
                    "http" => Ok(Replay::Http),
                    "plain" => Ok(Replay::Plain),
                    _ => Err(E::invalid_value(de::Unexpected::Str(text), &self)),
                }
            }
        }
        deserializer.deserialize_any(Word).map(ReplayWord)
    }
}

/// Sets both keys of `pool`, whose `forward` is known.
pub fn read(section: &PoolSection, key: &str, pool: &mut PoolConfig, check: &mut Checker) {
    pool.replay = section.replay.0;
    let is_on = !pool.replay.is_off();
    let what = "the bytes of forwarded connections are not kept, so they cannot be replayed";
    let hint = "remove forward or replay";
    check.require(!(is_on && pool.forward), &format!("{key}.replay"), what, hint);
    let Some(kib) = section.replay_kib else { return };
    let key = format!("{key}.replay_kib");
    let hint = "add replay = true, or remove replay_kib";
    check.require(is_on, &key, "it has no effect without replay", hint);
    pool.replay_kib = check.range(&key, kib, bounds::REPLAY_KIB.min, bounds::REPLAY_KIB.max);
}
