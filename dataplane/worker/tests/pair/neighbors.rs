//! Tests that a node sends its replies to the MAC address learned from ARP or neighbor discovery.

use engine::wire::arp;
use engine::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, Mac};
use worker::Event;

use crate::network::Location;
use crate::packets::{
    TEST_HOST, TEST_HOST_MAC, arp_request, arp_request_from, echo_request, frame, sent_from, syn,
};
use crate::world::{VIP, VMAC, World};

/// The MAC address of a virtual router (RFC 9568 7.3).
const VIRTUAL_MAC: Mac = Mac([0, 0, 0x5e, 0, 1, 10]);
const OTHER_MAC: Mac = Mac([2, 0, 0, 0, 0xaa, 1]);

/// Injects a frame into the active node, and returns the number of frames that the node sends to `to`.
fn sent_to(world: &mut World, to: Mac, frame: Vec<u8>) -> usize {
    world.inject(Location::Lan(0), frame);
    world.network.watch(&to.0);
    world.run_for(2_000);
    world.network.watched().len()
}

/// Returns whether the replies to a SYN and a ping from `OTHER_MAC` are sent to `to`.
fn replies_go_to(world: &mut World, to: Mac) -> bool {
    [syn(99), echo_request(VIP)].iter().all(|packet| {
        let query = sent_from(OTHER_MAC, &frame(VMAC, ETHERTYPE_IPV4, packet));
        sent_to(world, to, query) == 1
    })
}

/// Runs for `time_us`, and returns the number of probes for VIP conflicts that `node` has sent.
pub fn conflict_probes(world: &mut World, node: usize, time_us: u64) -> usize {
    world.network.tap(Location::Lan(node));
    world.run_for(time_us);
    let frames = world.network.tapped();
    let arps = frames.iter().filter(|frame| frame[12..14] == ETHERTYPE_ARP.to_be_bytes());
    let packets = arps.map(|frame| arp::Packet::parse(&frame[14..]).unwrap());
    packets.filter(|packet| packet.target_ip == VIP && packet.sender_ip != VIP).count()
}

#[test]
fn arp_entry_takes_precedence_over_source_mac() {
    let mut world = World::new(31, 1);
    assert!(
        replies_go_to(&mut world, OTHER_MAC),
        "without an ARP entry, replies should go to the source MAC address"
    );
    // A virtual router's MAC address in ARP differs from the source address of its frames.
    assert_eq!(sent_to(&mut world, VIRTUAL_MAC, arp_request_from(VIRTUAL_MAC, TEST_HOST, VIP)), 1);
    assert!(replies_go_to(&mut world, VIRTUAL_MAC));
}

#[test]
fn gratuitous_arp_updates_a_known_neighbor() {
    let mut world = World::new(32, 1);
    sent_to(&mut world, VIRTUAL_MAC, arp_request_from(VIRTUAL_MAC, TEST_HOST, TEST_HOST));
    assert!(
        replies_go_to(&mut world, OTHER_MAC),
        "a gratuitous ARP should not create a neighbor entry"
    );
    assert_eq!(sent_to(&mut world, TEST_HOST_MAC, arp_request(VIP)), 1);
    assert!(replies_go_to(&mut world, TEST_HOST_MAC));
    sent_to(&mut world, VIRTUAL_MAC, arp_request_from(VIRTUAL_MAC, TEST_HOST, TEST_HOST));
    assert!(replies_go_to(&mut world, VIRTUAL_MAC));
}

#[test]
fn priority_tagged_frames_are_accepted() {
    let mut world = World::new(33, 1);
    let query = frame(VMAC, ETHERTYPE_IPV4, &echo_request(VIP));
    let tagged = |control| [&query[..12], &[0x81, 0, control, 0], &query[12..]].concat();
    let replies = world.replies_to(0, &tagged(0xe0));
    assert_eq!(replies, world.replies_to(0, &query), "the reply should be untagged");
    assert_eq!(replies.len(), 1);
    assert_eq!(
        world.replies_to(0, &tagged(0xe1)),
        Vec::<Vec<u8>>::new(),
        "a frame for VLAN 256 should be dropped"
    );
    assert_eq!(world.counters(0).drop_vlan, 1);
}

#[test]
fn vip_conflict_is_reported_once() {
    let mut world = World::new(34, 1);
    // The node probes for conflicts periodically, because a conflicting host may never send anything unprompted.
    assert_eq!(conflict_probes(&mut world, 0, 10_100_000), 1);
    let conflict = Event::AddressConflict { address: VIP.into(), mac: OTHER_MAC };
    for _ in 0..2 {
        world.inject(Location::Lan(0), arp_request_from(OTHER_MAC, VIP, TEST_HOST));
        world.run_for(2_000);
    }
    let found = world.nodes[0].event_log.iter().filter(|event| **event == conflict);
    assert_eq!(found.count(), 1);
}
