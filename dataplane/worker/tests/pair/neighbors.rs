//! Tests that a node sends its replies to the MAC address learned from ARP or neighbor discovery.

use std::net::Ipv4Addr;

use engine::wire::arp;
use engine::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, Mac};
use worker::Event;

use crate::network::Location;
use crate::world::{VIP, VMAC, World};
use crate::{TEST_HOST, TEST_HOST_MAC, echo_request, frame, syn};

/// The MAC address of a virtual router (RFC 9568 7.3).
const VIRTUAL_MAC: Mac = Mac([0, 0, 0x5e, 0, 1, 10]);
const OTHER_MAC: Mac = Mac([2, 0, 0, 0, 0xaa, 1]);

fn sent_from(mac: Mac, frame: &[u8]) -> Vec<u8> {
    [&frame[..6], &mac.0, &frame[12..]].concat()
}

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

/// Builds an ARP request from the test host: an announcement, or a request for the VIP, depending on `target`.
fn arp_request(mac: Mac, target: Ipv4Addr) -> Vec<u8> {
    let packet = arp::Packet::request(mac, TEST_HOST, target);
    frame(Mac::BROADCAST, ETHERTYPE_ARP, &packet.to_bytes())
}

#[test]
fn arp_entry_takes_precedence_over_source_mac() {
    let mut world = World::new(31, 1);
    assert!(
        replies_go_to(&mut world, OTHER_MAC),
        "without an ARP entry, replies should go to the source MAC address"
    );
    // A virtual router's MAC address in ARP differs from the source address of its frames.
    assert_eq!(sent_to(&mut world, VIRTUAL_MAC, arp_request(VIRTUAL_MAC, VIP)), 1);
    assert!(replies_go_to(&mut world, VIRTUAL_MAC));
}

#[test]
fn gratuitous_arp_updates_a_known_neighbor() {
    let mut world = World::new(32, 1);
    sent_to(&mut world, VIRTUAL_MAC, arp_request(VIRTUAL_MAC, TEST_HOST));
    assert!(
        replies_go_to(&mut world, OTHER_MAC),
        "a gratuitous ARP should not create a neighbor entry"
    );
    assert_eq!(sent_to(&mut world, TEST_HOST_MAC, arp_request(TEST_HOST_MAC, VIP)), 1);
    assert!(replies_go_to(&mut world, TEST_HOST_MAC));
    sent_to(&mut world, VIRTUAL_MAC, arp_request(VIRTUAL_MAC, TEST_HOST));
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
    world.network.tap(Location::Lan(0));
    world.run_for(10_100_000);
    let is_probe = |frame: &Vec<u8>| {
        let packet = frame[12..14] == ETHERTYPE_ARP.to_be_bytes();
        let packet = packet.then(|| arp::Packet::parse(&frame[14..]).unwrap());
        packet.is_some_and(|packet| packet.target_ip == VIP && packet.sender_ip != VIP)
    };
    assert_eq!(world.network.tapped().iter().filter(|frame| is_probe(frame)).count(), 1);
    let response = arp::Packet::request(OTHER_MAC, VIP, TEST_HOST);
    let conflict = Event::AddressConflict { address: VIP.into(), mac: OTHER_MAC };
    for _ in 0..2 {
        world.inject(Location::Lan(0), frame(Mac::BROADCAST, ETHERTYPE_ARP, &response.to_bytes()));
        world.run_for(2_000);
    }
    let found = world.nodes[0].event_log.iter().filter(|event| **event == conflict);
    assert_eq!(found.count(), 1);
}
