//! Connections survive while an overloaded backend holds them only as a SYN cookie.

use engine::seq::SeqNumber;
use engine::settings::{Keepalive, PoolMode, ProxyHeader};
use engine::wire::tcp::Flags;

use super::cases::fail_over;
use super::rig::{BACKEND, Filter, HEADER, Rig, config};
use crate::packets::packet;

/// Drops what a full listener would drop, and panics on a segment that it would reset.
fn full_listen_queue() -> Filter {
    let mut expected = None;
    Box::new(move |segment| {
        if segment.flow.local.addr != BACKEND.into() {
            return None;
        }
        if segment.flags == Flags::SYN {
            expected = Some(segment.seq + 1);
            return None;
        }

        assert_eq!(Some(segment.seq), expected, "the segment would fail the cookie's validation");
        Some(Vec::new())
    })
}

/// Like [`full_listen_queue`], but sends the RST. An expired cookie fails for every segment.
fn resetting_listener(is_expired: bool) -> Filter {
    let mut expected = None;
    Box::new(move |segment| {
        if segment.flow.local.addr != BACKEND.into() {
            return None;
        }
        if segment.flags.syn() {
            expected = Some(segment.seq + 1);
            return None;
        }

        let is_valid = Some(segment.seq) == expected && (!is_expired || segment.payload.is_empty());
        let reset = packet(segment.flow, Flags::RST, (segment.ack, SeqNumber(0)), &[]);
        Some(if is_valid || segment.flags.rst() { Vec::new() } else { vec![reset] })
    })
}

/// Connects a client without a PROXY header, through `listener`.
fn connect_to(listener: Filter, mode: PoolMode) -> Rig {
    let mut config = config(mode, &[BACKEND]);
    config.pools[0].proxy_header = ProxyHeader::None;
    let mut rig = Rig::new(1, &config);

    rig.filter = listener;
    rig.connect();
    rig.run_ms(20);
    rig.is_backend_frozen = true;
    rig
}

#[test]
fn request_in_several_segments_waits_for_the_listen_queue() {
    for mode in [PoolMode::Forward, PoolMode::Relay] {
        for part_len in [10, 3_000] {
            let mut rig = connect_to(resetting_listener(false), mode);
            for pause_ms in [10, 1_500] {
                rig.client.unsent = vec![b'x'; part_len];
                rig.run_ms(pause_ms);
            }
            rig.client.close();
            rig.run_ms(100);
            fail_over(&mut rig, false);
            rig.run_ms(3_000);

            rig.is_backend_frozen = false;
            rig.filter = Box::new(|_| None);
            assert!(rig.run_until(10_000, |rig| rig.backend.got_fin), "{mode:?} {part_len}");
            assert_eq!(rig.backend.received.len(), 2 * part_len);
        }
    }
}

#[test]
fn client_is_reset_if_the_backend_rejects_the_first_segment_too() {
    for mode in [PoolMode::Forward, PoolMode::Relay] {
        let mut rig = connect_to(resetting_listener(true), mode);
        rig.client.unsent = vec![b'x'; 3_000];
        assert!(rig.run_until(1_000, |rig| rig.client.end.is_some()), "{mode:?}");
    }
}

#[test]
fn relay_repeats_the_handshake_for_a_silent_client() {
    let mut rig = connect_to(resetting_listener(false), PoolMode::Relay);
    rig.run_ms(2_500);

    let (sender, segments) = crossbeam::channel::unbounded();
    rig.filter = Box::new(move |segment| {
        sender.send((segment.flow.local.addr, segment.flags)).unwrap();
        None
    });
    rig.run_ms(4_000);
    assert_eq!(Vec::from_iter(segments.try_iter()), [(BACKEND.into(), Flags::ACK)]);
}

#[test]
fn distance_between_two_cookies_does_not_count_as_data() {
    let two_cookies: Filter = Box::new(|segment| {
        if segment.flags != Flags::SYN {
            return (segment.flow.local.addr == BACKEND.into()).then(Vec::new);
        }
        let syn_ack =
            |cookie| packet(segment.flow, Flags::SYN | Flags::ACK, (cookie, segment.seq + 1), &[]);
        Some(vec![syn_ack(SeqNumber(5_000_000)), syn_ack(SeqNumber(4_000_000))])
    });
    let mut rig = connect_to(two_cookies, PoolMode::Forward);

    rig.client.abort();
    rig.run_ms(2_000);
    let downloads = Vec::from_iter(rig.ended_connections().iter().map(|end| end.bytes_out));
    assert_eq!(downloads, [0]);
}

#[test]
fn probes_and_failovers_spare_a_cookie() {
    let cases = [(ProxyHeader::None, 0), (ProxyHeader::None, 20), (ProxyHeader::V1, 3_000)];
    for (header, request_len) in cases {
        for is_planned in [false, true] {
            let mut config = config(PoolMode::Forward, &[BACKEND]);
            config.pools[0].proxy_header = header;
            config.services[0].keepalive =
                Some(Keepalive { idle_us: 1_000_000, interval_us: 1_000_000, probes: 2 });
            let mut rig = Rig::new(1, &config);
            rig.filter = full_listen_queue();
            rig.connect();
            rig.client.unsent = vec![b'x'; request_len];
            rig.run_ms(20);

            // A backend without state does not retransmit its SYN-ACK.
            rig.is_backend_frozen = true;
            rig.run_ms(1_500);
            fail_over(&mut rig, is_planned);
            rig.run_ms(5_000);

            rig.is_backend_frozen = false;
            rig.filter = Box::new(|_| None);
            rig.client.unsent.push(b'.');
            let header_len = if header == ProxyHeader::None { 0 } else { HEADER.len() };
            let total = header_len + request_len + 1;
            assert!(rig.run_until(30_000, |rig| rig.backend.received.len() == total), "{header:?}");
        }
    }
}

#[test]
fn request_behind_a_header_needs_no_retransmission() {
    let mut rig = Rig::new(1, &config(PoolMode::Forward, &[BACKEND]));
    rig.connect();
    rig.client.unsent = vec![b'x'; 3_000];
    assert!(rig.run_until(20, |rig| rig.backend.received.len() == HEADER.len() + 3_000));
}

#[test]
fn reply_that_follows_a_retransmission_spares_a_cookie() {
    let mut config = config(PoolMode::Forward, &[BACKEND]);
    config.pools[0].proxy_header = ProxyHeader::None;
    config.services[0].keepalive =
        Some(Keepalive { idle_us: 1_000_000, interval_us: 1_000_000, probes: 2 });
    let mut rig = Rig::new(1, &config);

    let mut listener = full_listen_queue();
    let (sender, probes) = crossbeam::channel::unbounded();
    rig.filter = Box::new(move |segment| {
        if segment.flow.local.addr == BACKEND.into() || segment.flags.syn() {
            return listener(segment);
        }
        sender.send(()).unwrap();
        let retransmission =
            packet(segment.flow, Flags::ACK, (segment.ack, segment.seq + 1), b"ping");
        let reply = packet(segment.flow, Flags::ACK, (segment.ack + 4, segment.seq + 1), &[]);
        Some(vec![retransmission, reply])
    });

    rig.connect();
    rig.run_ms(20);
    rig.is_backend_frozen = true;
    assert!(rig.run_until(3_000, |_| probes.len() == 2));
}
