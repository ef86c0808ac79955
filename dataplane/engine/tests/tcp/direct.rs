//! Direct server return: forwarded connections whose backends also hold the VIP and reply directly to clients.

use std::net::Ipv6Addr;

use engine::addr::{Addr, Endpoint, Flow};
use engine::guard::Verdict;
use engine::settings::{PoolMode, PoolSettings, ServiceKind, ServiceSettings, SettingsBuilder};
use engine::shard::ForwardChange;

use crate::forwarding::{Harness, ack_for, syn_on};
use crate::support::parse;

fn v4(last: u8) -> Addr {
    Addr::from_ipv4_octets([10, 0, 0, last])
}

fn v6(last: u16) -> Addr {
    Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, last).into()
}

/// Returns a configuration with a service on .100, which backends .1 and .2 also hold. Only the appliance has .101.
fn config(addr: impl Fn(u8) -> Addr) -> SettingsBuilder {
    let backends = [1, 2].map(|last| Endpoint::new(addr(last), 80));
    let pool = PoolSettings::new("web", &backends).with(|it| it.mode = PoolMode::Direct);
    let mut service = ServiceSettings::new("web", 80, ServiceKind::Relay { pool: 0 });
    service.vips = vec![addr(100)];
    SettingsBuilder::default().with(|it| {
        it.vips = vec![addr(100), addr(101)];
        it.max_connections = 64;
        it.services = vec![service];
        it.pools = vec![pool];
    })
}

fn syn(addr: impl Fn(u8) -> Addr, port: u16) -> Vec<u8> {
    let flow = Flow { local: Endpoint::new(addr(200), port), remote: Endpoint::new(addr(100), 80) };
    syn_on(flow)
}

/// The backend replies directly to the client, so it must see the SYN exactly as the client sent it.
#[test]
fn syn_is_forwarded_to_a_backend_unmodified() {
    fn check_forwarding(addr: impl Fn(u8) -> Addr + Copy) {
        let mut harness = Harness::of_shard(0, config(addr));
        let mut backends = Vec::new();
        for port in 4000..4010 {
            let packet = syn(addr, port);
            let sent = harness.step(&packet);
            let [(backend, syn)] = &sent[..] else { panic!("{sent:?}") };
            assert_eq!(*syn, packet);
            assert_eq!(
                harness.step(&packet),
                sent,
                "a retransmitted SYN should be forwarded identically"
            );
            backends.push(*backend);
        }
        backends.sort_unstable();
        assert_eq!(backends, [[addr(1); 5], [addr(2); 5]].concat());
        assert_eq!(harness.shard.forwarded().count(), 10);
    }
    check_forwarding(v4);
    check_forwarding(|last| v6(last.into()));
}

#[test]
fn refused_client_gets_another_backend_then_is_removed() {
    let mut harness = Harness::of_shard(0, config(v4));
    let packet = syn(v4, 4000);
    let first = harness.step(&packet)[0].0;
    let id = harness.id_of(&packet).expect("the connection is forwarded");
    harness.apply_change(id, ForwardChange::Refused);
    let second = harness.step(&packet)[0].0;
    assert_ne!(first, second);
    harness.apply_change(id, ForwardChange::Ended);
    assert_eq!((harness.id_of(&packet), harness.shard.forwarded().count()), (None, 0));
}

#[test]
fn snapshot_preserves_direct_return_connections() {
    let mut harness = Harness::of_shard(0, config(v4));
    (4000..4020).for_each(|port| drop(harness.step(&syn(v4, port))));
    harness.apply_change(7, ForwardChange::Ended);
    let mut other = harness.restored();
    for port in 4000..4030 {
        assert_eq!(harness.step(&syn(v4, port)), other.step(&syn(v4, port)));
        assert_eq!(harness.shard.digest(), other.shard.digest());
    }
}

/// A backend drops packets whose source is one of its own addresses.
#[test]
fn valid_cookie_in_flood_is_relayed_from_another_source() {
    let mut config = config(v4);
    config.services[0].cookies_above = 0;
    config.pools[0].sources = vec![v4(101)];
    let mut harness = Harness::of_shard(0, config);
    let (verdict, cookie) = harness.screen(&mut harness.guard(), &syn(v4, 4000));
    assert!(matches!(verdict, Verdict::Reply(_)), "{verdict:?}");
    let sent = harness.step(&ack_for(&cookie));
    let to_backend = sent
        .iter()
        .find(|(to, _)| [v4(1), v4(2)].contains(to))
        .expect("a SYN was sent to a backend");
    let parsed = parse(&to_backend.1);
    assert_eq!(
        (parsed.flow.remote.addr, parsed.flow.local),
        (v4(101), Endpoint::new(to_backend.0, 80))
    );
    assert_eq!(harness.shard.forwarded().count(), 0);
}

/// A forwarded connection cannot be queued, so the client has to retransmit its SYN.
#[test]
fn syn_is_dropped_while_all_backends_are_full() {
    let mut config = config(v4);
    config.pools[0].backends.iter_mut().for_each(|backend| backend.max_connections = Some(1));
    let mut harness = Harness::of_shard(0, config);
    (4000..4002).for_each(|port| assert_eq!(harness.step(&syn(v4, port)).len(), 1));
    assert_eq!(harness.step(&syn(v4, 4002)), []);
    let refusals = harness
        .shard
        .pools()
        .counts()
        .next()
        .map(|counts| (counts.queue_timeouts, counts.no_backend));
    assert_eq!(
        refusals,
        Some((1, 0)),
        "the refusal should count as a queue timeout, not as a missing backend"
    );
    harness.apply_change(0, ForwardChange::Ended);
    assert_eq!(harness.step(&syn(v4, 4002)).len(), 1);
}

/// Relaying from the VIP would send the backend a SYN from its own address.
#[test]
fn all_clients_are_forwarded_without_a_source_address() {
    let mut config = config(v4);
    config.services[0].backlog = 2;
    config.services[0].cookies_above = 2;
    let mut harness = Harness::of_shard(0, config);
    for port in 4000..4010 {
        let packet = syn(v4, port);
        assert_eq!(harness.step(&packet)[0].1, packet);
    }
    assert_eq!(harness.shard.forwarded().count(), 10);
}
