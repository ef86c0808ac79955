//! Automatic buffer sizes: long paths, slow readers and memory pressure.

use engine::buffer::BLOCK_BYTES;
use engine::settings::{ServiceSettings, SettingsBuilder};

use super::net::{Exchange, Net, relay_config};
use super::{MB, finish};
use crate::support::link::{Quality, Shape};

const KB: u64 = 1 << 10;
const SECOND_US: u64 = 1_000_000;
const ENDLESS: u64 = 1 << 40;
/// One-way delays.
const NEAR_US: u64 = 200;
const FAR_US: u64 = 50_000;
const PATH_MBIT: u64 = 200;

/// Returns a shard of the size that `holdfast init` sets up.
fn config() -> SettingsBuilder {
    relay_config(1).with(|config| {
        config.pool_blocks = (16 * MB) as u32 / BLOCK_BYTES as u32;
        config.max_connections = 2048;
        config.tx_segments = 1 << 16;
    })
}

/// Returns a network whose longer path is its bottleneck.
fn network(config: SettingsBuilder, client_delay_us: u64, backend_delay_us: u64) -> Net {
    let mut net = Net::new(config, Quality::perfect(client_delay_us), 1);
    net.back.quality = Quality::perfect(backend_delay_us);
    net.check_every = 4096;
    net.set_application_buffers(6 << 20, 6 << 20);

    let longer = if client_delay_us >= backend_delay_us { &mut net.front } else { &mut net.back };
    longer.shape =
        Some(Shape { rate_bps: PATH_MBIT * 1_000_000, queue_bytes: 8 * MB, mark_bytes: None });
    net
}

fn download() -> Exchange {
    Exchange::new(0, ENDLESS)
}

fn upload() -> Exchange {
    Exchange::new(ENDLESS, 0)
}

/// Starts a transfer, and returns its rate after slow start.
fn rate_mbit(net: &mut Net, exchange: Exchange) -> u64 {
    let index = net.begin(exchange);
    let received = |net: &Net| net.clients[index].received + net.accepted(index).received;

    net.run(2 * SECOND_US);
    let before = received(net);
    net.run(SECOND_US / 2);
    (received(net) - before) * 16 / 1_000_000
}

fn held_bytes(net: &Net) -> u64 {
    u64::from(net.relay.blocks_of(0)) * BLOCK_BYTES as u64
}

/// Makes both applications of all exchanges read nothing for a time.
fn pause_readers(net: &mut Net, for_us: u64) {
    for exchange in &mut net.exchanges {
        exchange.client_reads_at = net.now_us + for_us;
        exchange.backend_reads_at = net.now_us + for_us;
    }
}

#[test]
fn transfer_fills_a_long_path_on_either_side() {
    for (client_us, backend_us) in [(FAR_US, NEAR_US), (NEAR_US, FAR_US)] {
        for exchange in [download(), upload()] {
            let mut net = network(config(), client_us, backend_us);
            let rate = rate_mbit(&mut net, exchange);
            assert!(rate > PATH_MBIT * 9 / 10, "{rate} Mbit/s, {client_us} µs, {exchange:?}");
            assert_eq!(net.relay.buffer_shortage(), None);
        }
    }
}

#[test]
fn explicit_sizes_limit_the_data_per_round_trip() {
    type Case = (fn(&mut ServiceSettings), Exchange, u64);
    let cases: [Case; 4] = [
        (|service| service.send_buffer_bytes = 512 << 10, download(), 512 * KB),
        (|service| service.fixes_send_buffer = true, download(), 256 * KB),
        (|service| service.recv_buffer_bytes = 512 << 10, upload(), 512 * KB),
        (|service| service.fixes_recv_buffer = true, upload(), MB),
    ];
    for (set_size, exchange, bytes) in cases {
        let config = config().with(|config| set_size(&mut config.services[0]));
        let rate = rate_mbit(&mut network(config, FAR_US, NEAR_US), exchange);
        let expected = bytes * 8 / (2 * FAR_US);
        assert!(rate.abs_diff(expected) <= expected / 8, "{rate} instead of {expected} Mbit/s");
    }
}

#[test]
fn retired_service_keeps_its_fixed_size_in_a_snapshot() {
    let fixed = config().with(|config| config.services[0].fixes_send_buffer = true);
    let mut net = network(fixed, FAR_US, NEAR_US);
    net.begin(download());
    net.run(SECOND_US / 4);

    net.reload(config());
    net.kill(0);
    net.run(2 * SECOND_US);
    let before = net.clients[0].received;
    net.run(2 * FAR_US);
    let per_round_trip = net.clients[0].received - before;
    assert!((1..=260 * KB).contains(&per_round_trip), "{per_round_trip}");
}

#[test]
fn clients_that_do_not_read_hold_little_and_leave_an_upload_unaffected() {
    // This is one shard's share of 10,000 clients.
    const CLIENTS: u64 = 625;

    let mut net = network(config(), FAR_US / 5, NEAR_US);
    net.set_application_buffers(MB as u32, 128 << 10);
    net.begin_many(CLIENTS as usize, Exchange { client_reads_at: ENDLESS, ..download() });
    net.run(5 * SECOND_US);

    assert!(held_bytes(&net) / CLIENTS <= 18 * KB, "{} B each", held_bytes(&net) / CLIENTS);
    let rate = rate_mbit(&mut net, upload());
    assert!(rate > PATH_MBIT * 9 / 10, "{rate} Mbit/s");
}

#[test]
fn buffers_shrink_when_a_fast_client_slows_down() {
    let mut net = network(config(), FAR_US / 5, NEAR_US);
    net.set_application_buffers(MB as u32, MB as u32);
    net.begin(download());
    net.run(SECOND_US);
    assert!(held_bytes(&net) > 512 * KB);

    // The client reads in bursts from now on, and its send queue keeps some spare memory.
    for _ in 0..4 {
        pause_readers(&mut net, SECOND_US);
        net.run(SECOND_US);
    }
    let unread: u64 = net.relay.connections().list(0).map(|leg| leg.recv_queue).sum();
    assert!(unread < 96 * KB, "{unread} B");
}

#[test]
fn spare_memory_takes_a_response_before_its_backend_resets() {
    let mut net = network(config(), NEAR_US, NEAR_US);
    let paused = Exchange { client_reads_at: 3 * SECOND_US, ..Exchange::new(0, 400 * KB) };
    net.begin(Exchange { client_waits: true, backend_waits: true, ..paused });
    net.run(SECOND_US / 4);

    net.send_and_abort(0, false, 0);
    net.run(5 * SECOND_US);
    assert_eq!(net.clients[0].received, 400 * KB);
}

#[test]
fn fast_downloads_share_the_memory_without_exhausting_it() {
    let small = config().with(|config| config.pool_blocks = 1024);
    let mut net = network(small, FAR_US, NEAR_US);
    net.set_application_buffers(MB as u32, 128 << 10);
    net.begin(download());
    net.run(SECOND_US);

    // The first download has to give up memory for the later ones.
    net.begin_many(7, download());
    net.run(2 * SECOND_US);
    let before = net.clients.clone();
    net.run(SECOND_US);

    let gains = net.clients.iter().zip(before).map(|(now, then)| now.received - then.received);
    let gains: Vec<u64> = gains.collect();
    let (least, most) = (gains.iter().min().unwrap(), gains.iter().max().unwrap());
    assert!(*least > MB && *most < 2 * least, "{gains:?}");
    assert_eq!(net.relay.stats().pool_exhausted, 0);
}

#[test]
fn stalled_uploads_lose_segments_before_other_clients_do() {
    let small = config().with(|config| config.pool_blocks = 1024);
    let mut net = network(small, FAR_US, NEAR_US);
    net.set_application_buffers(2 << 20, 64 << 10);
    net.begin_many(4, Exchange::new(8 * MB, 0));
    net.run(SECOND_US);

    // The windows that are open by now add up to more than the memory.
    pause_readers(&mut net, 3 * SECOND_US);
    net.run(SECOND_US);
    let shortage = net.relay.buffer_shortage().expect("three quarters should be in use");
    assert!(!shortage.is_service_limit && net.relay.stats().over_buffer_share > 0);

    let other = net.begin(Exchange::new(128 * KB, 0));
    net.run(SECOND_US);
    assert!(net.accepted(other).peer_closed);
    assert_eq!(net.relay.stats().pool_exhausted, 0);

    finish(&mut net, 60 * SECOND_US);
    net.assert_empty();
}

#[test]
fn upload_that_the_backend_reads_passes_those_that_fill_the_memory() {
    // The service's share is 512 blocks.
    let small = config().with(|config| config.pool_blocks = 585);
    let mut net = network(small, NEAR_US, NEAR_US);
    net.set_application_buffers(128 << 10, 16 << 10);
    let unread = Exchange { backend_reads_at: 10 * SECOND_US, ..Exchange::new(100 * KB, 0) };
    for _ in 0..200 {
        net.begin(unread);
        net.run(10_000);
    }
    net.run(2 * SECOND_US);
    assert!((MB * 7 / 8..MB * 31 / 32).contains(&held_bytes(&net)), "{} B", held_bytes(&net));

    let read = net.begin(Exchange::new(MB, 0));
    net.run(3 * SECOND_US);
    assert!(net.accepted(read).peer_closed, "{:?}", net.accepted(read));

    finish(&mut net, 120 * SECOND_US);
    net.assert_empty();
}
