//! Steps a single node one iteration at a time, with directives set by the test, and checks invariants after each one.

use std::sync::Arc;

use contract::{Directive, Epoch, Incarnation, Role};
use engine::egress::CountingEgress;
use engine::shard::{Input, Shard};
use engine::time::Instant;
use engine::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, Header};
use engine::wire::segment::Segment;
use engine::wire::{Checksums, arp, ipv4, udp};
use replication::{Nonces, ReceivedLog, RecordKind, Session, SessionConfig};
use worker::{At, Event, MemoryNic, Wire, Workers};

use crate::OPEN;
use crate::cluster::{FIRST, directive, passive_log};
use crate::manual::{AnyControl, Manual};
use crate::packets::{TEST_HOST, TEST_HOST_MAC, arp_request, frame, syn_from};
use crate::world::{VIP, VMAC, mac, protection, shard_config, single_node};

/// The maximum UDP payload for an MTU of 1500, after subtracting the IPv4 and UDP headers.
const MAX_DATAGRAM: usize = 1472;
const SERVING: Directive = Directive { epoch: Epoch(2), ..directive(OPEN) };

/// Starts a backup, and queues the datagrams of `log` on its link.
fn backup_with(log: &[Vec<u8>]) -> (Manual, Workers<MemoryNic, AnyControl>, Wire) {
    let mut following = directive(Role::Backup);
    following.logs[0] = Some(passive_log(0, 1, FIRST));
    let (control, mut built, lan, link) = single_node(1, 1, following);
    built.workers[0].run_once(&mut At(0));
    log.iter().for_each(|datagram| link.deliver(link_frame(datagram)));
    (control, built, lan)
}

/// Returns the datagrams of a log with `steps` steps without segments, followed by the shard's digest.
fn log_of(steps: u64) -> Vec<Vec<u8>> {
    let config = shard_config().build().unwrap();
    let mut shard = Shard::new(0, config, Arc::default());
    let mut session = Session::new(SessionConfig::for_datagrams(0, MAX_DATAGRAM));
    session.open(Epoch(1), Incarnation(100), Incarnation(101), &protection());
    for step in 1..=steps {
        let now = Instant::from_micros(step);
        shard.apply(now, Input::Segments(&[]), &mut CountingEgress::default()).unwrap();
        session.append(0, RecordKind::Input, &[&step.to_le_bytes()]).unwrap();
    }
    session.append(0, RecordKind::Digest, &[&shard.digest().to_le_bytes()]).unwrap();
    datagrams_of(session)
}

fn datagrams_of(mut session: Session) -> Vec<Vec<u8>> {
    session.close_batch();
    let mut datagrams = Vec::new();
    let empty_log = ReceivedLog::new(1 << 18, 1 << 10);
    session.poll_transmit(
        0,
        true,
        &empty_log,
        replication::NO_LOANS,
        &mut Nonces::default(),
        &mut |sending| {
            datagrams.push(sending.to_vec());
            true
        },
    );
    datagrams
}

/// Returns the datagrams of a log in which each shard receives one SYN at each of the given times.
fn log_of_syns(times_us: &[[u64; 4]]) -> Vec<Vec<u8>> {
    let mut session = Session::new(SessionConfig::for_datagrams(0, MAX_DATAGRAM));
    session.open(Epoch(1), Incarnation(100), Incarnation(101), &protection());
    let mut source_port = FIRST_PORT;
    for times in times_us {
        for (shard, time_us) in (0..).zip(times) {
            let syn = syn_from(source_port, 7);
            let length = u16::try_from(syn.len()).unwrap().to_le_bytes();
            let body: [&[u8]; 3] = [&time_us.to_le_bytes(), &length, &syn];
            session.append(shard, RecordKind::Input, &body).unwrap();
            source_port += 1;
        }
    }
    datagrams_of(session)
}

const FIRST_PORT: u16 = 4000;

fn link_frame(datagram: &[u8]) -> Vec<u8> {
    let (source, destination) = ([10, 78, 0, 1].into(), [10, 78, 0, 2].into());
    let protocol = ipv4::PROTOCOL_UDP;
    let ip = ipv4::Header { source, destination, protocol, ttl: 64 };
    let mut packet = vec![0; ipv4::HEADER_LEN + udp::HEADER_LEN];
    udp::emit(&ip, (7401, 7401), &[datagram], &mut packet);
    packet.extend_from_slice(datagram);
    frame(mac(1, 2), ETHERTYPE_IPV4, &packet)
}

fn is_from_vmac(frame: &[u8]) -> bool {
    Header::parse(frame).unwrap().0.source == VMAC
}

#[test]
fn takeover_applies_remaining_log_before_announcing() {
    const STEPS: u64 = 6000;
    let (control, mut built, lan) = backup_with(&log_of(STEPS));
    let worker = &mut built.workers[0];
    // A few iterations are enough to receive the whole log, but not to apply all of it.
    for iterations in 1..=8 {
        worker.run_once(&mut At(iterations));
    }
    let end = Instant::from_micros(STEPS);
    assert!(worker.groups()[0].pending_log_bytes() > 0);
    assert!(worker.groups()[0].shards().next().is_some_and(|shard| shard.now() < end));
    assert!(worker.groups()[0].preview_takeover().is_some_and(|shards| shards[0].now() == end));
    control.set(SERVING);
    let mut iterations = 0;
    let records = loop {
        worker.run_once(&mut At(100 + iterations));
        iterations += 1;
        let announced = std::iter::from_fn(|| lan.take()).any(|frame| is_from_vmac(&frame));
        let found = built.events.try_iter().find_map(|(_, _, event)| match event {
            Event::LogApplied { records, .. } => Some(records),
            _ => None,
        });
        assert_eq!(
            announced,
            found.is_some(),
            "the VIP should be announced in the iteration that finishes applying the log"
        );
        if let Some(records) = found {
            break records;
        }
    };
    assert!(iterations > 1 && records > STEPS / 2, "{iterations} iterations, {records} records");
    assert!(format!("{worker:?}").contains("digests_equal: 1,"));
}

#[test]
fn stalled_worker_needs_a_new_directive_before_replying() {
    let (control, mut built, lan, _link) = single_node(0, 1, SERVING);
    let worker = &mut built.workers[0];
    let mut responses = |now_us| {
        lan.deliver(arp_request(VIP));
        worker.run_once(&mut At(now_us));
        let frames = std::iter::from_fn(|| lan.take());
        frames.filter(|frame| frame[..6] == TEST_HOST_MAC.0).count()
    };
    assert_eq!(
        (responses(0), responses(1)),
        (0, 1),
        "the node should start serving at the end of the first iteration"
    );
    assert_eq!(responses(200_000), 0, "the node should not reply immediately after a stall");
    assert_eq!(
        responses(200_001),
        1,
        "the node should reply once the control plane has renewed the directive"
    );
    control.set(Directive { silent: true, ..SERVING });
    responses(200_002);
    assert_eq!(responses(200_003), 0);
}

#[test]
fn takeover_kicks_active_connections_first_across_shards() {
    // Each shard has three connections: one long idle, one briefly idle, and one recently active.
    let times =
        [[1; 4], [900_000, 900_001, 900_002, 900_003], [999_000, 999_990, 999_900, 999_500]];
    let (control, mut built, lan) = backup_with(&log_of_syns(&times));
    let worker = &mut built.workers[0];
    worker.run_once(&mut At(1));
    let query = arp::Packet::request(mac(1, 1), [10, 77, 0, 2].into(), TEST_HOST);
    lan.deliver(frame(mac(1, 1), ETHERTYPE_ARP, &query.reply(TEST_HOST_MAC).to_bytes()));
    worker.run_once(&mut At(2));
    control.set(SERVING);
    let mut order = Vec::new();
    for iterations in 0..40 {
        worker.run_once(&mut At(3 + iterations));
        order.extend(std::iter::from_fn(|| lan.take()).filter_map(|frame| kicked(&frame)));
    }
    assert_eq!(order.len(), 12, "{order:?}");
    // The order matters only among the recently active connections.
    order[4..].chunks_mut(4).for_each(<[u16]>::sort_unstable);
    assert_eq!(order, [[9, 10, 11, 8], [4, 5, 6, 7], [0, 1, 2, 3]].concat());
}

/// Returns the index of the logged connection that a frame kicks, if any.
fn kicked(frame: &[u8]) -> Option<u16> {
    let (header, packet) = Header::parse(frame).unwrap();
    if header.source != VMAC || header.ethertype != ETHERTYPE_IPV4 {
        return None;
    }
    let segment = Segment::parse(packet, Checksums::Verify).unwrap();
    Some(segment.flow.local.port - FIRST_PORT)
}
