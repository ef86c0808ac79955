//! Tests for pools with replay.

use engine::settings::Replay;

use super::relays::{backend_table, with_relay};
use super::{ConfigError, NodeConfig, assert_rejected};

fn with_keys(keys: &str) -> Result<NodeConfig, ConfigError> {
    with_relay("", &format!("{keys}\n{}", backend_table("web1", "10.77.0.11:5432", "")))
}

#[test]
fn replay_keys_are_in_the_manifest_only_if_enabled() {
    for (keys, replay, kib) in [
        ("", Replay::Off, 64),
        ("replay = false", Replay::Off, 64),
        ("replay = true", Replay::Http, 64),
        ("replay = \"http\"", Replay::Http, 64),
        ("replay = \"plain\"\nreplay_kib = 8", Replay::Plain, 8),
    ] {
        let config = with_keys(keys).unwrap();
        let pool = &config.cluster.engine(0).pools[0];
        assert_eq!(
            pool.replay().map(|it| (it.is_http, it.max_kib)),
            (!replay.is_off()).then_some((replay == Replay::Http, kib)),
            "{keys}"
        );
        assert_eq!(config.manifest().text().contains("replay"), !replay.is_off(), "{keys}");
    }
}

#[test]
fn only_non_default_options_are_in_the_manifest() {
    let config =
        with_keys("replay = true\nreplay_validators = false\nreplay_pause_ms = 9000").unwrap();
    let options = config.cluster.pools[0].replay().unwrap();
    assert_eq!((options.compares_validators, options.max_pause_us), (false, 9_000_000));
    let manifest = |keys| with_keys(keys).unwrap().manifest().text().to_owned();
    assert_ne!(config.manifest().text(), manifest("replay = true"));
    assert_eq!(manifest("replay = true\nreplay_validators = true"), manifest("replay = true"));
}

#[test]
fn invalid_replay_settings_are_rejected() {
    for (keys, words) in [
        ("replay = \"tls\"", ["\"tls\"", "true, false, \"http\" or \"plain\""]),
        ("replay = true\nforward = true", ["not buffered", "remove forward or replay"]),
        (
            "replay = \"plain\"\nreplay_validators = false",
            ["no effect", "remove replay_validators"],
        ),
        ("replay = true\nreplay_pause_ms = 5", ["replay_pause_ms", "1000"]),
        ("replay_kib = 8", ["no effect", "add replay = true"]),
        ("replay = true\nreplay_kib = 0", ["replay_kib", "1024"]),
    ] {
        assert_rejected(with_keys(keys), &words);
    }
}
