//! Tests of limits, balancing and single writers across the shards of a group.

mod removed;
mod rig;
mod sticky;
mod transparent;

use engine::settings::{AtLimit, Balance, PoolMode, Rate, SettingsBuilder, StandbySettings};
use engine::shard::BackendChange;

use crate::relay::net::{backend_addr, relay_config};
use rig::{Rig, SHARDS};

fn rig(backends: u8, change: impl FnOnce(&mut SettingsBuilder)) -> Rig {
    let mut config = relay_config(backends);
    config.services[0].limits.at_limit = AtLimit::Reset;
    change(&mut config);
    Rig::new(config)
}

fn limit_backends(config: &mut SettingsBuilder, max: u32) {
    config.pools[0].backends.iter_mut().for_each(|backend| backend.max_connections = Some(max));
}

#[test]
fn limit_of_ten_admits_ten_across_reloads_and_failovers() {
    let limits: [fn(&mut SettingsBuilder) -> &mut Option<u32>; 2] =
        [|it| &mut it.services[0].limits.max_connections, |it| &mut it.sources.max_connections];
    for (limit, is_guarded) in limits.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut rig = rig(1, |config| *limit(config) = Some(10));
        rig.is_guarded = is_guarded;
        rig.connect(14);
        assert_eq!(rig.clients_of(0), Vec::from_iter(0..10));
        rig.fail_over();
        (*limit(&mut rig.config), rig.config.services[0].nagle) = (Some(11), true);
        rig.reload();
        rig.abort(3);
        rig.connect(6);
        assert_eq!(rig.clients_of(0), [0, 1, 2, 4, 5, 6, 7, 8, 9, 14, 15]);
    }
}

#[test]
fn forwarded_and_relayed_clients_share_a_limit() {
    let mut rig = rig(1, |config| {
        (config.pools[0].mode, config.services[0].limits.max_connections) =
            (PoolMode::Forward, Some(10));
        limit_backends(config, 3);
    });
    rig.connect(14);
    // This rig does not forward the backend's replies, so only the queued clients are established.
    assert_eq!((rig.spread(), rig.open_clients()), ([3, 0, 0], 7));
}

#[test]
fn burst_of_ten_admits_ten() {
    let rate = Some(Rate { per_second: 1, burst: 10 });
    for (of_service, of_source) in [(rate, None), (None, rate)] {
        let mut rig =
            rig(1, |it| (it.services[0].limits.rate, it.sources.rate) = (of_service, of_source));
        rig.is_guarded = true;
        rig.connect(20);
        assert_eq!(rig.open_clients(), 10);
    }
}

#[test]
fn least_connections_counts_all_shards() {
    for forward in [false, true] {
        let mut rig = rig(3, |it| {
            (it.pools[0].balance, it.pools[0].mode) =
                (Balance::Least, if forward { PoolMode::Forward } else { PoolMode::Relay })
        });
        for round in 1..=4 {
            rig.connect(3);
            assert_eq!(rig.spread(), [round; 3]);
            rig.fail_over();
        }
    }
}

#[test]
fn queued_clients_are_served_in_order_of_arrival() {
    let mut rig = rig(1, |config| limit_backends(config, 2));
    rig.connect(12);
    for first in 0..16 {
        assert_eq!(rig.clients_of(0), [first, first + 1]);
        rig.abort(first.into());
        rig.connect(1);
        match first {
            3 => rig.fail_over(),
            6 => rig.reload(),
            _ => {}
        }
    }
}

#[test]
fn queued_clients_are_reset_when_the_last_backend_goes_down() {
    let mut rig = rig(1, |config| limit_backends(config, 1));
    rig.connect(12);
    rig.change(0, BackendChange::Down);
    assert_eq!(rig.open_clients(), 1);
}

#[test]
fn standby_connections_count_toward_the_limit() {
    for is_stateless in [false, true] {
        let mut rig = rig(2, |config| {
            let standby = StandbySettings { is_stateless, ..StandbySettings::default() };
            config.pools[0].mode = PoolMode::Standby(standby);
            limit_backends(config, 3);
        });
        rig.connect(10);
        assert_eq!(rig.spread(), [3, 3, 0]);
    }
}

#[test]
fn single_writer_changes_in_order_and_fails_back_only_on_request() {
    for (failback, expected) in [(false, [0, 0, 12]), (true, [4, 0, 0])] {
        let mut rig = rig(3, |config| {
            config.pools[0].balance = Balance::SingleWriter { failback };
            config.pools[0].backends[1].backup = true;
        });
        rig.connect(8);
        assert_eq!(rig.spread(), [8, 0, 0]);
        rig.change(0, BackendChange::Down);
        rig.connect(8);
        assert_eq!((rig.spread(), rig.open_clients()), ([0, 0, 8], 8));
        rig.change(0, BackendChange::Up);
        rig.fail_over();
        rig.config.pools[0].backends.swap(0, 1);
        rig.reload();
        rig.connect(4);
        assert_eq!(rig.spread(), expected);
    }
}

#[test]
fn new_writer_gets_no_client_until_every_shard_has_confirmed() {
    let mut rig = rig(2, |it| it.pools[0].balance = Balance::SingleWriter { failback: false });
    rig.connect(8);
    rig.unconfirmed = Some(2);
    rig.change(0, BackendChange::Weight(0));
    rig.connect(8);
    assert_eq!(rig.spread(), [0; 3]);
    rig.unconfirmed = None;
    rig.settle();
    assert_eq!(rig.clients_of(1), Vec::from_iter(8..16));
}

#[test]
fn new_writer_gets_no_client_until_it_is_recorded_even_after_a_failover() {
    let mut rig = rig(2, |it| it.pools[0].balance = Balance::SingleWriter { failback: false });
    rig.connect(8);
    rig.withholds_record = true;
    rig.change(0, BackendChange::Weight(0));
    rig.fail_over();
    rig.connect(8);
    assert_eq!(rig.spread(), [0; 3]);

    rig.withholds_record = false;
    rig.settle();
    assert_eq!(rig.clients_of(1), Vec::from_iter(8..16));
}

#[test]
fn writer_that_moves_or_is_removed_loses_its_connections() {
    let mut rig = rig(2, |it| it.pools[0].balance = Balance::SingleWriter { failback: false });
    rig.connect(8);
    rig.change(0, BackendChange::Address(engine::addr::Endpoint::new(backend_addr(2), 0)));
    rig.connect(8);
    assert_eq!(rig.spread(), [0, 0, 8]);
    rig.config.pools[0].backends.remove(0);
    rig.reload();
    rig.connect(8);
    assert_eq!(rig.spread(), [0, 8, 0]);
}

#[test]
fn order_of_recovery_does_not_decide_the_writer() {
    let mut rig = rig(3, |it| it.pools[0].balance = Balance::SingleWriter { failback: false });
    rig.connect(4);
    (0..3).for_each(|backend| rig.change(backend, BackendChange::Down));
    [2, 1].into_iter().for_each(|backend| rig.change(backend, BackendChange::Up));
    rig.connect(4);
    assert_eq!(rig.spread(), [0, 4, 0]);
}

#[test]
fn renamed_pool_keeps_its_writer_even_if_only_one_shard_has_used_it() {
    for earlier_clients in 1..8 {
        let mut rig = rig(2, |it| it.pools[0].balance = Balance::SingleWriter { failback: false });
        rig.connect(earlier_clients);
        rig.change(0, BackendChange::Down);
        rig.connect(1);
        rig.change(0, BackendChange::Up);
        rig.config.pools[0].name = "renamed".into();
        rig.reload();
        rig.connect(4);
        assert_eq!(rig.spread(), [0, 5, 0]);
    }
}

#[test]
fn limits_hold_while_a_service_and_its_pool_are_renamed() {
    let mut rig = rig(1, |config| {
        config.services[0].limits.max_connections = Some(6);
        limit_backends(config, 4);
    });
    rig.connect(4);
    for name in ["second", "third", "third"] {
        (rig.config.services[0].name, rig.config.pools[0].name) = (name.into(), name.into());
        for index in 0..SHARDS {
            rig.reload_shard(index);
            rig.connect(4);
            assert_eq!((rig.spread(), rig.open_clients()), ([4, 0, 0], 6));
        }
    }
}

#[test]
fn new_pool_does_not_share_the_limit_of_a_pool_that_once_had_its_name() {
    let mut rig = rig(1, |config| limit_backends(config, 4));
    rig.connect(4);
    let original = rig.config.pools[0].clone();
    rig.config.pools[0].name = "renamed".into();
    rig.reload();
    rig.config.pools.insert(0, original);
    rig.reload();
    rig.connect(6);
    assert_eq!(rig.spread(), [8, 0, 0]);
}
