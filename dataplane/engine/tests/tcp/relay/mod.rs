//! Tests of relays, with client and backend applications that exchange data through them.

mod anything;
mod buffers;
mod commands;
mod idle;
mod linger;
pub mod net;
mod reload;
mod replay;
mod selection;
mod silence;
mod slow_readers;
mod snapshots;
mod sources;
mod teardown;

use engine::hash::{flow_hash, shard_of};
use engine::settings::{ProxyHeader, ServiceKind, ServiceSettings, SettingsBuilder};
use engine::shard::End;

use crate::support::link::Quality;
use crate::support::{CLIENT, CLIENT_V6, SERVER, SERVER_V6};
use net::{Exchange, FRONT, Net, buffering_config, relay_config};

const MB: u64 = 1 << 20;

fn bad_link() -> Quality {
    Quality { delay_us: 1_000, loss_permille: 10, reorder_permille: 20, duplicate_permille: 10 }
}

/// Runs until all exchanges are complete, and panics if that takes longer than `limit_us`.
fn finish(net: &mut Net, limit_us: u64) {
    let done = net.run_until(limit_us, Net::all_complete);
    let left: Vec<_> = net.relay.connections().list(0).collect();
    assert!(done, "{:?} {:?} {left:#?}", net.clients, net.backend_side(0));
}

#[test]
fn data_is_relayed_and_both_legs_close() {
    let mut net = Net::perfect(relay_config(1));
    net.begin(Exchange::new(64, 64));
    finish(&mut net, 1_000_000);
    // Expect three round trips of 2 ms: two handshakes and the data exchange.
    assert!(net.now_us < 1_010_000, "{} us", net.now_us - 1_000_000);
    net.assert_empty();
}

#[test]
fn ten_megabytes_in_each_direction_survive_bad_link() {
    let mut net = Net::new(relay_config(1), bad_link(), 7);
    net.check_every = 16;
    net.begin(Exchange::new(10 * MB, 10 * MB));
    finish(&mut net, 300_000_000);
    let counters = net.relay.stats();
    assert_eq!((counters.bytes_in, counters.established), (20 * MB + 8, 2));
    assert!(counters.retransmissions > 50 && net.front.lost > 50 && net.back.lost > 50);
    net.assert_empty();
}

#[test]
fn transfers_survive_repeated_takeovers() {
    for seed in 0..12 {
        let quality = Quality { delay_us: 5_000, ..bad_link() };
        let mut net = Net::new(relay_config(2), quality, seed);
        net.check_every = 64;
        net.begin(Exchange::new(10 * MB, 10 * MB));
        net.begin(Exchange { up: MB, client_waits: true, ..Exchange::default() });
        net.begin(Exchange { down: MB, backend_waits: true, ..Exchange::default() });
        for kill in 0..4 {
            // An endpoint that lost packets waits for its retransmission timer, which takes at least 200 ms.
            net.run(400_000 + (7_919 * seed + 30_011 * kill) % 150_000);
            net.kill(55_000);
        }
        let before = net.relay.stats().bytes_in;
        assert!((MB..21 * MB).contains(&before), "seed {seed}: {before} bytes of 22 MB");
        finish(&mut net, 300_000_000);
        // Only late duplicates for closed connections may get a RST. No open connection may be reset.
        assert_eq!(net.relay.stats().resets_sent, 0);
        net.assert_empty();
    }
}

/// Kills the primary at each point of a short exchange, from the first SYN to the close.
#[test]
fn takeover_at_any_step_of_open_or_close_is_survived() {
    for step in 0..24 {
        // The connect timeout is shorter than the takeover, whose duration must not count against the backend.
        let mut config = relay_config(1);
        config.pools[0].connect_timeout_us = 20_000;
        let mut net = Net::perfect(config);
        net.begin(Exchange::new(100, 100));
        net.run(step * 500 + 1);
        net.kill(55_000);
        assert!(
            net.run_until(10_000_000, Net::all_complete),
            "the exchange failed with the primary killed after {step} * 500 µs"
        );
        net.assert_empty();
    }
}

#[test]
fn clients_and_backends_may_differ_in_their_ip_version() {
    let mut config = relay_config(2);
    config.pools[0].sources = vec![SERVER_V6.into(), SERVER.into()];
    let mut net = Net::new(config, bad_link(), 1);
    net.addresses = (CLIENT_V6.into(), SERVER_V6.into());
    net.begin(Exchange::new(MB, MB));
    finish(&mut net, 10_000_000);
    net.assert_empty();
}

/// Existing relays continue when a pool is changed or added.
#[test]
fn pools_may_change_while_connections_use_them() {
    let mut net = Net::perfect(relay_config(3));
    net.begin(Exchange::new(MB, MB));
    net.run(8_000);
    let mut config = relay_config(1);
    config.pools.push(relay_config(2).pools.remove(0));
    config.pools[1].name = "more".to_owned();
    config.services.push(ServiceSettings::new("new", FRONT + 1, ServiceKind::Relay { pool: 1 }));
    net.reload(config);
    (0..5).for_each(|_| assert!(net.begin(Exchange { up: 10, ..Exchange::default() }) > 0));
    finish(&mut net, 10_000_000);
    assert_eq!(net.relay.pools().counts().map(|counts| counts.opened).collect::<Vec<_>>(), [6, 0]);
    net.assert_empty();
}

/// A SYN flood reaches no backend. A client that returns a valid cookie is relayed, along with any data in its ACK.
#[test]
fn clients_with_a_cookie_are_relayed() {
    for quality in [Quality::perfect(1_000), bad_link()] {
        let mut config = relay_config(2);
        config.services[0].cookies_above = 0;
        let mut net = Net::new(config, quality, 4);
        net.enable_guard();
        net.begin_many(5, Exchange::new(100_000, 100_000));
        net.run(3_500);
        assert_eq!(net.relay.stats().active_opens > 0, net.relay.stats().cookies_accepted > 0);
        finish(&mut net, 100_000_000);
        assert_eq!(net.relay.stats().cookies_accepted, 5);
        net.assert_empty();
    }
}

fn sharded(shards: u16) -> SettingsBuilder {
    relay_config(1).with(|it| (it.shards, it.max_connections) = (shards, 512))
}

/// With 1024 shards, each shard has 64 source ports, some of which may be below 1024.
#[test]
fn a_thousand_connections_share_64_ports() {
    let config = sharded(1024);
    let mut net = Net::new(config, Quality::perfect(200), 3);
    net.check_every = 8;
    let mut ports = std::collections::HashMap::new();
    for _ in 0..1000 {
        net.begin(Exchange { client_waits: true, ..Exchange::new(10, 10) });
        net.run(1_000);
        for info in net.relay.connections().list(0) {
            if info.flow.remote.port == net::BACK {
                assert_eq!(shard_of(flow_hash(&info.flow), 1024), 0, "{:?}", info.flow);
                *ports.entry(info.flow.local.port).or_insert(0) += 1;
            }
        }
    }
    finish(&mut net, 10_000_000);
    assert!((60..=64).contains(&ports.len()), "{} ports", ports.len());
    let counts = net.counts();
    assert_eq!((counts.opened, counts.no_port), (1000, 0));
    net.assert_empty();
}

/// The side that closes first enters TIME-WAIT. Here that is the relay, on each of its source ports.
#[test]
fn ports_in_time_wait_are_reused() {
    // On the bad link, some backends miss our final ACK and still have the old connection.
    for (quality, pause_us) in [(Quality::perfect(200), 1_000), (bad_link(), 12_000)] {
        let config = sharded(1024);
        let mut net = Net::new(config, quality, 3);
        net.check_every = 8;
        for _ in 0..1000 {
            net.begin(Exchange { backend_waits: true, ..Exchange::new(10, 10) });
            net.run(pause_us);
        }
        finish(&mut net, 100_000_000);
        let counts = net.counts();
        assert_eq!((counts.opened, counts.no_port), (1000, 0));
        net.assert_empty();
    }
}

/// Relays more data than the buffer pool can hold, with and without packet loss.
#[test]
fn many_relays_work_with_little_memory() {
    for quality in [Quality::perfect(1_000), bad_link()] {
        let config = relay_config(3).with(|it| {
            it.pool_blocks = 256;
            it.tx_segments = 256;
        });
        let mut net = Net::new(config, quality, 2);
        net.check_every = 8;
        net.begin_many(25, Exchange::new(MB / 4, MB / 4));
        finish(&mut net, 600_000_000);
        assert!(net.relay.stats().pool_exhausted > 0);
        net.assert_empty();
    }
}

#[test]
fn client_is_reset_when_no_port_is_free() {
    let config = sharded(4096);
    let mut net = Net::new(config, Quality::perfect(200), 3);
    let never_closes = Exchange { client_waits: true, backend_waits: true, ..Exchange::default() };
    net.begin_many(20, never_closes);
    net.run(100_000);
    let refused = net.clients.iter().filter(|side| side.end == Some(End::Reset)).count() as u64;
    let counts = net.counts();
    assert!((4..=5).contains(&refused), "{refused} of 20 clients were rejected with 16 ports");
    assert_eq!((counts.no_port, counts.opened), (refused, 20));
}

/// The slow reader's window closes, and the amount of data buffered in the relay stays bounded.
#[test]
fn slow_reader_applies_backpressure_to_writer() {
    let sizings = [(buffering_config(), MB / 2..3 * MB), (relay_config(1), 1..MB / 2)];
    let links = [Quality::perfect(1_000), bad_link()];
    for ((config, expected), quality) in
        sizings.iter().flat_map(|sizing| links.map(|link| (sizing, link)))
    {
        let reads_at = 5_000_000;
        let mut net = Net::new(config.clone(), quality, 2);
        net.check_every = 16;
        net.begin(Exchange { up: 8 * MB, backend_reads_at: reads_at, ..Exchange::default() });
        net.begin(Exchange { down: 8 * MB, client_reads_at: reads_at, ..Exchange::default() });
        net.run(reads_at - net.now_us - 1);
        let held: Vec<u64> =
            net.relay.connections().list(0).map(|info| info.recv_queue + info.send_queue).collect();
        assert!(expected.contains(&held.iter().sum()), "{held:?}");
        assert!(held.iter().all(|&bytes| bytes <= MB + MB / 4), "{held:?}");
        assert!(net.clients[0].sent < 6 * MB, "{:?}", net.clients[0]);
        finish(&mut net, 100_000_000);
        // The transfer finishes quickly only if window updates are sent without waiting for a window probe.
        let us = net.now_us - reads_at;
        assert!(
            quality.loss_permille > 0 || us < 800_000,
            "transferring 8 MB in each direction took {us} us"
        );
        net.assert_empty();
    }
}

/// Each client needs two connection slots, and must not be accepted if only one is available.
#[test]
fn client_is_admitted_only_if_both_legs_fit() {
    let config = relay_config(1).with(|it| it.max_connections = 9);
    let mut net = Net::perfect(config);
    net.begin_many(20, Exchange { client_waits: true, ..Exchange::new(10, 10) });
    finish(&mut net, 100_000_000);
    assert_eq!(net.relay.pools().counts().next().map(|counts| counts.no_port), Some(0));
    net.assert_empty();
}

#[test]
fn backends_receive_client_address_in_proxy_header() {
    let mut config = relay_config(2);
    config.pools[0].proxy_header = ProxyHeader::V2;
    let mut net = Net::new(config, bad_link(), 5);
    net.begin_many(4, Exchange::new(10_000, 10_000));
    finish(&mut net, 60_000_000);
    for exchange in 0..4 {
        let client_addr = net.accepted(exchange).client_addr;
        assert_eq!(client_addr, Some(CLIENT.octets()));
    }
    net.assert_empty();
}

#[test]
fn backup_backend_is_used_only_when_others_fail() {
    let mut config = relay_config(3);
    config.pools[0].backends[1].backup = true;
    let mut net = Net::perfect(config);
    let served_by = |net: &Net, backend: usize| net.backends[backend].sides.len();
    net.begin_many(4, Exchange::new(10, 10));
    finish(&mut net, 10_000_000);
    assert_eq!([0, 1, 2].map(|backend| served_by(&net, backend)), [2, 0, 2]);
    (net.backends[0].reachable, net.backends[2].reachable) = (false, false);
    net.begin(Exchange::new(10, 10));
    finish(&mut net, 60_000_000);
    assert_eq!(served_by(&net, 1), 1);
}
