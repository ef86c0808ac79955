//! The idle timeout of a relay, and clients that stop waiting.

use engine::service::ByteStream;
use engine::settings::{Keepalive, PoolMode, StandbySettings};

use super::*;

const SECOND: u64 = 1_000_000;

fn with_timeout(mode: PoolMode) -> Net {
    let mut config = relay_config(2);
    config.pools[0].mode = mode;
    let service = &mut config.services[0];
    (service.idle_timeout_us, service.clients.log) = (Some(2 * SECOND), true);
    Net::perfect(config)
}

fn modes() -> [PoolMode; 3] {
    [
        PoolMode::Relay,
        PoolMode::Replay(Default::default()),
        PoolMode::Standby(StandbySettings::default()),
    ]
}

fn reasons(net: &mut Net) -> Vec<&'static str> {
    let mut reasons = Vec::new();
    net.relay.take_connection_log(|end| reasons.push(end.reason()));
    reasons
}

pub fn staying(up: u64, down: u64) -> Exchange {
    Exchange { client_waits: true, backend_waits: true, ..Exchange::new(up, down) }
}

#[test]
fn slow_client_keeps_the_backends_legs_open() {
    for mode in modes() {
        let mut net = with_timeout(mode);
        net.front = crate::support::link::Link::new(Quality::perfect(400_000), 1);
        net.begin(staying(0, 200_000));
        assert!(net.run_until(60 * SECOND, |net| net.clients[0].received == 200_000));
        assert!(net.now_us > 5 * SECOND, "the download should outlast the timeout");
        assert_eq!(net.relay.stats().idle_timeouts, 0, "{mode:?}");
    }
}

#[test]
fn timeout_is_logged_as_such_however_the_peers_respond() {
    for mode in modes() {
        let mut net = with_timeout(mode);
        net.begin(staying(10, 10));
        net.begin(Exchange { client_reads_at: 100 * SECOND, ..staying(10, 10) });
        net.begin(Exchange { backend_reads_at: 100 * SECOND, ..staying(10, 10) });
        net.run(2 * SECOND + 50_000);
        let mut logged = reasons(&mut net);
        net.kill(55_000);
        net.run(90 * SECOND);
        logged.extend(reasons(&mut net));
        assert_eq!(logged, ["idle_timeout"; 3], "{mode:?}");
    }
}

#[test]
fn acknowledged_data_reaches_a_backend_that_pauses() {
    let mut net = with_timeout(PoolMode::Relay);
    net.begin(Exchange { backend_reads_at: 90 * SECOND, ..staying(20 * MB, 0) });
    net.run(80 * SECOND);
    let acknowledged = net.relay.stats().bytes_in;
    net.run(20 * SECOND);
    assert_eq!(net.accepted(0).received, acknowledged);
    net.assert_empty();
}

#[test]
fn only_a_client_that_has_waited_in_silence_ends_its_retries() {
    for (waits_us, sends, leaves) in
        [(SECOND, false, true), (10_000, false, false), (SECOND, true, false)]
    {
        let mut net = Net::perfect(
            relay_config(1).with(|config| config.pools[0].backends[0].endpoint.port += 1),
        );
        net.begin(staying(0, 0));
        net.clients[0].sent = if sends { 0 } else { 8 };
        net.run(waits_us);
        net.client.stream(net.clients[0].id.unwrap()).unwrap().close();
        net.run(SECOND);
        net.reload(relay_config(1));
        net.run(SECOND);
        assert_eq!(net.backends[0].sides.is_empty(), leaves);
    }
}

#[test]
fn only_a_client_that_has_waited_in_silence_leaves_the_queue() {
    for (waits_us, sends, leaves) in
        [(SECOND, false, true), (10_000, false, false), (SECOND, true, false)]
    {
        let mut config = relay_config(1);
        config.pools[0].backends[0].max_connections = Some(1);
        config.services[0].clients.log = true;
        let mut net = Net::perfect(config);
        net.begin(staying(0, 0));
        net.run(10_000);
        let queued = net.begin(staying(0, 0));
        // A client that believes that it has sent its header remains silent.
        net.clients[queued].sent = if sends { 0 } else { 8 };
        net.run(waits_us);
        net.client.stream(net.clients[queued].id.unwrap()).unwrap().close();
        net.run(SECOND);
        assert_eq!(reasons(&mut net), Vec::from_iter(leaves.then_some("client_closed")));
        net.send_and_abort(0, true, 0);
        net.run(SECOND);
        assert_eq!(net.backends[0].sides.len(), 2 - usize::from(leaves));
    }
}

#[test]
fn queued_client_is_not_idle() {
    let mut net = with_timeout(PoolMode::Relay);
    net.reload(net.relay_config.clone().with(|config| {
        config.pools[0].backends.iter_mut().for_each(|backend| backend.max_connections = Some(1))
    }));
    net.begin_many(8, staying(10, 10));
    net.run(9 * SECOND);
    assert!(net.clients.iter().all(|client| client.received == 10));
}

#[test]
fn client_has_time_to_reply_to_overdue_keepalives() {
    let mut config = relay_config(1);
    config.services[0].keepalive =
        Some(Keepalive { idle_us: SECOND, interval_us: SECOND, probes: 3 });
    let mut net = Net::new(config, Quality::perfect(20_000), 1);
    net.begin(staying(10, 10));
    net.run(SECOND / 2);

    net.now_us += 10 * SECOND;
    net.run(10 * SECOND);

    assert!(net.relay.stats().keepalive_probes > 0);
    assert_eq!(net.relay.stats().keepalive_timeouts, 0);
}
