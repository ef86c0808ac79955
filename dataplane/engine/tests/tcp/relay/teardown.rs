//! Tests of how relayed connections end, and of connections that cannot be established.

use engine::pool::BackendCounts;
use engine::settings::Keepalive;
use engine::shard::End;
use engine::tcp::State;

use super::net::{self, BACK, Exchange, Net, buffering_config, relay_config};
use super::{MB, bad_link, finish};
use crate::support::CLIENT;
use crate::support::link::{Link, Quality};

fn good_link() -> Quality {
    Quality::perfect(1_000)
}

fn net(backends: u8) -> Net {
    Net::perfect(relay_config(backends))
}

#[test]
fn either_side_may_half_close_first() {
    for (client_waits, backend_waits) in [(false, true), (true, false), (false, false)] {
        for quality in [good_link(), bad_link()] {
            let mut net = Net::new(relay_config(1), quality, 3);
            let exchange = Exchange { client_waits, backend_waits, ..Exchange::new(MB / 2, MB) };
            net.begin(exchange);
            finish(&mut net, 100_000_000);
            net.assert_empty();
        }
    }
}

/// A half-closed client may wait for its response for longer than the usual FIN-WAIT-2 timeout.
#[test]
fn response_to_half_closed_client_may_take_minutes() {
    let probing = Keepalive { idle_us: 10_000_000, interval_us: 1_000_000, probes: 3 };
    for (client_is_slow, keepalive) in
        [(false, None), (true, None), (false, Some(probing)), (true, Some(probing))]
    {
        let mut config = relay_config(1);
        config.services[0].keepalive = keepalive;
        let mut net = Net::perfect(config);
        let reads_at = 400_000_000;
        let exchange = if client_is_slow {
            // The backend has closed its side, and the client continues to send later.
            Exchange { backend_reads_at: reads_at, ..Exchange::new(MB, 0) }
        } else {
            Exchange { backend_waits: true, backend_reads_at: reads_at, ..Exchange::new(10, 10) }
        };
        net.begin(exchange);
        net.run(reads_at - net.now_us - 1);
        assert_eq!(net.relay.connections().list(0).count(), 2);
        finish(&mut net, 10_000_000);
        net.assert_empty();
    }
}

/// The client connection is fully closed while its upload is still queued for a backend that is not reading.
#[test]
fn acknowledged_data_is_delivered_after_client_is_gone() {
    for quality in [good_link(), bad_link()] {
        let mut net = Net::new(buffering_config(), quality, 5);
        let reads_at = 100_000_000;
        // The upload exceeds the backend's window plus one leg's send queue, so the rest stays in the other leg's
        // receive queue.
        net.begin(Exchange { up: 400_000, backend_reads_at: reads_at, ..Exchange::default() });
        net.run(reads_at - net.now_us - 1);
        assert_eq!(net.clients[0].end, Some(End::Closed), "{:?}", net.clients[0]);
        let legs: Vec<_> = net.relay.connections().list(0).collect();
        assert_eq!(legs.len(), 1, "the client leg must be gone: {legs:#?}");
        assert!(legs[0].send_queue > 0);
        finish(&mut net, 10_000_000);
        net.assert_empty();
    }
}

#[test]
fn reset_is_relayed_while_peer_is_still_writing() {
    for client_aborts in [false, true] {
        let mut net = net(1);
        let after = Some(MB);
        let exchange = if client_aborts {
            Exchange { client_aborts_after: after, client_waits: true, ..Exchange::new(0, 10 * MB) }
        } else {
            Exchange {
                backend_aborts_after: after,
                backend_waits: true,
                ..Exchange::new(10 * MB, 0)
            }
        };
        net.begin(exchange);
        assert!(net.run_until(10_000_000, |net| {
            let backend = net.backend_side(0).and_then(|side| side.end);
            net.clients[0].end.is_some() && backend.is_some()
        }));
        let ends = (net.clients[0].end, net.backend_side(0).and_then(|side| side.end));
        let (aborted, reset) = (Some(End::Aborted), Some(End::Reset));
        assert_eq!(ends, if client_aborts { (aborted, reset) } else { (reset, aborted) });
        assert_eq!(net.relay.connections().list(0).count(), 0);
        net.assert_empty();
    }
}

/// Covers a client that sends a final command and exits without reading the response, and a backend that sends an error
/// message and closes without reading the request.
#[test]
fn final_data_is_delivered_before_reset() {
    for client_aborts in [true, false] {
        for len in [5, 900, 14_000] {
            let mut net = net(1);
            net.begin(Exchange { client_waits: true, backend_waits: true, ..Exchange::default() });
            net.run(100_000);
            net.send_and_abort(0, client_aborts, len);
            net.run(100_000);
            let (client, backend) = (net.clients[0], net.accepted(0));
            let (received, end) = if client_aborts {
                (backend.received - 8, backend.end)
            } else {
                (client.received, client.end)
            };
            assert_eq!((received, end), (len, Some(End::Reset)), "client aborts: {client_aborts}");
            net.assert_empty();
        }
    }
}

/// The backend writes without reading, so its window is closed when the client aborts.
#[test]
fn data_before_reset_is_delivered_when_window_opens() {
    for (config, min_bytes) in [(buffering_config(), MB / 4), (relay_config(1), MB / 16)] {
        let mut net = Net::perfect(config);
        let reads_at = net.now_us + 20_000_000;
        let exchange = Exchange { client_waits: true, ..Exchange::new(3 * MB, 8 * MB) };
        net.begin(Exchange { client_reads_at: 1 << 50, backend_reads_at: reads_at, ..exchange });
        net.run(1_000_000);
        let legs: Vec<_> = net.relay.connections().list(0).collect();
        let client = legs.iter().find(|leg| leg.flow.remote.addr == CLIENT.into());
        let accepted = client.expect("the client leg must still exist").bytes_in;
        net.send_and_abort(0, true, 0);
        net.run(60_000_000);
        let backend = net.accepted(0);
        assert!(accepted > min_bytes);
        assert_eq!((backend.received, backend.end), (accepted, Some(End::Reset)));
        net.assert_empty();
    }
}

/// The client aborts, with or without a FIN first, before the backend has accepted the connection.
#[test]
fn data_of_aborted_client_reaches_slow_backend() {
    for (client_waits, after_us, len, end) in
        [(true, 4_500, 7, End::Reset), (false, 7_000, 0, End::Closed)]
    {
        let mut net = net(1);
        net.back = Link::new(Quality::perfect(50_000), 1);
        net.begin(Exchange { up: 100, client_waits, ..Exchange::default() });
        net.run(after_us);
        assert!(net.backend_side(0).is_none());
        net.send_and_abort(0, true, len);
        net.run(1_000_000);
        let backend = net.accepted(0);
        assert_eq!((backend.received, backend.end), (8 + 100 + len, Some(end)));
        net.assert_empty();
    }
}

/// Clients wait for a restarting backend until the connect timeout expires.
#[test]
fn restarting_backend_is_retried() {
    for (down_us, is_served) in [(1_000_000, true), (4_000_000, true), (7_000_000, false)] {
        let mut net = net(1);
        let shard = crate::support::client_shard(crate::support::config());
        let listening = std::mem::replace(&mut net.backends[0].shard, shard);
        net.begin(Exchange::new(1000, 1000));
        net.run(down_us);
        net.backends[0].shard = listening;
        let done = net.run_until(400_000, Net::all_complete);
        assert_eq!(done, is_served, "{:?}", net.clients[0]);
        let counts = net.counts();
        assert_eq!(counts.no_backend, u64::from(!is_served));
        net.assert_empty();
    }
}

#[test]
fn refusing_backend_is_skipped() {
    let mut net = net(3);
    // This backend has no listener on the port.
    net.backends[0].shard = crate::support::client_shard(crate::support::config());
    net.begin_many(6, Exchange::new(1000, 1000));
    finish(&mut net, 1_000_000);
    let counts = net.counts();
    assert_eq!((counts.opened, counts.retried, counts.no_backend), (8, 2, 0));
    let backends: Vec<_> = net.relay.pools().backends().flatten().collect();
    let values =
        |counter: fn(&BackendCounts) -> u64| backends.iter().map(counter).collect::<Vec<_>>();
    assert_eq!(values(|backend| backend.failed), [2, 0, 0]);
    assert_eq!(values(|backend| backend.opened).iter().sum::<u64>(), 8);
    // Each client first sends an 8-byte header that identifies its exchange.
    assert_eq!(values(|backend| backend.bytes_to).iter().sum::<u64>(), 6 * 1008);
    assert_eq!(values(|backend| backend.bytes_from).iter().sum::<u64>(), 6000);
    assert_eq!(values(|backend| backend.connections.into()), [0, 0, 0]);
    net.assert_empty();
}

#[test]
fn unresponsive_backend_is_skipped_after_connect_timeout() {
    let mut config = relay_config(2);
    config.pools[0].connect_timeout_us = 300_000;
    let mut net = Net::perfect(config);
    net.backends[0].reachable = false;
    net.begin(Exchange::new(MB, 1000));
    net.run(290_000);
    assert_eq!(net.backend_side(0).map(|side| side.received), None);
    finish(&mut net, 100_000);
    net.assert_empty();
}

#[test]
fn client_is_reset_when_all_backends_refuse() {
    for backends in [1, 2, 5] {
        let mut net = net(backends);
        for backend in &mut net.backends {
            backend.shard = crate::support::client_shard(crate::support::config());
        }
        net.begin(Exchange::new(1000, 1000));
        assert!(net.run_until(5_000_000, |net| net.clients[0].end.is_some()));
        assert_eq!(net.clients[0].end, Some(End::Reset));
        let counts = net.counts();
        // Each round tries up to three backends, and a round starts every 250 ms.
        let attempts = u64::from(backends.min(3)) * 20;
        assert!((attempts * 9 / 10..=attempts).contains(&counts.opened), "{counts:?}");
        assert_eq!((counts.retried, counts.no_backend), (counts.opened - 1, 1));
        net.assert_empty();
    }
}

#[test]
fn counted_retries_end_after_a_takeover_and_without_an_available_backend() {
    let mut config = relay_config(1);
    (config.pools[0].retries, config.pools[0].backends[0].endpoint.port) = (Some(7), BACK + 1);
    let mut net = Net::perfect(config.clone());
    net.begin(Exchange::new(1000, 1000));
    net.run(1_500_000);
    net.kill(55_000);
    net.run(1_000_000);
    net.reload(config.with(|config| config.pools[0].backends[0].weight = 0));
    assert!(!net.run_until(4_000_000, |net| net.clients[0].end.is_some()));
    assert!(net.run_until(1_000_000, |net| net.clients[0].end == Some(End::Reset)));
    assert_eq!(net.counts().opened, 3);
    net.assert_empty();
}

/// Keepalive also detects a dead peer on a half-closed leg.
#[test]
fn half_closed_leg_with_dead_peer_times_out() {
    let mut config = relay_config(1);
    let probing = Keepalive { idle_us: 10_000_000, interval_us: 1_000_000, probes: 3 };
    config.services[0].keepalive = Some(probing);
    let mut net = Net::perfect(config);
    // The client closes its side, but the backend never does.
    net.begin(Exchange { backend_waits: true, backend_reads_at: 1 << 50, ..Exchange::new(10, 0) });
    net.run(5_000_000);
    net.backends[0].reachable = false;
    net.run(30_000_000);
    assert_eq!(net.clients[0].end, Some(End::Reset));
    assert_eq!(net.relay.connections().list(0).count(), 0);
}

/// When a backend fails silently, its legs time out like any other connection.
#[test]
fn leg_timeout_resets_other_leg() {
    let mut config = relay_config(1);
    config.services[0].user_timeout_us = Some(10_000_000);
    let mut net = Net::perfect(config);
    net.begin(Exchange { up: 20 * MB, ..Exchange::default() });
    net.run(30_000);
    net.backends[0].reachable = false;
    assert!(net.run_until(30_000_000, |net| net.clients[0].end.is_some()));
    assert_eq!(net.clients[0].end, Some(End::Reset));
    net.run(100_000);
    assert_eq!(net.relay.connections().list(0).count(), 0);
}

/// No state remains if the client aborts while the backend leg is still connecting.
#[test]
fn early_client_abort_removes_backend_leg() {
    let mut net = net(1);
    net.backends[0].reachable = false;
    let exchange =
        Exchange { client_aborts_after: Some(0), client_waits: true, ..Exchange::default() };
    net.begin(exchange);
    net.run(50_000);
    assert_eq!(net.clients[0].end, Some(End::Aborted));
    assert_eq!(net.relay.connections().list(0).count(), 0);
    net.assert_empty();
}

/// The backend sends its complete response and aborts while the client is still sending.
#[test]
fn full_response_is_delivered_before_backend_reset() {
    let mut net = Net::perfect(buffering_config());
    let exchange = Exchange { client_reads_at: 3_000_000, ..Exchange::new(4 * MB, 200_000) };
    net.begin(Exchange { backend_aborts_after: Some(2 * MB), ..exchange });
    net.run(60_000_000);
    let side = net.clients[0];
    assert_eq!((side.received, side.peer_closed), (200_000, true), "{side:?}");
    assert_eq!(side.end, Some(End::Reset), "{side:?}");
    assert!(net.relay.connections().list(0).all(|info| info.state == State::TimeWait));
    assert_eq!(net.backends[0].addr, net::backend_addr(0));
    net.assert_empty();
}
