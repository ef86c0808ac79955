//! Tests how often a packet is passed between nodes in routed mode.

use contract::{Directive, Role, Routed};
use engine::wire::arp;
use engine::wire::ethernet::ETHERTYPE_ARP;
use engine::wire::tcp::Flags;

use crate::OPEN;
use crate::cluster::{directive, manual, peer_index};
use crate::network::Location;
use crate::packets::{TEST_HOST, TEST_HOST_MAC, arp_request, syn, tcp_segments};
use crate::world::{World, shard_config};

/// Returns the directive of `node` if it regards `primary` as the primary.
fn routed(node: usize, primary: usize) -> Directive {
    let passes_to = (node != primary).then(|| peer_index(primary, node));
    let routed = Routed { accepts: true, announces: true, passes_to, holds_syns: false };
    let role = if node == primary { OPEN } else { Role::Spare };
    Directive { routed: Some(routed), ..directive(role) }
}

fn three_nodes(directives: [Directive; 3]) -> World {
    let mut world = World::manual(1, 0, 1, &shard_config(), &directives.map(|node| (1, node)));
    world.run_for(20_000);
    world
}

/// Starts three nodes, and lets the router deliver a SYN for `port` to node 1.
fn with_syn(port: u16, directives: [Directive; 3]) -> World {
    let mut world = three_nodes(directives);
    // The test host does not respond to ARP requests, so the nodes must learn its address.
    for node in 0..3 {
        world.replies_to(node, &arp_request([10, 77, 0, 1 + node as u8].into()));
    }
    world.network.watch(&TEST_HOST_MAC.0);
    world.inject_packet(1, &syn(port));
    world.run_for(20_000);
    world
}

fn passes(world: &mut World) -> [u64; 3] {
    [0, 1, 2].map(|node| world.counters(node).passed_on)
}

fn replies(world: &mut World) -> Vec<Flags> {
    tcp_segments(&world.network.watched()).map(|segment| segment.flags).collect()
}

#[test]
fn only_the_primary_resets_a_connection() {
    let mut world = with_syn(81, [routed(0, 0), routed(1, 0), routed(2, 0)]);
    assert_eq!(replies(&mut world), [Flags::RST | Flags::ACK]);
    assert_eq!(passes(&mut world), [0, 1, 0]);
    assert_eq!(world.network.service_tx[1].frames, 0);
}

#[test]
fn primary_resolves_a_client_whose_packets_all_arrive_at_a_peer() {
    let mut world = three_nodes([routed(0, 0), routed(1, 0), routed(2, 0)]);
    world.network.tap(Location::Lan(0));
    world.inject_packet(1, &syn(81));
    world.run_for(20_000);

    let frames = world.network.tapped();
    let arps = frames.iter().filter(|frame| frame[12..14] == ETHERTYPE_ARP.to_be_bytes());
    let targets = arps.map(|frame| arp::Packet::parse(&frame[14..]).unwrap().target_ip);
    assert_eq!(targets.filter(|target| *target == TEST_HOST).count(), 1);
}

#[test]
fn packet_does_not_loop_between_nodes_that_disagree_about_the_primary() {
    let mut world = with_syn(7, [routed(0, 1), routed(1, 0), routed(2, 2)]);
    assert_eq!(passes(&mut world), [0, 1, 0]);
    assert_eq!(world.counters(0).drop_not_serving, 1);
}

#[test]
fn packet_that_was_passed_during_a_switchover_reaches_the_successor() {
    let quiescing = Directive { quiesce: 1, ..routed(0, 0) };
    let mut world = with_syn(7, [quiescing, routed(1, 0), routed(2, 0)]);
    manual(&world, 0).set(Directive { forward_to: Some(peer_index(2, 0)), ..routed(0, 2) });
    manual(&world, 2).set(routed(2, 2));
    world.run_for(20_000);
    assert_eq!(replies(&mut world), [Flags::SYN | Flags::ACK]);
    assert_eq!(passes(&mut world), [1, 1, 0]);
}
