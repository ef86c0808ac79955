//! Validates a pool's `standby` keys, which give each client a connection to a second backend.

use engine::settings::{PoolSettings, Replay, StandbySettings};

use crate::checker::Checker;
use crate::schema::PoolSection;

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

/// Checks that the pool has suitable backends for a standby.
fn check_pool(section: &PoolSection, key: &str, is_stateless: bool, check: &mut Checker) {
    if is_stateless {
        let count = super::backend_count(section);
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

    let count = super::backend_count(section);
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
    }
}
