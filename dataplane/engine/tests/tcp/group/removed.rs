//! Connections to backends that a reload has removed. This rig leaves forwarded ones half-open.

use std::collections::BTreeMap;

use engine::addr::{Addr, Endpoint};
use engine::settings::{Balance, PoolMode, SettingsBuilder, StandbySettings};
use engine::shard::{BackendChange, BackendUpdate, ForwardChange, Input};
use engine::time::Instant;

use super::rig::Rig;
use super::{backend_addr, limit_backends, rig};
use crate::support::{Recorder, reload, restore};

const MODES: [PoolMode; 2] = [PoolMode::Relay, PoolMode::Forward];

/// Returns a rig with two clients on each of the backends `a`, `b` and `c`, and its settings.
fn connected(mode: PoolMode) -> (Rig, SettingsBuilder) {
    let mut rig = rig(3, |config| {
        config.services[0].clients.log = true;
        config.pools[0].mode = mode;
        config.pools[0].balance = Balance::Least;
        for (backend, name) in config.pools[0].backends.iter_mut().zip(["a", "b", "c"]) {
            backend.name = name.into();
        }
    });
    rig.connect(6);
    let config = rig.config.clone();
    (rig, config)
}

fn report_for_all(rig: &mut Rig, change: ForwardChange) {
    rig.apply(|shard, now, _| {
        let changes: Vec<_> = shard.forwarded().list(0).map(|info| (info.id, change)).collect();
        shard.apply(now, Input::ForwardChanges(&changes), &mut Recorder::default()).unwrap();
    });
}

fn remove_first(rig: &mut Rig) {
    rig.config.pools[0].backends.remove(0);
    rig.reload();
}

fn replace_pool(rig: &mut Rig) {
    rig.config.pools[0].name = "other".into();
    rig.config.pools[0].backends.truncate(1);
    rig.config.pools[0].backends[0].endpoint.port += 1;
    rig.reload();
}

fn disable_removed(rig: &mut Rig, name: &str) {
    rig.apply(|shard, now, out| {
        let found =
            shard.pools().removed_backends().find(|(removed, _)| removed.config.name == name);
        if let Some((pool, backend)) = found.map(|(removed, _)| removed.indices) {
            let command =
                BackendUpdate { pool, backend, change: BackendChange::Weight(0), ends: true };
            shard.apply(now, Input::Command(&command), out).unwrap();
        }
    });
}

/// Removes the terminated forwarded connections, as the primary does once it has reset them.
fn end_aborted(rig: &mut Rig) {
    rig.apply(|shard, now, _| {
        let (entries, _) = shard.forwarded().entries();
        let is_aborted =
            |id: &u32| shard.forwarded().connection(*id).is_some_and(|view| view.is_aborted());
        let aborted: Vec<u32> = (0..entries as u32).filter(is_aborted).collect();
        let ended = Vec::from_iter(aborted.into_iter().map(|id| (id, ForwardChange::Ended)));
        shard.apply(now, Input::ForwardChanges(&ended), &mut Recorder::default()).unwrap();
    });
}

/// Lists the removed backends with their connections in all shards.
fn removed(rig: &mut Rig) -> String {
    let mut sums = BTreeMap::new();
    for shard in rig.primaries() {
        for (removed, connections) in shard.pools().removed_backends() {
            let label = format!("{}/{}", removed.pool_name, removed.config.name);
            *sums.entry(label).or_insert(0) += connections;
        }
    }
    Vec::from_iter(sums.iter().map(|(label, sum)| format!("{label}={sum}"))).join(" ")
}

fn configured(rig: &mut Rig) -> Vec<u32> {
    let mut sums = vec![0; rig.config.pools[0].backends.len()];
    for shard in rig.primaries() {
        for (sum, backend) in sums.iter_mut().zip(shard.pools().backends_of(0)) {
            *sum += backend.connections;
        }
    }
    sums
}

#[test]
fn backend_is_counted_disabled_logged_and_then_forgotten() {
    for mode in MODES {
        let (mut rig, _) = connected(mode);
        report_for_all(&mut rig, ForwardChange::Established);
        remove_first(&mut rig);
        remove_first(&mut rig);
        rig.reload();
        rig.fail_over();
        assert_eq!(removed(&mut rig), "back/a=2 back/b=2");

        disable_removed(&mut rig, "a");
        end_aborted(&mut rig);
        let mut logged = Vec::new();
        for shard in rig.primaries() {
            shard.take_connection_log(|end| logged.extend(end.removed_backend().map(String::from)));
        }
        assert_eq!(logged, ["back/a"; 2]);

        rig.reload();
        assert_eq!(removed(&mut rig), "back/b=2");
        assert_eq!(configured(&mut rig), [2]);
    }
}

#[test]
fn connections_count_for_balancing_and_limits_when_added_again() {
    for mode in MODES {
        let (mut rig, original) = connected(mode);
        remove_first(&mut rig);
        rig.fail_over();
        rig.config = original;
        limit_backends(&mut rig.config, 4);
        rig.reload();
        assert_eq!(removed(&mut rig), "");

        rig.connect(3);
        assert_eq!(rig.spread(), [3; 3]);
        rig.connect(6);
        assert_eq!(rig.spread(), [4; 3]);
    }
}

#[test]
fn pool_returns_with_its_connections_and_the_same_weights_in_all_shards() {
    for mode in MODES {
        let (mut rig, original) = connected(mode);
        report_for_all(&mut rig, ForwardChange::Established);
        remove_first(&mut rig);
        replace_pool(&mut rig);
        rig.fail_over();
        disable_removed(&mut rig, "b");
        assert_eq!(removed(&mut rig), "back/a=2 back/b=0 back/c=2");

        rig.config = original;
        rig.reload();
        assert_eq!(configured(&mut rig), [2, 0, 2]);
        assert_eq!(removed(&mut rig), "");
        assert!(rig.primaries().all(|shard| shard.pools().is_available(0, 1)));
    }
}

#[test]
fn backend_with_a_host_name_is_recognized_before_it_is_resolved() {
    let mut rig = rig(2, |config| {
        config.pools[0].backends[0].host = "db.example.org".into();
        config.pools[0].backends[0].endpoint.addr = Addr::UNSPECIFIED_IPV4;
        config.pools[0].backends[1].weight = 0;
    });
    let original = rig.config.clone();
    rig.change(0, BackendChange::Address(Endpoint::new(backend_addr(0), 0)));
    rig.connect(3);

    remove_first(&mut rig);
    rig.fail_over();
    rig.config = original;
    rig.reload();
    assert_eq!(configured(&mut rig), [3, 0]);
}

#[test]
fn connections_stay_with_an_address_that_leaves_dns() {
    for mode in MODES {
        let mut rig = rig(2, |config| {
            config.pools[0].mode = mode;
            config.pools[0].backends[0].name = "db".into();
            config.pools[0].backends[0].host = "db.example.org".into();
            config.pools[0].backends[0].endpoint.addr = Addr::UNSPECIFIED_IPV4;
            config.pools[0].backends[1].weight = 0;
        });
        let address = |index| BackendChange::Address(Endpoint::new(backend_addr(index), 0));
        rig.change(0, address(0));
        rig.connect(3);

        rig.change(0, address(1));
        rig.connect(1);
        rig.fail_over();
        assert_eq!((configured(&mut rig), removed(&mut rig)), (vec![1, 0], "back/db=3".into()));

        rig.change(0, address(0));
        assert_eq!((configured(&mut rig), removed(&mut rig)), (vec![3, 0], "back/db=1".into()));
    }
}

#[test]
fn recovery_resets_a_removed_backup() {
    for mode in MODES {
        let (mut rig, _) = connected(mode);
        rig.config.pools[0].backends[0].backup = true;
        rig.reload();
        remove_first(&mut rig);
        remove_first(&mut rig);

        let command = BackendUpdate { pool: 0, backend: 0, change: BackendChange::Up, ends: true };
        rig.apply(|shard, now, out| shard.apply(now, Input::Command(&command), out).unwrap());
        assert_eq!(removed(&mut rig), "back/a=0 back/b=2");
    }
}

#[test]
fn writer_displaces_the_connections_of_a_removed_pool_whose_name_it_takes() {
    let mut rig =
        rig(1, |config| config.pools[0].balance = Balance::SingleWriter { failback: false });
    rig.connect(4);
    rig.config.pools[0].name = "other".into();
    rig.config.pools[0].backends[0].endpoint.addr = super::backend_addr(1).into();
    rig.reload();
    assert_eq!(rig.spread(), [4, 0, 0]);

    rig.config.pools[0].name = "back".into();
    rig.reload();
    rig.connect(2);
    assert_eq!(rig.spread(), [0, 2, 0]);
}

#[test]
fn forwarded_client_leaves_a_removed_backend_even_without_redispatch() {
    let (mut rig, _) = connected(PoolMode::Forward);
    rig.config.pools[0].redispatch = false;
    remove_first(&mut rig);

    report_for_all(&mut rig, ForwardChange::NextRound);
    assert_eq!(removed(&mut rig), "back/a=0");
    assert_eq!(configured(&mut rig).iter().sum::<u32>(), 6);
}

#[test]
fn clients_with_a_standby_survive_the_end_of_a_removed_backend() {
    let standby = StandbySettings { is_stateless: true, ..StandbySettings::default() };
    let mut rig = rig(2, |config| {
        config.pools[0].mode = PoolMode::Standby(standby);
        config.pools[0].backends[0].name = "a".into();
    });
    rig.connect(4);
    rig.config.pools[0].backends[0].endpoint.addr = super::backend_addr(2).into();
    rig.reload();
    rig.fail_over();
    assert_eq!(removed(&mut rig), "back/a=4");

    disable_removed(&mut rig, "a");
    assert_eq!((rig.spread(), rig.open_clients()), ([0, 4, 0], 4));
}

#[test]
fn portable_snapshot_keeps_removed_backends() {
    for mode in MODES {
        let (mut rig, original) = connected(mode);
        remove_first(&mut rig);
        replace_pool(&mut rig);

        let larger = original.with(|config| config.max_connections *= 2);
        for shard in rig.primaries() {
            let mut bytes = Vec::new();
            shard.save_portable(&mut bytes);
            *shard = restore(&larger, &bytes).unwrap();
            reload(shard, Instant::ZERO, &larger, &mut Recorder::default());
        }
        rig.config = larger;
        assert_eq!(configured(&mut rig), [2; 3]);
    }
}

#[test]
fn backend_that_a_reload_adds_starts_slowly() {
    let mut rig = rig(2, |config| config.pools[0].slow_start_us = 60_000_000);
    let with_both = rig.config.clone();
    remove_first(&mut rig);
    rig.config = with_both;
    rig.reload();
    rig.connect(12);
    assert_eq!(configured(&mut rig), [0, 12]);
}
