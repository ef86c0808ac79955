//! Tests of reloads that change pools while connections are open.

use engine::settings::{Clients, ProxyHeader, SettingsBuilder};
use engine::shard::End;

use super::net::{Exchange, Net, relay_config};
use super::selection::{hello, routed};
use super::{MB, bad_link, finish};

fn begin(net: &mut Net, count: usize) {
    net.begin_many(count, Exchange { client_waits: true, ..Exchange::new(MB, MB) });
    net.run(20_000);
}

/// Returns the number of connections opened to each backend of each pool.
fn opened(net: &Net) -> Vec<Vec<u64>> {
    net.relay.pools().backends().map(|pool| pool.map(|backend| backend.opened).collect()).collect()
}

#[test]
fn connections_survive_backend_removal() {
    let mut net = Net::new(relay_config(3), bad_link(), 3);
    begin(&mut net, 6);
    net.set_weight(1, 0, false);
    let mut new = relay_config(3);
    new.pools[0].backends.remove(0);
    net.reload(new);
    assert_eq!(opened(&net), [[2, 2]], "the remaining backends must keep their counters");
    begin(&mut net, 3);
    net.kill(10_000);
    finish(&mut net, 60_000_000);
    assert_eq!(opened(&net), [[2, 5]], "the drained backend must not get new connections");
    net.assert_empty();
}

#[test]
fn connections_survive_pool_replacement() {
    let mut net = Net::perfect(relay_config(3));
    net.reload(relay_config(2));
    begin(&mut net, 4);
    let mut new: SettingsBuilder = relay_config(3);
    new.pools[0].name = "other".into();
    new.pools[0].backends.drain(..2);
    net.reload(new.clone());
    begin(&mut net, 2);
    assert_eq!(opened(&net), [vec![2], vec![2, 2]], "the old pool must not get new connections");
    net.kill(10_000);
    finish(&mut net, 60_000_000);
    net.assert_empty();

    net.reload(new);
    assert_eq!(opened(&net), [[2]], "the old pool must be gone");
}

/// Runs one exchange whose first bytes arrive after two reloads with `change` and a takeover.
fn outlive(
    config: &SettingsBuilder,
    preamble: &'static [u8],
    change: fn(&mut SettingsBuilder),
) -> Net {
    let mut net = Net::perfect(config.clone());
    net.begin(Exchange { preamble, ..Exchange::new(10, 10) });
    net.run(1_500);
    let mut new = config.clone();
    change(&mut new);
    net.reload(new.clone());
    net.reload(new);
    net.kill(100);
    net.run(4_000_000);
    net
}

const CHANGES: [fn(&mut SettingsBuilder); 5] = [
    |config| config.services[0].nagle = true,
    |config| config.services[0].clients = Clients::default(),
    |config| config.pools.iter_mut().for_each(|pool| pool.proxy_header = ProxyHeader::None),
    |config| config.pools.rotate_left(1),
    |config| (config.services, config.pools) = (Vec::new(), Vec::new()),
];

#[test]
fn client_keeps_its_route() {
    for (number, change) in CHANGES.into_iter().enumerate() {
        let net = outlive(&routed(), hello("api.example.org"), change);
        let clients: Vec<_> = net.backends.iter().map(|backend| backend.sides.len()).collect();
        assert!(net.all_complete() && clients == [0, 1, 0], "change {number}: {clients:?}");
    }
}

#[test]
fn proxied_client_keeps_its_access_rules_and_header() {
    let mut config = relay_config(1);
    config.pools[0].proxy_header = ProxyHeader::V2;
    config.services[0].clients.proxy_from = vec!["0.0.0.0/0".parse().unwrap()];
    config.services[0].clients.deny = vec!["192.0.2.0/24".parse().unwrap()];
    for (number, change) in CHANGES.into_iter().enumerate() {
        for refused in [&b"PROXY TCP4 192.0.2.7 10.0.0.1 4000 80\r\n"[..], b""] {
            let net = outlive(&config, refused, change);
            let seen = (net.clients[0].end, net.backends[0].sides.len());
            assert_eq!(seen, (Some(End::Reset), 0), "change {number}");
        }
        let net = outlive(&config, b"PROXY TCP4 198.51.100.7 10.0.0.1 4000 80\r\n", change);
        let client = net.backend_side(0).and_then(|side| side.client_addr);
        assert_eq!(client, Some([198, 51, 100, 7]), "change {number}");
    }
}

/// Otherwise the backend would take the client's own data for a PROXY header.
#[test]
fn added_backend_gets_the_header_that_it_was_configured_with() {
    let mut net = Net::perfect(relay_config(2));
    net.reload(relay_config(1));
    net.begin(Exchange::default());
    net.run(1_500);
    let mut new = relay_config(2);
    new.pools[0].backends.remove(0);
    new.pools[0].proxy_header = ProxyHeader::V2;
    net.reload(new);
    finish(&mut net, 1_000_000);
    assert!(net.backends[1].sides[0].client_addr.is_some());
}

#[test]
fn reload_does_not_extend_the_queue_timeout() {
    let mut config = relay_config(1);
    config.pools[0].backends[0].max_connections = Some(config.shards.into());
    let mut net = Net::perfect(config.clone());
    net.begin(Exchange { client_waits: true, backend_waits: true, ..Exchange::default() });
    net.begin(Exchange::default());
    net.run(6_000_000);
    net.reload(config);
    net.run(6_000_000);
    assert_eq!(net.clients[1].end, Some(End::Reset));
}

#[test]
fn cookie_from_before_a_reload_does_not_bypass_the_new_access_rules() {
    let mut config = relay_config(1);
    config.services[0].cookies_above = 0;
    let mut net = Net::perfect(config.clone());
    net.enable_guard();
    net.begin(Exchange::default());
    net.run(1_500);
    config.services[0].clients.deny = vec!["0.0.0.0/0".parse().unwrap()];
    net.reload(config);
    net.run(1_000_000);
    assert_eq!((net.clients[0].end, net.backends[0].sides.len()), (Some(End::Reset), 0));
}
