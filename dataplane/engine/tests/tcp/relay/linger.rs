//! Tests of clients that send data and a RST before a backend has accepted their connection.

use engine::settings::Replay;
use engine::shard::End;

use super::net::{BACK, Exchange, Net, relay_config};

/// Sends the last ACK of the handshake, the data and the RST together. Returns the index of the exchange.
fn send_and_reset(net: &mut Net) -> usize {
    let waiting = Exchange { client_waits: true, backend_waits: true, ..Exchange::default() };
    let exchange = net.begin(waiting);
    net.run(2_000);
    net.send_and_abort(exchange, true, 100);
    net.run(1_000);
    exchange
}

fn assert_delivered(mut net: Net, exchange: usize) {
    net.kill(10_000);
    net.run(9_000_000);
    let backend = net.accepted(exchange);
    assert_eq!((backend.received, backend.end), (8 + 100, Some(End::Reset)));
    net.assert_empty();
}

/// Returns a network whose only backend is at its limit for `busy_us`.
fn full_backend(busy_us: u64) -> Net {
    let mut config = relay_config(1);
    config.pools[0].backends[0].max_connections = Some(config.shards.into());
    let mut net = Net::perfect(config);
    let backend_reads_at = net.now_us + busy_us;
    net.begin(Exchange { backend_waits: true, backend_reads_at, ..Exchange::default() });
    net.run(10_000);
    net
}

#[test]
fn data_that_arrives_with_the_handshake_and_a_reset_is_delivered() {
    for replay in [Replay::Off, Replay::Plain, Replay::Http] {
        let mut config = relay_config(1);
        config.pools[0].mode = crate::support::replay_mode(replay);
        let mut net = Net::perfect(config);
        let exchange = send_and_reset(&mut net);
        assert_delivered(net, exchange);
    }
}

#[test]
fn data_goes_to_the_next_backend_if_the_first_fails() {
    for is_reachable in [true, false] {
        let mut config = relay_config(2);
        config.pools[0].backends[0].endpoint.port = BACK + 1;
        let mut net = Net::perfect(config);
        net.backends[0].reachable = is_reachable;
        let exchange = send_and_reset(&mut net);
        assert_delivered(net, exchange);
    }
}

#[test]
fn data_waits_for_a_backend_that_is_restarting() {
    let mut config = relay_config(1);
    config.pools[0].backends[0].endpoint.port = BACK + 1;
    let mut net = Net::perfect(config);
    let exchange = send_and_reset(&mut net);
    net.run(1_000_000);
    net.reload(relay_config(1));
    assert_delivered(net, exchange);
}

#[test]
fn data_waits_in_the_queue() {
    let mut net = full_backend(3_000_000);
    let exchange = send_and_reset(&mut net);
    assert_eq!(net.counts().queued, 1);
    assert_delivered(net, exchange);
}

#[test]
fn closed_client_is_removed_at_the_queue_timeout() {
    let mut net = full_backend(30_000_000);
    let exchange = send_and_reset(&mut net);
    net.assert_empty();
    assert_eq!(net.counts().queue_timeouts, 1);
    assert!(net.backend_side(exchange).is_none());
}

#[test]
fn backend_leg_counts_toward_the_limit_until_its_data_is_delivered() {
    let mut net = full_backend(0);
    net.run(100_000);
    let backend_reads_at = net.now_us + 3_000_000;
    let upload = net.begin(Exchange { up: 1 << 22, backend_reads_at, ..Exchange::default() });
    net.run(500_000);
    net.send_and_abort(upload, true, 0);
    let next = send_and_reset(&mut net);
    net.run(1_000_000);
    assert!(net.backend_side(next).is_none());
    assert_delivered(net, next);
}
