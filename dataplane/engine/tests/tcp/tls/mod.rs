//! Tests of TLS within a shard, with a stand-in for the handshake code.

mod backlog;
mod endings;
mod queues;
mod rig;

use std::collections::BTreeMap;

use engine::settings::{ProxyHeader, Route, ServiceKind, ServiceSettings, TlsSettings};
use engine::shard::{ConnectionId, End, Input, Misfit, Shard};
use engine::tls::{Secret, TlsFailure};

use crate::relay::net::{FRONT, relay_config};
use crate::support::link::{Link, Quality};
use crate::support::{CLIENT, ECHO, FILE_LEN, HTTP, config, kick, pattern, saved};
use rig::{ALERT, FINISHED, FLIGHTS, HELLO, Rig};

fn rig() -> Rig {
    Rig::new(config(), TlsSettings::default())
}

fn relay() -> Rig {
    Rig::new(relay_config(1), TlsSettings::default())
}

#[test]
fn download_survives_loss_and_takeovers() {
    let mut rig = rig();
    rig.establish(HTTP);
    rig.net.link = Link::new(Quality { reorder_permille: 20, ..Quality::lossy(1_000, 20) }, 3);
    rig.clients[0].write(b"GET /file.bin HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
    for _ in 0..5 {
        rig.run_ms(7);
        rig.net.link.drop_in_flight(false);
        rig.net.input(|shard, now, out| {
            shard.take_over(now);
            kick(shard, now, out);
        });
    }
    rig.run_ms(20_000);
    let (data, is_closed) = rig.clients[0].read();
    let file: Vec<u8> = (7..7 + FILE_LEN).map(pattern).collect();
    assert!(is_closed && data.starts_with(b"HTTP/1.1 200") && data.ends_with(&file));
    assert_eq!(rig.finish(), BTreeMap::new());
}

#[test]
fn upload_works_with_a_receive_buffer_smaller_than_a_record() {
    let mut config = config();
    (config.services[0].recv_buffer_bytes, config.services[0].send_buffer_bytes) = (4096, 4096);
    let (mut rig, data) =
        (Rig::new(config, TlsSettings::default()), (0..200_000).map(pattern).collect::<Vec<_>>());
    rig.establish(ECHO);
    rig.net.link = Link::new(Quality { reorder_permille: 50, ..Quality::lossy(1_000, 10) }, 4);
    rig.clients[0].write(&data);
    rig.clients[0].close_notify();
    rig.run_ms(20_000);
    assert!(rig.clients[0].read() == (data, true));
    assert_eq!(rig.finish(), BTreeMap::new());
}

#[test]
fn data_and_fin_that_arrive_before_the_last_step_are_delivered() {
    for sends_close_notify in [false, true] {
        let mut rig = rig();
        rig.is_paused = true;
        rig.connect(ECHO, &[HELLO, FINISHED].concat());
        rig.clients[0].write(&[7; 5_000]);
        if sends_close_notify {
            rig.clients[0].close_notify();
        }
        rig.clients[0].closes = true;
        rig.run_ms(20);
        rig.is_paused = false;
        rig.run_ms(20);
        assert!(rig.clients[0].read() == (vec![7; 5_000], true));
        assert_eq!(rig.finish(), BTreeMap::new());
    }
}

#[test]
fn failed_handshakes_are_counted_and_logged_by_reason() {
    let mut config = config();
    config.services[0].clients.log = true;
    let filler = |len: u16| [&[22, 3, 3][..], &len.to_be_bytes(), &vec![0; len.into()]].concat();
    for (bytes, closes, failure) in [
        (b"GET / HTTP/1.1\r\n".to_vec(), false, Some(TlsFailure::NotTls)),
        (vec![22, 3, 3, 0xff, 0xff], false, Some(TlsFailure::Protocol)),
        (filler(16_000).repeat(3), false, Some(TlsFailure::TooLarge)),
        (filler(1).repeat(17), false, Some(TlsFailure::TooLarge)),
        (HELLO.to_vec(), false, Some(TlsFailure::Timeout)),
        (HELLO.to_vec(), true, Some(TlsFailure::Closed)),
        (Vec::new(), true, None),
    ] {
        let mut rig = Rig::new(config.clone(), TlsSettings::default());
        rig.connect(ECHO, &bytes);
        rig.clients[0].closes = closes;
        rig.run_ms(if failure == Some(TlsFailure::Timeout) { 10_100 } else { 100 });
        assert_eq!(
            rig.clients[0].end,
            Some(if closes { End::Closed } else { End::Reset }),
            "{failure:?}"
        );
        let logged = std::cell::Cell::new(None);
        rig.net.input(|shard, _, _| {
            shard.take_connection_log(|record| logged.set(Some(record.tls_failure)));
        });
        assert_eq!(logged.get(), Some(failure));
        assert_eq!(rig.finish(), failure.map(|failure| (failure.name(), 1)).into_iter().collect());
    }
}

#[test]
fn alert_is_followed_by_a_fin_and_no_backend_is_contacted() {
    let mut rig = relay();
    rig.connect(FRONT, b"\x16\x03\x03\0\x01!more");
    rig.run_ms(20);
    let client = &rig.clients[0];
    assert_eq!((&client.received[..], client.fin_received, client.end), (ALERT, true, None));
    rig.run_ms(10_000);
    assert_eq!((rig.clients[0].end, rig.backends.len()), (Some(End::Reset), 0));
    assert_eq!(rig.finish(), [("version", 1)].into());
}

#[test]
fn relay_reserves_a_backend_slot_for_each_handshake() {
    let mut rig =
        Rig::new(relay_config(1).with(|it| it.max_connections = 4), TlsSettings::default());
    for _ in 0..3 {
        rig.connect(FRONT, HELLO);
        rig.run_ms(10);
    }
    assert_eq!(rig.shard().tls().handshakes_in_progress(), 2);
}

#[test]
fn clear_text_connection_does_not_move_to_a_service_with_tls() {
    let mut rig = rig();
    rig.tls = None;
    rig.reload(config());
    rig.connect(HTTP, &[]);
    rig.run_ms(10);
    let mut config = config();
    config.services.iter_mut().for_each(|service| service.nagle = !service.nagle);
    rig.tls = Some(TlsSettings::default());
    rig.reload(config);
    rig.clients[0].unsent.extend(b"HEAD /file.bin HTTP/1.1\r\nHost: a\r\n\r\n");
    rig.run_ms(100);
    assert!(rig.clients[0].fin_received && !rig.clients[0].received.starts_with(b"HTTP/1.1 200"));
}

#[test]
fn session_of_a_retired_service_is_not_given_to_a_node_that_forbids_tls() {
    let mut rig = rig();
    rig.establish(ECHO);
    rig.tls = None;
    rig.reload(config());
    let forbidding = config().with(|it| it.forbids_tls = true).build().unwrap();
    let (content, bytes) = (rig.shard().current_settings().1, saved(rig.shard()));
    assert_eq!(rig.shard().misfit(&forbidding, &content), Some(Misfit::Tls));
    assert!(Shard::restore(config().build().unwrap(), content.clone(), &bytes).is_ok());
    assert!(Shard::restore(forbidding, content, &bytes).is_err());
}

#[test]
fn handshake_that_outlasts_a_reload_follows_the_routes() {
    let mut config = relay_config(1);
    let clients = &mut config.services[0].clients;
    (clients.routes, clients.routes_only) =
        (vec![Route { server_names: vec!["a".into()], pool: 0 }], true);
    let mut rig = Rig::new(config.clone(), TlsSettings::default());
    (0..2).for_each(|_| _ = rig.connect(FRONT, HELLO));
    rig.run_ms(10);
    config.services[0].nagle = !config.services[0].nagle;
    rig.reload(config);
    for (index, name, end) in [(0, "b", Some(End::Reset)), (1, "a", None)] {
        rig.details.server_name = name.into();
        rig.clients[index].unsent.extend(FINISHED);
        rig.run_ms(10);
        assert_eq!((rig.clients[index].end, rig.backends.len()), (end, index));
    }
}

#[test]
fn unfinished_handshakes_are_dropped_when_they_block_a_session() {
    let mut rig = Rig::new(config().with(|it| it.pool_blocks = 64), TlsSettings::default());
    rig.establish(ECHO);
    let incomplete = [&[22, 3, 3, 0x40, 0][..], &[0; 16_000]].concat();
    (0..9).for_each(|_| _ = rig.connect(ECHO, &incomplete));
    rig.run_ms(100);
    rig.clients[0].write(&[2; 16_000]);
    rig.run_ms(2_000);
    assert!(rig.clients[0].read().0 == [2; 16_000]);
}

#[test]
fn begun_handshakes_are_served_before_new_ones() {
    let mut rig = rig();
    rig.connect(ECHO, &[]);
    rig.run_ms(10);
    rig.connect(ECHO, HELLO);
    rig.run_ms(10);
    rig.is_paused = true;
    rig.clients[0].unsent.extend(HELLO);
    rig.clients[1].unsent.extend(FINISHED);
    rig.run_ms(10);
    assert!(rig.step_handshake());
    rig.run_ms(10);
    assert_eq!((rig.clients[0].received.len(), &rig.clients[1].received), (0, &FLIGHTS.concat()));
}

#[test]
fn handshakes_and_sessions_survive_a_reload_that_renumbers_and_changes_services() {
    let mut rig = rig();
    for port in [ECHO, HTTP] {
        rig.establish(port);
        rig.connect(port, HELLO);
    }
    let request = b"GET /none HTTP/1.1\r\nHost: a\r\n\r\n";
    let record = rig.clients[2].seal(23, request);
    rig.clients[2].unsent.extend(&record[..9]);
    rig.run_ms(10);
    let mut config = config();
    config.services.iter_mut().for_each(|service| service.nagle = !service.nagle);
    config.services.insert(0, ServiceSettings::new("new", 99, ServiceKind::Echo));
    rig.reload(config);
    rig.clients[2].unsent.extend(&record[9..]);
    for index in [0, 1, 3] {
        rig.clients[index].unsent.extend(if index == 0 { &[][..] } else { FINISHED });
        rig.clients[index].write(request);
    }
    rig.run_ms(300);
    for (client, expected) in
        rig.clients.iter().zip(["GET /none", "GET /none", "HTTP/1.1 404", "HTTP/1.1 404"])
    {
        assert!(client.read().0.starts_with(expected.as_bytes()), "{client:?}");
    }
    assert_eq!(rig.finish(), BTreeMap::new());
}

#[test]
fn close_notify_and_fin_are_relayed_as_each_other() {
    let mut rig = relay();
    rig.establish(FRONT);
    rig.clients[0].write(b"ping");
    rig.clients[0].close_notify();
    rig.run_ms(20);
    assert_eq!((&rig.backends[0].received[..], rig.backends[0].fin_received), (&b"ping"[..], true));
    (rig.backends[0].unsent, rig.backends[0].closes) = (b"pong".to_vec(), true);
    rig.run_ms(1_000);
    let client = &rig.clients[0];
    assert_eq!(
        (client.read(), client.fin_received, client.end),
        ((b"pong".to_vec(), true), true, None)
    );
    assert_eq!(rig.finish(), BTreeMap::new());
}

#[test]
fn client_that_sends_a_close_notify_but_no_fin_does_not_keep_its_slot() {
    let mut config = relay_config(1);
    config.tcp.fin_wait_2_us = 10_000_000;
    let mut rig = Rig::new(config, TlsSettings::default());
    rig.establish(FRONT);
    rig.backends[0].closes = true;
    rig.run_ms(15_000);
    rig.clients[0].close_notify();
    for (ms, is_open) in [(9_000, true), (2_000, false)] {
        rig.run_ms(ms);
        assert_eq!(rig.shard().connections().info(ConnectionId(0)).is_some(), is_open);
    }
}

#[test]
fn backend_is_reset_if_a_record_is_truncated_or_forged() {
    for (cut, failure) in [(1, "truncated"), (0, "bad_record")] {
        let mut rig = relay();
        rig.establish(FRONT);
        let mut record = rig.clients[0].seal(23, b"ping");
        record[6] ^= 1;
        record.truncate(record.len() - cut);
        (rig.clients[0].unsent, rig.clients[0].closes) = (record, true);
        rig.run_ms(20);
        let backend = &rig.backends[0];
        assert_eq!(
            (backend.received.len(), backend.fin_received, backend.end),
            (0, false, Some(End::Reset))
        );
        assert!(!rig.clients[0].read().1);
        assert_eq!(rig.finish(), [(failure, 1)].into());
    }
}

#[test]
fn server_name_selects_the_pool_and_the_proxy_header_describes_the_session() {
    let mut config = relay_config(2);
    let mut named = config.pools[0].clone();
    named.backends.remove(0);
    (named.name, named.proxy_header) = ("named".into(), ProxyHeader::V2);
    let address = named.backends[0].endpoint;
    config.pools.push(named);
    let clients = &mut config.services[0].clients;
    clients.routes.push(Route { server_names: vec!["a.example".into()], pool: 1 });
    clients.proxy_from.push(format!("{CLIENT}/32").parse().expect("the network must be valid"));
    let mut rig = Rig::new(config, TlsSettings::default());
    (rig.details.server_name, rig.details.alpn) = ("a.example".into(), "h2".into());
    (rig.details.client_name, rig.details.cipher_suite) = (Some("bob".into()), "C".into());
    rig.connect(FRONT, &[b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n", HELLO, FINISHED].concat());
    rig.connect(FRONT, HELLO);
    rig.clients[0].write(b"ping");
    rig.run_ms(20);
    let expected: &[&[u8]] = &[
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x39\xc0\0\x02\x01\xc0\0\x02\x02\0\x01\0\x02",
        b"\x01\0\x02h2\x02\0\x09a.example",
        b"\x20\0\x19\x07\0\0\0\0\x21\0\x07TLSv1.3\x22\0\x03bob\x23\0\x01C",
        b"ping",
    ];
    assert_eq!(
        (rig.backends[0].local, &rig.backends[0].received),
        (Some(address), &expected.concat())
    );
    assert_eq!(rig.shard().tls().details(ConnectionId(0)), Some(&rig.details));
    assert_eq!(rig.clients[1].end, Some(End::Reset));
    assert_eq!(rig.shard().pools().counts().next().map(|pool| pool.proxy_refused), Some(1));
}

#[test]
fn stalled_records_are_dropped_when_they_block_other_connections() {
    let mut rig = Rig::new(config().with(|it| it.pool_blocks = 64), TlsSettings::default());
    let clients: Vec<_> = (0..9).map(|_| rig.establish(ECHO)).collect();
    for &index in &clients[1..] {
        let record = rig.clients[index].seal(23, &[1; 16_000]);
        rig.clients[index].unsent.extend(&record[..15_000]);
    }
    rig.run_ms(100);
    rig.clients[0].write(&[2; 16_000]);
    rig.run_ms(20_000);
    let reset = rig.clients.iter().filter(|client| client.end.is_some()).count();
    assert!(rig.clients[0].read().0 == [2; 16_000] && (1..8).contains(&reset), "{reset}");
}

#[test]
fn shard_keeps_the_two_latest_ticket_keys() {
    let mut rig = rig();
    for byte in 1..=3 {
        rig.net.input(|shard, now, out| {
            shard.apply(now, Input::TicketKey(&Secret::new([byte; 32])), out).unwrap()
        });
    }
    let keys: Vec<_> = rig.shard().tls().ticket_keys().iter().map(|key| key.secret[0]).collect();
    assert_eq!(keys, [3, 2]);
}
