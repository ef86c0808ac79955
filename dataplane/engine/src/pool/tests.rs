use super::*;
use crate::addr::Endpoint;
use crate::settings::SettingsBuilder;

const KEY: [u8; 16] = [7; 16];

fn pool(weights: &[u16]) -> PoolSettings {
    let backend = |index| Endpoint::new(Addr::from_ipv4_octets([10, 0, 0, index]), 80);
    let backends: Vec<_> = (0..weights.len() as u8).map(backend).collect();
    let mut pool = PoolSettings::new("web", &backends);
    pool.backends.iter_mut().zip(weights).for_each(|(backend, &weight)| backend.weight = weight);
    pool
}

fn new(config: &PoolSettings) -> Pool {
    let all = SettingsBuilder { pools: vec![config.clone()], ..SettingsBuilder::default() };
    Pool::all_of(&Settings::new(all.clone()), 0).remove(0)
}

/// Returns the backends selected for `clients` clients with distinct addresses.
fn choices(pool: &mut Pool, config: &PoolSettings, clients: u32, now_us: u64) -> Vec<u16> {
    let client = |number: u32| Addr::from_ipv4_octets(number.to_be_bytes());
    let now = Instant::from_micros(now_us);
    let chosen = |number| match pool.choose(config, &KEY, client(number), now) {
        Choice::Backend(backend) => Some(backend),
        Choice::Full | Choice::Unavailable => None,
    };
    (0..clients).filter_map(chosen).collect()
}

#[test]
fn round_robin_is_weighted_and_interleaved() {
    let config = pool(&[3, 1, 0, 2]);
    let order = choices(&mut new(&config), &config, 12, 0);
    assert_eq!(order, [0, 3, 0, 1, 3, 0, 0, 3, 0, 1, 3, 0]);
    let zero_weights = pool(&[0, 0]);
    assert_eq!(choices(&mut new(&zero_weights), &zero_weights, 1, 0), []);
}

#[test]
fn backend_gets_no_clients_until_it_has_an_address() {
    let config = pool(&[1, 1]);
    let mut pool = new(&config);
    pool.change(0, BackendChange::Address(Endpoint::new(Addr::UNSPECIFIED_IPV4, 0)), Instant::ZERO);
    assert_eq!(choices(&mut pool, &config, 3, 0), [1, 1, 1]);
    pool.change(
        0,
        BackendChange::Address(Endpoint::new(Addr::from_ipv4_octets([10, 0, 0, 9]), 0)),
        Instant::ZERO,
    );
    assert!(choices(&mut pool, &config, 2, 0).contains(&0));
}

#[test]
fn least_connections_accounts_for_weights() {
    let config = PoolSettings { balance: Balance::Least, ..pool(&[1, 2, 1]) };
    let mut pool = new(&config);
    pool.backend(0).unwrap().connections = 2;
    for _ in 0..10 {
        let backend = choices(&mut pool, &config, 1, 0)[0];
        pool.backend(backend).unwrap().connections += 1;
    }
    let connections: Vec<u32> = pool.backends().map(|backend| backend.connections).collect();
    assert_eq!(connections, [3, 6, 3]);
}

#[test]
fn least_connections_shares_short_connections_by_weight() {
    let config = PoolSettings { balance: Balance::Least, ..pool(&[2, 1]) };
    assert_eq!(choices(&mut new(&config), &config, 6, 0), [0, 1, 0, 0, 1, 0]);
}

#[test]
fn source_hash_is_sticky_and_consistent() {
    let mut config = PoolSettings { balance: Balance::Source, ..pool(&[1, 3, 1]) };
    let before = choices(&mut new(&config), &config, 10_000, 0);
    assert_eq!(choices(&mut new(&config), &config, 10_000, 0), before);
    let share = |backend| before.iter().filter(|&&chosen| chosen == backend).count();
    assert!((5_800..6_200).contains(&share(1)), "{}", share(1));
    assert!((1_800..2_200).contains(&share(0)), "{}", share(0));
    config.backends[2].weight = 0;
    let after = choices(&mut new(&config), &config, 10_000, 0);
    let moved = before.iter().zip(&after).filter(|(before, after)| before != after).count();
    assert_eq!(moved, share(2), "only the removed backend's clients should move");
}

#[test]
fn repeated_failures_start_a_cooldown() {
    let mut config = pool(&[1, 1, 1]);
    config.backends[2].backup = true;
    let mut pool = new(&config);
    let chosen = |pool: &mut Pool, now_us| {
        let mut chosen = choices(pool, &config, 6, now_us);
        chosen.sort_unstable();
        chosen.dedup();
        chosen
    };
    let refuse = |pool: &mut Pool, backend, times| {
        (0..times).for_each(|_| pool.refused(backend, Instant::ZERO));
    };
    refuse(&mut pool, 0, 2);
    pool.taken(0);
    refuse(&mut pool, 0, 2);
    assert_eq!(chosen(&mut pool, 1), [0, 1], "a successful connection resets the failure count");
    refuse(&mut pool, 0, 1);
    assert_eq!(chosen(&mut pool, 1), [1]);
    refuse(&mut pool, 1, 3);
    assert_eq!(chosen(&mut pool, 1), [2], "the backup backend should be used");
    refuse(&mut pool, 2, 3);
    assert_eq!(
        chosen(&mut pool, 1),
        [0, 1],
        "cooldowns are ignored if all backends are cooling down"
    );
    assert_eq!(chosen(&mut pool, COOLDOWN_US), [0, 1]);
}

#[test]
fn backend_limit_is_split_across_shards_and_enforced() {
    let mut config = pool(&[1, 1]);
    config.backends[0].max_connections = Some(7);
    let all =
        SettingsBuilder { pools: vec![config.clone()], shards: 3, ..SettingsBuilder::default() };
    let connections_in_shard = |shard| {
        let mut pool = Pool::all_of(&Settings::new(all.clone()), shard).remove(0);
        for _ in 0..10 {
            let backend = choices(&mut pool, &config, 1, 0)[0];
            pool.backend(backend).unwrap().connections += 1;
        }
        pool.backends().next().unwrap().connections
    };
    assert_eq!([0, 1, 2].map(connections_in_shard), [3, 2, 2]);
    config.backends[1].max_connections = Some(3);
    let mut pool = new(&config);
    for backend in 0..2 {
        pool.backend(backend).unwrap().connections = 7;
    }
    let client = Addr::from_ipv4_octets([10, 0, 0, 9]);
    assert_eq!(pool.choose(&config, &KEY, client, Instant::ZERO), Choice::Full);
    assert_eq!(pool.next_after(0, 1), Choice::Full);
    assert_eq!(pool.next_after(0, 2), Choice::Unavailable);
}

#[test]
fn recovered_backend_ramps_up_its_share() {
    let config = PoolSettings { slow_start_us: 1_000_000, ..pool(&[1, 1]) };
    let mut pool = new(&config);
    let at = Instant::from_micros;
    let share = |pool: &mut Pool, now_us| {
        let chosen = choices(pool, &config, 1000, now_us);
        chosen.iter().filter(|&&backend| backend == 0).count()
    };
    assert_eq!(share(&mut pool, 5), 500, "slow start does not apply at startup");
    pool.change(0, BackendChange::Down, at(10));
    assert_eq!(share(&mut pool, 10), 0);
    pool.change(0, BackendChange::Up, at(1_000_000));
    assert!((1..10).contains(&share(&mut pool, 1_000_000)));
    assert!(
        (320..345).contains(&share(&mut pool, 1_500_000)),
        "expected half of the other backend's share"
    );
    assert!((499..=501).contains(&share(&mut pool, 2_000_000)));
}

#[test]
fn retries_try_each_other_backend_once() {
    let mut config = pool(&[1, 1, 1]);
    config.backends[2].backup = true;
    let mut pool = new(&config);
    let after = |pool: &Pool, first| {
        (1..4)
            .map_while(|failed| match pool.next_after(first, failed) {
                Choice::Backend(backend) => Some(backend),
                Choice::Full | Choice::Unavailable => None,
            })
            .collect::<Vec<_>>()
    };
    assert_eq!(after(&pool, 1), [0, 2]);
    assert_eq!(
        after(&pool, 2),
        [0, 1],
        "the first backend was a backup because the others were cooling down"
    );
    pool.change(1, BackendChange::Weight(0), Instant::ZERO);
    assert_eq!(after(&pool, 1), [0, 2], "an operator has since drained the first backend");
}

#[test]
fn minus_log2_is_accurate() {
    for number in [1, 2, 3, 1 << 63, u64::MAX, 0x1234_5678_9abc_def0] {
        let expected = (64.0 - (number as f64).log2()) * 65_536.0;
        assert!((minus_log2(number) as f64 - expected).abs() <= 2.0, "{number}");
    }
}

/// Returns the pool after a reload, in which the `unchecked` backend has not passed its check.
fn reloaded(old: &Pool, before: &PoolSettings, after: &PoolSettings, unchecked: usize) -> Pool {
    let map =
        crate::renumbering::PoolMap::new(std::slice::from_ref(after), std::slice::from_ref(before));
    let (mut pool, matched) = (new(after), map.get(0).unwrap());
    pool.inherit(after, before, old, matched);
    pool.withhold_new(Some(matched), |backend| backend == unchecked);
    pool
}

#[test]
fn reloads_continue_the_rotation_without_a_new_unchecked_backend() {
    let (before, after) = (pool(&[1, 1, 1]), pool(&[1, 1, 1, 1]));
    let mut old = new(&before);
    assert_eq!(choices(&mut old, &before, 2, 0), [0, 1]);
    assert_eq!(choices(&mut reloaded(&old, &before, &after, 3), &after, 4, 0), [2, 0, 1, 2]);
    assert!(choices(&mut reloaded(&old, &before, &after, 0), &after, 4, 0).starts_with(&[2]));
}

#[test]
fn lower_weights_do_not_cause_a_long_run_of_clients() {
    let (before, after) = (pool(&[200, 200]), pool(&[1, 1]));
    let mut old = new(&before);
    choices(&mut old, &before, 1, 0);
    assert!(choices(&mut reloaded(&old, &before, &after, 9), &after, 4, 0).contains(&0));
}

#[test]
fn drain_survives_a_new_weight_and_a_new_address() {
    let (mut before, mut after) = (pool(&[1, 1, 1]), pool(&[5, 1, 1]));
    for config in [&mut before, &mut after] {
        config.backends[1].name = "moved".into();
    }
    after.backends[1].endpoint.port = 81;
    let mut old = new(&before);
    (0..2).for_each(|backend| old.change(backend, BackendChange::Weight(0), Instant::ZERO));
    assert_eq!(choices(&mut reloaded(&old, &before, &after, 9), &after, 2, 0), [2, 2]);
    old.change(1, BackendChange::Weight(5), Instant::ZERO);
    assert_eq!(reloaded(&old, &before, &after, 9).backend(1).unwrap().weight, 5);
}

#[test]
fn hash_by_name_ignores_addresses_and_order() {
    let mut config =
        PoolSettings { balance: Balance::Source, hashes_names: true, ..pool(&[1, 1, 1]) };
    let before = choices(&mut new(&config), &config, 300, 0);
    assert!((0..3).all(|backend| before.iter().filter(|chosen| **chosen == backend).count() > 70));
    config.backends.reverse();
    config.backends.iter_mut().for_each(|backend| backend.endpoint.port += 1);
    let after = choices(&mut new(&config), &config, 300, 0);
    assert!(before.iter().zip(after).all(|(before, after)| *before == 2 - after));
}

#[test]
fn in_a_checked_pool_a_refusal_does_not_override_the_rule() {
    let plain = pool(&[1, 1, 1]).with(|pool| pool.backends[2].backup = true);
    let checked = plain.clone().with(|pool| pool.is_checked = true);
    let hashed = checked.clone().with(|pool| pool.balance = Balance::Source);
    let sticky = checked.clone().with(|pool| pool.sticky_us = 1);

    let others = |config: &PoolSettings| {
        let pool = new(config);
        Vec::from_iter((1..=2).filter_map(|failed| pool.next_after(0, failed).backend()))
    };
    assert_eq!(others(&plain), [1, 2]);
    assert_eq!(others(&checked), [1]);
    assert_eq!((others(&hashed), others(&sticky)), (vec![], vec![]));
}

#[test]
fn in_a_checked_pool_only_the_check_brings_in_a_backup() {
    let config =
        pool(&[1, 1]).with(|pool| (pool.backends[1].backup, pool.is_checked) = (true, true));
    let mut pool = new(&config);
    (0..MAX_FAILURES).for_each(|_| pool.refused(0, Instant::ZERO));
    assert_eq!(choices(&mut pool, &config, 2, 1), [0, 0]);

    pool.change(0, BackendChange::Down, Instant::ZERO);
    assert_eq!(choices(&mut pool, &config, 2, 1), [1, 1]);
}
