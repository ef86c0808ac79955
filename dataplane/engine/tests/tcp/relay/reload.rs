//! Tests of reloads that change pools while connections are open.

use engine::config::Config;

use super::net::{Exchange, Net, relay_config};
use super::{MB, bad_link, finish};
use crate::support::link::Quality;

fn begin(net: &mut Net, count: usize) {
    for _ in 0..count {
        net.begin(Exchange { up: MB, down: MB, client_waits: true, ..Exchange::default() });
    }
    net.run(20_000);
}

/// Returns the number of connections opened to each backend of each pool.
fn opened(net: &Net) -> Vec<Vec<u64>> {
    net.relay.backends().map(|pool| pool.map(|backend| backend.opened).collect()).collect()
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
    let mut net = Net::new(relay_config(2), Quality::perfect(1_000), 4);
    begin(&mut net, 4);
    let mut new: Config = relay_config(2);
    new.pools[0].name = "other".into();
    new.pools[0].backends.remove(1);
    net.reload(new);
    begin(&mut net, 2);
    assert_eq!(opened(&net), [[2]], "the old pool must be gone");
    net.kill(10_000);
    finish(&mut net, 60_000_000);
    net.assert_empty();
}
