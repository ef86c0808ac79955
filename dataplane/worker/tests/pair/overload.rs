//! A worker that receives more than it can process serves the other services first.

use engine::addr::Flow;
use engine::seq::SeqNumber;
use engine::wire::tcp::Flags;
use worker::Event;

use crate::packets::{packet, syn_from, tcp_segments};
use crate::single::SingleNode;

const ECHO: u16 = 7;
const DISCARD: u16 = 9;
const FULL: [u8; 1400] = [1; 1400];

struct Sender {
    flow: Flow,
    seq: SeqNumber,
    ack: SeqNumber,
}

impl Sender {
    fn connect(node: &mut SingleNode, from: u16, to: u16) -> Sender {
        node.deliver(&syn_from(from, to));
        let (flow, ack) = node.await_syn();
        let mut sender = Sender { flow, seq: SeqNumber(2), ack };
        sender.send(node, &[]);
        sender
    }

    fn send(&mut self, node: &SingleNode, data: &[u8]) {
        node.deliver(&packet(self.flow, Flags::ACK, (self.seq, self.ack), data));
        self.seq += data.len() as u32;
    }

    fn is_acknowledged(&self, frames: &[Vec<u8>]) -> bool {
        tcp_segments(frames).any(|segment| segment.flow == self.flow && segment.ack == self.seq)
    }
}

/// Connects 16 clients of the discard service, and queues this many segments of each in the NIC.
fn upload(node: &mut SingleNode, segments: usize) -> Vec<Sender> {
    let mut crowd: Vec<_> = (5000..5016).map(|port| Sender::connect(node, port, DISCARD)).collect();
    for _ in 0..segments {
        crowd.iter_mut().for_each(|sender| sender.send(node, &FULL));
    }
    crowd
}

fn has_payload(frames: &[Vec<u8>], byte: u8) -> bool {
    tcp_segments(frames).any(|segment| segment.payload.first() == Some(&byte))
}

fn overloaded_services(node: &SingleNode) -> Vec<u16> {
    let service = |(_, _, event)| match event {
        Event::Overloaded { service } => Some(service),
        _ => None,
    };
    node.built.events.try_iter().filter_map(service).collect()
}

#[test]
fn request_overtakes_a_burst_which_loses_nothing() {
    let mut node = SingleNode::start();
    let mut bystander = Sender::connect(&mut node, 4000, ECHO);
    let mut crowd = upload(&mut node, 100);
    // This would be out of order, and so be acknowledged separately, if it overtook its connection's data.
    crowd[0].send(&node, b"end");
    bystander.send(&node, b"?");

    // In their order of arrival, the segments would need 50 iterations.
    let first = node.run(10);
    assert!(has_payload(&first, b'?'));
    assert!(!crowd.iter().any(|sender| sender.is_acknowledged(&first)));

    let rest = node.run(1_000);
    assert!(crowd.iter().all(|sender| sender.is_acknowledged(&rest)));
    assert!(overloaded_services(&node).is_empty());
}

#[test]
fn full_backlog_drops_only_the_segments_of_the_busiest_service() {
    let mut node = SingleNode::start();
    let mut bystander = Sender::connect(&mut node, 4000, ECHO);
    let crowd = upload(&mut node, 500);
    bystander.send(&node, &[b'?'; 1400]);

    assert!(has_payload(&node.run(30), b'?'));
    let rest = node.run(1_000);
    assert!(!crowd.iter().all(|sender| sender.is_acknowledged(&rest)), "nothing was dropped");
}

#[test]
fn long_wait_is_reported_once_with_the_busiest_service() {
    let mut node = SingleNode::start();
    upload(&mut node, 200);
    node.iteration_us = 10_000;
    node.run(200);

    assert_eq!(overloaded_services(&node), [1]);
}

#[test]
fn new_connections_wait_while_the_nic_is_not_drained() {
    let mut node = SingleNode::start();
    let mut crowd = upload(&mut node, 50);
    for port in 6000..6040 {
        node.deliver(&syn_from(port, ECHO));
    }
    for _ in 0..1000 {
        crowd.iter_mut().for_each(|sender| sender.send(&node, &[]));
    }

    let mut accepted = 0;
    for _ in 0..20 {
        let frames = node.run(1);
        let replies = tcp_segments(&frames).filter(|segment| segment.flags.syn()).count();
        assert!(accepted > 0 || replies <= 8, "{replies} connections were accepted at once");
        accepted += replies;
    }
    assert_eq!(accepted, 40);
}

#[test]
fn acks_do_not_overtake_their_connections_data() {
    let mut node = SingleNode::start();
    let mut client = Sender::connect(&mut node, 4000, ECHO);
    client.send(&node, b"?");
    node.run(5);
    upload(&mut node, 100);
    for _ in 0..5 {
        client.send(&node, &FULL);
    }
    // An ACK for unsent data is challenged, and the challenge shows how much data had been processed before.
    client.ack += 100_000;
    client.send(&node, &[]);

    let frames = node.run(1_000);
    let mut replies = tcp_segments(&frames).filter(|segment| segment.flow == client.flow);
    assert!(replies.all(|reply| reply.ack != SeqNumber(3)));
    assert!(client.is_acknowledged(&frames));
}
