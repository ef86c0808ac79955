//! Validates a pool's `standby` keys, which give each client a connection to a second backend.

use engine::settings::{PoolSettings, Replay, StandbySettings};

use super::{
    backend_address::BackendAddress, checker::Checker, direct::Forward, schema::PoolSection,
};

/// Returns the pool's standby settings, or `None` if it has no standby.
pub fn read(section: &PoolSection, key: &str, check: &mut Checker) -> Option<StandbySettings> {
    let Some(protocol) = section.standby.protocol(Replay::Plain) else {
        for (name, is_set) in [
            ("standby_release", section.standby_release.is_some()),
            ("standby_lag_kib", section.standby_lag_kib.is_some()),
            ("standby_wait_ms", section.standby_wait_ms.is_some()),
            ("standby_stateless", section.standby_stateless.is_some()),
        ] {
            let hint = format!("add standby = true, or remove {name}");
            check.require(
                !is_set,
                &format!("{key}.{name}"),
                "has no effect without standby",
                &hint,
            );
        }
        return None;
    };
    let mut options = StandbySettings::default();
    options.is_http = protocol == Replay::Http;
    options.is_stateless = section.standby_stateless.unwrap_or(false);
    options.waits_for_both = !options.is_stateless;
    if let Some(word) = &section.standby_release {
        let choices = [("active", false), ("both", true)];
        options.waits_for_both =
            check.choice(&format!("{key}.standby_release"), word, &choices).unwrap_or(false);
    }
    if let Some(kib) = section.standby_lag_kib {
        options.max_lag_bytes =
            check.range(&format!("{key}.standby_lag_kib"), kib, 64, 1 << 20) * 1024;
    }
    if let Some(ms) = section.standby_wait_ms {
        options.wait_us =
            u64::from(check.range(&format!("{key}.standby_wait_ms"), ms, 100, 3_600_000)) * 1000;
    }
    check_pool(section, key, options.is_stateless, check);
    Some(options)
}

/// Returns a warning for each stateful pool whose release rule can lose writes.
pub fn warnings(pools: &[PoolSettings]) -> impl Iterator<Item = String> {
    let is_unsafe = |it: StandbySettings| !it.is_stateless && !it.waits_for_both;
    pools.iter().filter(move |it| it.standby().is_some_and(is_unsafe)).map(|PoolSettings { name, .. }| {
        format!(
            "pool \"{name}\" can lose acknowledged writes with standby_release = \"active\", because a later \
             connection can overtake them on the standby; remove standby_release, or set standby_stateless = true if \
             the backends keep no state"
        )
    })
}

/// Rejects the settings that contradict a standby.
fn check_pool(section: &PoolSection, key: &str, is_stateless: bool, check: &mut Checker) {
    let standby_key = format!("{key}.standby");
    let message = "forwarded connections are not buffered, so they cannot have a standby";
    let hint = "remove forward or standby";
    check.require(section.forward == Forward::No, &standby_key, message, hint);

    let has_replay = section.replay.protocol(Replay::Http).is_some();
    let hint = "remove replay or standby; see docs/backend-failover.md";
    check.require(!has_replay, &standby_key, "a pool cannot use both replay and a standby", hint);

    if is_stateless {
        let count = super::pools::backend_count(section);
        let message = "a pool with a standby needs at least two backends";
        check.require(count != 1, &format!("{key}.backend"), message, "add a backend");
    } else {
        check_stateful_backends(section, key, check);
    }
}

/// Checks that all clients reach the same two backends, so that neither misses a write.
fn check_stateful_backends(section: &PoolSection, key: &str, check: &mut Checker) {
    let backends_key = format!("{key}.backend");
    let opt_out = "set standby_stateless = true if the backends keep no state";

    let count = super::pools::backend_count(section);
    let message =
        format!("a pool with a standby needs exactly two backends, but this one has {count}");
    let hint = format!("list the active backend and then the standby, or {opt_out}");
    check.require(count == 2, &backends_key, message, &hint);

    let message = "has no effect with a standby, because all clients use the same backends";
    let hint = format!("remove balance, or {opt_out}");
    check.require(section.balance.is_none(), &format!("{key}.balance"), message, &hint);

    for (index, backend) in section.backends.iter().enumerate() {
        let key = format!("{backends_key}[{index}]");
        let message = "both backends must receive every connection";
        let hint = "remove backup; the second backend is the standby";
        check.require(!backend.backup, &format!("{key}.backup"), message, hint);

        let is_name =
            BackendAddress::read(&backend.address).is_ok_and(|address| !address.host.is_empty());
        let message = "a DNS name could resolve to a server that has missed earlier writes";
        let hint = format!("use an IP address, or {opt_out}");
        check.require(!is_name, &format!("{key}.address"), message, &hint);
    }
}

/// Rejects a stateful pool if `is_partial` is set, which means that some nodes do not hold every group. A node learns
/// of a stale backend only from the groups that it holds.
pub fn check_copies(pools: &[PoolSettings], is_partial: bool, check: &mut Checker) {
    for PoolSettings { name, .. } in pools.iter().filter(|it| it.is_stateful()) {
        let message = format!("pool \"{name}\" has a standby, so every node must hold every group");
        let hint = "remove copies, or set standby_stateless = true if the backends keep no state";
        check.require(!is_partial, "cluster.copies", message, hint);
    }
}
