//! Limits and affinity by the client's address, which these tests vary through PROXY headers.

use engine::settings::Balance;

use super::idle::staying;
use super::*;

fn behind_proxy(backends: u8) -> SettingsBuilder {
    relay_config(backends)
        .with(|config| config.services[0].clients.proxy_from = vec!["0.0.0.0/0".parse().unwrap()])
}

/// Opens a lasting connection for a client, and returns whether a backend has received it.
fn connect(net: &mut Net, client: u8) -> bool {
    let preamble =
        format!("PROXY TCP4 203.0.113.{client} 192.0.2.1 4000 443\r\n").leak().as_bytes();
    let exchange = net.begin(Exchange { preamble, ..staying(0, 0) });
    net.run(20_000);
    net.backend_side(exchange).is_some()
}

#[test]
fn limit_applies_to_the_client_in_the_header() {
    let config = behind_proxy(1).with(|config| config.sources.max_connections = Some(2));
    let mut net = Net::perfect(config.clone());
    assert_eq!(
        [1, 1, 1, 2, 3].map(|client| connect(&mut net, client)),
        [true, true, false, true, true]
    );
    net.kill(55_000);
    assert!(!connect(&mut net, 1));
    net.reload(config.with(|config| config.services[0].dscp = 1));
    assert!(!connect(&mut net, 1));
    net.send_and_abort(0, true, 0);
    assert_eq!([1, 1].map(|client| connect(&mut net, client)), [true, false]);
}

#[test]
fn pinned_client_waits_for_its_backend_without_blocking_others() {
    let mut config = behind_proxy(2);
    let pool = &mut config.pools[0];
    (pool.balance, pool.redispatch) = (Balance::Source, false);
    pool.backends.iter_mut().for_each(|backend| backend.max_connections = Some(1));
    let mut net = Net::perfect(config);
    assert_eq!([1, 1].map(|client| connect(&mut net, client)), [true, false]);
    assert!((2..20).any(|client| connect(&mut net, client)));
    net.send_and_abort(0, true, 0);
    net.run(20_000);
    assert!(net.backend_side(1).is_some());
}
