//! Tests of backend commands, and that their effects survive a takeover.

use engine::shard::{BackendChange, End};

use super::MB;
use super::net::{BACK, Exchange, Net, relay_config};

/// Returns the number of connections opened to each backend.
fn opened(net: &Net) -> Vec<u64> {
    net.relay.pools().backends().flatten().map(|backend| backend.opened).collect()
}

fn run_exchanges(net: &mut Net, count: usize) {
    net.begin_many(count, Exchange::new(1000, 1000));
    assert!(net.run_until(10_000_000, Net::all_complete));
}

#[test]
fn drained_backend_keeps_its_connections_and_gets_no_new_ones() {
    let mut net = Net::perfect(relay_config(2));
    net.begin_many(2, Exchange { client_waits: true, ..Exchange::new(MB, MB) });
    net.run(5_000);
    assert_eq!(opened(&net), [1, 1]);
    net.set_weight(0, 0, false);
    run_exchanges(&mut net, 6);
    assert_eq!(opened(&net), [1, 7]);
    net.kill(10_000);
    run_exchanges(&mut net, 2);
    assert_eq!(opened(&net), [1, 9], "the drain must survive the takeover");
    net.set_weight(0, 3, false);
    run_exchanges(&mut net, 8);
    assert_eq!(opened(&net), [7, 11]);
    net.assert_empty();
}

#[test]
fn disabling_backend_resets_both_legs() {
    let mut net = Net::perfect(relay_config(2));
    let exchanges: Vec<usize> = (0..4).map(|_| net.begin(Exchange::new(MB, MB))).collect();
    net.run(5_000);
    net.set_weight(1, 0, true);
    net.run(60_000_000);
    let reset = |exchange: &&usize| net.clients[**exchange].received < MB;
    assert_eq!(exchanges.iter().filter(reset).count(), 2);
    let left: Vec<u32> =
        net.relay.pools().backends().flatten().map(|backend| backend.connections).collect();
    assert_eq!(left, [0, 0]);
    net.assert_empty();
}

#[test]
fn backend_that_is_down_gets_no_clients_until_it_is_up() {
    let mut net = Net::perfect(relay_config(2));
    net.change(0, BackendChange::Down, false);
    run_exchanges(&mut net, 4);
    assert_eq!(opened(&net), [0, 4]);
    net.kill(10_000);
    run_exchanges(&mut net, 2);
    assert_eq!(opened(&net), [0, 6], "the health state must survive the takeover");
    net.change(0, BackendChange::Up, false);
    run_exchanges(&mut net, 6);
    assert_eq!(opened(&net), [3, 9]);
    net.change(0, BackendChange::Down, false);
    net.change(1, BackendChange::Down, false);
    let refused = net.begin(Exchange::new(1000, 1000));
    net.run(1_000_000);
    assert_eq!(net.clients[refused].received, 0);
    assert_eq!(net.relay.pools().counts().map(|pool| pool.no_backend).sum::<u64>(), 1);
    net.assert_empty();
}

/// With one writable database and a standby, there must not be two writers after the first one recovers.
#[test]
fn recovered_backend_can_reset_backup_connections() {
    for reset_connections in [false, true] {
        let mut config = relay_config(3);
        config.pools[0].backends[1].backup = true;
        config.pools[0].backends[2].weight = 0;
        let mut net = Net::perfect(config);
        net.change(0, BackendChange::Down, false);
        let waits =
            Exchange { up: 10, client_waits: true, backend_waits: true, ..Exchange::default() };
        let exchange = net.begin(waits);
        net.run(100_000);
        assert_eq!(opened(&net), [0, 1, 0]);
        net.change(0, BackendChange::Up, reset_connections);
        net.run(100_000);
        assert_eq!(net.clients[exchange].end, reset_connections.then_some(End::Reset));
        let stays = net.begin(waits);
        net.run(100_000);
        assert_eq!(opened(&net), [1, 1, 0]);
        net.change(0, BackendChange::Up, reset_connections);
        net.run(100_000);
        assert_eq!(
            net.clients[stays].end, None,
            "a connection to the recovered backend must not be reset"
        );
    }
}

/// With FTP and RTP, the backend listens on the same port that the client connected to.
#[test]
fn backend_without_port_uses_client_destination_port() {
    let mut config = relay_config(1);
    config.services[0].port = BACK;
    config.pools[0].backends[0].endpoint.port = 0;
    let mut net = Net::perfect(config);
    net.front_port = BACK;
    run_exchanges(&mut net, 3);
    assert_eq!(opened(&net), [3]);
    net.assert_empty();
}
