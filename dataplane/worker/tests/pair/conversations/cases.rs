//! Specific cases that the randomized conversations do not cover.

use std::cell::Cell;
use std::rc::Rc;

use engine::addr::Addr;
use engine::seq::SeqNumber;
use engine::settings::{Keepalive, PoolMode, SettingsBuilder};
use engine::shard::{BackendChange, End};
use engine::wire::segment::Segment;
use engine::wire::tcp::Flags;
use worker::Event;

use super::rig::{BACKEND, FAULTY, HEADER, Rig, config};
use crate::forwarding::usage;
use crate::packets::{TEST_HOST, icmp_packet, packet};
use crate::world::VIP;

/// Returns a rig whose client and backend have exchanged a few bytes.
fn connected(config: &SettingsBuilder) -> Rig {
    let mut rig = Rig::new(1, config);
    rig.connect();
    assert!(ping_pong(&mut rig, 100));
    rig
}

pub fn ping_pong(rig: &mut Rig, limit_ms: u64) -> bool {
    rig.client.received.clear();
    rig.client.unsent = b"ping".to_vec();
    let arrived = rig.run_until(limit_ms, |rig| rig.backend.received.ends_with(b"ping"));
    rig.backend.received.push(b'.');
    rig.backend.unsent = b"pong".to_vec();
    arrived && rig.run_until(limit_ms, |rig| rig.client.received == b"pong")
}

pub fn fail_over(rig: &mut Rig, is_planned: bool) {
    rig.failover = Some((0, is_planned));
    assert!(rig.run_until(1_000, |rig| rig.primary() == 1));
}

fn end_reasons(rig: &Rig) -> Vec<&'static str> {
    rig.ended_connections().iter().map(|end| end.reason.name()).collect()
}

#[test]
fn stale_rst_does_not_end_the_connection() {
    for mode in [PoolMode::Forward, PoolMode::Direct] {
        let mut rig = connected(&config(mode, &[BACKEND]));
        let (seq, _) = rig.client.numbers();
        rig.forge(Flags::RST, (seq - 100_000, SeqNumber(0)), &[]);
        rig.run_ms(5_000);
        assert!(ping_pong(&mut rig, 100) && rig.ended_connections().is_empty(), "{mode:?}");
    }
}

#[test]
fn rst_after_unacknowledged_data_ends_the_connection() {
    let mut rig = connected(&config(PoolMode::Forward, &[BACKEND]));
    rig.backend.unsent = b"bye".to_vec();
    rig.run_ms(1);
    rig.backend.abort();
    rig.run_ms(50);
    assert_eq!(end_reasons(&rig), ["server_reset"]);
}

#[test]
fn lost_proxy_header_is_resent_while_client_is_idle() {
    let mut rig = Rig::new(1, &config(PoolMode::Forward, &[BACKEND]));
    let mut losses = 0..2;
    rig.filter = Box::new(move |segment| {
        (segment.payload == HEADER && losses.next().is_some()).then(Vec::new)
    });
    rig.connect();
    assert!(rig.run_until(3_000, |rig| rig.backend.received == HEADER));
}

#[test]
fn client_cannot_forge_a_lost_proxy_header() {
    let mut rig = Rig::new(1, &config(PoolMode::Forward, &[BACKEND]));
    rig.filter = Box::new(|segment| (segment.payload == HEADER).then(Vec::new));
    rig.connect();
    rig.run_ms(20);
    let (seq, ack) = rig.client.numbers();
    let forged = vec![b'x'; HEADER.len()];
    rig.forge(Flags::ACK, (seq - HEADER.len() as u32, ack), &forged);
    rig.run_ms(20);
    rig.filter = Box::new(|_| None);
    rig.run_ms(2_000);
    assert_eq!(rig.backend.received, HEADER);
}

#[test]
fn syn_payload_cannot_replace_the_proxy_header() {
    let mut rig = Rig::new(1, &config(PoolMode::Forward, &[BACKEND]));
    let payload_len = Rc::new(Cell::new(None));
    let seen = Rc::clone(&payload_len);
    rig.filter = Box::new(move |segment| {
        seen.set(Some(segment.payload.len()));
        Some(Vec::new())
    });
    rig.forge(Flags::SYN, (SeqNumber(5), SeqNumber(0)), b"GET /");
    rig.run_ms(20);
    assert_eq!(payload_len.get(), Some(0));
}

/// Builds an ICMP "communication administratively prohibited" error for `segment` (RFC 1812 5.2.7.1).
fn prohibited(segment: &Segment<'_>) -> Vec<u8> {
    icmp_packet(FAULTY, VIP, [&[3, 13, 0, 0, 0, 0, 0, 0], &segment.packet[..28]].concat())
}

pub fn refused(syn: &Segment<'_>) -> Vec<u8> {
    packet(syn.flow, Flags::RST | Flags::ACK, (SeqNumber(0), syn.seq + 1), &[])
}

#[test]
fn backend_failure_has_the_same_outcome_as_when_relayed() {
    type Fault = Option<fn(&Segment<'_>) -> Vec<u8>>;
    for fault in [None as Fault, Some(prohibited), Some(refused)] {
        for backends in [&[FAULTY, BACKEND][..], &[FAULTY]] {
            let [relayed, forwarded] = [PoolMode::Relay, PoolMode::Forward].map(|mode| {
                let mut config = config(mode, backends);
                config.pools[0].backends[1..].iter_mut().for_each(|backend| backend.backup = true);
                let mut rig = Rig::new(1, &config);
                rig.filter = Box::new(move |segment| {
                    let reply = fault.filter(|_| segment.flags.syn()).map(|fault| fault(segment));
                    (segment.flow.local.addr == Addr::from(FAULTY))
                        .then(|| reply.into_iter().collect())
                });
                rig.connect();
                let is_served = ping_pong(&mut rig, 6_000);
                let shards = rig.world.shards(0);
                let pools = shards.iter().map(|shard| &shard.pools[0]);
                let no_backend: u64 = pools.clone().map(|(counts, _)| counts.no_backend).sum();
                let has_failed = pools.clone().any(|(_, backends)| backends[0].failed > 0);
                let events = rig.world.nodes[0]
                    .event_log
                    .iter()
                    .filter(|event| matches!(event, Event::NoBackend { .. }));
                let reasons: Vec<_> =
                    rig.ended_connections().iter().map(|end| end.reason).collect();
                let is_reset = matches!(rig.client.end, Some(End::Reset | End::Refused));
                (is_served, is_reset, no_backend, has_failed, events.count(), reasons)
            });
            assert_eq!(forwarded, relayed, "{backends:?}");
            assert_eq!((forwarded.0, forwarded.1), (backends.len() == 2, backends.len() == 1));
        }
    }
}

#[test]
fn retries_are_counted_alike_for_relayed_and_forwarded_clients() {
    for (mode, is_silent) in [PoolMode::Relay, PoolMode::Forward]
        .into_iter()
        .flat_map(|mode| [(mode, false), (mode, true)])
    {
        // The count, `redispatch`, and the expected attempts on the regular backend and on the backup.
        for (retries, redispatch, expected) in
            [(0, true, [1, 0]), (4, true, [3, 2]), (2, false, [3, 0])]
        {
            let mut config = config(mode, &[FAULTY, BACKEND]);
            let pool = &mut config.pools[0];
            (pool.retries, pool.redispatch, pool.connect_timeout_us) =
                (Some(retries), redispatch, 100_000);
            pool.backends[1].backup = true;
            let mut rig = Rig::new(1, &config);
            rig.filter = Box::new(move |segment| {
                let reply = (segment.flags.syn() && !is_silent).then(|| refused(segment));
                (segment.flow.local.addr != TEST_HOST.into()).then(|| reply.into_iter().collect())
            });
            rig.connect();
            let case = format!("{mode:?} with {retries} retries, silent: {is_silent}");
            assert!(rig.run_until(3_000, |rig| rig.client.end.is_some()), "{case}");
            let shards = rig.world.shards(0);
            let attempts = [0, 1].map(|index| {
                shards.iter().map(|shard| shard.pools[0].1[index].opened).sum::<u64>()
            });
            assert_eq!(attempts, expected, "{case}");
        }
    }
}

/// Linux frees a port in TIME-WAIT when it receives a RST. A backend that follows RFC 1337 does not.
#[test]
fn backend_port_in_time_wait_does_not_delay_connect() {
    for accepts_resets in [true, false] {
        let mut rig = Rig::new(1, &config(PoolMode::Forward, &[BACKEND]));
        let (mut freed, mut first_port) = (None, None);
        rig.filter = Box::new(move |segment| {
            let port = Some(segment.flow.remote.port);
            first_port = first_port.or(port);
            let is_old = if accepts_resets { port != freed } else { port == first_port };
            if segment.flags.rst() && segment.seq == SeqNumber(77) {
                freed = port;
            }
            let old_ack = packet(segment.flow, Flags::ACK, (SeqNumber(9), SeqNumber(77)), &[]);
            (segment.flags == Flags::SYN && is_old).then(|| vec![old_ack])
        });
        rig.connect();
        assert!(ping_pong(&mut rig, 100), "{accepts_resets}");
    }
}

/// Linux replies to a repeated SYN with a bare ACK, which can arrive before its SYN-ACK.
#[test]
fn bare_ack_of_the_syn_does_not_reset_the_backend() {
    let mut rig = Rig::new(1, &config(PoolMode::Forward, &[BACKEND]));
    let mut is_first = true;
    rig.filter = Box::new(move |segment| {
        assert!(!segment.flags.rst(), "the node reset the connection");
        let bare_ack = packet(segment.flow, Flags::ACK, (SeqNumber(9), segment.seq + 1), &[]);
        (segment.flags == Flags::SYN && std::mem::take(&mut is_first)).then(|| vec![bare_ack])
    });

    rig.connect();
    assert!(ping_pong(&mut rig, 3_000));
}

fn disable_backend(rig: &mut Rig) {
    rig.command(0, BackendChange::Weight(0), true);
    rig.run_ms(500);
}

#[test]
fn disable_resets_a_client_at_both_ends_of_unacknowledged_data() {
    let mut rig = connected(&config(PoolMode::Forward, &[BACKEND]));
    let (sender, resets) = crossbeam::channel::unbounded();
    rig.filter = Box::new(move |segment| {
        if segment.flags.rst() && segment.flow.local.addr == TEST_HOST.into() {
            sender.send(segment.seq).unwrap();
        }
        Some(Vec::new())
    });
    let (_, acked) = rig.client.numbers();
    rig.backend.unsent = b"late".to_vec();
    rig.run_ms(100);
    disable_backend(&mut rig);
    assert_eq!(resets.try_iter().collect::<Vec<_>>(), [acked, acked + 4]);
}

#[test]
fn disable_resets_both_endpoints_after_a_failover() {
    for mode in [PoolMode::Forward, PoolMode::Direct] {
        for is_planned in [true, false] {
            let mut rig = connected(&config(mode, &[BACKEND]));
            fail_over(&mut rig, is_planned);
            rig.run_ms(100);
            disable_backend(&mut rig);
            assert_eq!(
                [rig.client.end, rig.backend.end],
                [Some(End::Reset); 2],
                "{mode:?} {is_planned}"
            );
        }
    }
}

#[test]
fn idle_time_bytes_and_duration_survive_a_takeover() {
    for mode in [PoolMode::Relay, PoolMode::Forward] {
        let mut config = config(mode, &[BACKEND]);
        config.services[0].idle_timeout_us = Some(20_000_000);
        let mut rig = connected(&config);
        rig.run_ms(12_000);
        fail_over(&mut rig, false);
        rig.run_ms(12_000);
        let ends = rig.ended_connections();
        assert!(matches!(ends[..], [end] if (end.bytes_in, end.bytes_out) == (4, 4)), "{ends:?}");
        assert!((19_500_000..24_500_000).contains(&ends[0].lasted_us), "{ends:?}");
    }
}

/// RFC 7323 3.2 recommends dropping segments that lack timestamps.
#[test]
fn idle_client_that_requires_timestamps_stays_connected() {
    let mut config = config(PoolMode::Forward, &[BACKEND]);
    config.services[0].keepalive =
        Some(Keepalive { idle_us: 1_000_000, interval_us: 1_000_000, probes: 3 });
    let mut rig = connected(&config);
    rig.filter = Box::new(|segment| {
        let is_dropped = segment.flow.local.addr == Addr::from(TEST_HOST)
            && segment.options.timestamps.is_none();
        is_dropped.then(Vec::new)
    });
    rig.run_ms(10_000);
    assert!(ping_pong(&mut rig, 100));
}

#[test]
fn reset_direct_connection_is_removed_near_a_limit() {
    let mut config = config(PoolMode::Direct, &[BACKEND]);
    config.pools[0].backends[0].max_connections = Some(1);
    let mut rig = connected(&config);
    rig.backend.abort();
    rig.run_ms(2_000);
    assert_eq!(usage(&mut rig.world, 0), (0, 0));
}

#[test]
fn direct_backend_judges_a_syn_from_a_reused_port_at_once() {
    for has_client_closed in [false, true] {
        let mut rig = connected(&config(PoolMode::Direct, &[BACKEND]));
        if has_client_closed {
            rig.client.close();
            rig.run_ms(50);
            assert_eq!(usage(&mut rig.world, 0), (0, 0));
        }
        rig.backend.abort();
        rig.run_ms(50);

        // Like a NAT router, the client's side drops the probes for the old connection.
        let is_probe =
            |segment: &Segment<'_>| segment.flags == Flags::ACK && segment.payload.is_empty();
        rig.filter = Box::new(move |segment| {
            (segment.flow.local.addr == TEST_HOST.into() && is_probe(segment)).then(Vec::new)
        });
        rig.connect();
        assert!(ping_pong(&mut rig, 100), "{has_client_closed}");

        rig.run_ms(3_000);
        fail_over(&mut rig, false);
        assert!(ping_pong(&mut rig, 500));
        assert_eq!(usage(&mut rig.world, 1), (1, 0), "{has_client_closed}");
    }
}

#[test]
fn forged_handshake_and_close_do_not_end_a_direct_connection() {
    let mut rig = connected(&config(PoolMode::Direct, &[BACKEND]));
    let (seq, ack) = rig.client.numbers();
    let (seq, ack) = (seq + (1 << 31), ack + (1 << 31));

    for ending in [Flags::FIN | Flags::ACK, Flags::RST, Flags::RST] {
        for (flags, numbers) in [
            (Flags::SYN, (seq - 1, SeqNumber(0))),
            (Flags::ACK, (seq, ack)),
            (Flags::ACK, (seq, ack + 1)),
            (ending, (seq, ack + 1)),
        ] {
            rig.forge(flags, numbers, &[]);
            rig.run_ms(1);
        }
    }

    rig.run_ms(15_000);
    assert!(ping_pong(&mut rig, 100));
    rig.run_ms(100);
    assert_eq!(usage(&mut rig.world, 0), (1, 0));
}

#[test]
fn retransmissions_do_not_keep_a_dead_client_alive() {
    let mut config = config(PoolMode::Forward, &[BACKEND]);
    config.services[0].keepalive =
        Some(Keepalive { idle_us: 4_000_000, interval_us: 1_000_000, probes: 2 });
    let mut rig = connected(&config);
    rig.filter =
        Box::new(|segment| (segment.flow.local.addr == Addr::from(TEST_HOST)).then(Vec::new));
    rig.backend.unsent = b"lost".to_vec();
    rig.run_ms(7_000);
    assert_eq!(end_reasons(&rig), ["client_silent"]);
}

#[test]
fn connection_ends_if_a_reply_to_a_probe_completes_its_close() {
    let mut rig = connected(&config(PoolMode::Forward, &[BACKEND]));
    rig.run_ms(3_000);
    let client = rig.client.numbers();
    let backend = rig.backend.numbers();

    // Both FINs passed just before the crash, and the last ACK was lost. The client is in TIME-WAIT,
    // and the backend is in LAST-ACK.
    let mut has_socket = true;
    rig.filter = Box::new(move |segment| {
        let is_client = segment.flow.local.addr == TEST_HOST.into();
        let (seq, ack) = if is_client { client } else { backend };
        let reply = |flags, numbers| Some(vec![packet(segment.flow, flags, numbers, &[])]);

        if !is_client && !has_socket {
            reply(Flags::RST, (segment.ack, SeqNumber(0)))
        } else if segment.seq != ack + 1 {
            reply(Flags::ACK, (seq + 1, ack + 1))
        } else {
            has_socket &= is_client;
            Some(Vec::new())
        }
    });
    fail_over(&mut rig, false);

    rig.run_ms(5_000);
    assert_eq!(end_reasons(&rig), ["closed"]);
}

#[test]
fn vanished_client_is_logged_as_silent() {
    for mode in [PoolMode::Relay, PoolMode::Forward] {
        let mut config = config(mode, &[BACKEND]);
        config.services[0].keepalive =
            Some(Keepalive { idle_us: 1_000_000, interval_us: 1_000_000, probes: 2 });
        let mut rig = connected(&config);
        rig.filter = Box::new(|segment| (segment.flow.local.addr != BACKEND.into()).then(Vec::new));
        rig.run_ms(10_000);
        assert_eq!(end_reasons(&rig), ["client_silent"], "{mode:?}");
    }
}
