//! Tests for pools with a hot standby.

use engine::settings::StandbySettings;

use super::relays::{backend_table, with_relay};
use super::tls::FENCE;
use super::{ConfigError, NodeConfig, THREE_VOTERS, assert_rejected, read, text_with_nodes};

fn with_backends(keys: &str, backends: &[(&str, &str)]) -> Result<NodeConfig, ConfigError> {
    let table = |(index, (address, keys)): (usize, &(&str, &str))| {
        backend_table(&format!("b{index}"), address, keys)
    };
    with_relay(
        "",
        &format!("{keys}\n{}\n{FENCE}", backends.iter().enumerate().map(table).collect::<String>()),
    )
}

const TWO: &[(&str, &str)] = &[("10.77.0.11:80", ""), ("10.77.0.12:80", "")];

#[test]
fn standby_keys_become_options_and_are_compared_between_nodes() {
    let options = |keys| with_backends(keys, TWO).unwrap().cluster.pools[0].standby();
    assert_eq!([options(""), options("standby = false")], [None; 2]);
    let default = StandbySettings { waits_for_both: true, ..StandbySettings::default() };
    assert_eq!([options("standby = true"), options("standby = \"plain\"")], [Some(default); 2]);
    let keys = "standby = \"http\"\nstandby_release = \"both\"\nstandby_lag_kib = 64\nstandby_wait_ms = 250\n\
        standby_stateless = true";
    let StandbySettings { is_http, waits_for_both, is_stateless, max_lag_bytes, wait_us, .. } =
        options(keys).unwrap();
    assert_eq!(
        (is_http, waits_for_both, is_stateless, max_lag_bytes, wait_us),
        (true, true, true, 65_536, 250_000)
    );

    let manifest = |keys| with_backends(keys, TWO).unwrap().manifest().text().to_owned();
    assert!(!manifest("replay = true\nreplay_pause_ms = 9000").contains("standby"));
    assert_ne!(manifest("standby = true"), manifest(""));
    assert_ne!(manifest("standby = true"), manifest("standby = true\nstandby_wait_ms = 250"));
}

#[test]
fn only_a_stateful_pool_with_the_active_release_rule_gets_a_warning() {
    for (keys, waits, warnings) in [
        ("", true, 0),
        ("standby_release = \"active\"", false, 1),
        ("standby_stateless = true", false, 0),
    ] {
        let cluster = with_backends(&format!("standby = true\n{keys}"), TWO).unwrap().cluster;
        assert_eq!(cluster.pools[0].standby().unwrap().waits_for_both, waits);
        assert_eq!(crate::pools::standby::warnings(&cluster.pools).count(), warnings);
    }
}

#[test]
fn settings_that_contradict_a_standby_are_rejected() {
    let three = &[TWO[0], TWO[1], ("10.77.0.13:80", "")];
    let named = &[TWO[0], ("db.example.org:80", "")];
    for (keys, backends, words) in [
        ("standby = \"tls\"", TWO, ["\"tls\"", "true, false, \"http\" or \"plain\""]),
        ("standby = true\nforward = true", TWO, ["not buffered", "remove forward or standby"]),
        (
            "standby = true\nreplay = true",
            TWO,
            ["combined with replay", "remove replay or standby"],
        ),
        ("standby_lag_kib = 64", TWO, ["no effect", "add standby = true"]),
        ("standby = true\nstandby_lag_kib = 1", TWO, ["standby_lag_kib", "64"]),
        ("standby = true\nstandby_release = \"any\"", TWO, ["standby_release", "both"]),
        ("standby = true\nbalance = \"least\"", TWO, ["same backends", "standby_stateless"]),
        ("standby = true", &[TWO[0]; 2], ["already the address", "list each backend once"]),
        ("standby = true", three, ["exactly two", "standby_stateless"]),
        ("standby = true", named, ["DNS name", "use IP addresses"]),
        (
            "standby = true",
            &[TWO[0], (TWO[1].0, "backup = true")],
            ["every connection", "remove backup"],
        ),
        ("standby = true\nstandby_stateless = true", &TWO[..1], ["at least two", "add a backend"]),
    ] {
        assert_rejected(with_backends(keys, backends), &words);
    }
    for backends in [&three[..], named] {
        with_backends("standby = true\nstandby_stateless = true\nbalance = \"least\"", backends)
            .unwrap();
    }
}

#[test]
fn only_a_stateful_pool_needs_every_group_on_every_node() {
    let backends = TWO
        .iter()
        .map(|(address, _)| backend_table(&format!("b{}", &address[8..10]), address, ""))
        .collect::<String>();
    let with = |copies, keys| {
        let service =
            "[[cluster.service]]\nname = \"db\"\nkind = \"relay\"\nport = 5432\npool = \"pg\"";
        let pool = format!(
            "{service}\n[[cluster.pool]]\nname = \"pg\"\nstandby = true\n{keys}\n{backends}"
        );
        let text = text_with_nodes(&[3], THREE_VOTERS)
            .replace("100/24\"]", &format!("100/24\"]\ngroups = 2\ncopies = {copies}\n{pool}"));
        read(&text)
    };
    with(3, "").unwrap();
    with(2, "standby_stateless = true").unwrap();
    assert_rejected(with(2, ""), &["only from the groups that it holds", "remove copies"]);
}
