//! Connections survive while an overloaded backend holds them only as a SYN cookie.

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

#[test]
fn probes_and_failovers_spare_a_cookie() {
    // Without a header, a second segment would be reset even without Holdfast.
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
