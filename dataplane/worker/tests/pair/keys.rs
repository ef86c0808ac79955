//! Tests the security of the untrusted replication link: confidentiality, forgery and replay attacks, and key rotation.

use contract::KeyRing;
use crossbeam::channel::Sender;
use replication::SessionCounters;
use worker::Query;

use crate::client::Workload;
use crate::network::{Impairments, Location};
use crate::start_all;
use crate::world::{VIP, VMAC, World, mac};

fn sessions(world: &mut World, node: usize) -> SessionCounters {
    world.summaries(node)[0].sessions[0].counters
}

/// Returns a copy of `frame` with one bit flipped in its last 40 bytes.
fn forged(frame: &[u8], bit: usize) -> Vec<u8> {
    let mut frame = frame.to_vec();
    let at = frame.len() - 40 + bit / 8;
    frame[at] ^= 1 << (bit % 8);
    frame
}

#[test]
fn link_does_not_expose_client_traffic() {
    let mut world = World::new(31, 2);
    start_all(&mut world);
    world.network.watch(&mac(1, 2).0);
    world.run_clients();
    let frames = world.network.watched();
    assert!(frames.len() > 500, "too few log frames crossed the link: {}", frames.len());
    // These bytes occur in the IPv4 header of every segment from the first client.
    let addresses = [&[10, 77, 0, 10][..], &VIP.octets()].concat();
    for frame in frames {
        assert!(!frame.windows(8).any(|bytes| bytes == addresses), "{frame:02x?}");
        assert!(!frame.windows(6).any(|bytes| bytes == VMAC.0));
    }
}

#[test]
fn key_rotation_under_load_causes_no_retransmission() {
    let mut world = World::new(32, 2);
    start_all(&mut world);
    world.start(0, Workload::PingPong(40_000));
    // The backup opens its session shortly after the primary.
    world.run_for(5_000);
    let retransmissions =
        |counters: SessionCounters| (counters.frames_retransmitted, counters.timeouts);
    let before = [0, 1].map(|node| retransmissions(sessions(&mut world, node)));
    let ring = |secrets: &[&[u8]]| KeyRing::new("lab", secrets).unwrap();
    for keys in [ring(&[b"secret", b"new"]), ring(&[b"new", b"secret"]), ring(&[b"new"])] {
        for node in [0, 1] {
            world.run_for(5_000);
            let change = |done: Sender<()>| Query::Keys(keys.clone(), done);
            assert_eq!(world.query(node, change).len(), 1);
        }
    }
    assert!(!world.clients.iter().all(crate::Client::is_done), "clients should still be active");
    world.run_clients();
    for node in [0, 1] {
        let counters = sessions(&mut world, node);
        assert_eq!(retransmissions(counters), before[node], "node {node}");
        assert_eq!((counters.rejected_unknown_key, counters.rejected_unauthentic), (0, 0));
    }
    world.fail_over();
}

#[test]
fn replayed_and_forged_datagrams_are_counted_and_ignored() {
    let mut world = World::new(33, 1);
    world.network.watch(&mac(1, 2).0);
    start_all(&mut world);
    world.run_for(20_000);
    let recorded = world.network.watched();
    assert!(recorded.len() > 20);
    for (at, frame) in recorded.iter().enumerate() {
        world.inject(Location::Link(1), frame.clone());
        world.inject(Location::Link(1), forged(frame, at % 300));
        world.run_for(100);
    }
    world.impairments(Impairments { link_duplicate: 200, ..Impairments::default() });
    world.run_clients();
    let counters = sessions(&mut world, 1);
    assert!(counters.rejected_replayed as usize > recorded.len() / 2, "{counters:?}");
    assert!(counters.rejected_unauthentic > 10, "{counters:?}");
}
