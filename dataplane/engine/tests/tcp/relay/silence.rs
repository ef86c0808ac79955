//! Peers that stop acknowledging, and their effect on the other connections.

use engine::buffer::BLOCK_BYTES;
use engine::settings::{ServiceKind, ServiceSettings};

use super::net::{Exchange, FRONT, Net, buffering_config, relay_config};
use super::{MB, finish};
use crate::support::link::Quality;

const SECOND_US: u64 = 1_000_000;
const OTHER: u16 = 444;
const CROWD: usize = 30;

/// Returns a relay with two services, after a crowd has begun `exchange` on the first and has filled its buffers.
fn crowded(exchange: Exchange) -> Net {
    let mut net = Net::perfect(buffering_config().with(|config| {
        config.pool_blocks = 512;
        config.max_connections = 256;
        config.services.push(ServiceSettings::new("other", OTHER, ServiceKind::Relay { pool: 0 }));
    }));
    net.check_every = 256;
    net.set_application_buffers(64 << 10, 64 << 10);

    net.begin_many(CROWD, exchange);
    net.run(10_000);
    net
}

fn vanished_downloads() -> Net {
    let mut net = crowded(Exchange::new(0, MB / 2));
    net.cut_off_clients();
    net.run(2 * SECOND_US);
    assert!(net.relay.buffer_shortage().is_some());
    net
}

/// Returns whether a new client of a service completes a small download within 2 s.
fn serves(net: &mut Net, port: u16) -> bool {
    net.front_port = port;
    let client = net.begin(Exchange::new(100, 20_000));
    net.run_until(2 * SECOND_US, |net| net.clients[client].received == 20_000)
}

#[test]
fn relay_stops_reading_for_a_silent_client() {
    let mut net = Net::perfect(relay_config(1).with(|config| config.pool_blocks = 8192));

    // The client's retransmission timer expires while the distant backend is in slow start.
    net.back.quality = Quality::perfect(200_000);
    net.begin(Exchange::new(0, 10 * MB));
    net.run(10_000);
    net.cut_off_clients();
    net.run(15 * SECOND_US);

    let held_bytes = net.relay.blocks_of(0) as usize * BLOCK_BYTES;
    assert!(held_bytes < 100_000, "{held_bytes} B");
}

#[test]
fn vanished_clients_leave_buffers_for_another_service() {
    let mut net = vanished_downloads();

    assert!(serves(&mut net, OTHER));
    assert_eq!(net.relay.stats().silent_evictions, 0);
}

#[test]
fn short_outage_costs_no_connection_although_the_buffers_are_full() {
    let mut net = vanished_downloads();
    net.run(17 * SECOND_US);
    net.reconnect_clients();

    finish(&mut net, 600 * SECOND_US);
    assert_eq!(net.relay.stats().silent_evictions, 0);
    net.assert_empty();
}

#[test]
fn long_silence_costs_only_as_many_connections_as_the_service_needs() {
    let mut net = vanished_downloads();
    net.run(35 * SECOND_US);

    let evicted = net.relay.stats().silent_evictions;
    assert!((1..CROWD as u64).contains(&evicted), "{evicted}");
    assert!(serves(&mut net, FRONT));
}

#[test]
fn silent_backend_gives_up_its_buffers_too() {
    let mut net = crowded(Exchange::new(MB / 2, 0));
    net.backends[0].reachable = false;
    net.run(19 * SECOND_US);
    assert_eq!(net.relay.stats().silent_evictions, 0);

    net.run(20 * SECOND_US);
    assert!(net.relay.stats().silent_evictions > 0);
}

#[test]
fn clients_that_acknowledge_probes_are_never_reset() {
    let reads_at = 100 * SECOND_US;
    let mut net = crowded(Exchange { client_reads_at: reads_at, ..Exchange::new(0, MB / 2) });
    net.run(90 * SECOND_US);
    assert!(net.relay.buffer_shortage().is_some());

    finish(&mut net, 600 * SECOND_US);
    assert_eq!(net.relay.stats().silent_evictions, 0);
}

#[test]
fn resets_free_an_eighth_of_the_services_buffers_for_good() {
    let mut net = vanished_downloads();
    let full = net.relay.blocks_of(0);

    for elapsed_s in [40, 30] {
        net.run(elapsed_s * SECOND_US);
        let used = net.relay.blocks_of(0);
        assert!(used <= full - full / 10, "{used} of {full}");
    }
}
