//! Tests of services that share a port or listen on port ranges, and of the logging of empty connections.

use std::net::{Ipv4Addr, Ipv6Addr};

use engine::addr::Endpoint;
use engine::egress::CountingEgress;
use engine::guard::{Guard, MAX_REPLY_LEN, Verdict};
use engine::settings::{PoolSettings, ServiceKind, ServiceSettings, SettingsBuilder};
use engine::time::Instant;
use engine::wire::tcp::Options;

use crate::support::peer::{ACK, FIN_ACK, Peer, RST, RST_ACK, SYN};
use crate::support::{CLIENT, SERVER, SERVER_V6, config, parse, reload};

const SECOND: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 101);
const SECOND_V6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x65);
const PORT: u16 = 5432;

/// Returns two services that share a port on different VIPs, and a third with a port range on the second one's VIPs.
fn shared() -> SettingsBuilder {
    let mut services = ["orders", "billing", "ftp"]
        .map(|name| ServiceSettings::new(name, PORT, ServiceKind::Echo))
        .to_vec();
    services[0].vips = vec![SERVER.into(), SERVER_V6.into()];
    services[1].vips = vec![SECOND.into(), SECOND_V6.into()];
    services[2].vips = services[1].vips.clone();
    services[2].port = 21;
    services[2].ports = ["21", "50000-50100"]
        .map(|range| range.parse().expect("the port range must be valid"))
        .to_vec();
    config().with(|it| it.services = services)
}

/// Returns the service that accepts a connection to `remote`, and checks that the guard and the shard agree.
fn service_at(remote: Endpoint) -> Option<String> {
    let config = shared();
    let mut peer = match remote.addr.is_ipv4() {
        true => Peer::new(config.clone(), 0),
        false => Peer::over_ipv6(config.clone(), 0),
    };
    peer.remote = remote;
    let syn = peer.packet(SYN, 0, 0, &[], Options::default());
    let (now, mut out) = (Instant::from_micros(peer.now_us), [0; MAX_REPLY_LEN]);
    let mut guard = Guard::new(&config.build().unwrap(), 1);
    let verdict = guard.screen(&peer.shard, now, &parse(&syn), &mut out);
    let response = peer.deliver(&[syn]).remove(0);
    let service = peer.info().map(|info| info.service_name);
    assert_eq!(verdict == Verdict::Reset, service.is_none(), "{remote}: {verdict:?}");
    assert_eq!(response.flags == RST_ACK, service.is_none(), "{remote}: {response:?}");
    service
}

#[test]
fn client_reaches_service_listening_on_its_destination() {
    for (remote, expected) in [
        (Endpoint::new(SERVER, PORT), Some("orders")),
        (Endpoint::new(SERVER_V6, PORT), Some("orders")),
        (Endpoint::new(SECOND, PORT), Some("billing")),
        (Endpoint::new(SECOND_V6, PORT), Some("billing")),
        (Endpoint::new(SECOND, 21), Some("ftp")),
        (Endpoint::new(SECOND_V6, 50_000), Some("ftp")),
        (Endpoint::new(SECOND, 50_100), Some("ftp")),
        (Endpoint::new(SECOND, 50_101), None),
        (Endpoint::new(SERVER, 21), None),
        (Endpoint::new(SERVER_V6, 50_000), None),
    ] {
        assert_eq!(service_at(remote).as_deref(), expected, "{remote}");
    }
}

#[test]
fn connections_survive_service_address_change() {
    let mut peer = Peer::established(shared(), PORT);
    let mut moved = shared();
    (moved.services[0].vips, moved.services[1].vips) =
        (moved.services[1].vips.clone(), moved.services[0].vips.clone());
    let now = Instant::from_micros(peer.now_us);
    reload(&mut peer.shard, now, &moved, &mut CountingEgress::default());
    let echoed = peer.send(ACK, 1, 1, b"still orders");
    assert!(echoed.iter().any(|reply| reply.payload == b"still orders"), "{echoed:?}");
    assert_eq!(peer.info().expect("the connection must exist").service_name, "orders");
    peer.local = Endpoint::new(CLIENT, 50_001);
    peer.handshake(&Options::default());
    assert_eq!(peer.info().expect("the new connection must exist").service_name, "billing");
}

/// Returns the logged end reasons for a client that connects, sends `payload`, and then runs `close`.
fn logged_reasons(
    config: &SettingsBuilder,
    payload: &[u8],
    close: impl Fn(&mut Peer, i64),
) -> Vec<&'static str> {
    let mut peer = Peer::new(config.clone(), PORT);
    peer.send(SYN, 0, 0, &[]);
    peer.send(ACK, 1, 1, &[]);
    if !payload.is_empty() {
        peer.send(ACK, 1, 1, payload);
    }
    close(&mut peer, 1 + payload.len() as i64);
    peer.wait(20_000_000);
    let mut reasons = Vec::new();
    assert_eq!(peer.shard.take_connection_log(|ended| reasons.push(ended.reason.name())), 0);
    reasons
}

#[test]
fn empty_connections_can_be_omitted_from_log() {
    let closes = |peer: &mut Peer, seq| {
        peer.send(FIN_ACK, seq, seq, &[]);
        peer.send(ACK, seq + 1, seq + 1, &[]);
    };
    let resets = |peer: &mut Peer, seq| drop(peer.send(RST, seq, 0, &[]));
    let mut config = shared();
    config.services[0].clients.log = true;
    assert_eq!(logged_reasons(&config, b"", closes), ["closed"]);
    assert_eq!(logged_reasons(&config, b"", resets), ["client_reset"]);
    config.services[0].clients.log_skips_empty = true;
    assert_eq!(logged_reasons(&config, b"", closes), [""; 0]);
    assert_eq!(logged_reasons(&config, b"", resets), [""; 0]);
    assert_eq!(logged_reasons(&config, b"x", closes), ["closed"]);
    assert_eq!(logged_reasons(&config, b"x", resets), ["client_reset"]);
    // An unresponsive backend is logged, unless the client left before the connect timeout.
    let unreachable = Endpoint::new(Ipv4Addr::new(10, 77, 1, 1), PORT);
    config.pools = vec![PoolSettings::new("down", &[unreachable])];
    config.services[0].kind = ServiceKind::Relay { pool: 0 };
    assert_eq!(logged_reasons(&config, b"", |_, _| ()), ["no_backend"]);
    assert_eq!(logged_reasons(&config, b"", resets), [""; 0]);
}
