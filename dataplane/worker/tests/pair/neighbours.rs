//! Where a node sends its answers: to the MAC address that ARP or neighbour discovery named.

use std::net::Ipv4Addr;

use engine::wire::arp;
use engine::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, Mac};
use worker::Event;

use crate::network::Place;
use crate::world::{VIP, VMAC, World};
use crate::{STRANGER, STRANGER_MAC, echo_request, frame, syn};

/// The MAC address of a virtual router (RFC 9568 7.3).
const VIRTUAL_MAC: Mac = Mac([0, 0, 0x5e, 0, 1, 10]);
const OTHER_MAC: Mac = Mac([2, 0, 0, 0, 0xaa, 1]);

fn sent_from(mac: Mac, frame: &[u8]) -> Vec<u8> {
    [&frame[..6], &mac.0, &frame[12..]].concat()
}

/// Gives a frame to the serving node, and returns how many it sends to `to`.
fn sent_to(world: &mut World, to: Mac, frame: Vec<u8>) -> usize {
    world.inject(Place::Lan(0), frame);
    world.network.watch(&to.0);
    world.run_for(2_000);
    world.network.watched().len()
}

/// Whether a SYN and a ping that come from another MAC address are answered at this one.
fn answers_go_to(world: &mut World, to: Mac) -> bool {
    [syn(99), echo_request(VIP)].iter().all(|packet| {
        let question = sent_from(OTHER_MAC, &frame(VMAC, ETHERTYPE_IPV4, packet));
        sent_to(world, to, question) == 1
    })
}

/// The stranger tells of itself, or asks for the service.
fn arp_of(mac: Mac, asked: Ipv4Addr) -> Vec<u8> {
    let packet = arp::Packet::request(mac, STRANGER, asked);
    frame(Mac::BROADCAST, ETHERTYPE_ARP, &packet.to_bytes())
}

#[test]
fn answers_go_where_arp_says_and_not_where_a_frame_came_from() {
    let mut world = World::new(31, 1);
    assert!(answers_go_to(&mut world, OTHER_MAC), "nothing better is known");
    // A virtual router's ARP names another address than its frames have.
    assert_eq!(sent_to(&mut world, VIRTUAL_MAC, arp_of(VIRTUAL_MAC, VIP)), 1);
    assert!(answers_go_to(&mut world, VIRTUAL_MAC));
}

#[test]
fn neighbour_that_announces_itself_has_moved() {
    let mut world = World::new(32, 1);
    sent_to(&mut world, VIRTUAL_MAC, arp_of(VIRTUAL_MAC, STRANGER));
    assert!(answers_go_to(&mut world, OTHER_MAC), "it was no neighbour of ours yet");
    assert_eq!(sent_to(&mut world, STRANGER_MAC, arp_of(STRANGER_MAC, VIP)), 1);
    assert!(answers_go_to(&mut world, STRANGER_MAC));
    sent_to(&mut world, VIRTUAL_MAC, arp_of(VIRTUAL_MAC, STRANGER));
    assert!(answers_go_to(&mut world, VIRTUAL_MAC));
}

#[test]
fn frames_with_a_priority_and_no_vlan_are_taken() {
    let mut world = World::new(33, 1);
    let question = frame(VMAC, ETHERTYPE_IPV4, &echo_request(VIP));
    let tagged = |control| [&question[..12], &[0x81, 0, control, 0], &question[12..]].concat();
    let replies = world.ask(0, &tagged(0xe0));
    assert_eq!(replies, world.ask(0, &question), "the answer has no tag");
    assert_eq!(replies.len(), 1);
    assert_eq!(world.ask(0, &tagged(0xe1)), Vec::<Vec<u8>>::new(), "that is VLAN 256");
    assert_eq!(world.counters(0).drop_vlan, 1);
}

#[test]
fn host_that_has_the_service_address_is_named() {
    let mut world = World::new(34, 1);
    // The node asks now and then, since that host may never speak by itself.
    world.network.tap(Place::Lan(0));
    world.run_for(10_100_000);
    let asks = |frame: &Vec<u8>| {
        let packet = frame[12..14] == ETHERTYPE_ARP.to_be_bytes();
        let packet = packet.then(|| arp::Packet::parse(&frame[14..]).unwrap());
        packet.is_some_and(|packet| packet.target_ip == VIP && packet.sender_ip != VIP)
    };
    assert_eq!(world.network.tapped().iter().filter(|frame| asks(frame)).count(), 1);
    let answer = arp::Packet::request(OTHER_MAC, VIP, STRANGER);
    let conflict = Event::AddressConflict { address: VIP.into(), mac: OTHER_MAC };
    for _ in 0..2 {
        world.inject(Place::Lan(0), frame(Mac::BROADCAST, ETHERTYPE_ARP, &answer.to_bytes()));
        world.run_for(2_000);
    }
    let found = world.nodes[0].happened.iter().filter(|event| **event == conflict);
    assert_eq!(found.count(), 1);
}
