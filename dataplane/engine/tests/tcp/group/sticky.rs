//! Tests of sticky clients, whose connections are spread over the shards of a group.

use std::collections::BTreeSet;

use engine::addr::Addr;
use engine::settings::{Balance, PoolMode, SettingsBuilder};
use engine::shard::{BackendChange, BackendUpdate, ForwardChange, Input, Shard};

use super::rig::SHARDS;
use super::{Rig, limit_backends, rig};
use crate::support::Step;

const STICKY_US: u64 = 10_000_000;

fn sticky_rig(change: impl FnOnce(&mut SettingsBuilder)) -> Rig {
    rig(3, |config| {
        config.pools[0].sticky_us = STICKY_US;
        config.pools[0].balance = Balance::Least;
        change(config);
    })
}

/// Opens the next connection, and returns its backend.
fn next_backend(rig: &mut Rig) -> u16 {
    let before = rig.spread();
    rig.connect(1);
    let mut counts = rig.spread().into_iter().zip(before);
    counts.position(|(new, old)| new > old).expect("the client must reach a backend") as u16
}

/// Opens a connection from each address, and returns their backends.
fn round(rig: &mut Rig) -> Vec<u16> {
    (0..rig.addresses).map(|_| next_backend(rig)).collect()
}

fn known_clients(rig: &mut Rig) -> BTreeSet<Addr> {
    let entries = rig.primaries().flat_map(|shard| shard.pools().sticky_clients(0)).flatten();
    entries.map(|client| client.addr).collect()
}

fn evictions(rig: &mut Rig) -> u64 {
    rig.primaries().map(|shard| shard.stats().sticky_evictions).sum()
}

#[test]
fn only_the_clients_of_an_unavailable_backend_move() {
    for mode in [PoolMode::Relay, PoolMode::Forward] {
        for balance in [Balance::RoundRobin, Balance::Least, Balance::Source] {
            let mut rig = sticky_rig(|config| {
                config.pools[0].mode = mode;
                config.pools[0].balance = balance;
            });
            rig.addresses = 10;
            let first = round(&mut rig);
            assert!(first.iter().any(|backend| *backend != first[0]));
            rig.switch_over();
            assert_eq!(round(&mut rig), first);

            rig.change(first[0], BackendChange::Down);
            let moved = round(&mut rig);
            assert!(first.iter().zip(&moved).all(|(old, new)| (*old == first[0]) == (old != new)));

            // The first connections are still open, so some shards remember the old backends.
            rig.change(first[0], BackendChange::Up);
            for change_roles in [Rig::switch_over, Rig::fail_over] {
                change_roles(&mut rig);
                assert_eq!(round(&mut rig), moved);
            }
        }
    }
}

#[test]
fn clients_stay_while_a_reload_renames_and_reorders_everything() {
    let mut rig = sticky_rig(|_| ());
    rig.addresses = 10;
    let first = round(&mut rig);

    let other = rig.config.pools[0].clone().with(|pool| pool.name = "other".into());
    rig.config.pools[0].name = "renamed".into();
    rig.config.pools[0].backends.rotate_left(1);
    rig.config.pools.insert(0, other);
    rig.config.services[0].kind = engine::settings::ServiceKind::Relay { pool: 1 };
    for shard in 0..SHARDS {
        rig.reload_shard(shard);
        assert_eq!(round(&mut rig), first);
    }
    rig.fail_over();
    assert_eq!(round(&mut rig), first);

    rig.config.pools[1].sticky_us = 0;
    rig.reload();
    assert!(known_clients(&mut rig).is_empty());
    rig.abort(0);
    rig.fail_over();
}

#[test]
fn timeout_begins_when_the_last_connection_ends() {
    let mut rig = sticky_rig(|_| ());
    rig.connect(6);
    (0..5).for_each(|number| rig.abort(number));
    rig.elapse(3 * STICKY_US);

    rig.abort(5);
    rig.elapse(STICKY_US - 100_000);
    rig.fail_over();
    assert_eq!(known_clients(&mut rig).len(), 1);

    rig.elapse(100_000);
    assert!(known_clients(&mut rig).is_empty());
}

#[test]
fn backend_gets_no_client_until_all_shards_know_of_its_recovery() {
    let mut rig = sticky_rig(|_| ());
    rig.addresses = 12;
    rig.change(0, BackendChange::Down);

    let up = BackendUpdate { pool: 0, backend: 0, change: BackendChange::Up, ends: false };
    for index in 0..2 {
        rig.input(index, |shard, now, out| shard.apply(now, Input::Command(&up), out).unwrap());
    }
    let first = round(&mut rig);
    assert!(!first.contains(&0));
    assert_eq!(round(&mut rig), first);
}

#[test]
fn client_waits_for_its_full_backend_without_blocking_others() {
    let mut rig = sticky_rig(|config| limit_backends(config, 1));
    rig.addresses = 2;
    let first = round(&mut rig);
    rig.connect(1);
    assert_eq!(rig.spread().iter().sum::<usize>(), 2);

    rig.abort(1);
    assert_eq!(next_backend(&mut rig), first[1]);

    // Client 5 waits behind clients 2 and 4, which need the other backend.
    rig.connect(2);
    rig.abort(3);
    rig.elapse(0);
    assert_eq!(rig.clients_of(first[1] as u8), [5]);

    rig.abort(0);
    assert_eq!(rig.clients_of(first[0] as u8), [2]);
}

#[test]
fn client_leaves_a_drained_backend_and_returns_from_a_backup() {
    let mut rig = sticky_rig(|config| {
        config.pools[0].backends[1..].iter_mut().for_each(|backend| backend.backup = true);
    });
    assert_eq!(next_backend(&mut rig), 0);

    rig.change(0, BackendChange::Weight(0));
    rig.abort(0);
    let backup = next_backend(&mut rig);
    assert!(backup > 0 && next_backend(&mut rig) == backup);

    rig.change(0, BackendChange::Weight(1));
    assert_eq!(next_backend(&mut rig), 0);
}

#[test]
fn drain_keeps_a_client_until_its_last_connection_ends() {
    let mut rig = sticky_rig(|_| ());
    let first = next_backend(&mut rig);
    rig.change(first, BackendChange::Weight(0));

    // Each connection overlaps only the previous one, which is usually in another shard.
    for number in 0..9 {
        match number {
            3 => rig.switch_over(),
            6 => rig.fail_over(),
            _ => {}
        }
        assert_eq!(next_backend(&mut rig), first);
        rig.abort(number);
    }

    rig.abort(9);
    assert_ne!(next_backend(&mut rig), first);
}

#[test]
fn disabled_backend_loses_a_client_whose_other_shards_are_still_connected() {
    let mut rig = sticky_rig(|_| ());
    let first = next_backend(&mut rig);

    // The command has not reached the shard with the first connection yet.
    let order =
        BackendUpdate { pool: 0, backend: first, change: BackendChange::Disabled, ends: true };
    let is_busy = |shard: &Shard| shard.pools().sticky_clients(0).flatten().count() > 0;
    let busy = rig.primaries().position(|shard| is_busy(shard)).unwrap();
    for index in (0..SHARDS.into()).filter(|index| *index != busy) {
        rig.input(index, |shard, now, out| shard.apply(now, Input::Command(&order), out).unwrap());
    }

    assert!((0..9).any(|_| next_backend(&mut rig) != first));
}

#[test]
fn failed_try_moves_a_client_only_if_another_backend_accepts_it() {
    use ForwardChange::{Ended, Established, Refused};
    let cases: [(&[ForwardChange], u16); 3] = [
        (&[Refused, Ended], 0),
        (&[Refused, Established], 1),
        (&[Refused, Refused, Established], 2),
    ];

    for (changes, distance) in cases {
        let mut rig = sticky_rig(|config| config.pools[0].mode = PoolMode::Forward);
        let first = next_backend(&mut rig);
        for &change in changes {
            rig.apply(|shard, now, out| {
                shard.apply(now, Input::ForwardChanges(&[(0, change)]), out).unwrap()
            });
        }

        rig.fail_over();
        assert_eq!(next_backend(&mut rig), (first + distance) % 3);
    }
}

#[test]
fn client_waits_three_connect_timeouts_for_its_busy_backend() {
    for (silent_s, stays) in [(12, true), (20, false)] {
        let mut rig = sticky_rig(|config| config.pools[0].connect_timeout_us = 5_000_000);
        let first = next_backend(&mut rig);

        rig.silent = Some(first as u8);
        rig.connect(1);
        for second in 1..=20 {
            rig.silent.take_if(|_| second == silent_s);
            rig.elapse(1_000_000);
            rig.apply(|shard, now, out| shard.step(now, &[], out));
        }

        assert_eq!(rig.clients_of(first as u8).contains(&1), stays);
        assert_eq!((next_backend(&mut rig) == first, rig.open_clients()), (stays, 3));
    }
}

#[test]
fn cleared_client_is_balanced_again_and_keeps_its_connections() {
    let mut rig = sticky_rig(|_| ());
    let first = next_backend(&mut rig);
    rig.connect(5);

    let client = (0, rig.client(0).addr);
    rig.apply(|shard, now, out| shard.apply(now, Input::ClearClients(&[client]), out).unwrap());
    rig.switch_over();
    let second = next_backend(&mut rig);
    assert_ne!(second, first);

    rig.fail_over();
    assert_eq!((next_backend(&mut rig), rig.open_clients()), (second, 8));
}

#[test]
fn full_table_admits_every_client_and_evicts_unfinished_handshakes_first() {
    const CONNECTIONS: u32 = 20;
    let capacity = 8 * CONNECTIONS as usize * usize::from(SHARDS);
    let mut rig = sticky_rig(|config| {
        config.max_connections = CONNECTIONS;
        config.pools[0].mode = PoolMode::Forward;
    });
    rig.addresses = u16::MAX;
    let visit = |rig: &mut Rig, clients: usize, changes: &[ForwardChange]| {
        for _ in 0..clients / 20 {
            rig.connect(20);
            assert_eq!(rig.sources().len(), 20);
            for &change in changes {
                let all = Vec::from_iter((0..CONNECTIONS).map(|id| (id, change)));
                rig.apply(|shard, now, out| {
                    shard.apply(now, Input::ForwardChanges(&all), out).unwrap()
                });
            }
            rig.restart_endpoints();
        }
    };
    let completed = [ForwardChange::Established, ForwardChange::Ended];

    visit(&mut rig, 100, &completed);
    let established = known_clients(&mut rig);
    visit(&mut rig, 2 * capacity, &[ForwardChange::Ended]);
    rig.fail_over();
    let known = known_clients(&mut rig);
    assert!(established.len() == 100 && established.is_subset(&known));
    assert_eq!((known.len(), evictions(&mut rig)), (capacity, 0));

    visit(&mut rig, 2 * capacity, &completed);
    assert!(established.is_disjoint(&known_clients(&mut rig)));
    assert_eq!(evictions(&mut rig), 100 + capacity as u64);
}
