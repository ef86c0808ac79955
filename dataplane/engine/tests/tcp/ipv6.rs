//! Tests of IPv6-specific behavior, and that all other behavior matches IPv4.

use engine::addr::Endpoint;
use engine::settings::SettingsError;
use engine::shard::ConnectError;
use engine::time::Instant;
use engine::wire::ipv6;

use crate::support::link::Quality;
use crate::support::pair::Pair;
use crate::support::peer::{ACK, Peer, sack_options};
use crate::support::{
    CLIENT, DISCARD, DISCARD_INDEX, ECHO, Recorder, SERVER, SERVER_V6, STREAM, client_shard,
    config, copy_of, parse,
};

#[test]
fn full_packets_fill_mtu() {
    let mut pair = Pair::new(config(), Quality::perfect(1_000), 1).over_ipv6();
    pair.connect(STREAM, DISCARD_INDEX);
    pair.run(100_000);
    assert_eq!(pair.sent.iter().map(|(_, packet)| packet.len()).max(), Some(1500));
}

#[test]
fn flow_label_is_stable_and_differs_per_connection() {
    let mut pair = Pair::new(config(), Quality::perfect(1_000), 1).over_ipv6();
    let labels = |pair: &mut Pair| {
        let local = pair.connect(STREAM, DISCARD_INDEX);
        pair.run(20_000);
        let is_own = |packet: &&Vec<u8>| parse(packet).flow.local == local;
        let packets = pair.sent.iter().map(|(_, packet)| packet).filter(is_own);
        let labels = packets.map(|p| {
            ipv6::Packet::parse(p).expect("the packet must be valid IPv6").header.flow_label
        });
        labels.collect::<std::collections::BTreeSet<_>>()
    };
    let (first, second) = (labels(&mut pair), labels(&mut pair));
    assert_eq!((first.len(), second.len()), (1, 1));
    assert!(first != second && !first.contains(&0));
}

#[test]
fn ipv4_and_ipv6_connections_with_same_ports_are_distinct() {
    let mut pair = Pair::new(config(), Quality::perfect(1_000), 1);
    let over_ipv4 = pair.connect(DISCARD, 2);
    let mut pair = pair.over_ipv6();
    let over_ipv6 = pair.connect(DISCARD, 2);
    assert_eq!(over_ipv4.port, over_ipv6.port);
    pair.run(50_000);
    assert!(pair.is_established(over_ipv4) && pair.is_established(over_ipv6));
}

#[test]
fn mixed_ip_versions_are_rejected() {
    let mut shard = client_shard(config());
    let (local, remote) = (Endpoint::new(CLIENT, 1), Endpoint::new(SERVER_V6, 7));
    let refused = shard.open(Instant::ZERO, local, remote, 0);
    assert_eq!(refused, Err(ConnectError::MixedVersions));
    let remote = Endpoint::new(SERVER, 7);
    assert!(shard.open(Instant::ZERO, local, remote, 0).is_ok());
}

#[test]
fn ipv6_requires_mtu_of_1280() {
    let validate = |vip: &str, mtu| {
        let config = config().with(|it| {
            it.vips = vec![vip.parse().expect("the address must be valid")];
            it.mtu = mtu;
        });
        config.build().map(drop)
    };
    assert_eq!(validate("10.0.0.1", 576), Ok(()));
    assert_eq!(validate("fd77::1", 1280), Ok(()));
    let refused = validate("fd77::1", 1279);
    assert!(matches!(refused, Err(SettingsError::OutOfRange { value: 1279, .. })), "{refused:?}");
}

/// Returns a pair with a download, an upload and an echo connection on a link that drops and reorders packets.
fn busy(seed: u64) -> Pair {
    let quality = Quality::erratic(2_000, 20);
    let mut pair = Pair::new(config(), quality, seed).over_ipv6();
    pair.connect(STREAM, DISCARD_INDEX);
    pair.connect(DISCARD, 2);
    pair.connect(ECHO, 2);
    pair
}

#[test]
fn replica_and_snapshot_match_and_resume_after_kick() {
    for seed in 0..8 {
        let mut pair = busy(seed);
        pair.run(100_000 + 7_919 * seed);
        let mut replica = pair.replica(config());
        let mut restored = copy_of(&pair.server, &config());
        let now = Instant::from_micros(pair.now_us + 50_000);
        let [mut first, mut second] = [Recorder::default(), Recorder::default()];
        crate::support::kick(&mut replica, now, &mut first);
        crate::support::kick(&mut restored, now, &mut second);
        assert!(first.packets.len() >= 3 && first.packets == second.packets, "seed {seed}");
        pair.server = restored;
        let before = pair.server.stats().bytes_in;
        pair.run(2_000_000);
        assert!(pair.server.stats().bytes_in > before + 100_000, "seed {seed}");
        assert_eq!(pair.server.stats().resets_sent, 0);
    }
}

#[test]
fn handshake_negotiates_sack_and_timestamps() {
    let mut peer = Peer::over_ipv6(config(), ECHO);
    peer.ts = Some(7);
    let response = peer.handshake(&sack_options());
    assert!(response.options.sack_permitted && response.options.timestamps.is_some());
    let replies = peer.send(ACK, 1, 1, b"hello");
    assert!(replies.iter().any(|reply| reply.payload == b"hello"));
}
