//! Tests of backend selection, including waiting for capacity, a PROXY header or a TLS server name.

use engine::addr::Endpoint;
use engine::settings::{PoolSettings, ProxyHeader, Route, SettingsBuilder};
use engine::shard::{ConnectionId, End};

use super::net::{BACK, Exchange, Net, backend_addr, relay_config};
use super::{MB, bad_link};
use crate::support::CLIENT;

fn short() -> Exchange {
    Exchange::new(1000, 1000)
}

fn connections(net: &Net) -> Vec<u32> {
    net.relay.pools().backends().flatten().map(|backend| backend.connections).collect()
}

/// Returns a configuration with one shard and one backend that accepts at most `max` connections.
fn limited(max: u32, queue_us: u64) -> SettingsBuilder {
    let mut config = relay_config(1);
    config.shards = 1;
    config.pools[0].backends[0].max_connections = Some(max);
    config.pools[0].queue_us = queue_us;
    config
}

#[test]
fn queued_clients_are_served_in_fifo_order() {
    let mut net = Net::perfect(limited(2, 60_000_000));
    for _ in 0..9 {
        net.begin(Exchange::new(MB / 4, MB / 4));
        net.run(100);
    }
    let mut served = Vec::new();
    let mut watch = |net: &Net| {
        assert!(connections(net)[0] <= 2);
        let connected = (0..9).filter(|exchange| net.backend_side(*exchange).is_some());
        for exchange in connected {
            if !served.contains(&exchange) {
                served.push(exchange);
            }
        }
    };
    let done = net.run_until(20_000_000, |net| {
        watch(net);
        net.all_complete()
    });
    assert!(done);
    assert_eq!(served, (0..9).collect::<Vec<_>>());
    assert_eq!((net.counts().queued, net.counts().queue_timeouts), (7, 0));
    net.assert_empty();
}

#[test]
fn queue_survives_takeovers_and_client_aborts() {
    for seed in 0..8 {
        let mut net = Net::new(limited(2, 600_000_000), bad_link(), seed);
        net.check_every = 8;
        for exchange in 0..12 {
            let client_aborts_after = (exchange % 4 == 3).then_some(0);
            net.begin(Exchange { up: MB / 4, down: MB / 4, client_aborts_after, ..short() });
        }
        for _ in 0..3 {
            net.run(100_000);
            net.kill(20_000);
        }
        let all = net.run_until(500_000_000, |net| {
            (0..12).all(|exchange| exchange % 4 == 3 || net.clients[exchange].received == MB / 4)
        });
        assert!(all, "seed {seed}: {:?}", net.clients);
        assert_eq!(net.counts().queue_timeouts, 0);
        net.assert_empty();
    }
}

#[test]
fn client_is_reset_after_queue_timeout() {
    let mut net = Net::perfect(limited(1, 300_000));
    let long = net.begin(Exchange { backend_waits: true, backend_reads_at: 9_000_000, ..short() });
    net.run(10_000);
    let late = net.begin(short());
    net.run(250_000);
    assert_eq!(net.clients[late].end, None);
    net.run(100_000);
    assert!(matches!(net.clients[late].end, Some(End::Reset)), "{:?}", net.clients[late]);
    assert_eq!((net.counts().queued, net.counts().queue_timeouts), (1, 1));
    net.run(20_000_000);
    assert_eq!(net.clients[long].received, 1000);
    net.assert_empty();
}

#[test]
fn incoming_proxy_header_is_passed_to_backend() {
    let mut config = relay_config(1);
    config.services[0].clients.proxy_from = vec![format!("{CLIENT}/32").parse().unwrap()];
    config.services[0].clients.deny = vec!["198.51.100.0/24".parse().unwrap()];
    config.pools[0].proxy_header = ProxyHeader::V2;
    let mut net = Net::perfect(config);
    let proxied = net
        .begin(Exchange { preamble: b"PROXY TCP4 203.0.113.9 192.0.2.1 4000 443\r\n", ..short() });
    let denied = net
        .begin(Exchange { preamble: b"PROXY TCP4 198.51.100.7 192.0.2.1 4000 443\r\n", ..short() });
    let silent = net.begin(short());
    net.run(20_000);
    let proxied_clients = |net: &Net| {
        let ids = net.relay.connections().list(0).map(|connection| connection.id);
        ids.filter_map(|id| net.relay.connections().client_behind(ConnectionId(id)))
            .map(|client| client.to_string())
            .collect()
    };
    let seen: Vec<String> = proxied_clients(&net);
    assert!(seen.iter().all(|client| client == "203.0.113.9:4000"), "{seen:?}");
    net.run(1_000_000);
    assert_eq!(net.backend_side(proxied).and_then(|side| side.client_addr), Some([203, 0, 113, 9]));
    assert_eq!(net.clients[proxied].received, 1000);
    for refused in [denied, silent] {
        assert!(matches!(net.clients[refused].end, Some(End::Reset)), "{refused}");
    }
    assert_eq!(net.counts().proxy_refused, 2);
    net.assert_empty();
}

/// Builds a TLS ClientHello of about 3000 bytes, which spans several segments.
pub fn hello(name: &str) -> &'static [u8] {
    let number = |number: usize| (number as u16).to_be_bytes();
    let len = name.len();
    let name = [&number(len + 3)[..], &[0], &number(len), name.as_bytes()].concat();
    let keys = [&number(51)[..], &number(2800), &[5; 2800]].concat();
    let extensions = [&keys[..], &number(0), &number(name.len()), &name].concat();
    let body = [&[3, 3][..], &[7; 32], &[0, 0, 2, 19, 1, 1, 0], &number(extensions.len())].concat();
    let body = [body, extensions].concat();
    let message = [&[1, 0][..], &number(body.len()), &body].concat();
    [&[22, 3, 1][..], &number(message.len()), &message].concat().leak()
}

/// Returns three backends, each in its own pool. The first pool is the default for unmatched server names.
pub fn routed() -> SettingsBuilder {
    let mut config = relay_config(3);
    let pool = |index: u8| {
        let backend = Endpoint::new(backend_addr(index), BACK);
        PoolSettings::new(&format!("pool{index}"), &[backend])
    };
    // `Net` takes the number of backends from the first pool, so keep the others there with weight 0.
    config.pools[0].backends[1].weight = 0;
    config.pools[0].backends[2].weight = 0;
    config.pools.extend([pool(1), pool(2)]);
    let route = |name: &str, pool| Route { server_names: vec![name.to_owned()], pool };
    config.services[0].clients.routes =
        vec![route("api.example.org", 1), route("*.shop.example.org", 2)];
    config
}

fn backend_of(net: &Net, exchange: usize) -> Option<usize> {
    let has = |side: &super::net::Side| side.exchange == Some(exchange);
    net.backends.iter().position(|backend| backend.sides.iter().any(has))
}

#[test]
fn sni_selects_pool_and_client_hello_arrives_intact() {
    for seed in 0..4 {
        let mut net = Net::new(routed(), bad_link(), seed);
        let names = ["api.example.org", "a.shop.example.org", "www.example.org", ""];
        let exchanges: Vec<usize> = names
            .iter()
            .map(|name| net.begin(Exchange { preamble: hello(name), ..short() }))
            .collect();
        net.run(4_000);
        net.kill(20_000);
        assert!(net.run_until(60_000_000, Net::all_complete), "{:?}", net.clients);
        let backends: Vec<_> =
            exchanges.iter().map(|&exchange| backend_of(&net, exchange)).collect();
        assert_eq!(backends, [Some(1), Some(2), Some(0), Some(0)]);
        net.assert_empty();
    }
}

#[test]
fn unmatched_client_gets_default_pool_unless_routes_only() {
    let mut config = routed();
    let mut net = Net::perfect(config.clone());
    let non_tls = net.begin(short());
    // An incomplete ClientHello is sent to the default pool after five seconds.
    let half = &hello("api.example.org")[..1500];
    net.begin(Exchange { preamble: half, client_waits: true, ..short() });
    net.run(100_000);
    assert_eq!((backend_of(&net, non_tls), connections(&net)), (Some(0), vec![0, 0, 0, 0, 0]));
    net.run(5_000_000);
    assert_eq!(connections(&net)[0], 1);
    config.services[0].clients.routes_only = true;
    let mut net = Net::perfect(config);
    let unknown = net.begin(Exchange { preamble: hello("www.example.org"), ..short() });
    let known = net.begin(Exchange { preamble: hello("api.example.org"), ..short() });
    net.run(1_000_000);
    assert!(matches!(net.clients[unknown].end, Some(End::Reset)));
    assert_eq!((net.clients[known].received, net.counts().no_route), (1000, 1));
    net.assert_empty();
}

#[test]
fn each_connection_end_is_logged_with_reason() {
    let mut config = relay_config(2);
    config.services[0].clients.log = true;
    config.pools[0].connect_timeout_us = 100_000;
    let mut net = Net::perfect(config);
    let exchange = Exchange::new(100_000, 50_000);
    net.begin(Exchange { backend_waits: true, ..exchange });
    net.run(50_000);
    net.begin(Exchange { client_waits: true, ..exchange });
    net.run(50_000);
    net.begin(Exchange { backend_aborts_after: Some(10), ..exchange });
    net.run(50_000);
    net.begin(Exchange { client_aborts_after: Some(10), ..exchange });
    net.run(50_000);
    net.backends.iter_mut().for_each(|backend| backend.reachable = false);
    net.begin(exchange);
    net.run(1_000_000);
    let mut ends = Vec::new();
    assert_eq!(net.relay.take_connection_log(|ended| ends.push(ended)), 0);
    let reasons: Vec<_> = ends.iter().map(|ended| ended.reason.name()).collect();
    let expected = ["client_closed", "server_closed", "server_reset", "client_reset", "no_backend"];
    assert_eq!(reasons, expected);
    assert_eq!((ends[0].bytes_in, ends[0].bytes_out), (100_008, 50_000));
    assert!((2..10).contains(&ends[0].waited_ms) && ends[0].lasted_us > 4_000, "{:?}", ends[0]);
    assert!(ends.iter().all(|ended| ended.backend.is_some_and(|(pool, _)| pool == 0)));
    assert_eq!(net.relay.take_connection_log(|_| panic!("a connection end was reported twice")), 0);
}
